//! Expiry by age and by size, and the space that compaction frees.

use std::assert_matches;

use bbb_bucket_client::BucketSettings;
use bbb_store::{Error, ReadOptions};
use futures::TryStreamExt as _;
use tokio::time::sleep;

use super::rig::*;

#[tokio::test(start_paused = true)]
async fn uses_four_days_later_take_one_write_and_no_copy() {
    let world = World::new(1);
    let node = world.start(expiring(7 * DAY)).await;
    let all = blobs(1000, 100);
    node.put_all(&all).await;
    node.stop().await;
    sleep(4 * DAY).await;
    let node = world.start(expiring(7 * DAY)).await;
    // Past the overdue sweep and the first renewal of the node's registration.
    sleep(MINUTE * 5 / 2).await;
    let (requests, _) = node
        .cost(async {
            for blob in all[..900].chunks(1) {
                assert_eq!(node.missing(blob).await, 0);
            }
            sleep(MINUTE * 2 / 3).await;
        })
        .await;
    // The others are heartbeats.
    assert!(requests.put <= 3 && requests.requests() <= 6, "{requests:?}");
    assert_eq!(node.bucket.stats().renewed, 900);
    node.stop().await;

    sleep(9 * DAY).await;
    let node = world.start(expiring(7 * DAY)).await;
    assert_eq!((node.missing(&all[..900]).await, node.missing(&all[900..]).await), (0, 100));
}

#[tokio::test(start_paused = true)]
async fn an_old_blob_keeps_its_promise_although_the_node_crashes_at_once() {
    let world = World::new(1);
    let node = world.start(expiring(4 * HOUR)).await;
    let all = [Blob::random(10), Blob::random(3 << 20)];
    node.put_all(&all).await;
    sleep(6 * HOUR - MINUTE).await;
    assert_eq!(node.missing(&all).await, 0);
    node.link.conditions().crash_in = Some(0);
    let other = world.start(expiring(4 * HOUR)).await;
    sleep(2 * HOUR).await;
    other.read_all(&all).await;
}

#[tokio::test(start_paused = true)]
async fn the_bucket_shrinks_to_what_is_in_use() {
    let world = World::new(1);
    let node = world.start(expiring(HOUR)).await;
    let all = blobs(400, 4000);
    let used: Vec<_> = all.iter().step_by(4).cloned().collect();
    for batch in all.chunks(20) {
        node.put_all(batch).await;
    }
    node.put_result("unused", 1).await.unwrap();
    for _ in 0..5 {
        sleep(25 * MINUTE).await;
        assert_eq!(node.missing(&used).await, 0);
    }
    let stored_bytes = world.stored_bytes().await;
    assert!(stored_bytes < 100 * 4000 * 13 / 10, "{stored_bytes}");
    assert_eq!(node.bucket.stats().expired, 301);
    assert_eq!(node.result("unused").await.unwrap(), None);
    assert_matches!(node.read(&all[1]).await, Err(Error::Missing(_)));
    world.start(expiring(HOUR)).await.read_all(&used).await;
    assert_eq!(world.check(false).await.problems, [""; 0]);
}

#[tokio::test(start_paused = true)]
async fn a_slow_reader_follows_chunks_that_compaction_moves() {
    let world = World::new(1);
    let node = world.start(BucketSettings { buffer_bytes: 0, ..expiring(HOUR) }).await;
    let kept = Blob::random(9 << 20);
    // Their chunks share packs.
    node.put_all(&[Blob::of([&kept.bytes[..7 << 20], &Blob::random(1 << 20).bytes].concat())])
        .await;
    node.put_all(&[vec![kept.clone()], blobs(8, 200_000)].concat()).await;
    let packs_before = world.list("v2/packs").await;
    let mut pieces = node.cas.get(kept.digest, ReadOptions::ALL).await.unwrap().into_stream();
    let mut bytes = pieces.try_next().await.unwrap().unwrap().to_vec();
    for _ in 0..5 {
        sleep(25 * MINUTE).await;
        assert_eq!(node.missing(std::slice::from_ref(&kept)).await, 0);
    }
    let packs = world.list("v2/packs").await;
    assert!(packs_before.iter().any(|old| old.size > 1 << 20 && !packs.contains(old)));
    while let Some(piece) = pieces.try_next().await.unwrap() {
        bytes.extend_from_slice(&piece);
    }
    assert!(bytes == kept.bytes);
}

#[tokio::test(start_paused = true)]
async fn a_size_limit_evicts_the_least_recently_used_after_the_promise() {
    let world = World::new(1);
    let limit_bytes = 500_000;
    let node = world.start(BucketSettings { limit_bytes: Some(limit_bytes), ..settings() }).await;
    let [oldest, old, new] = [(); 3].map(|()| blobs(17, 10_000));
    for batch in [&oldest, &old, &new] {
        node.put_all(batch).await;
        sleep(10 * MINUTE).await;
    }
    // The first sweep has marked the oldest, and this lookup saves them.
    sleep(HOUR).await;
    assert_eq!(node.missing(&oldest).await, 0);
    assert!(node.bucket.packs.has_evicted() && world.stored_bytes().await > limit_bytes);
    sleep(10 * HOUR).await;
    assert!(world.stored_bytes().await < limit_bytes);
    let missing = [node.missing(&oldest).await, node.missing(&old).await, node.missing(&new).await];
    assert_matches!(missing, [0, 5..=16, 0]);
}

/// The bounds that `docs/concepts/expiry.md` states.
#[tokio::test(start_paused = true)]
async fn steady_writes_exceed_a_size_limit_by_at_most_nine_hours_of_them() {
    let world = World::new(1);
    let (limit_bytes, hourly_bytes) = (1_000_000, 600_000);
    let node = world.start(BucketSettings { limit_bytes: Some(limit_bytes), ..settings() }).await;
    let mut peak_bytes = 0;
    for _ in 0..48 {
        node.put_all(&blobs(3, 100_000)).await;
        peak_bytes = peak_bytes.max(world.stored_bytes().await);
        sleep(HOUR / 2).await;
    }
    let excess_hours = (peak_bytes - limit_bytes).div_ceil(hourly_bytes);
    assert!((7..=9).contains(&excess_hours), "{peak_bytes}");
    sleep(9 * HOUR).await;
    assert!(world.stored_bytes().await < limit_bytes);
}

#[tokio::test(start_paused = true)]
async fn nothing_expires_while_a_node_keeps_everything() {
    let world = World::new(1);
    let [short, _keeps] = [world.start(expiring(10 * MINUTE)).await, world.start(settings()).await];
    let all = blobs(3, 10);
    short.put_all(&all).await;
    sleep(HOUR).await;
    short.read_all(&all).await;
}

#[tokio::test(start_paused = true)]
async fn the_journal_of_a_dead_node_goes_also_without_expire_after() {
    use object_store::ObjectStoreExt as _;

    let world = World::new(1);
    world.start(settings()).await.stop().await;
    world.server.put(&"v1/meta/journal/dead/1".into(), "log".into()).await.unwrap();
    for (after, left) in [(29 * DAY, 1), (365 * DAY, 0)] {
        sleep(after).await;
        let node = world.start(settings()).await;
        sleep(HOUR).await;
        node.stop().await;
        assert_eq!(world.list("v1/meta/journal").await.len(), left);
    }
}
