//! The order of grants: large operations among small ones, and more builds than slots.
//!
//! A *reserved* worker takes only tasks that leave room for a large operation that waits.
//!
//! `needing(cpus, key, priority, build)` and `submission(key, priority, build)` make an action:
//! equal keys are the same action, and a lower priority is more urgent. `world.join(slots, 0)`
//! attaches a worker without platform properties. `world.leases()` lists the tasks at all workers
//! as (worker, lease).

use super::super::*;
use super::world::{World, decided, submission};
use crate::{Demand, Submission, WorkerOffer};

fn needing(cpus: u64, key: u8, priority: i32, build: u8) -> Submission {
    let demand = Demand { millicpus: cpus * 1000, memory_bytes: 0 };
    Submission { demand, ..submission(key, priority, build) }
}

/// Workers with two CPUs each, busy with a backlog of operations that need one.
fn backlog(workers: usize) -> World {
    let mut world = World::new(Limits::default());
    let capacity = Demand { millicpus: 2000, memory_bytes: 0 };
    for _ in 0..workers {
        world.join_as(WorkerOffer { capacity, prefetch: 2, ..world.worker(4) });
    }
    for key in 0..50 {
        world.submit(needing(1, key, 0, 0));
    }
    world
}

/// Ends the oldest task until `id` is granted. Returns how many ended.
fn ends_until_granted(world: &mut World, id: OperationId) -> usize {
    let mut ends = 0;
    while !world.granted.iter().any(|(_, granted)| *granted == id) {
        let (worker, lease) = world.leases().into_iter().min_by_key(|(_, lease)| *lease).unwrap();
        world.done(worker, lease, decided());
        ends += 1;
    }
    ends
}

#[test]
fn a_worker_is_reserved_when_a_large_operation_is_next() {
    for priority in [-100, 0] {
        let mut world = backlog(1);
        let large = world.submit(needing(2, 100, priority, 1)).unwrap();
        // The two running tasks end, and no small one takes their CPUs.
        assert_eq!(ends_until_granted(&mut world, large), 2);
    }
}

#[test]
fn only_one_worker_is_reserved() {
    let mut world = backlog(3);
    world.submit(needing(2, 100, -100, 1));
    for worker in world.connected.keys().copied().collect::<Vec<_>>() {
        world.done(worker, world.connected[&worker].tasks[0].lease, decided());
    }
    // Of six tasks, one ended at each worker. Only the reserved worker got no new one.
    assert_eq!(world.leases().len(), 5);
}

#[test]
fn a_reserved_worker_runs_what_fits_beside_the_large_operation() {
    let mut world = World::new(Limits::default());
    let capacity = Demand { millicpus: 8000, memory_bytes: 0 };
    let worker = world.join_as(WorkerOffer { capacity, ..world.worker(8) });
    world.submit(needing(3, 0, 0, 0));
    let large = world.submit(needing(6, 1, -1, 1)).unwrap();
    for key in 10..30 {
        world.submit(needing(u64::from(key < 20), key, 0, 0));
    }
    let cpus =
        world.connected[&worker].tasks.iter().map(|task| task.task.submission.demand.millicpus);
    // The large operation needs 6 of the 8 CPUs, which leaves two for tasks of one CPU. Tasks
    // without a demand fill the other slots.
    assert_eq!(cpus.collect::<Vec<_>>(), [3000, 1000, 1000, 0, 0, 0, 0, 0]);
    assert_eq!(ends_until_granted(&mut world, large), 1);
}

#[test]
fn a_less_urgent_large_operation_reserves_nothing() {
    let mut world = backlog(1);
    world.submit(needing(2, 100, 1, 1));
    let (worker, lease) = world.leases()[0];
    world.done(worker, lease, decided());
    assert_eq!(world.leases().len(), 2);
}

#[test]
fn a_more_urgent_operation_uses_the_reserved_capacity() {
    let mut world = backlog(1);
    let large = world.submit(needing(2, 100, -1, 1)).unwrap();
    let (worker, lease) = world.leases()[0];
    world.done(worker, lease, decided());
    let urgent = world.submit(needing(1, 101, -2, 2)).unwrap();
    assert_eq!(ends_until_granted(&mut world, urgent), 0);
    assert_eq!(ends_until_granted(&mut world, large), 2);
}

#[test]
fn builds_alternate_when_they_outnumber_the_slots() {
    let mut world = World::new(Limits::default());
    world.join(2, 0);
    for key in 0..100 {
        world.submit(submission(key, 0, key % 5));
    }
    let first = world.submit(submission(200, 0, 9)).unwrap();
    // Builds 0 and 1 got the two slots. The next go to builds 2, 3 and 4, and the fourth to 9.
    assert_eq!(
        ends_until_granted(&mut world, first),
        4,
        "after the three that were not served yet"
    );
    while world.end(first).is_none() {
        let (worker, lease) = world.leases()[0];
        world.done(worker, lease, decided());
    }
    let second = world.submit(submission(201, 0, 9)).unwrap();
    let ends = ends_until_granted(&mut world, second);
    assert!(
        (2..=5).contains(&ends),
        "it neither counts as new nor waits for more than a round: {ends}"
    );
}
