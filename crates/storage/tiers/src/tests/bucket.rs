//! Nodes that share a bucket as their backing store.

use std::assert_matches;

use bbb_bucket::{Bucket, BucketSettings, ObjectClients};
use bbb_digest::{Digest, Function};
use bbb_store::{ActionResult, CasExt as _, Error, ReadOptions, conformance};
use bbb_test_bucket::{Faults, TestBucket};
use bytes::Bytes;
use futures::future;
use object_store::memory::InMemory;
use tempfile::TempDir;

use super::{
    prelude::*,
    rig::{disk, start},
    write_back::until_written,
};

/// A node with an empty disk on a bucket that others may share.
struct Node {
    _dir: TempDir,
    local: Arc<Disk>,
    bucket: Arc<Bucket>,
    faulty: Arc<TestBucket>,
    tiers: Tiers,
    group: TaskGroup,
}

impl Node {
    async fn new(shared: &Arc<InMemory>, limit_bytes: u64) -> Self {
        let dir = TempDir::new().unwrap();
        let group = TaskGroup::new("node");
        let local = disk(dir.path(), limit_bytes, &group);
        let faulty = TestBucket::new(Arc::clone(shared), /* seed */ 7);
        let settings = BucketSettings::new("s3://builds/prefix".parse().unwrap());
        let objects = ObjectClients::basic(Arc::clone(&faulty) as _);
        let bucket = Bucket::open_over(objects, settings, &group).await.unwrap();
        let upstream = Upstream::Bucket(bucket.clone());
        let tiers = Tiers::start(&TiersSettings::default(), local.clone(), upstream, None, &group);
        Self { _dir: dir, local, bucket, faulty, tiers, group }
    }

    fn cas(&self) -> Arc<dyn Cas> {
        self.tiers.cas(&InstanceName::default())
    }

    async fn conforms(&self) {
        let [one, other] = ["", "a/b"].map(|name| {
            let name = name.parse().unwrap();
            (self.tiers.cas(&name), self.tiers.action_cache(&name))
        });
        conformance::cas(Arc::clone(&one.0)).await;
        conformance::action_cache(Arc::clone(&one.1)).await;
        conformance::isolation(one, other).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn conforms_over_a_bucket() {
    let shared = Arc::new(InMemory::new());
    // The first limit is between the sizes of the blobs.
    for limit_bytes in [3 << 20, 1 << 30, 4096].into_iter().take(bbb_testing::short_or_long(1, 3)) {
        let node = Node::new(&shared, limit_bytes).await;
        node.conforms().await;
        assert_eq!(node.group.shut_down(Duration::from_secs(60)).await, 0);
    }
    let mut node = Node::new(&shared, 1 << 30).await;
    let settings = WriteBackSettings::default();
    node.tiers =
        start(&node.local, Upstream::Bucket(node.bucket.clone()), Some(settings), &node.group)
            .await;
    node.conforms().await;
    until_written(&node.tiers).await;
    assert_eq!(node.tiers.pending_counts().dropped, 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn blob_written_by_one_node_is_fetched_once_by_another() {
    let shared = Arc::new(InMemory::new());
    let writer = Node::new(&shared, 1 << 30).await;
    let mut blobs = Vec::new();
    for len in [1, 5000, 1 << 20, 5 << 20, 20 << 20] {
        // Compressible, so that the bucket stores zstd frames.
        let bytes: Vec<u8> = conformance::data(len).iter().map(|byte| byte & 15).collect();
        let bytes = Bytes::from(bytes);
        let digest = Digest::of(Function::Sha256, &bytes);
        writer.cas().put(digest, bytes.clone().into()).await.unwrap();
        blobs.push((digest, bytes));
    }
    let action = blobs[0].0;
    let results = writer.tiers.action_cache(&InstanceName::default());
    let result = ActionResult { exit_code: 7, ..ActionResult::default() };
    results.put(action, result.clone()).await.unwrap();
    drop(writer);

    // With a large and with a small local cache.
    for limit_bytes in [1 << 30, 1 << 20] {
        let reader = Node::new(&shared, limit_bytes).await;
        let results = reader.tiers.action_cache(&InstanceName::default());
        assert_eq!(*results.get(action).await.unwrap().unwrap(), result);
        for (digest, bytes) in &blobs {
            let readers = if limit_bytes > bytes.len() as u64 { 20 } else { 2 };
            let reads = (0..readers).map(|_| async {
                let blob = reader.cas().get(*digest, ReadOptions::ALL).await.unwrap();
                assert!(conformance::read_all(blob).await.unwrap() == bytes);
            });
            let before = reader.bucket.stats();
            future::join_all(reads).await;
            let arrived = reader.bucket.stats().bytes_in - before.bytes_in;
            // The rest is for the index, and for the list of a large blob's chunks.
            let whole = bytes.len() as u64 + (128 << 10);
            assert!(limit_bytes < whole || arrived <= whole, "{arrived} of {digest}");
            let zstd = reader.cas().get(*digest, ReadOptions::ALL_ZSTD).await.unwrap();
            assert!(conformance::read_all(zstd).await.unwrap() == bytes);
        }
        assert!(reader.local.stats().taken_bytes <= limit_bytes);
    }
    let reader = Node::new(&shared, 1 << 30).await;
    let (digest, bytes) = blobs.last().unwrap();
    let blob = reader.cas().get(*digest, ReadOptions::ALL_ZSTD).await.unwrap();
    assert!(conformance::read_all(blob).await.unwrap() == bytes);
    assert_eq!(reader.local.stats().blobs, 1);
    // Each byte has four random bits, so the blob compresses to about half.
    assert!(reader.bucket.stats().bytes_in < bytes.len() as u64 * 3 / 4);
}

#[tokio::test(start_paused = true)]
async fn outage_fails_only_calls_that_need_the_bucket() {
    let shared = Arc::new(InMemory::new());
    let node = Node::new(&shared, 1 << 20).await;
    // It is larger than the local cache.
    let large = conformance::data(3 << 19);
    let uncached = Digest::of(Function::Sha256, &large);
    node.cas().put(uncached, large.into()).await.unwrap();
    let bytes = conformance::data(100);
    let digest = Digest::of(Function::Sha256, &bytes);
    node.cas().put(digest, bytes.into()).await.unwrap();
    node.faulty.set(Faults { outage: true, ..Faults::default() });
    let absent = Digest::of(Function::Sha256, b"absent");
    let (got, put) = future::join(
        node.cas().get(uncached, ReadOptions::ALL),
        node.cas().put(absent, b"absent".to_vec().into()),
    )
    .await;
    assert_matches!(got, Err(Error::Unavailable { .. }));
    assert_matches!(put, Err(Error::Unavailable { .. }));
    assert_eq!(node.cas().get_bytes(digest, 100).await.unwrap().len(), 100);
    // Answered from the index.
    assert!(node.cas().find_missing(&[digest]).await.unwrap().is_empty());
    node.faulty.set(Faults::default());
    node.cas().put(absent, b"absent".to_vec().into()).await.unwrap();
}
