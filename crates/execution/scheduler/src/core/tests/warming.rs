//! Which tasks a new worker is told to fetch ahead.

use super::*;
use crate::{MAX_WARM_TASKS, RegistryCredentials};

const MIB: u64 = 1 << 20;

/// Runs an action with these input parts, as keys and sizes, and these platform properties.
fn run(world: &mut World, parts: &[(u64, u64)], properties: u8) {
    let inputs = parts.iter().map(|&(key, bytes)| InputPart { key, bytes }).collect();
    let login = RegistryCredentials { username: "user".into(), password: "secret".into() };
    world.submit(Submission {
        inputs,
        requirement: platform(properties),
        registry_credentials: Some(login.into()),
        mergeable: false,
        ..submission(0, 0, 0)
    });
    let (worker, lease) = world.nth_held(0).unwrap();
    world.on_report(worker, FromWorker::Staged(lease, Staged::default()));
    world.done(worker, lease, decided());
}

fn new_offer(world: &World) -> WorkerOffer {
    WorkerOffer { can_warm: true, uptime: Some(Duration::ZERO), ..world.worker(1) }
}

/// The first part of each task that a worker gets when it attaches.
fn warmed(world: &mut World, offer: WorkerOffer) -> Vec<u64> {
    world.join_as(offer);
    let tasks = std::mem::take(&mut world.warmed).into_iter().map(|(_, task)| task.submission);
    tasks
        .inspect(|it| assert_eq!(it.registry_credentials, None))
        .map(|it| it.inputs[0].key)
        .collect()
}

fn world() -> World {
    let mut world = World::new(Limits::default());
    world.join(1, 1);
    world
}

#[test]
fn a_new_worker_gets_the_hottest_shared_parts_of_its_pools_once() {
    let mut world = world();
    for _ in 0..2 {
        run(&mut world, &[(1, 10 * MIB)], 0);
        run(&mut world, &[(2, 50 * MIB), (3, 40 * MIB)], 0);
        run(&mut world, &[(4, 90 * MIB)], 1);
        run(&mut world, &[(5, 1000)], 0);
    }
    run(&mut world, &[(6, 900 * MIB)], 0);
    let offer = new_offer(&world);
    assert_eq!(warmed(&mut world, offer), [2, 1]);
    let offer = WorkerOffer { platform: platform(1), ..new_offer(&world) };
    assert_eq!(warmed(&mut world, offer), [4, 2, 1]);
}

#[test]
fn a_worker_that_reconnects_or_may_not_be_warmed_gets_none() {
    let mut world = world();
    (0..2).for_each(|_| run(&mut world, &[(1, MIB)], 0));
    let offer = WorkerOffer { uptime: Some(Duration::from_hours(1)), ..new_offer(&world) };
    assert!(warmed(&mut world, offer).is_empty());
    let offer = WorkerOffer { can_warm: false, ..new_offer(&world) };
    assert!(warmed(&mut world, offer).is_empty());
}

#[test]
fn parts_that_are_no_longer_used_make_way() {
    let mut world = world();
    (0..8).for_each(|_| run(&mut world, &[(0, 1000 * MIB)], 0));
    for first in (1..3000).step_by(8) {
        let parts = Vec::from_iter((first..first + 8).map(|key| (key, MIB)));
        (0..2).for_each(|_| run(&mut world, &parts, 0));
    }
    let offer = new_offer(&world);
    let keys = warmed(&mut world, offer);
    assert!(keys.len() == MAX_WARM_TASKS && !keys.contains(&0), "{keys:?}");
}
