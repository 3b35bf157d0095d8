//! Tasks that wait for their image. The platform property `a` stands for the image.

use super::*;

/// A worker with two slots and one place for prefetching, all of whose tasks wait for the image of
/// ten operations.
fn pulling() -> (World, WorkerId, Lease) {
    let mut world = World::new(Limits::default());
    let worker =
        world.join_as(WorkerOffer { prefetch: 1, platform: platform(1), ..world.worker(2) });
    for key in 0..10 {
        world.submit(Submission { requirement: platform(1), ..submission(key, 0, 0) });
    }
    while let Some(next) = world.connected[&worker].tasks.iter().find(|it| !it.awaits_image) {
        world.toggle_image(worker, next.lease);
        answer_recall(&mut world, 0);
    }
    let [(_, lease)] = world.leases()[..] else { panic!("{:?}", world.leases()) };
    (world, worker, lease)
}

#[test]
fn other_actions_get_all_slots_during_a_pull() {
    let (mut world, worker, _) = pulling();
    let snapshot = world.core.snapshot(world.now());
    let pool = &snapshot.queues[0];
    assert_eq!((pool.queued, pool.executing, pool.without_slot), (9, 1, 1));
    assert_eq!(snapshot.workers[0].busy, 0);
    world.granted.clear();
    let others = [10, 11, 12].map(|key| (worker, world.submit(submission(key, 5, 1)).unwrap()));
    assert_eq!(world.granted, others);
    assert_eq!(world.core.snapshot(world.now()).workers[0].busy, 2);
}

#[test]
fn a_pull_of_hours_uses_up_no_attempt_and_then_its_actions_fill_the_worker() {
    let (mut world, worker, lease) = pulling();
    world.wait_alive(Duration::from_hours(2));
    assert!(!world.held_task(worker, lease).revoked);
    world.toggle_image(worker, lease);
    assert_eq!(world.leases().len(), 3);
    assert!(world.connected[&worker].tasks.iter().all(|it| it.task.attempt == 1));
}

#[test]
fn another_worker_takes_the_actions_meanwhile() {
    let (mut world, ..) = pulling();
    let other = world.join(4, 1);
    assert_eq!(world.connected[&other].tasks.len(), 4);
}

#[test]
fn after_a_failed_pull_the_worker_tries_the_next_actions() {
    let (mut world, worker, lease) = pulling();
    world.done(worker, lease, decided());
    assert_eq!(world.leases().len(), 3);
}

#[test]
fn a_task_whose_image_is_ready_at_a_full_worker_stays_and_gets_the_next_slot() {
    let (mut world, worker, lease) = pulling();
    for key in 10..13 {
        world.submit(submission(key, 0, 1));
    }
    world.toggle_image(worker, lease);
    assert!(
        world.core.workers[&worker].is_prefetched(lease)
            && !world.held_task(worker, lease).recalled
    );
    let (_, running) = world.nth_held(1).unwrap();
    world.done(worker, running, decided());
    assert!(!world.core.workers[&worker].is_prefetched(lease));
}
