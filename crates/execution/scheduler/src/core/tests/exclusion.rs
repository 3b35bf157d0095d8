//! An operation that has failed on one worker waits for another.

use super::super::{
    exclusion::EXCLUDED_FOR,
    limits::{EXCLUSION_CHECK_EVERY, LAST_WORKER_GRACE, MAX_REFUSALS},
    *,
};
use super::world::{World, decided, platform, submission};
use crate::{End, Failure, Outcome, Submission};

/// One worker, whose only slot is taken for a day.
fn busy_world() -> (World, WorkerId, Lease) {
    let mut world = World::new(Limits::default());
    world.join(1, 0);
    world.submit(Submission { timeout: Duration::from_hours(24), ..submission(0, 0, 0) });
    let (good, lease) = world.nth_held(0).unwrap();
    world.begin(good, lease);
    (world, good, lease)
}

/// Has `fail` end every task of the workers after the first for this long. Returns their number.
fn fail_for(world: &mut World, span: Duration, fail: fn(&mut World, WorkerId, Lease)) -> usize {
    let mut count = 0;
    for _ in 0..span.as_secs() {
        for (worker, lease) in world.leases().into_iter().filter(|(id, _)| *id != WorkerId(1)) {
            fail(world, worker, lease);
            count += 1;
        }
        world.wait_alive(Duration::from_secs(1));
    }
    count
}

fn refuse(world: &mut World, worker: WorkerId, lease: Lease) {
    world.done(worker, lease, Outcome::Failed("cannot read an input".into()));
}

/// The number of the attempt with which the operation reaches the good worker, after an hour.
fn attempt_beside(bad_workers: usize, fail: fn(&mut World, WorkerId, Lease)) -> u32 {
    let (mut world, good, long) = busy_world();
    for _ in 0..bad_workers {
        world.join(4, 0);
    }
    let id = world.submit(submission(1, 0, 0)).unwrap();
    fail_for(&mut world, Duration::from_hours(1), fail);
    assert_eq!(world.end(id), None);
    world.done(good, long, decided());
    world.connected[&good].tasks[0].task.attempt
}

#[test]
fn refusals_cost_no_attempt_while_a_good_worker_is_busy() {
    for bad_workers in [1, 5] {
        assert_eq!(attempt_beside(bad_workers, refuse), 1);
        let full = |world: &mut World, id, lease| world.done(id, lease, Outcome::disk_full("/c"));
        assert_eq!(attempt_beside(bad_workers, full), 1);
    }
}

#[test]
fn a_worker_that_fails_after_the_start_or_keeps_crashing_leaves_two_attempts_to_others() {
    let fails_late = |world: &mut World, worker, lease| {
        world.begin(worker, lease);
        world.done(worker, lease, Outcome::Failed("cannot store an output".into()));
    };
    let crashes = |world: &mut World, worker, _| {
        let offer = world.connected[&worker].offer.clone();
        world.kill(worker);
        world.join_as(offer);
    };
    assert_eq!([attempt_beside(1, fails_late), attempt_beside(1, crashes)], [3, 3]);
}

#[test]
fn a_brief_fault_does_not_keep_an_operation_from_the_only_idle_worker() {
    let (mut world, ..) = busy_world();
    let idle = world.join(1, 0);
    world.submit(submission(1, 0, 0));
    assert_eq!(fail_for(&mut world, EXCLUDED_FOR.first / 2, refuse), 1);
    world.wait_alive(EXCLUDED_FOR.first / 2 + EXCLUSION_CHECK_EVERY);
    assert_eq!(world.connected[&idle].tasks.len(), 1);
}

#[test]
fn an_operation_fails_with_the_cause_once_only_bad_workers_are_left() {
    for bad_workers in [1, 3, bbb_testing::short_or_long(24, 100)] {
        let (mut world, good, _) = busy_world();
        world.core.cancel(world.now(), OperationId(1), "done");
        for _ in 0..bad_workers {
            world.join(1, 0);
        }
        let id = world.submit(submission(1, 0, 0)).unwrap();
        world.kill(good);
        let tries = fail_for(&mut world, 2 * LAST_WORKER_GRACE, refuse);
        assert!(tries <= MAX_ATTEMPTS + MAX_REFUSALS as usize, "{tries}");
        let Some(End::Failed(Failure::Attempts(attempts))) = world.end(id) else {
            panic!("{bad_workers}: {:?}", world.end(id))
        };
        assert_eq!(attempts.to_string().matches("cannot read an input").count(), MAX_ATTEMPTS);
    }
}

#[test]
fn an_action_that_suits_no_worker_tries_each_once_and_pauses_none() {
    let mut world = World::new(Limits::default());
    let workers = [world.join(1, 0), world.join(1, 0)];
    let id = world.submit(submission(1, 0, 0)).unwrap();
    for worker in workers {
        let lease = world.connected[&worker].tasks[0].lease;
        world.done(worker, lease, Outcome::unsuitable("too large"));
    }
    assert_eq!(world.end(id), Some(&End::Failed(Failure::Unsatisfiable("too large".into()))));
    world.submit(submission(2, 0, 0));
    assert_eq!(world.leases().len(), 1);
}

#[test]
fn an_action_with_new_properties_waits_for_a_worker_whose_connection_broke() {
    let mut world = World::new(Limits::default());
    let worker = world.join(1, 1);
    world.wait_alive(Duration::from_mins(1));
    world.leave(worker);
    let [suited, unsuited] = [1, 2].map(|bits| {
        world.submit(Submission { requirement: platform(bits), ..submission(bits, 0, 0) }).unwrap()
    });
    world.wait(LAST_WORKER_GRACE / 2);
    assert!(world.end(suited).is_none() && world.end(unsuited).is_some());
    world.wait(LAST_WORKER_GRACE);
    assert!(world.end(suited).is_some());
}
