//! Priorities when workers prefetch.
//!
//! A *prefetched* task is one that a worker has beyond its slots. It is *displaced* when the
//! scheduler recalls it to make way for more urgent work.
//!
//! `submission(key, priority, build)` makes an action: equal keys are the same action, and a lower
//! priority is more urgent.

use super::super::{
    limits::{AGED_AFTER, AGED_EVERY, MAX_DISPLACEMENTS},
    *,
};
use super::world::{World, decided, platform, submission};
use crate::{Submission, WorkerOffer};

/// Workers with one slot each, all busy and with two prefetched tasks of priority 0. The keys count
/// from 0. `offers` has each worker's platform properties, one bit each; 0 is none.
fn busy<const N: usize>(offers: [u8; N]) -> (World, [WorkerId; N]) {
    let mut world = World::new(Limits::default());
    let workers = offers.map(|bits| {
        world.join_as(WorkerOffer { prefetch: 2, platform: platform(bits), ..world.worker(1) })
    });
    for key in (0..).take(3 * N) {
        world.submit(submission(key, 0, 0));
    }
    (world, workers)
}

/// Returns all recalled tasks, and counts them.
fn answer_recalls(world: &mut World) -> usize {
    let mut recalled = world.leases();
    recalled.retain(|(worker, lease)| world.held_task(*worker, *lease).recalled);
    for (worker, lease) in &recalled {
        world.return_task(*worker, *lease);
    }
    recalled.len()
}

/// Ends the worker's running task. Returns the operation that starts next.
fn advance(world: &mut World, worker: WorkerId) -> OperationId {
    answer_recalls(world);
    world.done(worker, world.connected[&worker].tasks[0].lease, decided());
    world.connected[&worker].tasks[0].task.operation
}

#[test]
fn urgent_operation_gets_the_first_free_slot_of_any_worker() {
    for first_free in 0..3 {
        let (mut world, workers) = busy([0; 3]);
        let urgent = world.submit(submission(100, -1, 0)).unwrap();
        assert_eq!(advance(&mut world, workers[first_free]), urgent);
        let tasks = &world.connected[&workers[first_free]].tasks;
        assert_eq!(tasks.len(), 3, "prefetching resumes");
        assert!(tasks.iter().all(|held_task| held_task.task.attempt == 1));
    }
}

#[test]
fn displaces_across_pools_but_only_at_suitable_workers() {
    let (mut world, [plain, special]) = busy([0, 1]);
    let urgent = Submission { requirement: platform(1), ..submission(100, -1, 0) };
    let urgent = world.submit(urgent).unwrap();
    assert!(world.connected[&plain].tasks.iter().all(|held_task| !held_task.recalled));
    assert_eq!(advance(&mut world, special), urgent);
}

#[test]
fn equal_or_lower_priority_displaces_nothing() {
    let (mut world, _) = busy([0]);
    world.submit(submission(100, 0, 1));
    world.submit(submission(101, 1, 1));
    assert_eq!(answer_recalls(&mut world), 0);
}

#[test]
fn urgent_duplicate_moves_a_prefetched_operation_ahead() {
    let (mut world, [worker]) = busy([0]);
    // Key 2 is the worker's last prefetched task.
    let last = world.submit(submission(2, -1, 1)).unwrap();
    assert_eq!(advance(&mut world, worker), last);
}

#[test]
fn operation_is_displaced_a_bounded_number_of_times() {
    let (mut world, [worker]) = busy([0]);
    let displaced = world.connected[&worker].tasks[1].task.operation;
    for key in 100..100 + MAX_DISPLACEMENTS {
        let urgent = world.submit(submission(key, -1, 0)).unwrap();
        assert_eq!(advance(&mut world, worker), urgent);
    }
    world.submit(submission(200, -1, 0));
    assert_eq!(advance(&mut world, worker), displaced);
}

#[test]
fn urgent_backlog_is_prefetched_and_does_not_starve_old_work() {
    let (mut world, [worker]) = busy([0]);
    let old = world.connected[&worker].tasks[1].task.operation;
    for key in 100..130 {
        world.submit(submission(key, -1, 0));
    }
    answer_recalls(&mut world);
    assert_eq!(world.connected[&worker].tasks.len(), 3);
    world.at += AGED_AFTER;
    assert!((0..AGED_EVERY + 2).any(|_| advance(&mut world, worker) == old));
}

#[test]
fn prefetched_tasks_get_the_slots_of_other_workers_before_less_urgent_work() {
    let (mut world, [free, _]) = busy([0; 2]);
    let lazy = world.submit(submission(100, 1, 0)).unwrap();
    let is_lazy = [(); 5].map(|()| advance(&mut world, free) == lazy);
    assert_eq!(is_lazy, [false, false, false, false, true]);
}
