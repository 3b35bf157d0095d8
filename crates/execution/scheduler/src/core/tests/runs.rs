//! What becomes of a run whose worker fails, and what its client is told.

use std::assert_matches;

use super::{
    super::*,
    world::{World, decided, platform, submission},
};
use crate::{
    AttemptId, End, Execution, ExecutionState, Failure, FromWorker, KnownOperation, Measurement,
    Outcome, Submission, WorkerOffer,
};

type Loss = fn(&mut World, WorkerId, Lease);

const LOSSES: [Loss; 4] = [
    |world, worker, _| world.kill(worker),
    |world, worker, lease| world.done(worker, lease, Outcome::Failed("no bucket".into())),
    |world, worker, lease| world.return_task(worker, lease),
    |world, worker, lease| {
        world.on_report(worker, FromWorker::Draining);
        world.return_task(worker, lease);
    },
];

/// Loses the first run, which has failed or not ended, and completes any other. Returns the end and
/// the discarded runs.
fn lose(
    loss: Loss,
    has_failed: bool,
    may_repeat: bool,
    gives_network: bool,
) -> (End, Vec<ExecutionState>) {
    let mut world = World::new(Limits::default());
    for _ in 0..2 {
        world.join_as(WorkerOffer { gives_network, ..world.worker(1) });
    }
    let id = world
        .submit(Submission { may_repeat, runs_once: !may_repeat, ..submission(1, 0, 0) })
        .unwrap();
    let (worker, lease) = world.nth_held(0).unwrap();
    world.begin(worker, lease);
    if has_failed {
        world.on_report(worker, FromWorker::Ran(lease, Measurement::default()));
    }
    loss(&mut world, worker, lease);
    world.finish();
    (world.end(id).unwrap().clone(), discarded(&world, id))
}

fn discarded(world: &World, id: OperationId) -> Vec<ExecutionState> {
    world.known[&id].discarded_executions.iter().map(|it| it.execution.state).collect()
}

#[test]
fn a_lost_run_is_published_and_repeated() {
    let done = End::Decided("done".into());
    for loss in LOSSES {
        assert_eq!(lose(loss, true, true, false), (done.clone(), vec![ExecutionState::Failed]));
        assert_eq!(lose(loss, false, false, true), (done.clone(), vec![ExecutionState::Running]));
    }
    let stop: Loss = |world, worker, lease| world.done(worker, lease, Outcome::terminated());
    assert_eq!(lose(stop, true, false, true), (done, vec![ExecutionState::Running]));
}

#[test]
fn a_command_with_the_network_that_has_ended_is_not_repeated() {
    for loss in LOSSES {
        let (asked, runs) = lose(loss, true, false, false);
        assert_matches!(asked, End::Failed(Failure::Unsatisfiable(_)));
        assert_eq!(runs, [ExecutionState::Failed]);
        let (by_default, _) = lose(loss, true, true, true);
        assert_matches!(by_default, End::Failed(Failure::Attempts(_)));
    }
}

#[test]
fn a_command_leaves_a_worker_that_cannot_store_once_another_suits_it() {
    let mut world = World::new(Limits::default());
    let sick = world.join(2, 1);
    let [movable, tied] = [0, 1].map(|bits| {
        let requirement = platform(bits);
        let networked = Submission {
            requirement,
            may_repeat: false,
            runs_once: true,
            ..submission(bits, 0, 0)
        };
        world.submit(networked).unwrap()
    });
    for (_, lease) in world.leases() {
        world.begin(sick, lease);
    }
    world.on_report(sick, FromWorker::CannotStore);
    assert_eq!(discarded(&world, movable), []);
    let sound = world.join(2, 0);
    world.on_report(sick, FromWorker::CannotStore);
    assert_eq!(discarded(&world, movable), [ExecutionState::Running]);
    assert_eq!(discarded(&world, tied), []);
    assert_eq!(world.connected[&sound].tasks[0].task.attempt, 1);
}

#[test]
fn a_command_that_is_unfit_for_a_probe_is_still_repeated_after_a_loss() {
    for loss in LOSSES {
        let mut world = World::new(Limits::default());
        for _ in 0..2 {
            world.join_as(world.worker(1));
        }
        let unfit = Submission { may_repeat: false, runs_once: false, ..submission(1, 0, 0) };
        let id = world.submit(unfit).unwrap();
        let (worker, lease) = world.nth_held(0).unwrap();
        world.begin(worker, lease);
        world.on_report(worker, FromWorker::Ran(lease, Measurement::default()));
        loss(&mut world, worker, lease);
        world.finish();
        assert_eq!(world.end(id), Some(&End::Decided("done".into())));
    }
}

#[test]
fn a_run_that_survives_a_lost_connection_is_not_discarded() {
    for has_ended in [false, true] {
        let mut world = World::new(Limits::default());
        world.join(1, 0);
        let id = world.submit(submission(1, 0, 0)).unwrap();
        let (worker, lease) = world.nth_held(0).unwrap();
        world.begin(worker, lease);
        world.leave(worker);
        world.wait(2 * limits::RECONNECT_GRACE);
        assert_eq!(discarded(&world, id), [ExecutionState::Running]);
        world.disconnected[0].tasks[0].ended = has_ended.then(decided);
        world.finish();
        assert_eq!(discarded(&world, id), []);
    }
}

#[test]
fn a_new_scheduler_learns_of_a_run_that_was_lost_with_the_old_one() {
    for (state, grants) in [(ExecutionState::Running, 1), (ExecutionState::Ended, 0)] {
        let mut world = World::new(Limits::default());
        world.join(1, 0);
        let started = world.now().wall;
        let run =
            Some(Execution { worker: "gone".into(), attempt_id: AttemptId(1), started, state });
        let known = Some(Box::new(KnownOperation {
            execution: run,
            ..KnownOperation::new(OperationId(1), started)
        }));
        let id = world.submit(Submission {
            known,
            may_repeat: false,
            runs_once: true,
            ..submission(1, 0, 0)
        });
        assert_eq!((discarded(&world, id.unwrap()), world.granted.len()), (vec![state], grants));
    }
}
