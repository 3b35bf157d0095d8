//! The calls of the subcommand `run`.

use std::assert_matches;

use bbb_platform::run::{CALL, RUNNERS};
use proptest::{collection::vec, prelude::*};

use super::{
    super::{
        limits::{LOST_AFTER, RECONNECT_GRACE, RESUBMIT_GRACE},
        *,
    },
    LIMITS, Step, play, step,
    world::{World, decided, submission},
};
use crate::{
    Absence, CallGrant, End, Failure, FromWorker, Outcome, Platform, Progress, RunnerState, Share,
    Submission, SubmissionKind, WorkerOffer,
};

fn only((name, value): (&str, &str)) -> Platform {
    [(name.to_owned(), value.to_owned())].into_iter().collect()
}

fn offer(world: &World, slots: u32) -> WorkerOffer {
    WorkerOffer { platform: only(RUNNERS), ..world.worker(slots) }
}

fn join_with_runners(world: &mut World, slots: u32) -> WorkerId {
    world.join_as(offer(world, slots))
}

/// Workers with two places each.
fn cluster<const N: usize>() -> (World, [WorkerId; N]) {
    let mut world = World::new(Limits::default());
    let workers = [(); N].map(|()| join_with_runners(&mut world, 1));
    (world, workers)
}

/// A call without a job, for the runner with this key.
fn call(runner_key: u64) -> Submission {
    step_of(/* job_key */ 0, runner_key)
}

fn step_of(job_key: u64, runner_key: u64) -> Submission {
    let grant = CallGrant { runner_key, job_key, ..CallGrant::default() };
    let kind = SubmissionKind::Call(grant.into());
    Submission { kind, requirement: only(CALL), mergeable: false, ..submission(0, 0, 9) }
}

/// An idle runner with the key 7 that this job holds.
fn held_by(job_key: u64) -> RunnerState {
    RunnerState { key: 7, job_key, job_calls: 1, is_held: true, ..RunnerState::default() }
}

impl World {
    fn report_runners<const N: usize>(&mut self, worker: WorkerId, runners: [RunnerState; N]) {
        self.on_report(worker, FromWorker::Runners(runners.into()));
    }

    /// The worker that got the operation last.
    fn worker_of(&self, id: OperationId) -> Option<WorkerId> {
        self.granted.iter().rfind(|(_, granted)| *granted == id).map(|(worker, _)| *worker)
    }

    /// Submits a call, and returns the worker that gets it at once.
    fn place(&mut self, call: Submission) -> Option<WorkerId> {
        let id = self.submit(call).unwrap();
        self.worker_of(id)
    }

    fn first_lease_at(&self, worker: WorkerId) -> Lease {
        self.leases().into_iter().find(|(at, _)| *at == worker).unwrap().1
    }
}

/// Two workers. The first has no free place, and the runner of job 1, whose next step waits for it.
fn with_waiting_step() -> (World, [WorkerId; 2], OperationId) {
    let (mut world, [full]) = cluster();
    for _ in 0..2 {
        world.place(call(9));
    }
    world.report_runners(full, [held_by(1)]);
    let empty = join_with_runners(&mut world, 1);
    let step = world.submit(step_of(1, 7)).unwrap();
    assert_eq!(world.worker_of(step), None);
    (world, [full, empty], step)
}

#[test]
fn calls_are_counted_apart_from_actions() {
    let (mut world, ..) = with_waiting_step();
    world.submit(submission(1, 0, 0)).unwrap();
    let expected = crate::WorkCounts {
        slots: 2,
        busy_slots: 1,
        running_actions: 1,
        queued_actions: 0,
        running_calls: 2,
        queued_calls: 1,
    };
    assert_eq!(world.core.snapshot(world.now()).counts(), expected);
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
fn busy_and_held_runners_attract_no_other_job() {
    for runner in [held_by(1), RunnerState { is_busy: true, is_held: false, ..held_by(1) }] {
        let (mut world, [with_runner, empty]) = cluster();
        assert_eq!(world.place(call(9)), Some(with_runner));
        world.report_runners(with_runner, [runner]);
        assert_eq!(world.place(step_of(2, 7)), Some(empty));
    }
}

#[test]
fn a_free_runner_attracts_one_call_of_a_burst() {
    let (mut world, [empty, with_runner]) = cluster();
    world.report_runners(with_runner, [RunnerState { is_held: false, ..held_by(1) }]);
    assert_eq!([2, 3].map(|job| world.place(step_of(job, 7))), [Some(with_runner), Some(empty)]);
}

#[test]
fn a_new_job_goes_to_the_worker_with_the_smallest_part_of_its_places_taken() {
    let (mut world, [small]) = cluster();
    let large = join_with_runners(&mut world, 8);
    let placed = [1, 2, 3, 4, 5].map(|job| world.place(step_of(job, 7)).unwrap());
    assert_eq!(placed, [small, large, large, large, large]);
}

#[test]
fn a_step_goes_to_the_runner_that_has_served_most_of_its_job() {
    let (mut world, workers) = cluster::<3>();
    for (worker, job_calls) in workers.into_iter().zip([1, 3, 2]) {
        world.report_runners(worker, [RunnerState { job_calls, ..held_by(1) }]);
    }
    assert_eq!(world.place(step_of(1, 8)), Some(workers[1]));
}

#[test]
fn a_step_waits_for_its_worker_and_blocks_no_other_call() {
    let (mut world, [full, empty], step) = with_waiting_step();
    // The job has one runner, so a parallel step need not wait.
    assert_eq!([1, 2].map(|job| world.place(step_of(job, 7))), [Some(empty); 2]);
    world.wait_alive(Duration::from_secs(60));
    assert_eq!(world.worker_of(step), None);
    world.done(full, world.first_lease_at(full), decided());
    assert_eq!(world.worker_of(step), Some(full));
}

#[test]
fn a_job_that_has_begun_goes_before_older_calls_of_new_jobs() {
    let (mut world, [worker]) = cluster();
    world.report_runners(worker, [held_by(1)]);
    for job in 2..20 {
        world.submit(step_of(job, 7));
    }
    let step = world.submit(step_of(1, 7)).unwrap();
    world.done(worker, world.first_lease_at(worker), decided());
    assert_eq!(world.granted[2..], [(worker, step)]);
}

#[test]
fn a_step_goes_elsewhere_once_its_runner_is_out_of_reach() {
    let losses: [fn(&mut World, WorkerId); 5] = [
        // The worker stops after another job, and this one is a developer's.
        |world, worker| {
            let awaited = RunnerState { is_of_ci: true, delays_stop: true, ..held_by(2) };
            world.report_runners(worker, [held_by(1), awaited]);
        },
        |world, worker| world.report_runners(worker, []),
        |world, worker| world.on_report(worker, FromWorker::RefusesCalls(Lease(u64::MAX))),
        |world, worker| world.on_report(worker, FromWorker::Draining),
        |world, worker| {
            world.kill(worker);
            world.wait_alive(RECONNECT_GRACE);
        },
    ];
    for loss in losses {
        let (mut world, [full, empty], step) = with_waiting_step();
        loss(&mut world, full);
        assert_eq!(world.worker_of(step), Some(empty));
    }
}

#[test]
fn a_waiting_step_whose_client_has_left_does_not_start() {
    let (mut world, [full, _], step) = with_waiting_step();
    world.core.unwatched(world.now(), step, Absence::Left);
    world.done(full, world.first_lease_at(full), decided());
    assert_eq!(world.worker_of(step), None);
}

#[test]
fn a_running_call_whose_client_has_left_keeps_its_place_for_a_minute() {
    let (mut world, [worker]) = cluster();
    let [left, _, waiting] = [1, 2, 3].map(|key| world.submit(call(key)).unwrap());
    world.core.unwatched(world.now(), left, Absence::Left);
    world.wait_alive(Duration::from_secs(59));
    assert!(world.end(left).is_none());
    assert_eq!((world.worker_of(left), world.worker_of(waiting)), (Some(worker), None));
    world.wait_alive(Duration::from_secs(2));
    assert_matches!(world.end(left), Some(End::Failed(Failure::Cancelled(_))));
}

#[test]
fn the_step_after_a_cancelled_one_goes_to_the_runner_that_is_still_reported_busy() {
    let (mut world, [worker, _]) = cluster();
    let first = world.submit(step_of(1, 7)).unwrap();
    world.report_runners(worker, [RunnerState { is_busy: true, ..held_by(1) }]);
    world.core.cancel(world.now(), first, "Ctrl-C");
    assert_eq!(world.place(step_of(1, 7)), Some(worker));
}

#[test]
fn a_step_waits_for_its_worker_to_reconnect_and_report() {
    let (mut world, [_, worker]) = cluster();
    world.report_runners(worker, [held_by(1)]);
    world.leave(worker);
    let step = world.submit(step_of(1, 7)).unwrap();
    let worker = world.return_worker(0).unwrap();
    assert_eq!(world.worker_of(step), None);
    world.report_runners(worker, [held_by(1)]);
    assert_eq!(world.worker_of(step), Some(worker));
}

#[test]
fn after_a_failover_jobs_wait_briefly_for_their_workers() {
    let mut world = World::new(Limits::default());
    let join_old = |world: &mut World| {
        world.join_as(WorkerOffer { uptime: Some(Duration::from_secs(60)), ..offer(world, 1) })
    };
    join_old(&mut world);
    let [step, new] = [1, 2].map(|job| world.submit(step_of(job, 7)).unwrap());
    let late = join_old(&mut world);
    world.report_runners(late, [held_by(1)]);
    assert_eq!(world.granted, [(late, step)]);
    world.wait_alive(RESUBMIT_GRACE);
    assert!(world.worker_of(new).is_some());
}

#[test]
fn a_caller_without_a_call_gets_a_reserved_place() {
    let (mut world, [worker]) = cluster();
    let by = |name: &str| Submission {
        share: Share { name: name.into(), ..Share::default() },
        ..call(7)
    };
    let placed = ["ci", "ci", "ci", "ann", "bob"].map(|name| world.place(by(name)).is_some());
    assert_eq!(placed, [true, true, false, true, false]);
    // The next place is Bob's, although another call has waited longer.
    world.done(worker, world.first_lease_at(worker), decided());
    assert_eq!(world.granted[3..], [(worker, OperationId(5))]);
}

#[test]
fn a_worker_that_refuses_calls_takes_actions_and_its_calls_stay_queued() {
    let (mut world, [stopping]) = cluster();
    world.on_report(stopping, FromWorker::RefusesCalls(Lease(0)));
    let id = world.submit(call(7)).unwrap();
    assert_eq!(world.place(submission(1, 0, 0)), Some(stopping));
    world.done(stopping, world.first_lease_at(stopping), decided());
    world.wait_alive(Duration::from_secs(100));
    let next = join_with_runners(&mut world, 1);
    assert_eq!(world.worker_of(id), Some(next));
}

#[test]
fn a_stopping_worker_gets_only_the_steps_of_its_ci_jobs() {
    let (mut world, [stopping]) = cluster();
    let of_ci = RunnerState { is_of_ci: true, delays_stop: true, ..held_by(1) };
    let of_developer = held_by(2);
    world.report_runners(stopping, [of_ci, of_developer]);
    let others = [2, 3].map(|job| world.submit(step_of(job, 7)).unwrap());
    assert_eq!(world.granted, []);
    assert_eq!(world.place(step_of(1, 7)), Some(stopping));
    world.done(stopping, world.first_lease_at(stopping), decided());
    let next = join_with_runners(&mut world, 4);
    assert_eq!(others.map(|id| world.worker_of(id)), [Some(next); 2]);
    assert_eq!(world.place(step_of(1, 7)), Some(stopping));
}

#[test]
fn a_new_job_goes_to_a_preemptible_worker_only_if_no_regular_one_has_a_place() {
    let (mut world, [regular]) = cluster();
    let spot = world.join_as(WorkerOffer { is_preemptible: true, ..offer(&world, 8) });
    world.report_runners(spot, [held_by(1), RunnerState { is_held: false, ..held_by(9) }]);
    let placed = [1, 2, 3, 4].map(|job| world.place(step_of(job, 7)).unwrap());
    assert_eq!(placed, [spot, regular, regular, spot]);
}

#[test]
fn a_call_that_a_stopping_worker_has_not_started_moves() {
    let (mut world, [stopping]) = cluster();
    let calls = [1, 2].map(|job| world.submit(step_of(job, 7)).unwrap());
    let other = join_with_runners(&mut world, 1);
    // The worker returns the first, and exits before the second arrives.
    let received = world.first_lease_at(stopping);
    world.on_report(stopping, FromWorker::RefusesCalls(received));
    world.return_task(stopping, received);
    world.kill(stopping);
    world.wait_alive(RECONNECT_GRACE);
    assert_eq!(calls.map(|id| (world.worker_of(id), world.end(id))), [(Some(other), None); 2]);
}

#[test]
fn a_stopping_worker_keeps_its_call_across_a_reconnect() {
    let (mut world, [worker, _]) = cluster();
    world.place(call(7));
    world.leave(worker);
    let worker = world.return_worker(0).unwrap();
    world.on_report(worker, FromWorker::RefusesCalls(Lease(0)));
    assert_eq!(world.granted.len(), 1);
}

#[test]
fn a_call_that_may_have_started_is_never_queued() {
    let (mut world, []) = cluster();
    let id = world.submit(Submission { is_retry: true, ..call(7) }).unwrap();
    assert_matches!(world.end(id), Some(End::Failed(Failure::Unsatisfiable(_))));
}

#[test]
fn a_stopping_scheduler_gives_back_the_calls_that_would_be_lost() {
    let (mut world, [worker]) = cluster();
    let calls = [(); 4].map(|()| world.submit(call(7)).unwrap());
    let turn_away = |world: &mut World, which| {
        world.core.stop_calls(world.now(), which);
        world.settle();
        calls.map(|id| world.end(id) == Some(&End::Failed(Failure::NotStarted)))
    };
    // The client of the last has moved to another node.
    world.core.unwatched(world.now(), calls[3], Absence::MayReturn);
    world.core.watched(world.now(), calls[3]);
    assert_eq!(turn_away(&mut world, TurnAway::Orphaned), [false, false, false, true]);
    world.done(worker, world.first_lease_at(worker), decided());
    assert_eq!(world.worker_of(calls[2]), None);
    assert_eq!(turn_away(&mut world, TurnAway::All), [false, false, true, true]);
    let late = world.submit(call(7)).unwrap();
    assert_eq!(world.end(late), Some(&End::Failed(Failure::NotStarted)));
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
        assert_matches!(world.end(id), Some(End::Failed(_)), "{:?}", world.end(id));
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
        steps in vec((step(), prop::option::weighted(0.3, 0..4u64), prop::option::weighted(0.3, (any::<u8>(), vec(1..4u64, 0..3)))), 1..100),
    ) {
        let mut world = World::new(LIMITS);
        let mut started = Vec::new();
        for slots in [1, 3] {
            join_with_runners(&mut world, slots);
        }
        for (step, job, report) in steps {
            // A worker returns only the tasks that have not started.
            if !matches!(step, Step::ReturnTask(_)) {
                play(&mut world, step);
            }
            if let Some(job) = job {
                world.submit_known(step_of(job, 7));
            }
            if let Some((which, jobs)) = report
                && let Some(worker) = world.nth_worker(which)
            {
                world.on_report(worker, FromWorker::Runners(jobs.into_iter().map(held_by).collect()));
            }
            start_calls(&mut world, &mut started);
        }
        world.finish();
        prop_assert!(world.accepted.values().all(super::world::Accepted::has_ended));
    }
}
