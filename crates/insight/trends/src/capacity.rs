//! The report behind `/capacity`: how long actions waited for a slot, and how many slots would have
//! been enough.
//!
//! The slots that a worker pool needs are found by replaying its recorded executions in a queue
//! simulation. Of a busy pool, only the busiest days are replayed.

mod replay;

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::str::FromStr;

use bbb_row_index::rollup::{
    ARRIVALS, Arrivals, CALLS, CallLoad, HOUR_US, Histogram, Merge, POOLS, PoolHour, PoolLoad,
    SLICE_MS,
};
use rusqlite::{Connection, Result};
use serde::Serialize;

use crate::arithmetic::scaled;
use crate::error::InvalidInput;
use crate::period::{Day, Period};
use crate::ranking::{MAX_ROWS, TopN};
use replay::Replay;

/// The longest period. The demand of a pool takes 135 KiB a day.
pub const MAX_DAYS: u32 = 92;
/// The executions that a report replays. The busiest day of each pool is replayed in any case.
const MAX_REPLAYED: u64 = 100_000;

/// An acceptable time in the queue, in microseconds. Parsed from `30`, `30s`, `1.5 min` and the
/// like.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub struct AcceptableWait(pub u64);

impl Default for AcceptableWait {
    fn default() -> Self {
        Self(10_000_000)
    }
}

impl FromStr for AcceptableWait {
    type Err = InvalidInput;

    fn from_str(text: &str) -> Result<Self, InvalidInput> {
        bbb_platform::decimal::duration_or_seconds(&text.to_ascii_lowercase())
            .map(|wait| wait.as_secs_f64())
            .filter(|seconds| *seconds <= 86_400.0)
            .map(|seconds| Self((seconds * 1e6).round() as u64))
            .ok_or_else(|| {
                InvalidInput("expected a wait of up to a day, such as 30s or 2min".into())
            })
    }
}

/// The pools over a period.
#[derive(Debug, Serialize)]
pub struct Report {
    /// The days covered.
    pub period: Period,
    /// The wait that `slots_needed` refers to.
    pub wait_us: AcceptableWait,
    /// The pools that had actions, the busiest first.
    pub pools: Vec<Pool>,
    /// The pools that had calls of `run`, the busiest first. No other figure counts those.
    pub calls: Vec<PoolCalls>,
    /// The pool that the following lists describe.
    pub pool: Option<String>,
    /// For each of the 24 hours in UTC, that hour of all days together.
    pub hours_of_day: Vec<Load>,
    /// Each hour that had actions.
    pub hours: Vec<Hour>,
}

/// The load of a pool during some hours.
#[derive(Debug, Serialize)]
pub struct Load {
    /// The actions that arrived.
    pub actions: u64,
    /// Their median time in the queue.
    pub queue_p50_us: u64,
    /// The 95th percentile of their time in the queue.
    pub queue_p95_us: u64,
    /// The slot time that they used.
    pub used_us: u64,
    /// The slot time that the pool had.
    pub supply_us: u64,
    /// The most slots that the pool had.
    pub slots: u64,
    /// The fewest slots with which 95% of the replayed actions would have started within the wait.
    /// If none was replayed, the peak demand.
    pub slots_needed: u64,
    /// The actions that were replayed: all, or those of the pool's busiest days.
    pub replayed: u64,
}

/// A named group of workers, and its load.
#[derive(Debug, Serialize)]
pub struct Pool {
    /// Empty for the default pool.
    pub name: String,
    /// Queue times and slots over the whole period.
    #[serde(flatten)]
    pub load: Load,
}

/// The calls of `run` in one pool.
#[derive(Debug, Serialize)]
pub struct PoolCalls {
    /// Empty for the default pool.
    pub name: String,
    /// The calls that have ended.
    pub calls: u64,
    /// Their median wait for a place at a worker.
    pub queue_p50_us: u64,
    /// The 95th percentile of that wait.
    pub queue_p95_us: u64,
    /// The run time of their commands.
    pub run_us: u64,
}

/// One hour of one pool.
#[derive(Debug, Serialize)]
pub struct Hour {
    /// The day in UTC on which the hour lies.
    pub day: Day,
    /// 0 to 23, in UTC.
    pub hour: u64,
    /// Queue times and slots of the actions that arrived in this hour.
    #[serde(flatten)]
    pub load: Load,
}

/// All pools, and the hours of `pool` or else of the busiest, for at most [`MAX_DAYS`].
pub fn report(
    db: &Connection,
    period: Period,
    wait: AcceptableWait,
    pool: Option<&str>,
) -> Result<Report> {
    let period = period.last(MAX_DAYS);
    let demands = demands(db, period)?;
    let named = |name: &str| demands.iter().find(|it| it.name.eq_ignore_ascii_case(name));
    let chosen = match pool {
        Some(name) if name.eq_ignore_ascii_case("default") => named("").or(named(name)),
        Some(name) => named(name),
        None => demands.first(),
    };
    let nothing = PoolDemand::default();
    let demand = chosen.unwrap_or(&nothing);
    let busy = demand.load.hours.iter().filter(|(_, hour)| hour.queue_ms.count() > 0);
    let hour = |(&number, _)| Hour {
        day: Day(u64::cast_signed(number / 24)),
        hour: number % 24,
        load: demand.during(std::iter::once(number), wait),
    };
    let hour_of_day =
        |hour| demand.during(demand.hours().filter(move |number| number % 24 == hour), wait);
    Ok(Report {
        period,
        wait_us: wait,
        pools: demands.iter().map(|demand| demand.pool(wait)).collect(),
        calls: calls(db, period)?,
        pool: chosen.map(|demand| demand.name.clone()),
        hours_of_day: (0..24).map(hour_of_day).collect(),
        hours: busy.map(hour).collect(),
    })
}

fn calls(db: &Connection, period: Period) -> Result<Vec<PoolCalls>> {
    let mut top = TopN::new(MAX_ROWS);
    CALLS.by_name(db, period.range(), |name, CallLoad { queue_ms, run_us }| {
        top.offer((run_us, queue_ms.count()), &name, || PoolCalls {
            name: name.clone(),
            calls: queue_ms.count(),
            queue_p50_us: queue_ms.percentile(50) * 1000,
            queue_p95_us: queue_ms.percentile(95) * 1000,
            run_us,
        });
    })?;
    Ok(top.into_vec())
}

/// The `count` busiest pools.
pub(crate) fn pools(
    db: &Connection,
    period: Period,
    wait: AcceptableWait,
    count: usize,
) -> Result<Vec<Pool>> {
    Ok(demands(db, period)?.iter().take(count).map(|demand| demand.pool(wait)).collect())
}

/// The slot time of the cluster that lay above the sum of the pools' peak demands in each hour.
pub(crate) fn idle_slot_time_us(db: &Connection, period: Period) -> Result<u64> {
    // By hour since 1970: the slot time on offer, and the sum of the pools' peak demands in slots.
    let mut hours: BTreeMap<u64, [u64; 2]> = BTreeMap::new();
    for day in period.range() {
        POOLS.on_day(db, day, |name, pool| {
            for (number, hour) in pool.hours {
                let [supply_us, peak] = hours.entry(number).or_default();
                peak.merge(&peak_slots(&hour));
                // Every worker belongs to the default pool, which has the empty name, so its supply
                // is that of the whole cluster.
                if name.is_empty() {
                    supply_us.merge(&hour.supply_us);
                }
            }
        })?;
    }
    Ok(hours.values().map(|[supply_us, peak]| supply_us.saturating_sub(peak * HOUR_US)).sum())
}

struct DayDemand {
    day: i64,
    actions: u64,
    /// The hours since 1970 in which the actions arrived.
    hours: Vec<u64>,
}

/// The executions that one pool received.
#[derive(Default)]
struct PoolDemand {
    name: String,
    load: PoolLoad,
    days: Vec<DayDemand>,
    /// The executions to replay, by hour since 1970.
    arrivals: BTreeMap<u64, Arrivals>,
}

/// The pools that had actions, the busiest first. They share [`MAX_REPLAYED`] in proportion.
fn demands(db: &Connection, period: Period) -> Result<Vec<PoolDemand>> {
    let mut top = TopN::new(MAX_ROWS);
    POOLS.fold(db, period.range(), PoolDemand::add_day, |name, demand| {
        let score = (demand.load.hours.values().map(used_ms).sum::<u64>(), demand.actions());
        top.offer(score, &name, || PoolDemand { name: name.clone(), ..demand });
    })?;
    let mut demands = top.into_vec();
    let all = demands.iter().map(PoolDemand::actions).sum();
    for demand in &mut demands {
        demand.read_busiest_days(db, scaled(MAX_REPLAYED, demand.actions(), all))?;
    }
    Ok(demands)
}

impl PoolDemand {
    fn add_day(&mut self, day: i64, load: PoolLoad) {
        let counts = || load.hours.iter().map(|(number, hour)| (*number, hour.queue_ms.count()));
        let hours = counts().filter(|&(_, count)| count > 0).map(|(hour, _)| hour).collect();
        self.days.push(DayDemand { day, actions: counts().map(|(_, count)| count).sum(), hours });
        self.load.merge(&load);
    }

    fn actions(&self) -> u64 {
        self.days.iter().map(|day| day.actions).sum()
    }

    fn hours(&self) -> impl Iterator<Item = u64> + Clone {
        self.load.hours.keys().copied()
    }

    fn read_busiest_days(&mut self, db: &Connection, max_actions: u64) -> Result<()> {
        self.days.sort_by_key(|DayDemand { actions, day, .. }| Reverse((*actions, *day)));
        let mut read = 0;
        for DayDemand { actions, day, hours } in &self.days {
            if read > 0 && read + actions > max_actions {
                break;
            }
            read += actions;
            for &hour in hours {
                let arrivals =
                    ARRIVALS.get(db, *day..day + 1, &Arrivals::name(&self.name, hour))?;
                self.arrivals.entry(hour).or_default().merge(&arrivals);
            }
        }
        Ok(())
    }

    fn pool(&self, wait: AcceptableWait) -> Pool {
        Pool { name: self.name.clone(), load: self.during(self.hours(), wait) }
    }

    /// The load during some hours since 1970, which are in order.
    fn during(&self, hours: impl Iterator<Item = u64> + Clone, wait: AcceptableWait) -> Load {
        let each = || hours.clone().filter_map(|number| self.load.hours.get(&number));
        let mut queue_ms = Histogram::default();
        each().for_each(|hour| queue_ms.merge(&hour.queue_ms));
        let peak = each().map(peak_slots).max().unwrap_or(0);
        let replay =
            Replay::of(hours.clone().filter_map(|number| self.arrivals.get_key_value(&number)));
        Load {
            actions: queue_ms.count(),
            queue_p50_us: queue_ms.percentile(50) * 1000,
            queue_p95_us: queue_ms.percentile(95) * 1000,
            used_us: each().map(used_ms).sum::<u64>() * 1000,
            supply_us: each().map(|hour| hour.supply_us).sum(),
            slots: each().map(|hour| hour.slots.0).max().unwrap_or(0),
            slots_needed: if replay.len() == 0 { peak } else { replay.slots_needed(wait, peak) },
            replayed: replay.len(),
        }
    }
}

fn used_ms(hour: &PoolHour) -> u64 {
    hour.demand_ms.iter().sum()
}

/// The slots in demand during the hour's busiest slice. `demand_ms` has the slot time of each slice
/// of `SLICE_MS`.
fn peak_slots(hour: &PoolHour) -> u64 {
    hour.demand_ms.iter().max().map_or(0, |peak| peak.div_ceil(SLICE_MS))
}
