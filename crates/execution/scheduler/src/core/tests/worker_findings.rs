//! The findings that the scheduler makes about workers.

use super::super::*;
use super::world::{World, decided, submission};
use crate::{Outcome, WorkerOffer};

fn findings(world: &World) -> Vec<(String, String)> {
    world.core.snapshot(world.now()).workers.into_iter().flat_map(|it| it.findings).collect()
}

#[test]
fn three_faults_in_a_row_are_a_finding_until_a_task_ends_well() {
    let mut world = World::new(Limits::default());
    world.join(4, 0);
    for key in 0..4 {
        world.submit(submission(key, 0, 0));
    }
    for (worker, lease) in world.leases().into_iter().take(3) {
        assert_eq!(findings(&world), []);
        world.done(worker, lease, Outcome::Failed("no route".into()));
    }
    let cause = "3 faults in a row, the last: no route";
    assert_eq!(findings(&world), [("worker_failing".into(), cause.into())]);
    let (worker, lease) = world.nth_held(0).unwrap();
    world.done(worker, lease, decided());
    assert_eq!(findings(&world), []);
}

#[test]
fn a_second_process_with_one_name_is_refused_until_the_first_has_left() {
    let mut world = World::new(Limits::default());
    let offer = |id| WorkerOffer { process_id: Some(id), ..WorkerOffer::of("w@token", 1) };
    world.join_as(offer(1));
    let reconnected = world.join_as(offer(1));
    for second in 0..15 {
        world.join_as(offer(2));
        assert!(world.connected.keys().eq([&reconnected]));
        assert_eq!(findings(&world).len(), usize::from(second >= 10));
        world.wait_alive(Duration::from_secs(1));
    }
    world.wait_alive(Duration::from_secs(10));
    assert_eq!(findings(&world), []);
    world.kill(reconnected);
    let second = world.join_as(offer(2));
    assert!(world.connected.contains_key(&second));
}
