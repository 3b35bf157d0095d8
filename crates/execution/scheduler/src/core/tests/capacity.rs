//! Worker capacity and placement: slots, prefetching, resource demands and locality.
//!
//! `submission(key, priority, build)` makes an action: equal keys are the same action, and a lower
//! priority is more urgent. `decided()` is a final result. `world.granted` lists all grants so far
//! as (worker, operation). `counts()` is (queued, executing, finished).
//!
//! A *prefetched* task is one that a worker has beyond its slots. A *recall* asks the worker to
//! return it. A worker's `tasks` are in the order of their grants.
//!
//! `join_prefetching(world, slots, prefetch)` and `join_with_millicpus(world, slots, millicpus)`
//! attach a worker.

use super::super::{
    limits::{AGED_AFTER, LAST_WORKER_GRACE, MAX_RECALLS},
    *,
};
use super::world::{World, decided, submission};
use crate::{
    Demand, End, Failure, FromWorker, InputPart, Progress, Staged, Submission, WorkerOffer,
};

fn cpu_demand(millicpus: u64) -> Demand {
    Demand { millicpus, memory_bytes: 0 }
}

fn join_prefetching(world: &mut World, slots: u32, prefetch: u32) -> WorkerId {
    let offer = world.worker(slots);
    world.join_as(WorkerOffer { prefetch, ..offer })
}

fn join_with_millicpus(world: &mut World, slots: u32, millicpus: u64) -> WorkerId {
    let offer = world.worker(slots);
    world.join_as(WorkerOffer { capacity: cpu_demand(millicpus), ..offer })
}

fn first_lease(world: &World, worker: WorkerId) -> Lease {
    world.connected[&worker].tasks[0].lease
}

#[test]
fn tasks_are_prefetched_while_slots_are_busy() {
    let mut world = World::new(Limits::default());
    let one = join_prefetching(&mut world, 1, 1);
    let two = join_prefetching(&mut world, 1, 1);
    for key in 0..6 {
        world.submit(submission(key, 0, 0));
    }
    let order: Vec<_> = world.granted.iter().map(|(worker, _)| *worker).collect();
    assert_eq!(order, [one, two, one, two], "slots come first, and the rest waits");
    // Each worker has one task in its slot and one prefetched. Both count as executing.
    assert_eq!(world.core.counts(), (2, 4, 0));
    let snapshot = world.core.snapshot(world.now());
    assert!(snapshot.workers.iter().all(|worker| worker.busy == 1));
    // A prefetched task may wait for as long as its predecessor runs.
    let second = world.connected[&one].tasks[1].task.operation;
    let first = first_lease(&world, one);
    world.on_report(one, FromWorker::Progress(first, Progress::Running));
    for _ in 0..50 {
        world.wait(Duration::from_secs(1));
        world.on_report(one, FromWorker::Alive);
        world.on_report(two, FromWorker::Alive);
    }
    world.done(one, first, decided());
    let lease = first_lease(&world, one);
    assert_eq!(world.held_task(one, lease).task.operation, second);
    assert_eq!(world.connected[&one].tasks.len(), 2, "its place is taken");
}

/// Two workers: the first has a prefetched task, the second a free slot.
fn prefetched_task_and_free_slot() -> (World, WorkerId, WorkerId) {
    let mut world = World::new(Limits::default());
    let one = join_prefetching(&mut world, 1, 1);
    let two = join_prefetching(&mut world, 1, 1);
    for key in 0..3 {
        world.submit(submission(key, 0, 0));
    }
    let lease = first_lease(&world, two);
    world.done(two, lease, decided());
    (world, one, two)
}

#[test]
fn prefetched_task_is_recalled_for_a_free_slot() {
    let (mut world, one, two) = prefetched_task_and_free_slot();
    let waits = world.connected[&one].tasks[1].clone();
    assert!(waits.recalled && !world.connected[&one].tasks[0].recalled);
    world.return_task(one, waits.lease);
    assert_eq!(world.connected[&two].tasks[0].task.operation, waits.task.operation);
    assert_eq!(world.connected[&two].tasks[0].task.attempt, 1, "that is no attempt");
    // The three first grants, and the recalled task again.
    assert_eq!(world.granted.len(), 4);
}

#[test]
fn overtaken_task_is_recalled_for_a_free_slot_once_it_is_staged() {
    for order in [[0, 1, 2], [0, 2, 1], [1, 0, 2], [1, 2, 0], [2, 0, 1], [2, 1, 0]] {
        let mut world = World::new(Limits::default());
        let busy = join_prefetching(&mut world, 1, 1);
        let overtaken = world.submit(submission(0, 0, 0)).unwrap();
        world.submit(submission(1, 0, 0));
        let [first, second] = [0, 1].map(|index| world.connected[&busy].tasks[index].lease);
        let mut idle = None;
        for event in order {
            assert!(!world.held_task(busy, first).recalled, "{order:?}");
            match event {
                0 => world.on_report(busy, FromWorker::Staged(first, Staged::default())),
                1 => world.on_report(busy, FromWorker::Progress(second, Progress::Running)),
                _ => idle = Some(join_prefetching(&mut world, 1, 1)),
            }
        }
        assert!(world.held_task(busy, first).recalled, "{order:?}");
        world.return_task(busy, first);
        assert_eq!(world.granted.last(), Some(&(idle.unwrap(), overtaken)), "{order:?}");
    }
}

#[test]
fn staged_task_keeps_the_slot_of_one_that_uploads() {
    let mut world = World::new(Limits::default());
    let busy = join_prefetching(&mut world, 1, 1);
    world.submit(submission(0, 0, 0));
    world.submit(submission(1, 0, 0));
    let [first, second] = [0, 1].map(|index| world.connected[&busy].tasks[index].lease);
    world.on_report(busy, FromWorker::Progress(second, Progress::Uploading));
    world.on_report(busy, FromWorker::Staged(first, Staged::default()));
    join_prefetching(&mut world, 1, 1);
    assert!(!world.held_task(busy, first).recalled);
}

#[test]
fn returning_a_recalled_task_causes_no_backoff() {
    let (mut world, one, two) = prefetched_task_and_free_slot();
    world.kill(two);
    let waits = world.connected[&one].tasks[1].clone();
    world.return_task(one, waits.lease);
    assert_eq!(world.granted.last(), Some(&(one, waits.task.operation)), "it has room as before");
}

#[test]
fn started_task_stays_with_its_worker_despite_a_recall() {
    let (mut world, one, two) = prefetched_task_and_free_slot();
    let first = world.connected[&one].tasks[0].lease;
    let second = world.connected[&one].tasks[1].lease;
    // The worker sends these reports before it receives the recall.
    world.done(one, first, decided());
    world.on_report(one, FromWorker::Progress(second, Progress::Running));
    world.done(one, second, decided());
    assert!(world.connected[&two].tasks.is_empty());
    // All three operations have finished, each after one grant.
    assert_eq!((world.granted.len(), world.core.counts().2), (3, 3));
    // New operations still go to free workers.
    world.submit(submission(9, 0, 0));
    assert_eq!(world.granted.len(), 4);
}

#[test]
fn recalls_are_bounded() {
    let (mut world, one, two) = prefetched_task_and_free_slot();
    for key in 100..100 + MAX_RECALLS {
        let waits = world.connected[&one].tasks[1].clone();
        assert!(waits.recalled);
        // A more urgent operation takes the free slot first, so the task is prefetched and recalled
        // again.
        world.submit(submission(key, -1, 0));
        world.return_task(one, waits.lease);
        let lease = first_lease(&world, two);
        world.done(two, lease, decided());
    }
    assert!(!world.connected[&one].tasks[1].recalled, "now it stays");
}

#[test]
fn grants_do_not_exceed_worker_capacity() {
    let mut world = World::new(Limits::default());
    let one = join_with_millicpus(&mut world, 4, 4000);
    for (key, demand) in [(0, 3000), (1, 2000), (2, 1000), (3, 0)] {
        world.submit(Submission { demand: cpu_demand(demand), ..submission(key, 0, 0) });
    }
    let taken: Vec<_> = world.connected[&one]
        .tasks
        .iter()
        .map(|task| task.task.submission.demand.millicpus)
        .collect();
    // 2000 does not fit beside 3000 in a capacity of 4000, so it waits until that task ends.
    assert_eq!(taken, [3000, 1000, 0]);
    let lease = first_lease(&world, one);
    world.done(one, lease, decided());
    assert_eq!(world.connected[&one].tasks.len(), 3);
}

#[test]
fn demand_above_every_capacity_fails_with_the_reason() {
    let mut world = World::new(Limits::default());
    let one = join_with_millicpus(&mut world, 4, 4000);
    let id = world.submit(Submission { demand: cpu_demand(5000), ..submission(1, 0, 0) }).unwrap();
    for _ in 0..10 {
        world.wait(Duration::from_secs(1));
        world.on_report(one, FromWorker::Alive);
    }
    match world.end(id) {
        Some(End::Failed(Failure::Unsatisfiable(why))) => {
            assert!(why.contains("it has cpus=4 where cpus=5 is asked for"), "{why}");
        }
        other => panic!("{other:?}"),
    }
}

#[test]
fn small_operations_do_not_starve_a_large_one() {
    for prefetch in [0, 1] {
        let mut world = World::new(Limits::default());
        let offer = WorkerOffer { prefetch, capacity: cpu_demand(4000), ..WorkerOffer::of("w", 4) };
        let one = world.join_as(offer);
        let mut key = 0;
        let mut small = |world: &mut World| {
            key += 1;
            world.submit(Submission { demand: cpu_demand(1000), ..submission(key, 0, 0) });
        };
        (0..5).for_each(|_| small(&mut world));
        let big = Submission { demand: cpu_demand(4000), ..submission(255, 0, 1) };
        let big = world.submit(big).unwrap();
        while !world.granted.iter().any(|(_, id)| *id == big) {
            world.wait(Duration::from_millis(500));
            world.on_report(one, FromWorker::Alive);
            small(&mut world);
            if !world.connected[&one].tasks.is_empty() {
                let lease = first_lease(&world, one);
                world.done(one, lease, decided());
            }
            assert!(world.at < AGED_AFTER + Duration::from_secs(10), "it starves");
        }
        // The small operations resume afterwards.
        let lease = first_lease(&world, one);
        world.done(one, lease, decided());
        assert!(world.connected[&one].tasks.len() >= 4);
    }
}

#[test]
fn cancelling_an_operation_releases_its_reserved_worker() {
    let mut world = World::new(Limits::default());
    let one = join_with_millicpus(&mut world, 2, 2000);
    let big = Submission { demand: cpu_demand(2000), ..submission(255, 0, 1) };
    world.submit(Submission { demand: cpu_demand(1000), ..submission(0, 0, 0) });
    let big = world.submit(big).unwrap();
    world.at += AGED_AFTER;
    world.on_report(one, FromWorker::Alive);
    for key in 1..6 {
        world.submit(Submission { demand: cpu_demand(1000), ..submission(key, 0, 0) });
        let lease = world.connected[&one].tasks.last().unwrap().lease;
        if key > 1 && world.connected[&one].tasks.len() > 1 {
            world.done(one, lease, decided());
        }
    }
    assert!(world.core.queues.values().any(|pool| pool.reserved.is_some()));
    assert_eq!(world.connected[&one].tasks.len(), 1, "it is kept free");
    world.core.cancel(world.now(), big, "test");
    world.settle();
    world.wait(Duration::from_millis(1));
    assert_eq!(world.connected[&one].tasks.len(), 2);
}

#[test]
fn snapshot_reports_backlog_and_wait_times() {
    let mut world = World::new(Limits::default());
    let one = join_with_millicpus(&mut world, 1, 1000);
    for (key, demand) in [(0, 1000), (1, 1000), (2, 0), (3, 8000)] {
        world.submit(Submission { demand: cpu_demand(demand), ..submission(key, 0, 0) });
    }
    world.wait(Duration::from_secs(2));
    let snapshot = world.core.snapshot(world.now());
    let pools: Vec<_> = (snapshot.queues.iter())
        .map(|pool| (pool.demand.millicpus, pool.queued, pool.executing, pool.slots))
        .collect();
    // One pool per demand. The first task has the only slot, and no worker is large enough for
    // 8000.
    assert_eq!(pools, [(1000, 1, 1, 1), (0, 1, 0, 1), (8000, 1, 0, 0)]);
    assert!(snapshot.queues.iter().all(|pool| pool.oldest_wait == Duration::from_secs(2)));
    assert_eq!((snapshot.granted, snapshot.waited), (1, Duration::ZERO));
    let lease = first_lease(&world, one);
    world.done(one, lease, decided());
    let snapshot = world.core.snapshot(world.now());
    assert_eq!((snapshot.granted, snapshot.waited), (2, Duration::from_secs(2)));
}

/// A submission with one input part of 1000 bytes.
fn with_input(key: u8, part: u64) -> Submission {
    Submission { inputs: [InputPart { key: part, bytes: 1000 }].into(), ..submission(key, 0, 0) }
}

/// Completes the last granted task, reporting `fetched_bytes`. Returns its worker.
fn complete_last_grant(world: &mut World, fetched_bytes: u64) -> WorkerId {
    let (worker, _) = *world.granted.last().unwrap();
    let lease = first_lease(world, worker);
    world
        .on_report(worker, FromWorker::Staged(lease, Staged { needed_bytes: 1000, fetched_bytes }));
    world.done(worker, lease, decided());
    worker
}

#[test]
fn a_free_worker_that_has_the_inputs_is_preferred() {
    let mut world = World::new(Limits::default());
    let one = join_prefetching(&mut world, 4, 0);
    let two = join_prefetching(&mut world, 4, 0);
    // Occupies `one`, so that `two` gets the next task and caches input part 7.
    world.submit(submission(0, 0, 0));
    world.submit(with_input(1, 7));
    assert_eq!(complete_last_grant(&mut world, 1000), two);
    let lease = first_lease(&world, one);
    world.done(one, lease, decided());
    // Both workers are free; without locality the first one wins.
    for key in 2..5 {
        world.submit(with_input(key, 7));
        assert_eq!(complete_last_grant(&mut world, 0), two);
        world.submit(with_input(key + 10, 8));
        assert_eq!(complete_last_grant(&mut world, 1000), one);
    }
    // A worker is preferred only while it is at most a quarter busier than another: here by one
    // task in four slots, but not by two.
    for key in 20..22 {
        world.submit(with_input(key, 7));
        assert_eq!(world.granted.last().unwrap().0, two);
    }
    world.submit(with_input(22, 7));
    assert_eq!(world.granted.last().unwrap().0, one);
}

#[test]
fn a_worker_stays_preferred_for_each_tool_and_image_that_it_has_run() {
    let mut world = World::new(Limits::default());
    join_prefetching(&mut world, 4, 0);
    let warm = join_prefetching(&mut world, 4, 0);
    let parts = [(7, crate::TOOL_PART_BYTES), (8, crate::IMAGE_PART_BYTES)];
    // Occupies the other worker at first.
    world.submit(submission(0, 0, 0));
    let (other, _) = *world.granted.last().unwrap();
    for (number, index) in (1..).zip([0, 1, 0, 0, 1, 1, 0]) {
        let (key, bytes) = parts[index];
        world.submit(Submission {
            inputs: [InputPart { key, bytes }].into(),
            ..submission(number, 0, 0)
        });
        assert_eq!(complete_last_grant(&mut world, 1000), warm, "action {number}");
        if number == 2 {
            let lease = first_lease(&world, other);
            world.done(other, lease, decided());
        }
    }
}

#[test]
fn unexpected_fetch_clears_the_locality_of_a_worker() {
    let mut world = World::new(Limits::default());
    let one = join_prefetching(&mut world, 4, 0);
    let two = join_prefetching(&mut world, 4, 0);
    // Occupies `one`, so that `two` gets the next tasks and caches both input parts.
    world.submit(submission(0, 0, 0));
    for part in [7, 8] {
        world.submit(with_input(part as u8, part));
        assert_eq!(complete_last_grant(&mut world, 1000), two);
    }
    let lease = first_lease(&world, one);
    world.done(one, lease, decided());
    world.submit(with_input(20, 7));
    assert_eq!(complete_last_grant(&mut world, 900), two, "it had to fetch nearly all of it again");
    world.submit(with_input(21, 8));
    assert_eq!(world.granted.last().unwrap().0, one, "then the other part may be gone as well");
}

#[test]
fn operations_wait_for_a_restarting_worker_but_not_for_ever() {
    let second = Duration::from_secs(1);
    let mut world = World::new(Limits::default());
    let one = join_with_millicpus(&mut world, 1, 1000);
    world.on_report(one, FromWorker::Draining);
    let early = world.submit(submission(0, 0, 0)).unwrap();
    let too_big =
        world.submit(Submission { demand: cpu_demand(2000), ..submission(1, 0, 0) }).unwrap();
    while world.at < 2 * LAST_WORKER_GRACE {
        world.wait(second);
        world.on_report(one, FromWorker::Alive);
    }
    world.kill(one);
    let late =
        world.submit(Submission { demand: cpu_demand(1000), ..submission(2, 0, 0) }).unwrap();
    world.wait(LAST_WORKER_GRACE - second);
    // The drained worker is expected back for `LAST_WORKER_GRACE`, but it could never run
    // `too_big`.
    assert_eq!([early, late, too_big].map(|id| world.end(id).is_some()), [false, false, true]);
    world.wait(second);
    assert!(world.end(early).is_some() && world.end(late).is_some());
}
