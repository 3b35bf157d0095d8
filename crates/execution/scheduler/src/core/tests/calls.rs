//! The calls of the subcommand `run`.

use bbb_platform::run::{CALL, RUNNERS};
use proptest::{collection::vec, prelude::*};

use super::super::{
    limits::{LOST_AFTER, RECONNECT_GRACE},
    *,
};
use super::{
    LIMITS, Step, play, step,
    world::{World, decided, submission},
};
use crate::{
    CallGrant, End, FromWorker, Outcome, Platform, Progress, RunnerState, Submission,
    SubmissionKind, WorkerOffer,
};

fn only((name, value): (&str, &str)) -> Platform {
    [(name.to_owned(), value.to_owned())].into_iter().collect()
}

fn join_with_runners(world: &mut World, slots: u32) -> WorkerId {
    world.join_as(WorkerOffer { platform: only(RUNNERS), ..world.worker(slots) })
}

/// A call for the runner with this key.
fn call(runner: u64) -> Submission {
    let grant = CallGrant { runner_key: runner, ..CallGrant::default() };
    let kind = SubmissionKind::Call(grant.into());
    Submission { kind, requirement: only(CALL), mergeable: false, ..submission(0, 0, 9) }
}

#[test]
fn calls_have_places_of_their_own_and_leave_the_slot_to_actions() {
    let mut world = World::new(Limits::default());
    world.join(/* slots */ 0, 0);
    let worker = join_with_runners(&mut world, 1);
    let [first, second, third] = [1, 2, 3].map(|runner| world.submit(call(runner)).unwrap());
    let action = world.submit(submission(1, 0, 0)).unwrap();
    assert_eq!(world.granted, [first, second, action].map(|id| (worker, id)));
    world.done(worker, world.leases()[0].1, decided());
    assert_eq!(world.granted[3..], [(worker, third)]);
}

#[test]
fn a_call_goes_to_its_idle_runner_even_on_a_busy_worker() {
    let mut world = World::new(Limits::default());
    let workers = [(); 3].map(|()| join_with_runners(&mut world, 1));
    for (worker, key, is_busy) in [(0, 8, false), (1, 7, true), (2, 7, false)] {
        let runner = RunnerState { key, is_busy, ..RunnerState::default() };
        world.on_report(workers[worker], FromWorker::Runners(vec![runner]));
    }
    for key in 1..4 {
        world.submit(submission(key, 0, 0));
    }
    let id = world.submit(call(7)).unwrap();
    assert_eq!(world.granted.last(), Some(&(workers[2], id)));
}

#[test]
fn a_call_that_has_started_is_not_repeated() {
    let endings: [fn(&mut World, WorkerId, Lease); 3] = [
        |world, worker, lease| world.done(worker, lease, Outcome::Failed("a full disk".into())),
        |world, worker, _| {
            world.kill(worker);
            world.wait(RECONNECT_GRACE);
        },
        |world, _, _| world.wait(LOST_AFTER),
    ];
    for ending in endings {
        let mut world = World::new(Limits::default());
        let worker = join_with_runners(&mut world, 1);
        let id = world.submit(call(1)).unwrap();
        let lease = world.leases()[0].1;
        world.begin(worker, lease);
        ending(&mut world, worker, lease);
        join_with_runners(&mut world, 1);
        assert!(matches!(world.end(id), Some(End::Failed(_))), "{:?}", world.end(id));
        assert_eq!(world.granted.len(), 1);
    }
}

/// Lets every call start that a worker would start: it refuses one that is marked as a retry.
fn start_calls(world: &mut World, started: &mut Vec<OperationId>) {
    for (worker, lease) in world.leases() {
        let held = world.held_task(worker, lease);
        let is_new = held.task.submission.is_call() && held.progress == Progress::Fetching;
        if is_new && !held.task.submission.is_retry && !held.revoked && !held.awaits_image {
            assert!(!started.contains(&held.task.operation), "started twice: {held:?}");
            started.push(held.task.operation);
            world.begin(worker, lease);
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(bbb_testing::short_or_long(96, 256)))]

    #[test]
    fn among_any_events_a_call_starts_at_most_once_and_ends(
        steps in vec((step(), prop::option::weighted(0.2, 0..3u64)), 1..100),
    ) {
        let mut world = World::new(LIMITS);
        let mut started = Vec::new();
        for slots in [1, 3] {
            join_with_runners(&mut world, slots);
        }
        for (step, runner) in steps {
            // A worker returns only the tasks that have not started.
            if !matches!(step, Step::ReturnTask(_)) {
                play(&mut world, step);
            }
            if let Some(runner) = runner {
                world.submit_known(call(runner));
            }
            start_calls(&mut world, &mut started);
        }
        world.finish();
        prop_assert!(world.accepted.values().all(super::world::Accepted::has_ended));
    }
}
