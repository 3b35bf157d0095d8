//! Finds the causes of a slowdown that show in the cluster's actions: a worker, a pool, a target,
//! the cache, or a phase such as fetching.
//!
//! Each is a cause if it accounts for much of the added time. Workers and pools are judged by all
//! builds, because the selected builds share them with the others.
//!
//! Pairs are `[before, after]` the slowdown, and `all` is the usage of the whole cluster on those
//! two sides.

use bbb_row_index::rollup::{Histogram, MNEMONICS, Merge, POOLS, PoolLoad, TARGETS, Tally, Usage};
use bbb_rows::MissReason;
use rusqlite::{Connection, Result};

use super::cause::{Cause, CauseKind, Unit};
use super::detect::ComparedDays;
use super::evidence::ComparedBuilds;
use super::statistics::{shift, slowdown};
use super::workers::{SLOW_WORKER_PERCENT, SlowWorker, slow_workers};
use super::{AFTER, BEFORE};
use crate::arithmetic::scaled;
use crate::ranking::TopN;

/// The percentage of the added time that a phase or the cache must account for.
const MIN_SHARE_PERCENT: u64 = 40;
/// Likewise for a worker or a target. These must also stand out from their peers.
const MIN_OUTLIER_PERCENT: u64 = 25;
/// A target stands out if it grew by this percentage of the factor by which the others grew.
const MIN_RELATIVE_GROWTH_PERCENT: u64 = 150;
/// A total must have grown by more than this percentage before any part accounts for it.
const MIN_GROWTH_PERCENT: u64 = 5;
/// Likewise for the run time of the selected builds, before all targets are searched.
const MIN_RUN_TIME_GROWTH_PERCENT: u64 = 10;
/// A pool has lost slots if it has less than this percentage of them left.
const FEWER_SLOTS_PERCENT: u64 = 90;
/// The fewest executions by which a target is judged.
const MIN_TARGET_EXECUTIONS: u64 = 5;
/// The standard deviations by which the executions of a target must exceed their expected number.
const MIN_Z_SCORE: f64 = 5.0;

pub(super) fn causes(
    db: &Connection,
    window: &ComparedDays,
    evidence: &ComparedBuilds,
) -> Result<Vec<Cause>> {
    let wall_us = evidence.per_build(evidence.wall_us.each_ref().map(Histogram::sum));
    let mut causes = phases(db, window, evidence, wall_us)?;
    let all =
        [MNEMONICS.total(db, window[BEFORE].clone())?, MNEMONICS.total(db, window[AFTER].clone())?];
    causes.extend(workers(db, window, &all)?);
    causes.extend(match longest_target(db, window, &all, evidence, wall_us)? {
        // This reads all targets, which is not worth it if the cluster is at fault.
        None if !causes.iter().any(|cause| cause.kind.is_infrastructure()) => {
            busiest_target(db, window, &all, evidence)?
        }
        found => found,
    });
    causes.extend(misses(evidence));
    Ok(causes)
}

/// The phases in which a build waits so much longer that they account for the slowdown.
fn phases(
    db: &Connection,
    window: &ComparedDays,
    evidence: &ComparedBuilds,
    wall_us: [u64; 2],
) -> Result<Vec<Cause>> {
    use CauseKind::{Analysis, Client, Fetching, Queue, Running, Uploading};
    let mut causes = Vec::new();
    // In the order of `WallTimeSplit::parts`.
    for (part, kind) in
        [Queue, Fetching, Running, Uploading, Analysis, Client].into_iter().enumerate()
    {
        let waited_us = evidence.per_build(evidence.waits.map(|waits| waits.parts()[part]));
        if accounts_for(waited_us, wall_us, MIN_SHARE_PERCENT) {
            let cause = kind.with_measurement("", "Wait per build", Unit::Us, waited_us);
            causes.push(if kind == Queue { attribute_to_pool(db, window, cause)? } else { cause });
        }
    }
    Ok(causes)
}

/// The workers that became slow, if together they account for enough of the added work.
fn workers(db: &Connection, window: &ComparedDays, all: &[Usage; 2]) -> Result<Vec<Cause>> {
    let slow_before = slow_workers(db, window[BEFORE].clone())?;
    let slowness = |worker: &SlowWorker| {
        let [expected_us, own_us] = worker.work_us;
        scaled(100, own_us, expected_us)
    };
    let mut slow = slow_workers(db, window[AFTER].clone())?;
    slow.retain(|worker| {
        let before = slow_before.iter().find(|it| it.name == worker.name).map_or(100, slowness);
        slowness(worker) >= scaled(before, SLOW_WORKER_PERCENT, 100)
    });
    let excess_us = slow.iter().map(|worker| growth(worker.work_us)).sum();
    let work_us = at_equal_load(all, all.each_ref().map(Usage::work_us));
    if !accounts_for([0, excess_us], work_us, MIN_OUTLIER_PERCENT) {
        return Ok(Vec::new());
    }
    let measure = "Mean action on other workers and on this one";
    let cause = |it: &SlowWorker| {
        CauseKind::Node.with_measurement(
            &it.name,
            measure,
            Unit::Us,
            it.work_us.map(|us| us / it.actions),
        )
    };
    Ok(slow.iter().map(cause).collect())
}

/// What the actions of a pool have met on one side, each as a sum over those actions.
#[derive(Clone, Copy, Default)]
struct PoolQueue {
    waits_ms: Tally,
    slots: Tally,
}

/// Completes a longer wait in the queue with the pool, or replaces it by that pool's loss of slots.
fn attribute_to_pool(db: &Connection, window: &ComparedDays, cause: Cause) -> Result<Cause> {
    let add = |sides: &mut [PoolQueue; 2], day, load: PoolLoad| {
        let Some(side) = side_of(window, day) else { return };
        let PoolQueue { waits_ms, slots } = &mut sides[side];
        for hour in load.hours.values() {
            let count = hour.queue_ms.count();
            waits_ms.merge(&Tally { count, sum: hour.queue_ms.sum() });
            if hour.supply_us > 0 {
                slots.merge(&Tally { count, sum: count * hour.slots.0 });
            }
        }
    };
    let mut worst = TopN::new(1);
    POOLS.fold(db, window[BEFORE].start..window[AFTER].end, add, |name, sides| {
        let waits = sides.map(|side| side.waits_ms);
        let added_ms = growth(waits.map(Tally::mean)) * waits[AFTER].count;
        worst.offer(added_ms, &name, || (name.clone(), sides.map(|side| side.slots.mean())));
    })?;
    let Some((name, slots)) = worst.into_vec().pop() else { return Ok(cause) };
    if slots[AFTER] > 0 && slots[AFTER] * 100 < slots[BEFORE] * FEWER_SLOTS_PERCENT {
        let cause = CauseKind::Slots.with_measurement(&name, "Slots", Unit::Count, slots);
        return Ok(Cause { names_pool: true, ..cause });
    }
    Ok(Cause { name, names_pool: true, ..cause })
}

/// The target that added most time as the longest action of its builds. One long action delays a
/// build even if it is a small part of all work.
fn longest_target(
    db: &Connection,
    window: &ComparedDays,
    all: &[Usage; 2],
    evidence: &ComparedBuilds,
    wall_us: [u64; 2],
) -> Result<Option<Cause>> {
    let mut best = TopN::new(1);
    for (name, sums) in evidence.longest_us.iter().filter(|(name, _)| !name.is_empty()) {
        let own_us = evidence.per_build(*sums);
        if accounts_for(own_us, wall_us, MIN_OUTLIER_PERCENT) {
            let usage = [
                TARGETS.get(db, window[BEFORE].clone(), name)?,
                TARGETS.get(db, window[AFTER].clone(), name)?,
            ];
            if stands_out(&usage, all) {
                let measure = "Time per build as the longest action";
                best.offer(growth(own_us), name, || {
                    CauseKind::Target.with_measurement(name, measure, Unit::Us, own_us)
                });
            }
        }
    }
    Ok(best.into_vec().pop())
}

/// The target whose total run time grew most, which finds many short actions too.
fn busiest_target(
    db: &Connection,
    window: &ComparedDays,
    all: &[Usage; 2],
    evidence: &ComparedBuilds,
) -> Result<Option<Cause>> {
    let selected_us = evidence.per_build(evidence.usage.each_ref().map(|usage| usage.exec_us));
    if !has_grown(selected_us, MIN_RUN_TIME_GROWTH_PERCENT) {
        return Ok(None);
    }
    let add = |sides: &mut [Usage; 2], day, usage: Usage| {
        if let Some(side) = side_of(window, day) {
            sides[side].merge(&usage);
        }
    };
    let run_us = at_equal_load(all, all.each_ref().map(|usage| usage.exec_us));
    let mut best = TopN::new(1);
    TARGETS.fold(db, window[BEFORE].start..window[AFTER].end, add, |name, usage| {
        let sums = usage.each_ref().map(|side| side.exec_us);
        let own_us = at_equal_load(all, sums);
        if !name.is_empty()
            && accounts_for(own_us, run_us, MIN_OUTLIER_PERCENT)
            && stands_out(&usage, all)
        {
            let daily_us = [BEFORE, AFTER]
                .map(|side| sums[side] / window[side].end.abs_diff(window[side].start));
            best.offer(growth(own_us), &name, || {
                CauseKind::Target.with_measurement(&name, "Run time per day", Unit::Us, daily_us)
            });
        }
    })?;
    Ok(best.into_vec().pop())
}

/// Whether the actions of a target became longer or more numerous, and much more so than all
/// others.
fn stands_out(own: &[Usage; 2], all: &[Usage; 2]) -> bool {
    let runs = |usage: &Usage| Tally { count: usage.ran, sum: usage.exec_us };
    let own = own.each_ref().map(runs);
    let rest = [BEFORE, AFTER].map(|side| Tally {
        count: all[side].ran.saturating_sub(own[side].count),
        sum: all[side].exec_us.saturating_sub(own[side].sum),
    });
    // The target's later value, had it grown by the same factor as the rest.
    let expected =
        |of: fn(Tally) -> u64| scaled(of(own[BEFORE]), of(rest[AFTER]), of(rest[BEFORE]));
    let outgrows = |of: fn(Tally) -> u64| {
        of(own[AFTER]) >= scaled(expected(of), MIN_RELATIVE_GROWTH_PERCENT, 100)
    };
    let runs_more = outgrows(|runs| runs.count)
        && is_beyond_noise(own.map(|runs| runs.count), expected(|runs| runs.count));
    own[AFTER].count >= MIN_TARGET_EXECUTIONS && (runs_more || outgrows(Tally::mean))
}

/// Whether the later number of `runs` is further above the `expected` one than chance explains.
fn is_beyond_noise(runs: [u64; 2], expected: u64) -> bool {
    let expected = expected as f64;
    // The standard deviation of the difference, if both numbers of runs are Poisson counts.
    let noise = (expected + expected * expected / runs[BEFORE].max(1) as f64).sqrt();
    runs[AFTER] as f64 >= expected + MIN_Z_SCORE * noise
}

/// The reason for misses that grew most, if the miss rate rose enough to account for the slowdown.
fn misses(evidence: &ComparedBuilds) -> Option<Cause> {
    let usage = evidence.usage.each_ref();
    let count = |of: &dyn Fn(&Usage) -> u64| at_equal_load(&evidence.usage, usage.map(of));
    let hit_rates = usage.map(|side| scaled(100, side.hits, side.actions()));
    let more_misses = slowdown(evidence.miss_rates)?;
    if more_misses * 100.0 < shift(evidence.adjusted) * MIN_SHARE_PERCENT as f64
        || hit_rates[AFTER] >= hit_rates[BEFORE]
    {
        return None;
    }
    let reasons = MissReason::ALL.iter().chain([&MissReason::Unknown]);
    let reason =
        reasons.max_by_key(|&&reason| growth(count(&|side| side.missed_for(&[reason]).count)))?;
    Some(CauseKind::CacheMisses.with_measurement(
        reason.as_str(),
        "Hit rate",
        Unit::Percent,
        hit_rates,
    ))
}

/// `BEFORE` or `AFTER`; `None` for a day between the two sides, which a gradual change has.
fn side_of(window: &ComparedDays, day: i64) -> Option<usize> {
    window.iter().position(|days| days.contains(&day))
}

/// Scales the earlier sum to the number of actions on the later days.
fn at_equal_load(usage: &[Usage; 2], [before, after]: [u64; 2]) -> [u64; 2] {
    [scaled(before, usage[AFTER].actions(), usage[BEFORE].actions()), after]
}

fn growth([before, after]: [u64; 2]) -> u64 {
    after.saturating_sub(before)
}

fn has_grown(values: [u64; 2], percent: u64) -> bool {
    growth(values) > scaled(values[BEFORE], percent, 100)
}

/// Whether `whole` has grown, and `part` by `percent` of that.
fn accounts_for(part: [u64; 2], whole: [u64; 2], percent: u64) -> bool {
    has_grown(whole, MIN_GROWTH_PERCENT) && growth(part) >= scaled(growth(whole), percent, 100)
}
