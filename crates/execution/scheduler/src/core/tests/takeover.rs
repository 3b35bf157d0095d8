//! Running tasks are adopted after a reconnect or failover instead of running twice.
//!
//! `submission(key, priority, build)` makes an action: equal keys are the same action, and a lower
//! priority is more urgent. `world.join(slots, 0)` attaches a worker without platform properties.
//! `world.nth_held(0)` is the first task at any worker, as (worker, lease). `decided()` is a final
//! result. `world.granted` lists all grants so far as (worker, operation). `counts()` is (queued,
//! executing, finished).
//!
//! `leave` disconnects a worker, which keeps its tasks, and `return_worker(0)` reconnects the first
//! such worker. `fail_over` replaces the scheduler with an empty one. With `submit_known` the
//! submitter chooses the operation id. `world.known` holds the published states by id.

use std::assert_matches;
use std::collections::BTreeSet;

use proptest::{collection::vec, prelude::*};

use super::super::{
    limits::{
        EXTERNAL_RECONNECT_GRACE, LOST_AFTER, MAX_IDS, MIN_RECONNECT_GRACE, RECONNECT_GRACE,
        RESUBMIT_GRACE, UNWATCHED_GRACE,
    },
    *,
};
use super::world::{World, decided, submission};
use crate::{FromWorker, KnownOperation, Outcome, Progress, Stage, Submission, WorkerOffer};

proptest! {
    /// After a failover, workers and clients reconnect in any order within the grace period.
    #[test]
    fn tasks_reported_in_time_do_not_run_twice(
        work in vec((0..12u8, -1..2i32, 0..3u8, any::<bool>()), 1..20),
        slots in vec((1..4u32, 0..3u32), 1..4),
        ends in vec((any::<u8>(), any::<bool>()), 0..6),
        order in vec((any::<u8>(), 0..80u64), 60),
    ) {
        let mut world = World::new(Limits::default());
        for (slots, prefetch) in slots {
            let offer = WorkerOffer { prefetch, ..world.worker(slots) };
            world.join_as(offer);
        }
        for (key, priority, build, mergeable) in work {
            world.submit_known(Submission { mergeable, ..submission(key, priority, build) });
        }
        world.fail_over();
        world.granted.clear();
        let executing: BTreeSet<_> = (world.accepted.iter())
            .filter(|(_, accepted)| matches!(accepted.stage(), Some(Stage::Executing { .. })))
            .map(|(id, _)| *id)
            .collect();
        let mut order = order.into_iter();
        for (which, good) in ends {
            let tasks = world.disconnected.iter_mut().flat_map(|fake| &mut fake.tasks);
            if let Some(held_task) = tasks.filter(|task| task.ended.is_none()).nth(which.into()) {
                // No failures, because they would cause a legitimate second run.
                held_task.ended = good.then(decided);
            }
        }
        loop {
            let missing = world.to_resubmit();
            let workers = world.disconnected.len();
            let count = world.disconnected.len() + missing.len();
            if count == 0 {
                break;
            }
            let (which, later) = order.next().unwrap_or((0, 0));
            match usize::from(which) % count {
                which if which < workers => drop(world.return_worker(which)),
                which => world.resubmit(missing[which - workers]),
            }
            world.wait(Duration::from_millis(later));
        }
        world.finish();
        let mut granted = BTreeSet::new();
        for (_, id) in &world.granted {
            prop_assert!(!executing.contains(id), "{} is run twice", id);
            prop_assert!(granted.insert(*id), "{} is run twice", id);
        }
        prop_assert!(world.accepted.values().all(|accepted| accepted.has_ended()));
    }
}

/// A submission under a chosen id. `held_by` names the worker that last had the task.
fn resubmission(id: u128, held_by: Option<&str>, submission: Submission) -> Submission {
    let known = KnownOperation {
        id: OperationId(id),
        queued_at: SystemTime::UNIX_EPOCH,
        assigned_worker: held_by.map(Arc::from),
        attempts: Vec::new(),
        execution: None,
        discarded_executions: Vec::new(),
    };
    Submission { known: Some(Box::new(known)), ..submission }
}

#[test]
fn resubmission_is_idempotent() {
    let mut world = World::new(Limits::default());
    let id = world.submit_known(submission(1, 0, 0)).unwrap();
    world.resubmit(id);
    let unshared = Submission { mergeable: false, ..submission(1, 0, 0) };
    let other = world.submit_known(unshared).unwrap();
    world.resubmit(other);
    assert_eq!(world.core.counts(), (2, 0, 0));
}

#[test]
fn identical_actions_share_one_operation_under_several_ids() {
    let mut world = World::new(Limits::default());
    let long = Submission { timeout: Duration::from_secs(600), ..submission(1, 0, 0) };
    let ids: Vec<_> = (0..2 * MAX_IDS).map(|_| world.submit_known(long.clone()).unwrap()).collect();
    assert_eq!(world.core.counts(), (1, 0, 0));
    assert_eq!(world.known.len(), MAX_IDS, "later ones are told another name");
    // One submitter leaving does not cancel the operation.
    world.core.unwatched(world.now(), ids[0], crate::Absence::Left);
    world.core.forget(world.now(), ids[1]);
    let worker = world.join(1, 0);
    for _ in 0..2 * UNWATCHED_GRACE.as_secs() {
        world.on_report(worker, FromWorker::Alive);
        world.wait(Duration::from_secs(1));
    }
    let (_, lease) = world.nth_held(0).unwrap();
    world.done(worker, lease, decided());
    assert_eq!(world.granted.len(), 1);
    for id in ids {
        assert!(world.end(id).is_some(), "each sees the end");
    }
    assert_eq!(world.known.len(), MAX_IDS - 1, "one was forgotten");
}

#[test]
fn reconnecting_worker_keeps_its_task() {
    let mut world = World::new(Limits::default());
    let id = world.submit(submission(1, 0, 0)).unwrap();
    let worker = world.join(1, 0);
    let (_, lease) = world.nth_held(0).unwrap();
    world.held_task(worker, lease).progress = Progress::Running;
    world.on_report(worker, FromWorker::Progress(lease, Progress::Running));
    let published = Arc::clone(&world.known[&id]);
    // An idle worker, which would get the task if it were queued again.
    world.join(4, 0);
    world.leave(worker);
    world.wait(RECONNECT_GRACE / 2);
    assert_eq!(world.known[&id], published, "nobody need see that");
    let worker = world.return_worker(0).unwrap();
    world.wait(2 * RECONNECT_GRACE - Duration::from_secs(1));
    let (_, lease) = world.nth_held(0).unwrap();
    world.done(worker, lease, decided());
    assert!(world.end(id).is_some());
    assert_eq!(world.granted.len(), 1);
}

#[test]
fn a_worker_that_does_not_come_back_in_time_has_lost_its_task() {
    let mut world = World::new(Limits::default());
    let id = world.submit(submission(1, 0, 0)).unwrap();
    let worker = world.join(1, 0);
    let other = world.join(1, 0);
    world.leave(worker);
    world.wait(RECONNECT_GRACE);
    assert_eq!(world.granted, [(worker, id), (other, id)]);
    let (_, lease) = world.nth_held(0).unwrap();
    assert_eq!(world.held_task(other, lease).task.attempt, 2);
    let late = world.return_worker(0).unwrap();
    assert!(world.connected[&late].tasks.is_empty(), "it is told to stop");
    // A result from any worker ends the operation and revokes the current lease.
    world.disconnected = vec![world.connected[&other].clone()];
    world.disconnected[0].offer.name = "third".into();
    world.disconnected[0].tasks[0].ended = Some(decided());
    // `Lease(0)` marks a task from an earlier connection.
    world.disconnected[0].tasks[0].lease = Lease(0);
    world.return_worker(0);
    assert!(world.end(id).is_some());
    assert!(world.held_task(other, lease).revoked);
}

#[test]
fn silence_before_a_disconnect_shortens_the_grace_period() {
    let mut world = World::new(Limits::default());
    let id = world.submit(submission(1, 0, 0)).unwrap();
    let worker = world.join(1, 0);
    world.wait(LOST_AFTER - Duration::from_millis(1));
    let other = world.join(1, 0);
    world.leave(worker);
    world.wait(MIN_RECONNECT_GRACE);
    assert_eq!(world.granted, [(worker, id), (other, id)]);
}

#[test]
fn an_external_worker_is_awaited_for_longer() {
    let mut world = World::new(Limits::default());
    let id = world.submit(submission(1, 0, 0)).unwrap();
    let worker = world.join_as(WorkerOffer::of("laptop@worker/office", 1));
    world.leave(worker);
    world.wait(EXTERNAL_RECONNECT_GRACE - Duration::from_secs(1));
    let other = world.join(1, 0);
    assert_eq!(world.granted, [(worker, id)]);
    world.wait(Duration::from_secs(1));
    assert_eq!(world.granted, [(worker, id), (other, id)]);
}

#[test]
fn a_worker_that_comes_back_without_its_task_has_lost_it() {
    let mut world = World::new(Limits::default());
    let id = world.submit(submission(1, 0, 0)).unwrap();
    let worker = world.join(1, 0);
    // The worker restarts before its old connection is detected as broken.
    let mut anew = world.connected[&worker].clone();
    anew.tasks.clear();
    let anew = world.attach(anew);
    assert!(!world.connected.contains_key(&worker));
    assert_eq!(world.granted, [(worker, id), (anew, id)]);
    let (_, lease) = world.nth_held(0).unwrap();
    assert_eq!(world.held_task(anew, lease).task.attempt, 2);
}

#[test]
fn new_scheduler_adopts_running_tasks() {
    let mut world = World::new(Limits::default());
    let runs = world.submit_known(submission(1, 0, 0)).unwrap();
    let ended = world.submit_known(submission(2, 0, 0)).unwrap();
    let waits = world.submit_known(submission(3, 0, 0)).unwrap();
    let joined = world.submit_known(submission(2, 0, 1)).unwrap();
    world.join(2, 0);
    world.granted.clear();
    world.fail_over();
    world.disconnected[0].tasks[1].ended = Some(decided());
    // One operation is resubmitted before the worker attaches, the others after.
    world.resubmit(runs);
    assert_matches!(world.known[&runs].stage, Stage::Executing { .. });
    world.wait(RESUBMIT_GRACE / 2);
    let worker = world.return_worker(0).unwrap();
    for id in [ended, joined, waits] {
        world.resubmit(id);
    }
    assert_eq!(world.granted, [(worker, waits)], "nothing else is run again");
    assert!(world.known[&ended].stage.is_completed());
    world.finish();
    assert!([runs, ended, joined, waits].iter().all(|id| world.end(*id).is_some()));
}

#[test]
fn lost_worker_keeps_its_task_if_it_is_still_queued() {
    let mut world = World::new(Limits::default());
    let id = world.submit(submission(1, 0, 0)).unwrap();
    let worker = world.join(1, 0);
    world.wait(LOST_AFTER);
    assert!(world.connected.is_empty());
    assert_matches!(world.known[&id].stage, Stage::Queued(_));
    let again = world.return_worker(0).unwrap();
    assert_eq!(world.granted, [(worker, id)], "it was kept");
    assert_eq!(world.connected[&again].tasks.len(), 1);
}

#[test]
fn age_and_attempts_survive_resubmission() {
    let mut world = World::new(Limits::default());
    world.at = Duration::from_secs(100);
    let tried = KnownOperation {
        id: OperationId(77),
        queued_at: SystemTime::UNIX_EPOCH,
        assigned_worker: Some("gone".into()),
        // More than `MAX_ATTEMPTS`, which is 4. The history is cut so that one attempt is left.
        attempts: vec!["lost".into(); 9],
        execution: None,
        discarded_executions: Vec::new(),
    };
    let submission = Submission { known: Some(Box::new(tried)), ..submission(1, 0, 0) };
    world.core.submit(world.now(), OperationId(77), submission).unwrap();
    world.settle();
    let worker = world.join(1, 0);
    assert!(world.granted.is_empty(), "the worker that has it may come");
    world.wait(RESUBMIT_GRACE - Duration::from_millis(1));
    world.on_report(worker, FromWorker::Alive);
    assert!(world.granted.is_empty());
    world.wait(Duration::from_millis(1));
    let (_, lease) = world.nth_held(0).unwrap();
    assert_eq!(world.held_task(worker, lease).task.queued_at, SystemTime::UNIX_EPOCH);
    assert_eq!(world.held_task(worker, lease).task.attempt, 4);
    world.done(worker, lease, Outcome::Failed("bad".into()));
    assert!(world.known[&OperationId(77)].stage.is_completed(), "no further attempt is made");
}

#[test]
fn attached_worker_without_the_task_is_not_awaited() {
    let mut world = World::new(Limits::default());
    let worker = world.join(1, 0);
    // `w1` is the name of the worker that just joined.
    let submission = resubmission(77, Some("w1"), submission(1, 0, 0));
    world.core.submit(world.now(), OperationId(77), submission).unwrap();
    world.settle();
    assert_eq!(world.granted, [(worker, OperationId(77))]);
}

#[test]
fn returned_task_does_not_count_as_an_attempt() {
    let mut world = World::new(Limits::default());
    world.submit(submission(1, 0, 0)).unwrap();
    let worker = world.join(1, 0);
    world.on_report(worker, FromWorker::Draining);
    let other = world.join(1, 0);
    let (_, lease) = world.nth_held(0).unwrap();
    world.return_task(worker, lease);
    let (holder, lease) = world.nth_held(0).unwrap();
    assert_eq!(holder, other);
    assert_eq!(world.held_task(other, lease).task.attempt, 1);
}
