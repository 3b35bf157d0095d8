//! Nodes agree on the cluster's key without conditional writes.

use std::{collections::BTreeSet, time::SystemTime};

use bbb_test_bucket::{Faults, TestBucket};
use futures::future::join_all;
use tokio::time::{sleep, timeout};

use super::*;

fn proposal(node: u64) -> Bytes {
    format!("the key of node {node}\n").into()
}

/// Has ten nodes start at once on a bucket without a key.
pub(super) async fn agrees(bucket: &Bucket) {
    let keys = join_all((0..10).map(|node| bucket.cluster_key(proposal(node)))).await;
    let keys = BTreeSet::from_iter(keys.into_iter().map(|key| key.unwrap().unwrap()));
    assert_eq!(keys.len(), 1, "{keys:?}");
    assert_eq!(bucket.cluster_key(proposal(10)).await.unwrap().as_ref(), keys.first());
}

async fn open(server: &Arc<TestBucket>) -> Arc<Bucket> {
    let objects = ObjectClients::basic(Arc::clone(server) as _);
    Bucket::open_over(objects, settings(), &TaskGroup::new("test")).await.unwrap()
}

/// Polls `future` with random pauses, so that the requests of nodes arrive in any order.
async fn haltingly<T>(future: impl Future<Output = T>, mut seed: u64) -> T {
    let mut future = std::pin::pin!(future);
    loop {
        seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        sleep(Duration::from_millis(1 << (seed >> 61))).await;
        if let Some(outcome) = futures::future::poll_immediate(&mut future).await {
            return outcome;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn nodes_agree_in_any_order_of_their_requests_and_while_others_crash() {
    let mut winners = BTreeSet::new();
    for seed in 0..bbb_testing::short_or_long(100, 3000) {
        let server = TestBucket::simulated(SystemTime::now());
        let bucket = open(&server).await;
        server.set(Faults { latency: Duration::from_millis(1), ..Faults::default() });
        let start = async |node| {
            let key = haltingly(bucket.cluster_key(proposal(node)), seed * 100 + node);
            let lifetime_ms = if node < 3 { seed * 37 % 400 } else { 1_000_000 };
            timeout(Duration::from_millis(lifetime_ms), key).await.ok()
        };
        let keys = join_all((0..5 + seed % 6).map(start)).await.into_iter().flatten();
        let keys = BTreeSet::from_iter(keys.map(|key| key.unwrap().unwrap()));
        assert_eq!(keys.len(), 1, "seed {seed}: {keys:?}");
        winners.extend(keys);
    }
    assert!(winners.len() > 3, "the seeds do not vary the order");
}

#[tokio::test(start_paused = true)]
async fn nodes_that_keep_pace_agree_on_a_server_that_takes_one_write_a_second() {
    let server = TestBucket::simulated(SystemTime::now());
    let bucket = open(&server).await;
    let latency = Duration::from_millis(60);
    server.set(Faults { latency, one_write_a_second: true, ..Faults::default() });
    agrees(&bucket).await;
}

#[tokio::test(start_paused = true)]
async fn a_full_bucket_gets_its_key_later() {
    let server = TestBucket::simulated(SystemTime::now());
    let bucket = open(&server).await;
    server.set(Faults { full: true, ..Faults::default() });
    assert_eq!(bucket.cluster_key(proposal(1)).await.unwrap(), None);
    server.set(Faults::default());
    assert_eq!(bucket.cluster_key(proposal(2)).await.unwrap(), Some(proposal(2)));
}

#[tokio::test(start_paused = true)]
async fn reads_the_sample_of_format_1() {
    let sample = Bytes::from_static(include_bytes!("../../../../../tests/released/cluster-key-1"));
    let server = TestBucket::simulated(SystemTime::now());
    let bucket = open(&server).await;
    server.put(&"prefix/cluster-key/v1/key".into(), sample.clone().into()).await.unwrap();
    assert_eq!(bucket.cluster_key(proposal(1)).await.unwrap(), Some(sample));
}
