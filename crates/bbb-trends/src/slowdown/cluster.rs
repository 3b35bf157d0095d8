//! Causes that show in actions: a worker, a pool, a target, the cache, a phase.
//!
//! Each is a cause if it accounts for much of the added time. Workers and pools are judged by all
//! builds, because the selected builds share them with the others.

use std::ops::Range;

use bbb_facts::MissReason;
use bbb_index::rollup::{
    Histogram, MNEMONICS, Merge, POOLS, PoolLoad, TARGETS, Tally, Usage, WORKERS,
};
use rusqlite::{Connection, Result};

use super::cause::{Cause, CauseKind, Unit};
use super::detect::Window;
use super::evidence::Evidence;
use crate::top::{Top, scaled};

/// The percentage of the added time that a cause must account for.
const MIN_SHARE: u64 = 40;
/// A slow worker takes at least this percentage of the time that the others take.
const SLOW_WORKER: u64 = 150;
/// The fewest actions by which a worker is judged.
const MIN_WORKER_ACTIONS: u64 = 20;
const MAX_SLOW_WORKERS: usize = 10;

pub(super) fn causes(db: &Connection, window: &Window, evidence: &Evidence) -> Result<Vec<Cause>> {
    let mut causes = Vec::new();
    let wall_us = evidence.per_build(evidence.wall_us.each_ref().map(Histogram::sum));
    let phases = {
        use CauseKind::{Analysis, Client, Fetching, Queue, Running, Uploading};
        [Queue, Fetching, Running, Uploading, Analysis, Client]
    };
    for (part, kind) in phases.into_iter().enumerate() {
        let waited_us = evidence.per_build(evidence.waits.map(|waits| waits.parts()[part]));
        if accounts_for(waited_us, wall_us) {
            let cause = kind.shown_by("", "Wait per build", Unit::Us, waited_us);
            causes.push(if kind == CauseKind::Queue {
                name_pool(db, window, cause)?
            } else {
                cause
            });
        }
    }
    let all = [MNEMONICS.total(db, window[0].clone())?, MNEMONICS.total(db, window[1].clone())?];
    causes.extend(workers(db, window, &all)?);
    causes.extend(match longest_target(evidence, wall_us) {
        // This reads all targets, which is not worth it if the cluster is at fault.
        None if !causes.iter().any(|cause| cause.kind.is_infrastructure()) => {
            busiest_target(db, window, &all, evidence)?
        }
        found => found,
    });
    causes.extend(misses(evidence));
    Ok(causes)
}

/// A worker that takes much longer than the others for the same kinds of actions.
pub(crate) struct SlowWorker {
    pub(crate) name: String,
    pub(crate) actions: u64,
    /// What the others would have taken for these actions, and what it took.
    pub(crate) work_us: [u64; 2],
}

pub(crate) fn slow_workers(db: &Connection, days: Range<i64>) -> Result<Vec<SlowWorker>> {
    let all = WORKERS.total(db, days.clone())?;
    let mut slow = Top::new(MAX_SLOW_WORKERS);
    WORKERS.by_name(db, days, |name, times| {
        let mut compared = Tally::default();
        let mut expected_us = 0;
        for (mnemonic, own) in &times {
            if let Some(all) = all.get(mnemonic).filter(|all| all.count > own.count) {
                compared.merge(own);
                expected_us +=
                    scaled(all.sum.saturating_sub(own.sum), own.count, all.count - own.count);
            }
        }
        if compared.count >= MIN_WORKER_ACTIONS
            && compared.sum >= scaled(expected_us, SLOW_WORKER, 100)
        {
            let work_us = [expected_us, compared.sum];
            slow.offer(growth(work_us), &name, || SlowWorker {
                name: name.clone(),
                actions: compared.count,
                work_us,
            });
        }
    })?;
    Ok(slow.into_vec())
}

fn workers(db: &Connection, window: &Window, all: &[Usage; 2]) -> Result<Vec<Cause>> {
    let slow_before = slow_workers(db, window[0].clone())?;
    let slowness = |worker: &SlowWorker| scaled(100, worker.work_us[1], worker.work_us[0]);
    let mut slow = slow_workers(db, window[1].clone())?;
    slow.retain(|worker| {
        let before = slow_before.iter().find(|it| it.name == worker.name).map_or(100, slowness);
        slowness(worker) >= scaled(before, SLOW_WORKER, 100)
    });
    let excess_us = slow.iter().map(|worker| growth(worker.work_us)).sum();
    if !accounts_for([0, excess_us], at_equal_load(all, all.each_ref().map(Usage::work_us))) {
        return Ok(Vec::new());
    }
    let measure = "Mean action, on other workers and on this one";
    let cause = |it: &SlowWorker| {
        CauseKind::Node.shown_by(&it.name, measure, Unit::Us, it.work_us.map(|us| us / it.actions))
    };
    Ok(slow.iter().map(cause).collect())
}

/// Completes a longer wait in the queue with the pool, or replaces it by that pool's loss of slots.
fn name_pool(db: &Connection, window: &Window, cause: Cause) -> Result<Cause> {
    // For each side, the waits of the actions and the slots that they found.
    let add = |sides: &mut [[Tally; 2]; 2], day, load: PoolLoad| {
        let [waits, slots] = &mut sides[usize::from(window[1].contains(&day))];
        for hour in load.hours.values() {
            let count = hour.queue_ms.count();
            waits.merge(&Tally { count, sum: hour.queue_ms.sum() });
            if hour.supply_us > 0 {
                slots.merge(&Tally { count, sum: count * hour.slots.0 });
            }
        }
    };
    let mut worst = Top::new(1);
    POOLS.fold(db, window[0].start..window[1].end, add, |name, sides| {
        let waits = sides.map(|side| side[0]);
        let added_ms = growth(waits.map(Tally::mean)) * waits[1].count;
        worst.offer(added_ms, &name, || (name.clone(), sides.map(|side| side[1].mean())));
    })?;
    let (name, slots) = worst.into_vec().pop().unwrap_or_default();
    if slots[1] > 0 && slots[1] * 10 < slots[0] * 9 {
        return Ok(CauseKind::Slots.shown_by(&name, "Slots", Unit::Count, slots));
    }
    Ok(Cause { name, ..cause })
}

/// One long action delays a build even if it is a small part of all work.
fn longest_target(evidence: &Evidence, wall_us: [u64; 2]) -> Option<Cause> {
    let run_us = evidence.per_build(evidence.usage.each_ref().map(|usage| usage.exec_us));
    let mut best = Top::new(1);
    for (name, sums) in evidence.longest_us.iter().filter(|it| !it.0.is_empty()) {
        let own_us = evidence.per_build(*sums);
        if accounts_for(own_us, wall_us) && outgrows(own_us, run_us) {
            let measure = "Time per build as the longest action";
            best.offer(growth(own_us), name, || {
                CauseKind::Target.shown_by(name, measure, Unit::Us, own_us)
            });
        }
    }
    best.into_vec().pop()
}

/// Many short actions of one target.
fn busiest_target(
    db: &Connection,
    window: &Window,
    all: &[Usage; 2],
    evidence: &Evidence,
) -> Result<Option<Cause>> {
    let selected_us = evidence.per_build(evidence.usage.each_ref().map(|usage| usage.exec_us));
    if growth(selected_us) * 10 <= selected_us[0] {
        return Ok(None);
    }
    let add = |sums: &mut [u64; 2], day, usage: Usage| {
        sums[usize::from(window[1].contains(&day))].merge(&usage.exec_us);
    };
    let run_us = at_equal_load(all, all.each_ref().map(|usage| usage.exec_us));
    let mut best = Top::new(1);
    TARGETS.fold(db, window[0].start..window[1].end, add, |name, sums| {
        let own_us = at_equal_load(all, sums);
        if !name.is_empty() && accounts_for(own_us, run_us) && outgrows(own_us, run_us) {
            let daily_us =
                [0, 1].map(|side| sums[side] / window[side].end.abs_diff(window[side].start));
            best.offer(growth(own_us), &name, || {
                CauseKind::Target.shown_by(&name, "Run time per day", Unit::Us, daily_us)
            });
        }
    })?;
    Ok(best.into_vec().pop())
}

fn misses(evidence: &Evidence) -> Option<Cause> {
    let usage = evidence.usage.each_ref();
    let count = |of: &dyn Fn(&Usage) -> u64| at_equal_load(&evidence.usage, usage.map(of));
    let misses = count(&Usage::misses);
    let hit_rates = usage.map(|side| scaled(100, side.hits, side.actions()));
    // A quarter more misses, and enough of them to move the hit rate.
    if growth(misses) * 4 <= misses[0] || hit_rates[1] + 2 > hit_rates[0] {
        return None;
    }
    let reasons = MissReason::ALL.iter().chain([&MissReason::Unknown]);
    let reason =
        reasons.max_by_key(|&&reason| growth(count(&|side| side.missed_for(&[reason]).count)))?;
    Some(CauseKind::CacheMisses.shown_by(reason.as_str(), "Hit rate", Unit::Percent, hit_rates))
}

/// Scales the earlier sum to the number of actions on the later days.
fn at_equal_load(usage: &[Usage; 2], [before, after]: [u64; 2]) -> [u64; 2] {
    [scaled(before, usage[1].actions(), usage[0].actions()), after]
}

fn growth([before, after]: [u64; 2]) -> u64 {
    after.saturating_sub(before)
}

/// Whether `whole` grew by more than a twentieth, and `part` by [`MIN_SHARE`] of that.
fn accounts_for(part: [u64; 2], whole: [u64; 2]) -> bool {
    growth(whole) > whole[0] / 20 && growth(part) >= scaled(growth(whole), MIN_SHARE, 100)
}

/// Whether `part` grew by a factor that is a quarter above that of the rest of `whole`.
fn outgrows(part: [u64; 2], whole: [u64; 2]) -> bool {
    let rest = [0, 1].map(|side| whole[side].saturating_sub(part[side]));
    scaled(part[1], 4, 5) > scaled(part[0], rest[1], rest[0])
}
