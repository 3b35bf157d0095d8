//! Operations whose clients have left.
//!
//! `Absence::Left` means that the client is gone, so its operations make way for others. With
//! `Absence::MayReturn` they continue for a while.
//!
//! `submission(key, priority, build)` makes an action: equal keys are the same action, and a lower
//! priority is more urgent. `world.leases()` lists the tasks at all workers as (worker, lease).
//! `decided()` is a final result.

use std::assert_matches;

use super::{
    super::{
        limits::{CLIENT_LEFT_GRACE, UNWATCHED_GRACE, YIELD_CHECK_EVERY},
        *,
    },
    world::{World, decided, submission},
};
use crate::{Absence, End, Failure, Outcome, WorkerOffer};

/// A worker with one slot, and three operations without a watcher: running, prefetched and queued.
fn interrupted(absence: Absence) -> (World, WorkerId, [OperationId; 3]) {
    let mut world = World::new(Limits::default());
    let worker = world.join_as(WorkerOffer { prefetch: 1, ..world.worker(1) });
    let ids = [0, 1, 2].map(|key| world.submit(submission(key, 0, 0)).unwrap());
    world.begin(worker, world.leases()[0].1);
    for id in ids {
        world.core.unwatched(world.now(), id, absence);
        world.settle();
    }
    stop_revoked(&mut world);
    (world, worker, ids)
}

/// Reports the end of every task that the scheduler has revoked, as a worker would.
fn stop_revoked(world: &mut World) {
    for (worker, lease) in world.leases() {
        if world.held_task(worker, lease).revoked {
            world.done(worker, lease, Outcome::Failed("stopped".into()));
        }
    }
}

fn operations_at(world: &World, worker: WorkerId) -> Vec<OperationId> {
    world.connected[&worker].tasks.iter().map(|held_task| held_task.task.operation).collect()
}

#[test]
fn waiting_operations_do_not_start_and_are_cancelled_after_a_minute() {
    let (mut world, worker, [running, rest @ ..]) = interrupted(Absence::Left);
    world.wait_alive(UNWATCHED_GRACE / 2);
    stop_revoked(&mut world);
    assert_eq!(operations_at(&world, worker), [running], "nobody needs its slot");
    world.done(worker, world.leases()[0].1, decided());
    assert_eq!(world.leases(), []);
    assert_eq!(world.core.snapshot(world.now()).queued, 0);
    world.wait_alive(UNWATCHED_GRACE / 2);
    for id in rest {
        assert_matches!(world.end(id), Some(End::Failed(Failure::Cancelled(_))));
    }
}

#[test]
fn the_next_build_gets_the_slot_and_a_returning_client_its_result() {
    let (mut world, worker, ids) = interrupted(Absence::Left);
    let next = world.submit(submission(9, 0, 1)).unwrap();
    world.wait_alive(CLIENT_LEFT_GRACE - YIELD_CHECK_EVERY);
    stop_revoked(&mut world);
    assert_eq!(operations_at(&world, worker), [ids[0], next], "its client may be reconnecting");
    world.wait_alive(YIELD_CHECK_EVERY);
    stop_revoked(&mut world);
    assert_eq!(operations_at(&world, worker), [next]);
    for id in ids {
        world.core.watched(world.now(), id);
        world.settle();
    }
    let again = &world.connected[&worker].tasks[1].task;
    assert_eq!((again.operation, again.attempt, again.submission.is_retry), (ids[0], 1, true));
    world.finish();
    assert!(ids.iter().all(|id| matches!(world.end(*id), Some(End::Decided(_)))));
}

#[test]
fn the_same_action_from_the_next_build_keeps_the_run() {
    let (mut world, worker, [running, ..]) = interrupted(Absence::Left);
    world.submit(submission(9, 0, 1));
    world.submit_known(submission(0, 0, 1));
    world.wait_alive(2 * CLIENT_LEFT_GRACE);
    stop_revoked(&mut world);
    assert_eq!(operations_at(&world, worker)[0], running);
}

#[test]
fn operations_continue_for_a_client_that_polls_or_whose_node_is_gone() {
    let (mut world, worker, [running, prefetched, _]) = interrupted(Absence::MayReturn);
    world.submit(submission(9, 0, 1));
    world.wait_alive(UNWATCHED_GRACE / 2);
    stop_revoked(&mut world);
    assert_eq!(operations_at(&world, worker), [running, prefetched]);
}
