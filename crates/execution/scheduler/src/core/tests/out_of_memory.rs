//! Retries of actions that were killed because their machine ran out of memory or disk space.
//!
//! `submission(key, priority, build)` makes an action: equal keys are the same action, and a lower
//! priority is more urgent. `world.leases()` lists the tasks at all workers as (worker, lease).
//! `decided()` is a final result.
//!
//! `with_memory(world, slots, mib)` attaches a worker.

use std::assert_matches;

use proptest::prelude::*;

use super::{
    super::{limits::LAST_WORKER_GRACE, *},
    world::{World, decided, submission},
};
use crate::{Demand, End, Outcome, Submission, Taken, WorkerOffer, findings::WORKER_FAILING};

const MIB: u64 = 1 << 20;

fn with_memory(world: &mut World, slots: u32, mib: u64) -> WorkerId {
    let capacity = Demand { millicpus: 0, memory_bytes: mib * MIB };
    world.join_as(WorkerOffer { capacity, prefetch: slots / 2, ..world.worker(slots) })
}

const fn memory(mib: u64) -> Taken {
    Taken::Memory { bytes: mib * MIB }
}

fn lost(taken: Taken) -> Outcome {
    Outcome::Failed("killed".into()).having_taken(taken)
}

/// Reports the first task as killed at this peak.
fn kill_first(world: &mut World, peak_mib: u64) {
    let (worker, lease) = world.nth_held(0).unwrap();
    world.done(worker, lease, Outcome::repeat("killed").having_taken(memory(peak_mib)));
}

#[test]
fn a_worker_backs_off_only_for_a_fault_of_its_own() {
    for (outcome, backs_off) in [
        (Outcome::repeat("killed").having_taken(memory(1)), false),
        (lost(memory(1)), true),
        (Outcome::repeat("it linked an input"), false),
        (Outcome::unsuitable("it has no sandbox"), false),
        (Outcome::Failed("its disk fails".into()), true),
    ] {
        let mut world = World::new(Limits::default());
        with_memory(&mut world, 1, 1000);
        world.submit(submission(0, 0, 0)).unwrap();
        world.submit(submission(1, 0, 0)).unwrap();
        let (worker, lease) = world.nth_held(0).unwrap();
        world.done(worker, lease, outcome.clone());
        assert_eq!(world.leases().is_empty(), backs_off, "{outcome:?}");
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 32, ..ProptestConfig::default() })]

    /// Each action needs 300 MiB, so `fit` of them fit at once. The oldest task is the largest, so
    /// it is the one that is killed. Its peak says little about its need.
    #[test]
    fn actions_that_fit_alone_all_succeed(fit in 1..4usize, peak_mib in 0..300u64, slots in 2..9u32) {
        let mut world = World::new(Limits::default());
        let worker = with_memory(&mut world, slots, 300 * fit as u64 + 100);
        let ids: Vec<_> = (0..24).map(|key| world.submit(submission(key, 0, 0)).unwrap()).collect();
        while let Some((_, lease)) = world.nth_held(0) {
            if world.leases().len().min(slots as usize) > fit {
                kill_first(&mut world, peak_mib);
            } else {
                world.done(worker, lease, decided());
                world.wait(Duration::from_millis(1));
            }
        }
        for id in ids {
            prop_assert!(matches!(world.end(id), Some(End::Decided(_))), "{:?}", world.end(id));
        }
    }
}

#[test]
fn a_retry_shares_its_worker_with_as_many_as_fit() {
    let mut world = World::new(Limits::default());
    let worker = with_memory(&mut world, 8, 1000);
    world.submit(submission(0, 0, 0));
    kill_first(&mut world, 200);
    for key in 1..9 {
        world.submit(submission(key, 0, 0));
    }
    // 1.5 times the peak of 200 MiB, rounded up to three significant bits.
    assert_eq!(world.connected[&worker].tasks[0].task.submission.retry_memory_bytes, 320 * MIB);
    // Beside the retry, each task counts as 320 MiB too, and three fit into 1000.
    assert_eq!(world.leases().len(), 3);
    world.done(worker, world.leases()[0].1, decided());
    assert_eq!(world.leases().len(), 8, "the others are not held back after it");
}

#[test]
fn actions_that_fill_a_disk_together_are_retried_apart() {
    let mut world = World::new(Limits::default());
    with_memory(&mut world, 4, 1000);
    for key in 0..4 {
        world.submit(submission(key, 0, 0));
    }
    for (worker, lease) in world.leases() {
        world.begin(worker, lease);
        world.done(worker, lease, lost(Taken::Space { percent: 25 }));
    }
    world.wait_alive(limits::BACKOFF.max);
    assert_eq!(world.leases().len(), 2);
}

#[test]
fn a_crowded_worker_leaves_the_action_to_a_busy_one_and_gets_a_finding() {
    for crowded_mib in [1000, 8000] {
        let mut world = World::new(Limits::default());
        let sound = with_memory(&mut world, 1, 1000);
        world.submit(Submission { timeout: Duration::from_hours(1), ..submission(0, 0, 0) });
        let (_, long) = world.nth_held(0).unwrap();
        world.begin(sound, long);
        let crowded = with_memory(&mut world, 2, crowded_mib);
        let ids = [1, 2].map(|key| {
            let networked =
                Submission { may_repeat: false, runs_once: true, ..submission(key, 0, 0) };
            world.submit(networked).unwrap()
        });
        for _ in 0..200 {
            for (_, lease) in world.leases().into_iter().filter(|(id, _)| *id == crowded) {
                world.begin(crowded, lease);
                world.done(crowded, lease, lost(memory(400)));
            }
            world.wait_alive(Duration::from_secs(1));
        }
        let workers = world.core.snapshot(world.now()).workers;
        let blamed = workers.iter().filter(|it| it.findings.contains_key(WORKER_FAILING));
        assert_eq!(Vec::from_iter(blamed.map(|it| &*it.offer.name)), ["w2"]);
        world.finish();
        for id in ids {
            assert_matches!(world.end(id), Some(End::Decided(_)), "{:?}", world.end(id));
        }
    }
}

#[test]
fn a_retry_waits_for_a_larger_worker_but_does_not_fail_without_it() {
    let mut world = World::new(Limits::default());
    let small = with_memory(&mut world, 1, 1000);
    let id = world.submit(submission(0, 0, 0)).unwrap();
    let large = with_memory(&mut world, 1, 8000);
    kill_first(&mut world, 1000);
    assert_eq!(world.leases()[0].0, large);
    world.kill(large);
    world.wait_alive(LAST_WORKER_GRACE);
    world.done(small, world.leases()[0].1, decided());
    assert_matches!(world.end(id), Some(End::Decided(_)));
}
