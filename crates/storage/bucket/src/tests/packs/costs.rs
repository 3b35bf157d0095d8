//! The requests and the time that operations take, with a bucket that answers a read in 30 ms and a
//! write in 60.

use std::{sync::Arc, time::Duration};

use bbb_bucket_client::BucketSettings;
use bbb_digest::{Function, InstanceName};
use bbb_store::{BucketIndex as _, ReadOptions};
use futures::{StreamExt as _, stream};
use tokio::time::sleep;

use super::rig::*;

const fn millis(count: u64) -> Duration {
    Duration::from_millis(count)
}

#[tokio::test(start_paused = true)]
async fn an_action_in_a_cluster_takes_two_requests_and_its_hit_none() {
    let world = World::new(1);
    let cluster = Arc::<Cluster>::default();
    let [front, worker] = [world.start(settings()).await, world.start(settings()).await];
    [&front, &worker].into_iter().for_each(|node| cluster.join(node));
    for node in [&front, &worker] {
        node.result("wakes the node").await.unwrap();
    }
    let [inputs, outputs] = [blobs(3, 100), blobs(2, 100)];
    let (requests, took) = front
        .cost(async {
            assert_eq!(front.result("action").await.unwrap(), None);
            assert_eq!(front.missing(&inputs).await, 3);
            front.put_all(&inputs).await;
        })
        .await;
    assert_eq!((requests.put, requests.requests()), (1, 1));
    assert!(took <= millis(70), "{took:?}");
    let (requests, took) = worker
        .cost(async {
            assert_eq!((worker.missing(&inputs).await, worker.missing(&outputs).await), (0, 2));
            tokio::join!(worker.put_all(&outputs), worker.put_result("action", 7)).1.unwrap();
        })
        .await;
    assert_eq!((requests.put, requests.requests()), (1, 1));
    assert!(took <= millis(70), "{took:?}");
    let (requests, _) = front
        .cost(async {
            assert_eq!(front.result("action").await.unwrap(), Some(7));
            assert_eq!(front.missing(&outputs).await, 0);
        })
        .await;
    assert_eq!(requests.requests(), 0);
}

#[tokio::test(start_paused = true)]
async fn many_small_blobs_share_requests_also_after_a_restart() {
    let world = World::new(1);
    let node = world.start(settings()).await;
    let all = blobs(5000, 200);
    let (requests, _) = node.cost(async { assert_eq!(node.missing(&all).await, 5000) }).await;
    assert!(requests.requests() <= 1, "{requests:?}");
    let upload = stream::iter(all.chunks(100)).for_each(|batch| node.put_all(batch));
    let (requests, _) = node.cost(upload).await;
    assert_eq!(requests.put, 50);
    let (requests, _) = node.cost(node.put_all(&all)).await;
    assert_eq!(requests.put, 0);
    sleep(MINUTE).await;
    assert_eq!(world.list("v2/index").await.len(), 2, "the pages of a checkpoint");
    node.stop().await;

    let node = world.start(settings()).await;
    assert!(node.bucket.stats().requests() < 30, "{:?}", node.bucket.stats());
    let (requests, _) = node.cost(async { assert_eq!(node.missing(&all).await, 0) }).await;
    assert_eq!(requests.requests(), 0);
    let (requests, took) = node.cost(node.read_all(&all)).await;
    assert!(requests.get <= 110 && took < millis(200), "{requests:?} in {took:?}");
}

#[tokio::test(start_paused = true)]
async fn the_index_stays_within_its_memory() {
    let world = World::new(1);
    let small = || BucketSettings { index_bytes: 200 * 640, ..settings() };
    let node = world.start(small()).await;
    let all = blobs(3000, 10);
    for batch in all.chunks(100) {
        node.put_all(batch).await;
        assert!(node.bucket.packs.internals().tail_len() <= 300);
    }
    sleep(MINUTE).await;
    assert!(node.bucket.packs.internals().run_count() <= 4);
    assert_eq!(world.start(small()).await.missing(&all).await, 0);
}

#[tokio::test(start_paused = true)]
async fn a_changed_large_blob_adds_only_its_new_chunks() {
    let world = World::new(1);
    let node = world.start(settings()).await;
    let first = Blob::random(12 << 20);
    node.put_all(std::slice::from_ref(&first)).await;
    let before = world.stored_bytes().await;
    let second = Blob::of([&first.bytes[..5 << 20], b"inserted", &first.bytes[5 << 20..]].concat());
    node.put_all(std::slice::from_ref(&second)).await;
    let added = world.stored_bytes().await - before;
    assert!(before < 13 << 20 && added < 3 << 20, "{before} and {added}");

    let other = world.start(settings()).await;
    let (requests, _) = other.cost(other.read(&second)).await;
    assert!(requests.get <= 8 && requests.bytes_in < 13 << 20, "{requests:?}");
    let part =
        other.cas.get(second.digest, ReadOptions::part((5 << 20) - 2, Some(12))).await.unwrap();
    assert_eq!(part.into_bytes().await.unwrap()[2..10], *b"inserted");
    let chunks =
        other.bucket.chunks(&InstanceName::default(), second.digest).await.unwrap().unwrap();
    assert!(chunks.len() > 6 && other.cas.find_missing(&chunks).await.unwrap().is_empty());
}

#[tokio::test(start_paused = true)]
async fn a_blob_that_was_written_beside_others_takes_one_request_for_each_pack() {
    let world = World::new(1);
    let node = world.start(settings()).await;
    let all = [(); 3].map(|()| Blob::random(6 << 20));
    node.put_all(&all).await;
    let packs = world.list("v2/packs").await.len() as u64;
    let other = world.start(settings()).await;
    for blob in &all {
        let (requests, _) = other.cost(other.read(blob)).await;
        assert!(requests.get <= packs && requests.bytes_in < 7 << 20, "{packs}: {requests:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_slow_request_gets_a_second_one() {
    let world = World::new(1);
    let node = world.start(settings()).await;
    let all = blobs(100, 100);
    node.put_all(&all).await;
    {
        let mut conditions = node.link.conditions();
        conditions.slow_one_in = 50;
        conditions.slow = Duration::from_secs(10);
    }
    let one_by_one = stream::iter(&all).for_each(async |blob| node.read(blob).await.unwrap());
    let (requests, took) = node.cost(one_by_one).await;
    assert!(requests.get > 100 && took < Duration::from_secs(5), "{requests:?} in {took:?}");
}

#[tokio::test(start_paused = true)]
async fn finds_a_blob_by_its_hash_alone() {
    let world = World::new(1);
    let node = world.start(settings()).await;
    let [stored, absent] = [Blob::random(77), Blob::random(77)];
    node.put_all(std::slice::from_ref(&stored)).await;
    let find = async |instance: &str, blob: &Blob| {
        let instance = instance.parse().unwrap();
        node.bucket.find_by_hash(&instance, Function::Blake3, blob.digest.hash()).await.unwrap()
    };
    assert_eq!(find("", &stored).await, Some(stored.digest));
    assert_eq!((find("", &absent).await, find("other", &stored).await), (None, None));
}

#[tokio::test(start_paused = true)]
async fn an_idle_node_sends_few_requests() {
    let world = World::new(1);
    let node = world.start(expiring(7 * DAY)).await;
    let (requests, _) = node.cost(sleep(HOUR)).await;
    assert!(requests.put + requests.list <= 100 && requests.requests() <= 170, "{requests:?}");
}

#[tokio::test(start_paused = true)]
async fn a_missing_blob_costs_no_request_for_each_member() {
    let world = World::new(1);
    let cluster = Arc::<Cluster>::default();
    let mut nodes = Vec::new();
    for _ in 0..30 {
        nodes.push(world.start(settings()).await);
    }
    nodes.iter().for_each(|node| cluster.join(node));
    nodes[1].put_all(&blobs(1, 10)).await;
    nodes[0].bucket.catch_up(&Default::default(), &[]).await.unwrap();
    let (requests, _) =
        nodes[0].cost(async { nodes[0].read(&Blob::random(10)).await.unwrap_err() }).await;
    assert!(requests.requests() <= 2, "its own read of `changed`, and the lease: {requests:?}");
}
