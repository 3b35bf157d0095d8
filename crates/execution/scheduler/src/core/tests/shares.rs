//! How identities divide the slots.

use super::super::*;
use super::world::{World, decided, submission};
use crate::{Share, Submission};

fn share(name: &str) -> Share {
    Share { name: name.into(), ..Share::default() }
}

/// Submits an action for each key, each of a build of its own.
fn flood(world: &mut World, share: &Share, keys: std::ops::Range<u8>) -> Vec<OperationId> {
    let of = |key| Submission { share: share.clone(), ..submission(key, 0, key) };
    keys.map(|key| world.submit(of(key)).unwrap()).collect()
}

fn end_oldest(world: &mut World, count: usize) {
    for _ in 0..count {
        let (worker, lease) = world.leases().into_iter().min_by_key(|(_, lease)| *lease).unwrap();
        world.done(worker, lease, decided());
    }
}

fn running(world: &World, share: &Share) -> usize {
    let tasks = world.connected.values().flat_map(|fake| &fake.tasks);
    tasks.filter(|held| held.task.submission.share == *share).count()
}

#[test]
fn one_build_gets_half_of_the_slots_beside_another_identitys_hundred() {
    let mut world = World::new(Limits::default());
    world.join(8, 0);
    flood(&mut world, &share("ci"), 0..100);
    for key in 100..120 {
        world.submit(Submission { share: share("laptop"), ..submission(key, 0, 255) });
    }
    end_oldest(&mut world, 8);
    assert_eq!(running(&world, &share("laptop")), 4);
}

#[test]
fn slots_follow_the_weights() {
    let mut world = World::new(Limits::default());
    world.join(8, 0);
    let heavy = Share { weight: 3, ..share("main") };
    flood(&mut world, &share("pull requests"), 0..100);
    flood(&mut world, &heavy, 100..200);
    end_oldest(&mut world, 30);
    assert_eq!(running(&world, &heavy), 6);
}

#[test]
fn a_limit_holds_on_an_idle_cluster_and_asks_for_no_workers() {
    let mut world = World::new(Limits::default());
    world.join(8, 0);
    let limited = Share { max_slots: 3, ..share("bot") };
    let ids = flood(&mut world, &limited, 0..20);
    assert_eq!(world.core.snapshot(world.now()).queues[0].wanted_slots, 3);
    world.core.cancel(world.now(), ids[3], "test");
    for _ in 0..17 {
        assert_eq!(running(&world, &limited), 3);
        end_oldest(&mut world, 1);
    }
    end_oldest(&mut world, 2);
    assert!(ids.iter().all(|id| world.end(*id).is_some()));
    assert!(world.core.shares.is_empty());
}
