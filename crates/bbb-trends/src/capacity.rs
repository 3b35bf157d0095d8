//! How long actions waited for a slot, and how many slots would have been enough.
//!
//! The recorded demand is replayed against a number of slots. Work that does not fit joins a backlog,
//! and the wait is the time that the slots need to clear the backlog.

use std::collections::BTreeMap;
use std::str::FromStr;

use bbb_index::rollup::{HOUR_US, Histogram, Merge, POOLS, PoolHour, SLICE_MS};
use rusqlite::{Connection, Result};
use serde::Serialize;

use crate::error::InvalidInput;
use crate::period::{Day, Period};
use crate::top::{MAX_ROWS, Top};

/// The longest period. The demand of a pool takes 135 KiB a day.
pub const MAX_DAYS: u32 = 92;
const HOUR_MS: u64 = HOUR_US / 1000;

/// An acceptable time in the queue, in microseconds. Parsed from `30`, `30s`, `1.5 min` and the like.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub struct Wait(pub u64);

impl Default for Wait {
    fn default() -> Self {
        Self(10_000_000)
    }
}

impl FromStr for Wait {
    type Err = InvalidInput;

    fn from_str(text: &str) -> Result<Self, InvalidInput> {
        let invalid = || InvalidInput("expected a wait of up to a day, such as 30s or 2min".into());
        let text = text.trim().to_ascii_lowercase();
        let (number, unit) = text.split_at(text.find(char::is_alphabetic).unwrap_or(text.len()));
        let unit_seconds = match unit {
            "ms" => 0.001,
            "" | "s" | "sec" | "secs" | "second" | "seconds" => 1.0,
            "m" | "min" | "mins" | "minute" | "minutes" => 60.0,
            "h" | "hour" | "hours" => 3600.0,
            _ => return Err(invalid()),
        };
        let seconds = number.trim().parse::<f64>().map_err(|_| invalid())? * unit_seconds;
        (0.0..=86_400.0)
            .contains(&seconds)
            .then_some(Self((seconds * 1e6).round() as u64))
            .ok_or_else(invalid)
    }
}

/// The pools over a period.
#[derive(Debug, Serialize)]
pub struct Report {
    /// The days covered.
    pub period: Period,
    /// The wait that `slots_needed` refers to.
    pub wait_us: Wait,
    /// The pools that had actions, the busiest first.
    pub pools: Vec<Pool>,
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
    /// The 95th percentile.
    pub queue_p95_us: u64,
    /// The slot time that they used.
    pub used_us: u64,
    /// The slot time that the pool had.
    pub supply_us: u64,
    /// The most slots that the pool had.
    pub slots: u64,
    /// The fewest slots with which 95% of the work would have started within the wait.
    pub slots_needed: u64,
}

/// One pool.
#[derive(Debug, Serialize)]
pub struct Pool {
    /// Empty for the default pool.
    pub name: String,
    /// Its load during the period.
    #[serde(flatten)]
    pub load: Load,
}

/// One hour of one pool.
#[derive(Debug, Serialize)]
pub struct Hour {
    /// The day.
    pub day: Day,
    /// 0 to 23, in UTC.
    pub hour: u64,
    /// Its load.
    #[serde(flatten)]
    pub load: Load,
}

/// All pools, and the hours of `pool` or else of the busiest, for at most [`MAX_DAYS`].
pub fn report(db: &Connection, period: Period, wait: Wait, pool: Option<&str>) -> Result<Report> {
    let period = period.last(MAX_DAYS);
    let pools = pools(db, period, wait)?;
    let named = |name: &str| pools.iter().find(|it| it.name.eq_ignore_ascii_case(name));
    let chosen = match pool {
        Some(name) if name.eq_ignore_ascii_case("default") => named("").or(named(name)),
        Some(name) => named(name),
        None => pools.first(),
    };
    let pool = chosen.map(|pool| pool.name.clone());
    let hours = match &pool {
        Some(name) => POOLS.get(db, period.range(), name)?.hours,
        None => BTreeMap::new(),
    };
    let hour_of_day = |hour| load(hours.iter().filter(|it| it.0 % 24 == hour).collect(), wait);
    let hour = |it: (&u64, &PoolHour)| Hour {
        day: Day((it.0 / 24).cast_signed()),
        hour: it.0 % 24,
        load: load(vec![it], wait),
    };
    Ok(Report {
        period,
        wait_us: wait,
        pools,
        pool,
        hours_of_day: (0..24).map(hour_of_day).collect(),
        hours: hours.iter().map(hour).filter(|hour| hour.load.actions > 0).collect(),
    })
}

pub(crate) fn pools(db: &Connection, period: Period, wait: Wait) -> Result<Vec<Pool>> {
    let mut top = Top::new(MAX_ROWS);
    POOLS.by_name(db, period.range(), |name, pool| {
        let load = load(pool.hours.iter().collect(), wait);
        top.offer((load.used_us, load.actions), &name, || Pool { name: name.clone(), load });
    })?;
    Ok(top.into_vec())
}

/// The slot time of the cluster that lay above the sum of the pools' peak demands in each hour.
pub(crate) fn idle_slot_time_us(db: &Connection, period: Period) -> Result<u64> {
    let mut hours: BTreeMap<u64, [u64; 2]> = BTreeMap::new();
    for day in period.range() {
        POOLS.on_day(db, day, |name, pool| {
            for (number, hour) in pool.hours {
                let [supply_us, peak] = hours.entry(number).or_default();
                peak.merge(&peak_slots(&hour));
                // Every worker belongs to the default pool.
                if name.is_empty() {
                    supply_us.merge(&hour.supply_us);
                }
            }
        })?;
    }
    Ok(hours.values().map(|[supply_us, peak]| supply_us.saturating_sub(peak * HOUR_US)).sum())
}

fn load(hours: Vec<(&u64, &PoolHour)>, wait: Wait) -> Load {
    let each = || hours.iter().map(|it| it.1);
    let mut queue_ms = Histogram::default();
    each().for_each(|hour| queue_ms.merge(&hour.queue_ms));
    let used_ms: u64 = each().flat_map(|hour| &hour.demand_ms).sum();
    let mut enough = each().map(peak_slots).max().unwrap_or(0);
    let mut too_few = 0;
    while too_few + 1 < enough {
        let slots = enough.midpoint(too_few);
        if late_work_ms(&hours, slots, wait) <= used_ms / 20 {
            enough = slots;
        } else {
            too_few = slots;
        }
    }
    Load {
        actions: queue_ms.count(),
        queue_p50_us: queue_ms.percentile(50) * 1000,
        queue_p95_us: queue_ms.percentile(95) * 1000,
        used_us: used_ms * 1000,
        supply_us: each().map(|hour| hour.supply_us).sum(),
        slots: each().map(|hour| hour.slots.0).max().unwrap_or(0),
        slots_needed: enough,
    }
}

fn peak_slots(hour: &PoolHour) -> u64 {
    hour.demand_ms.iter().max().map_or(0, |peak| peak.div_ceil(SLICE_MS))
}

/// The work that would have waited too long with this many slots.
fn late_work_ms(hours: &[(&u64, &PoolHour)], slots: u64, wait: Wait) -> u64 {
    let tolerated = slots * (wait.0 / 1000);
    let mut backlog: u64 = 0;
    let mut late = 0;
    let mut next_hour = 0;
    for &(number, hour) in hours.iter().filter(|it| !it.1.demand_ms.is_empty()) {
        backlog = backlog.saturating_sub((number - next_hour).saturating_mul(HOUR_MS * slots));
        next_hour = number + 1;
        for &demand in &hour.demand_ms {
            backlog = (backlog + demand).saturating_sub(slots * SLICE_MS);
            late += demand.min(backlog.saturating_sub(tolerated));
        }
    }
    late
}
