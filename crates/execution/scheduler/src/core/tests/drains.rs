//! Draining workers and rolling restarts.
//!
//! `submission(key, priority, build)` makes an action: equal keys are the same action, and a lower
//! priority is more urgent. `world.join(slots, 0)` attaches a worker without platform properties.
//! `world.nth_held(0)` is the first task at any worker, as (worker, lease). `world.leases()` lists
//! the tasks at all workers as (worker, lease). `decided()` is a final result.

use std::assert_matches;

use super::{
    super::{
        limits::{LOST_AFTER, RECONNECT_GRACE},
        *,
    },
    world::{World, decided, submission},
};
use crate::{End, FromWorker, Outcome, WorkerOffer};

/// Attaches a worker with one slot and this uptime. One that reports none counts as oldest.
fn up_for(world: &mut World, seconds: Option<u64>) -> WorkerId {
    world.join_as(WorkerOffer { uptime: seconds.map(Duration::from_secs), ..world.worker(1) })
}

#[test]
fn a_drain_is_never_an_attempt_however_the_task_ends() {
    let endings: [fn(&mut World, WorkerId, Lease); 5] = [
        |world, worker, lease| world.return_task(worker, lease),
        |world, worker, lease| world.done(worker, lease, Outcome::Failed("SIGTERM".into())),
        |world, worker, _| {
            world.kill(worker);
            world.wait(RECONNECT_GRACE);
        },
        |world, _, _| world.wait(LOST_AFTER),
        |world, worker, _| {
            // It returns without the task, which it stopped while it was disconnected.
            world.leave(worker);
            let mut fake = world.disconnected.pop().unwrap();
            fake.tasks.clear();
            fake.offer.is_draining = true;
            world.attach(fake);
        },
    ];
    for ending in endings {
        let mut world = World::new(Limits::default());
        let id = world.submit(submission(1, 0, 0)).unwrap();
        for drains in 0..2 * MAX_ATTEMPTS as u32 {
            world.join(1, 0);
            let (worker, lease) = world.nth_held(0).unwrap();
            let task = &world.held_task(worker, lease).task;
            assert_eq!((task.attempt, task.submission.is_retry), (1, drains > 0));
            assert_eq!(world.known[&id].drains, drains);
            world.begin(worker, lease);
            world.on_report(worker, FromWorker::Draining);
            ending(&mut world, worker, lease);
        }
        let worker = world.join(1, 0);
        world.done(worker, world.leases()[0].1, decided());
        assert_matches!(world.end(id), Some(End::Decided(_)));
        assert_eq!(world.core.retries, Default::default());
    }
}

#[test]
fn a_worker_that_attaches_while_it_drains_gets_no_task() {
    let mut world = World::new(Limits::default());
    world.submit(submission(1, 0, 0));
    world.join_as(WorkerOffer { is_draining: true, ..world.worker(1) });
    assert_eq!(world.leases(), []);
}

#[test]
fn a_retry_goes_to_the_youngest_worker() {
    let mut world = World::new(Limits::default());
    // A rolling restart has already passed the youngest worker, so the retry is safest there.
    let [first, _, youngest, _] =
        [Some(900), None, Some(5), Some(800)].map(|up| up_for(&mut world, up));
    world.submit(submission(1, 0, 0));
    let lease = world.leases()[0].1;
    world.begin(first, lease);
    world.on_report(first, FromWorker::Draining);
    world.return_task(first, lease);
    assert_eq!(world.leases()[0].0, youngest);
}

#[test]
fn a_retry_avoids_the_worker_that_crashed_and_is_youngest_now() {
    let mut world = World::new(Limits::default());
    let [crashing, other] = [900, 800].map(|up| up_for(&mut world, Some(up)));
    world.submit(submission(1, 0, 0));
    let offer = world.connected[&crashing].offer.clone();
    world.kill(crashing);
    world.join_as(WorkerOffer { uptime: Some(Duration::ZERO), ..offer });
    assert_eq!(world.leases()[0].0, other);
}

#[test]
fn a_client_that_skips_the_cache_keeps_a_shared_retry_from_using_it() {
    let mut world = World::new(Limits::default());
    let accepting = |key| crate::Submission { accepts_cached: true, ..submission(key, 0, 0) };
    world.submit(accepting(1));
    world.submit(accepting(2));
    world.submit(submission(2, 0, 1));
    let worker = world.join(2, 0);
    let tasks = world.connected[&worker].tasks.iter();
    assert!(tasks.map(|held_task| held_task.task.submission.accepts_cached).eq([true, false]));
}

#[test]
fn a_fault_at_a_draining_worker_keeps_its_cause() {
    for (outcome, reason) in [
        (Outcome::terminated(), "its worker was drained"),
        (Outcome::Failed("the bucket is away".into()), ": the bucket is away"),
    ] {
        let mut world = World::new(Limits::default());
        let id = world.submit(submission(1, 0, 0)).unwrap();
        world.join(1, 0);
        let (worker, lease) = world.nth_held(0).unwrap();
        world.begin(worker, lease);
        world.on_report(worker, FromWorker::Draining);
        world.done(worker, lease, outcome);
        let [discarded] = &world.known[&id].discarded_executions[..] else { panic!("{reason}") };
        assert!(discarded.reason.ends_with(reason), "{discarded:?}");
    }
}
