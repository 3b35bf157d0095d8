//! Sweeps in a bucket that is large, throttled, copied, or used by nodes with short lives or wrong
//! flags.

use std::time::Duration;

use bbb_bucket_client::BucketSettings;
use bbb_sync::lock;
use object_store::ObjectStoreExt as _;
use tokio::time::sleep;

use super::rig::*;

fn limited(limit_bytes: u64) -> BucketSettings {
    BucketSettings { limit_bytes: Some(limit_bytes), ..settings() }
}

#[tokio::test(start_paused = true)]
async fn a_sweep_repeats_the_deletes_that_were_throttled() {
    let world = World::new(1);
    let node = world.start(expiring(16 * DAY)).await;
    for blob in blobs(100, 10).chunks(1) {
        node.put_all(blob).await;
    }
    node.stop().await;
    sleep(30 * DAY).await;
    let node = world.start(expiring(16 * DAY)).await;
    node.link.conditions().throttled_one_in = 5;
    sleep(10 * MINUTE).await;
    assert_eq!((world.list("v2/packs").await.len(), node.bucket.stats().rounds), (0, 1));
    assert!(node.bucket.stats().left > 0, "no delete was throttled");
}

#[tokio::test(start_paused = true)]
async fn a_sweep_that_finds_little_leaves_the_pages_alone() {
    let world = World::new(1);
    let node = world.start(expiring(4 * HOUR)).await;
    let old = blobs(100, 10);
    node.put_all(&old).await;
    sleep(4 * HOUR).await;
    node.put_all(&blobs(900, 10)).await;
    sleep(HOUR).await;
    let pages = world.list("v2/index").await;
    sleep(3 * HOUR).await;
    assert_eq!((world.list("v2/index").await, world.list("v2/packs").await.len()), (pages, 1));
    // The expired entries are still in the index, and this node would keep them.
    assert_eq!(world.start(settings()).await.missing(&old).await, 100);
}

#[tokio::test(start_paused = true)]
async fn nodes_that_live_for_a_minute_finish_a_long_sweep_between_them() {
    let world = World::new(1);
    let flags = || BucketSettings { index_bytes: 640 * 16, ..expiring(DAY) };
    let node = world.start(flags()).await;
    node.put_all(&blobs(2000, 10)).await;
    sleep(MINUTE).await;
    node.stop().await;
    sleep(2 * DAY).await;
    lock(&world.conditions).latency = Duration::from_millis(400);
    let mut jobs = 0;
    let mut sweeps = 0;
    while sweeps == 0 {
        jobs += 1;
        assert!(jobs < 20, "the sweep does not advance");
        let node = world.start(flags()).await;
        sleep(MINUTE).await;
        sweeps = node.bucket.stats().rounds;
        node.stop().await;
    }
    assert!(jobs > 3, "{jobs}");
    assert_eq!((world.list("v2/packs").await.len(), world.list("v2/index").await.len()), (0, 128));
}

#[tokio::test(start_paused = true)]
async fn a_copy_that_a_sweep_overtakes_has_all_older_blobs() {
    let world = World::new(1);
    let node = world.start(expiring(16 * HOUR)).await;
    let all = blobs(40, 100);
    for blob in all.chunks(1) {
        node.put_all(blob).await;
    }
    let before = world.list("v2/packs").await;
    sleep(HOUR * 3 / 2).await;
    node.stop().await;
    // The copy has passed the index and the folder of the new pack.
    world.delete("v2/index").await;
    let mut added = world.list("v2/packs").await;
    added.retain(|pack| !before.contains(pack));
    assert_eq!(added.len(), 1);
    world.server.delete(&added[0].location).await.unwrap();
    world.start(settings()).await.read_all(&all).await;
}

#[tokio::test(start_paused = true)]
async fn eviction_takes_the_excess_over_the_limit_in_force() {
    for (limit_bytes, evicted) in [(10_000_000, 0..1), (1_000_000, 250..350)] {
        let world = World::new(1);
        let mistyped = world.start(limited(1000)).await;
        let all = blobs(1000, 1000);
        mistyped.put_all(&all).await;
        sleep(HOUR * 3 / 2).await;
        assert!(mistyped.bucket.packs.has_evicted());
        mistyped.stop().await;
        let node = world.start(limited(limit_bytes)).await;
        sleep(7 * HOUR).await;
        let missing = node.missing(&all).await;
        assert!(evicted.contains(&missing), "{missing}");
        assert!(world.stored_bytes().await < limit_bytes);
    }
}

#[tokio::test(start_paused = true)]
async fn an_unknown_kind_of_entry_and_its_pack_outlast_sweeps_and_repairs() {
    let world = World::new(1);
    let node = world.start(expiring(HOUR)).await;
    let internals = node.bucket.packs.internals();
    let beside = blobs(10, 1000);
    tokio::join!(internals.append_unknown(), node.put_all(&beside)).0.unwrap();
    let packs = world.list("v2/packs").await;
    let stored = internals.stored_unknown().await.unwrap();
    assert!(stored.is_some());
    assert_eq!((packs.len(), world.start(expiring(HOUR)).await.missing(&beside).await), (1, 0));
    sleep(3 * HOUR).await;
    assert_eq!(world.check(true).await.problems, [""; 0]);
    sleep(HOUR).await;
    assert_eq!(world.list("v2/packs").await, packs);
    assert_eq!(internals.stored_unknown().await.unwrap(), stored);
}
