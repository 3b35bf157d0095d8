//! Routing by properties that are only hints.
//!
//! A hint, such as `Pool=default`, restricts an action to the workers that offer it, if there are
//! any; otherwise it is ignored. "The table" is that of `bbb-platform`, which says how each
//! property is routed.

use super::super::*;
use super::world::{World, submission};
use crate::{Platform, Submission, WorkerOffer};

fn properties(text: &str) -> Platform {
    let pairs = text.split_whitespace().filter_map(|pair| pair.split_once('='));
    pairs.map(|(name, value)| (name.to_owned(), value.to_owned())).collect()
}

fn join(world: &mut World, offered: &str) -> WorkerId {
    world.join_as(WorkerOffer { platform: properties(offered), ..world.worker(16) })
}

/// The worker that gets an action with these properties.
fn route(world: &mut World, requested: &str) -> Option<WorkerId> {
    let requirement = properties(requested);
    let id = world.submit(Submission { requirement, mergeable: false, ..submission(0, 0, 0) })?;
    world.granted.iter().find(|(_, granted)| *granted == id).map(|(worker, _)| *worker)
}

#[test]
fn hints_and_credentials_need_no_offer_and_make_no_pools() {
    let mut world = World::new(Limits::default());
    let worker = join(&mut world, "");
    for requested in
        ["persistentWorkerKey=1", "persistentWorkerKey=2 container-registry-password=x"]
    {
        assert_eq!(route(&mut world, requested), Some(worker));
    }
    assert_eq!(world.core.queues.len(), 1);
}

#[test]
fn offered_pair_comes_before_the_table() {
    let mut world = World::new(Limits::default());
    let other = join(&mut world, "gpu=1");
    let offering = join(&mut world, "Pool=default dockerPrivileged=True");
    for requested in ["Pool=default", "Pool=default dockerInit=true", "dockerPrivileged=True"] {
        assert_eq!(route(&mut world, requested), Some(offering));
    }
    // `gpu=1` is required and the worker with the hint lacks it, so the hint is dropped.
    assert_eq!(route(&mut world, "Pool=default gpu=1"), Some(other));
    // Without its worker the hint is ignored, but `dockerPrivileged=True` is required.
    world.kill(offering);
    assert_eq!(route(&mut world, "Pool=default"), Some(other));
    assert_eq!(route(&mut world, "dockerPrivileged=True"), None);
}
