//! The bucket reaches its quota.

use std::{
    assert_matches,
    slice::from_ref,
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

use bbb_bucket_client::BucketSettings;
use bbb_bucket_packs::BucketFindings;
use bbb_store::Error;
use futures::future::join_all;
use tokio::time::sleep;

use super::{quota::Counting, rig::*};

const AT_ONCE: Counting = Counting::Every(Duration::ZERO);
const BLOB_BYTES: usize = 100_000;

/// Writes twenty packs, a second apart, and sets the quota just below what the bucket then holds.
async fn fill(world: &World, node: &Node, counting: Counting) -> Vec<Blob> {
    let all = blobs(20, BLOB_BYTES);
    for blob in &all {
        node.put_all(from_ref(blob)).await;
        sleep(Duration::from_secs(1)).await;
    }
    world.quota.set(20 * BLOB_BYTES as u64, counting);
    all
}

async fn write(node: &Node) -> Result<(), Error> {
    let blob = Blob::random(BLOB_BYTES);
    node.cas.put(blob.digest, blob.bytes.into()).await
}

async fn expect_refusal(node: &Node) {
    let outcome = write(node).await;
    assert_matches!(outcome, Err(Error::Full { .. }));
    sleep(Duration::from_millis(100)).await;
}

#[tokio::test(start_paused = true)]
async fn the_write_after_a_refused_one_passes_and_all_nodes_together_delete_a_fifth() {
    for counting in [Counting::Exact, AT_ONCE, Counting::Every(MINUTE * 3 / 4)] {
        let world = World::new(1);
        let cluster = Arc::<Cluster>::default();
        let nodes = join_all([(); 3].map(|()| world.start(settings()))).await;
        nodes.iter().for_each(|node| cluster.join(node));
        let all = fill(&world, &nodes[0], counting).await;
        join_all(nodes.iter().map(expect_refusal)).await;
        assert!(nodes[0].bucket.findings().full.is_some());
        for outcome in join_all(nodes.iter().map(write)).await {
            outcome.unwrap();
        }
        sleep(MINUTE).await;
        let new = world.start(settings()).await;
        for node in nodes.iter().chain([&new]) {
            let missing = (node.missing(&all[..4]).await, node.missing(&all[4..]).await);
            assert_eq!(missing, (4, 0), "{counting:?}");
            assert_eq!(node.bucket.findings(), BucketFindings::default(), "{counting:?}");
        }
        new.read_all(&all[4..]).await;
        assert_eq!(world.check(false).await.problems, [""; 0]);
    }
}

#[tokio::test(start_paused = true)]
async fn the_packs_that_are_in_use_go_last() {
    let world = World::new(1);
    let node = world.start(settings()).await;
    let all = fill(&world, &node, Counting::Exact).await;
    world.quota.lift();
    sleep(2 * HOUR).await;
    assert_eq!(node.missing(&all[..10]).await, 0);
    sleep(MINUTE).await;
    world.quota.set(20 * BLOB_BYTES as u64, Counting::Exact);
    expect_refusal(&node).await;
    write(&node).await.unwrap();
    assert_eq!((node.missing(&all[10..15]).await, node.missing(&all).await), (5, 5));
}

#[tokio::test(start_paused = true)]
async fn a_bucket_that_is_full_for_a_moment_loses_nothing() {
    let world = World::new(1);
    let node = world.start(settings()).await;
    let all = fill(&world, &node, AT_ONCE).await;
    expect_refusal(&node).await;
    let lift = async {
        sleep(Duration::from_secs(15)).await;
        world.quota.lift();
    };
    tokio::join!(write(&node), lift).0.unwrap();
    sleep(HOUR).await;
    node.read_all(&all).await;
}

#[tokio::test(start_paused = true)]
async fn a_bucket_that_other_data_fills_keeps_a_fifth_and_serves_it() {
    let world = World::new(1);
    let node = world.start(expiring(4 * HOUR)).await;
    let all = fill(&world, &node, AT_ONCE).await;
    world.quota.set(0, AT_ONCE);
    expect_refusal(&node).await;
    for (after, left) in [(MINUTE, 16), (3 * MINUTE, 12), (20 * MINUTE, 8), (3 * HOUR, 4)] {
        sleep(after).await;
        assert_eq!(world.list("v2/packs").await.len(), left);
    }
    // By now a lookup has to record its use, and the last packs would die in the next three hours
    // without one.
    assert_eq!((node.missing(&all[..16]).await, node.missing(&all[16..]).await), (16, 0));
    assert!(node.cost(expect_refusal(&node)).await.1 < Duration::from_secs(1));
    world.quota.lift();
    write(&node).await.unwrap();
    sleep(4 * HOUR).await;
    world.start(expiring(4 * HOUR)).await.read_all(&all[16..]).await;
}

#[tokio::test(start_paused = true)]
async fn what_has_expired_goes_first() {
    let world = World::new(1);
    let flags = || BucketSettings { expire_after: Some(16 * DAY), ..settings() };
    let node = world.start(flags()).await;
    let all = fill(&world, &node, AT_ONCE).await;
    world.quota.lift();
    sleep(MINUTE).await;
    node.checkpoint().await;
    node.stop().await;
    sleep(20 * DAY).await;
    let node = world.start(flags()).await;
    assert_eq!(node.missing(&all[..10]).await, 0);
    node.stop().await;
    sleep(10 * DAY).await;
    world.quota.set(20 * BLOB_BYTES as u64, AT_ONCE);
    let node = world.start(flags()).await;
    sleep(Duration::from_secs(10)).await;
    write(&node).await.unwrap();
    node.read_all(&all[..10]).await;
}

#[tokio::test(start_paused = true)]
async fn a_node_starts_on_a_full_bucket_and_frees_it_whatever_is_lost() {
    for lost in ["nothing", "v2/index", "v2/state"] {
        let world = World::new(1);
        let node = world.start(settings()).await;
        let all = fill(&world, &node, AT_ONCE).await;
        world.quota.lift();
        node.checkpoint().await;
        node.stop().await;
        world.delete(lost).await;
        world.quota.set(20 * BLOB_BYTES as u64, AT_ONCE);
        world.clock_ahead_s.store(9 * 24 * 3600, Relaxed);
        let node = world.start(settings()).await;
        sleep(MINUTE).await;
        write(&node).await.unwrap();
        sleep(MINUTE).await;
        let missing = (node.missing(&all[..4]).await, node.missing(&all[4..]).await);
        assert_eq!(missing, (4, 0), "{lost}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_fifth_stays_while_recoveries_retire_the_deleted_packs_and_nodes_restart() {
    let world = World::new(1);
    let writer = world.start(settings()).await;
    let all = fill(&world, &writer, Counting::EachWrite).await;
    let reader = world.start(settings()).await;
    let packs_left = async || {
        let packs = world.list("v2/packs").await;
        packs.iter().filter(|pack| pack.size > BLOB_BYTES as u64).count()
    };
    world.quota.set(BLOB_BYTES as u64 / 2, Counting::EachWrite);
    expect_refusal(&writer).await;
    for (after, left) in [(MINUTE, 16), (3 * MINUTE, 12), (20 * MINUTE, 8), (3 * HOUR, 4)] {
        sleep(after).await;
        assert_eq!(packs_left().await, left);
        reader.read(&all[19 - left]).await.unwrap_err();
    }
    writer.stop().await;
    expect_refusal(&world.start(settings()).await).await;
    sleep(3 * HOUR).await;
    // Only whole packs go, so any small write since the last step costs one more.
    assert!(packs_left().await >= 3);
    world.quota.lift();
    sleep(5 * MINUTE).await;
    assert_eq!(world.delete("upkeep/baseline").await, 0);
}

#[tokio::test(start_paused = true)]
async fn the_stored_bytes_follow_writes_checkpoints_and_sweeps() {
    let world = World::new(1);
    let node = world.start(expiring(MINUTE * 120)).await;
    let checked_bytes = async || {
        let listed: u64 = world.list("v2/packs").await.iter().map(|meta| meta.size).sum();
        assert_eq!(node.bucket.stored_bytes(), Some(listed));
        listed
    };
    node.put_all(&blobs(5, BLOB_BYTES)).await;
    node.put_result("action", 0).await.unwrap();
    assert!(checked_bytes().await > 5 * BLOB_BYTES as u64);
    node.checkpoint().await;
    node.put_all(&blobs(1, 5 << 20)).await;
    assert!(checked_bytes().await > 5 << 20);
    sleep(MINUTE * 360).await;
    assert!(checked_bytes().await < BLOB_BYTES as u64);
}
