//! Objects are deleted, and the nodes recover by themselves.

use std::{assert_matches, sync::Arc, time::Duration};

use bbb_bucket_client::BucketSettings;
use bbb_bucket_packs::BucketFindings;
use bbb_store::Error;
use bbb_sync::lock;
use bbb_test_bucket::Faults;
use object_store::ObjectStoreExt as _;
use tokio::time::sleep;

use super::rig::*;

async fn members(world: &World) -> [Node; 2] {
    let cluster = Arc::<Cluster>::default();
    let nodes = [world.start(settings()).await, world.start(settings()).await];
    nodes.iter().for_each(|node| cluster.join(node));
    nodes
}

/// Writes each blob as a pack of its own.
async fn packs_of(node: &Node, count: usize) -> Vec<Blob> {
    let all = blobs(count, 100);
    for blob in all.chunks(1) {
        node.put_all(blob).await;
    }
    all
}

#[tokio::test(start_paused = true)]
async fn one_failed_read_retires_all_absent_packs_on_all_nodes() {
    let world = World::new(1);
    let [node, other] = members(&world).await;
    let mut lost = packs_of(&node, 5).await;
    node.checkpoint().await;
    lost.extend(packs_of(&other, 5).await);
    assert_eq!(world.delete("v2/packs").await, 10);
    let kept = packs_of(&other, 1).await;
    assert_matches!(node.read(&lost[0]).await, Err(Error::Missing(_)));
    assert_eq!(node.missing(&lost).await, 10);
    let finding = node.bucket.findings().damaged.unwrap();
    assert!(
        finding.contains("packs are missing: 10 with") && finding.ends_with("recovered"),
        "{finding}"
    );
    sleep(MINUTE).await;
    assert_eq!((other.missing(&lost).await, other.missing(&kept).await), (10, 0));
    other.put_all(&lost).await;
    world.start(settings()).await.read_all(&[lost, kept].concat()).await;
    sleep(10 * MINUTE).await;
    assert_eq!(node.bucket.findings(), BucketFindings::default());
}

#[tokio::test(start_paused = true)]
async fn an_upload_is_not_dropped_for_a_pack_whose_deletion_nobody_has_noticed() {
    // The large blob loses its first chunks, and keeps its list.
    for size_bytes in [100, 5 << 20] {
        let world = World::new(1);
        let [node, other] = members(&world).await;
        let blob = [Blob::random(size_bytes)];
        node.put_all(&blob).await;
        let mut packs = world.list("v2/packs").await;
        packs.retain(|pack| pack.location.as_ref().ends_with("-00000000"));
        world.server.delete(&packs[0].location).await.unwrap();
        other.put_all(&blob).await;
        world.start(settings()).await.read_all(&blob).await;
    }
}

#[tokio::test(start_paused = true)]
async fn lookups_alone_notice_deleted_packs() {
    for is_in_tail in [true, false] {
        let world = World::new(1);
        let [node, other] = members(&world).await;
        let lost = packs_of(&node, 5).await;
        if !is_in_tail {
            node.checkpoint().await;
        }
        world.delete("v2/packs").await;
        assert_eq!(node.missing(&lost).await, 0);
        sleep(MINUTE * 2 / 3).await;
        assert_eq!(node.missing(&lost).await, 5);
        sleep(MINUTE).await;
        assert_eq!(other.missing(&lost).await, 5);
    }
}

#[tokio::test(start_paused = true)]
async fn nodes_that_live_for_a_minute_finish_a_long_rebuild_between_them() {
    let world = World::new(1);
    let node = world.start(settings()).await;
    let all = packs_of(&node, 1500).await;
    node.checkpoint().await;
    node.stop().await;
    world.delete("v2/index").await;
    // Each batch of tables waits for its slowest read.
    let slow = |node: &Node| {
        let mut conditions = node.link.conditions();
        (conditions.slow_one_in, conditions.slow) = (8, Duration::from_secs(3));
    };
    let mut jobs = 0;
    loop {
        jobs += 1;
        assert!(jobs < 30, "the rebuild does not advance");
        let node = world.start(settings()).await;
        slow(&node);
        tokio::join!(node.missing(&all[..1]), sleep(MINUTE));
        let is_rebuilt = node.bucket.packs.internals().is_rebuilt();
        node.stop().await;
        if is_rebuilt {
            break;
        }
    }
    assert!(jobs > 1, "{jobs}");
    assert_eq!(world.start(settings()).await.missing(&all).await, 0);
}

#[tokio::test(start_paused = true)]
async fn a_large_blob_is_missing_with_its_chunks_and_a_replaced_result_does_not_return() {
    let world = World::new(1);
    let node = world.start(settings()).await;
    node.put_result("action", 1).await.unwrap();
    node.checkpoint().await;
    node.put_result("action", 2).await.unwrap();
    world.delete("-00000001").await;
    let large = [Blob::random(5 << 20)];
    node.put_all(&large).await;
    world.delete("-00000002").await;
    node.bucket.packs.internals().sweep().await.unwrap();
    sleep(HOUR).await;
    assert!(world.check(true).await.is_repaired);
    let new = world.start(settings()).await;
    assert_eq!((new.missing(&large).await, new.result("action").await.unwrap()), (1, None));
    new.put_all(&large).await;
    node.read_all(&large).await;
}

#[tokio::test(start_paused = true)]
async fn any_object_but_a_pack_is_restored_without_a_miss() {
    let losses: [&[&str]; 6] = [
        &["v2/index"],
        &["manifest-"],
        &["series-"],
        &["v2/changed"],
        &["v1/"],
        &["v1/", "v2/changed", "v2/index", "v2/state"],
    ];
    for (parts, keeps_running) in losses.into_iter().flat_map(|it| [(it, true), (it, false)]) {
        let world = World::new(1);
        let node = world.start(settings()).await;
        let mut all = packs_of(&node, 3).await;
        node.put_result("action", 1).await.unwrap();
        node.checkpoint().await;
        node.put_result("action", 2).await.unwrap();
        all.extend(packs_of(&node, 3).await);
        if !keeps_running {
            node.clone().stop().await;
        }
        for part in parts {
            assert!(world.delete(part).await > 0, "{part}");
        }
        let new = world.start(settings()).await;
        assert_eq!(
            (new.missing(&all).await, new.result("action").await.unwrap()),
            (0, Some(2)),
            "{parts:?}"
        );
        sleep(MINUTE).await;
        if keeps_running {
            all.extend(packs_of(&node, 1).await);
        }
        new.read_all(&all).await;
        assert_eq!(world.check(false).await.problems, [""; 0], "{parts:?}");
        assert_eq!(world.delete("meta/version").await, 1);
    }
}

#[tokio::test(start_paused = true)]
async fn an_emptied_bucket_is_a_new_cache() {
    for starts_a_node in [false, true] {
        let world = World::new(1);
        let nodes = members(&world).await;
        let mut all = packs_of(&nodes[0], 3).await;
        nodes[0].checkpoint().await;
        all.extend(packs_of(&nodes[1], 3).await);
        world.delete("").await;
        if starts_a_node {
            world.start(settings()).await;
        }
        sleep(MINUTE * 5 / 4).await;
        assert_eq!((nodes[0].missing(&all).await, nodes[1].missing(&all).await), (6, 6));
        nodes[1].put_all(&all).await;
        assert_eq!(nodes[0].bucket.problem(MINUTE).await, None);
        world.start(settings()).await.read_all(&all).await;
    }
}

#[tokio::test(start_paused = true)]
async fn the_packs_after_a_deleted_one_are_found() {
    for crashes in [false, true] {
        let world = World::new(1);
        let node = world.start(expiring(4 * HOUR)).await;
        let all = packs_of(&node, 4).await;
        node.link.conditions().crash_in = crashes.then_some(0);
        node.stop().await;
        assert_eq!(world.delete("-00000001").await, 1);
        let new = world.start(expiring(4 * HOUR)).await;
        sleep(if crashes { HOUR } else { Duration::ZERO }).await;
        assert_eq!(new.missing(&all).await, 1);
        new.read_all(&all[2..]).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_rebuild_keeps_ages_and_promises() {
    for lost in
        ["v2/index", "manifest-", "nothing"].into_iter().take(bbb_testing::short_or_long(1, 3))
    {
        let world = World::new(1);
        let node = world.start(expiring(8 * HOUR)).await;
        let used = packs_of(&node, 1).await;
        for _ in 0..3 {
            sleep(5 * HOUR).await;
            assert_eq!(node.missing(&used).await, 0);
        }
        let unused = packs_of(&node, 1).await;
        sleep(3 * HOUR).await;
        node.stop().await;
        world.delete(lost).await;
        assert!(world.check(true).await.is_repaired);
        let node = world.start(expiring(8 * HOUR)).await;
        sleep(HOUR).await;
        node.read_all(&used).await;
        sleep(9 * HOUR).await;
        assert_eq!(node.missing(&unused).await, 1, "{lost}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_repair_that_pauses_anywhere_loses_no_write() {
    for requests in (0..90).step_by(10) {
        let world = World::new(1);
        let flags = || BucketSettings { index_bytes: 640 * 16, ..expiring(HOUR) };
        let [staying, leaving] = [world.start(flags()).await, world.start(flags()).await];
        let mut all = packs_of(&staying, 20).await;
        staying.put_result("action", 1).await.unwrap();
        lock(&world.conditions).pause = Some((requests + 1, MINUTE / 2));
        let command = world.maintenance().await;
        lock(&world.conditions).pause = None;
        let (report, ()) = tokio::join!(command.check(true, &drop), async {
            all.extend(packs_of(&leaving, 40).await);
            leaving.put_result("action", 2).await.unwrap();
            leaving.stop().await;
        });
        assert!(report.is_ok_and(|it| it.is_repaired) || world.check(true).await.is_repaired);
        sleep(12 * MINUTE).await;
        let new = world.start(flags()).await;
        new.read_all(&all).await;
        assert_eq!(new.result("action").await.unwrap(), Some(2));
    }
}

#[tokio::test(start_paused = true)]
async fn a_pack_that_is_put_back_counts_again_after_a_repair() {
    let world = World::new(1);
    let node = world.start(settings()).await;
    let all = packs_of(&node, 1).await;
    let key = world.list("v2/packs").await.remove(0).location;
    let pack = world.server.get(&key).await.unwrap().bytes().await.unwrap();
    world.delete("v2/packs").await;
    node.bucket.packs.internals().sweep().await.unwrap();
    assert_eq!(node.missing(&all).await, 1);
    world.server.put(&key, pack.into()).await.unwrap();
    world.check(true).await;
    sleep(MINUTE).await;
    node.read_all(&all).await;
}

#[tokio::test(start_paused = true)]
async fn a_failing_bucket_has_lost_nothing() {
    let world = World::new(1);
    let node = world.start(expiring(4 * HOUR)).await;
    let all = packs_of(&node, 2).await;
    node.link.set(Faults { outage: true, ..Faults::default() });
    assert_matches!(node.read(&all[0]).await, Err(Error::Unavailable { .. }));
    sleep(2 * HOUR).await;
    assert!(node.bucket.findings().overdue.is_some());
    node.link.set(Faults::default());
    sleep(3 * MINUTE).await;
    node.read_all(&all).await;
    assert_eq!(node.bucket.findings(), BucketFindings::default());
}

#[tokio::test(start_paused = true)]
async fn a_deleted_mark_is_back_when_a_new_peer_needs_it() {
    let world = World::new(1);
    let [old, new] = members(&world).await;
    let mark = old.bucket.publish_mark(&old.group).await.unwrap();
    world.delete("meta/nodes").await;
    assert!(old.bucket.has_mark(new.bucket.publish_mark(&new.group).await.unwrap()).await.unwrap());
    sleep(Duration::from_secs(1)).await;
    assert!(new.bucket.has_mark(mark).await.unwrap());
}
