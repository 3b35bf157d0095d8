//! Routing by ownership, over one local cache.
//!
//! In a cluster each digest has an owner. A node has two *routes* to a backing store: `own` for the
//! digests that it owns, and `others` for the rest.

use std::sync::atomic::Ordering;

use bbb_digest::{Digest, InstanceName};
use bbb_disk::DiskSettings;
use bbb_store::{ActionResult, Error, ReadOptions, conformance};
use bytes::Bytes;
use futures::future::join_all;
use tempfile::TempDir;

use super::{
    prelude::*,
    rig::{Remote, backing_store_of, start, until},
    write_back::until_written,
};

/// A node that owns the even hashes, with a backing store for each route.
struct Node {
    tiers: Tiers,
    local: Arc<Disk>,
    own: Arc<Remote>,
    others: Arc<Remote>,
    group: TaskGroup,
    _dir: TempDir,
}

fn is_own(digest: &Digest) -> bool {
    digest.hash()[0].is_multiple_of(2)
}

struct EvenHashes {
    own: Arc<Remote>,
    others: Arc<Remote>,
}

impl BackingStores for EvenHashes {
    fn backing_store(self: Arc<Self>, instance: &InstanceName) -> BackingStore {
        backing_store_of(&self.own)(instance)
    }
}

impl Owners for EvenHashes {
    fn is_own(&self, digest: &Digest) -> bool {
        is_own(digest)
    }

    fn remote_owned(self: Arc<Self>, instance: &InstanceName, _: Arc<dyn Cas>) -> Arc<dyn Cas> {
        backing_store_of(&self.others)(instance).cas
    }
}

impl Node {
    async fn new(write_back: Option<WriteBackSettings>) -> Self {
        let dir = TempDir::new().unwrap();
        let group = TaskGroup::new("tiers");
        let local = Disk::open(DiskSettings::new(dir.path(), 1 << 30), &group).unwrap();
        let own = Remote::new();
        let others = Remote::new();
        let owners = EvenHashes { own: Arc::clone(&own), others: Arc::clone(&others) };
        let tiers = start(&local, Upstream::Cluster(Arc::new(owners)), write_back, &group).await;
        Self { tiers, local, own, others, group, _dir: dir }
    }

    fn cas(&self) -> Arc<dyn Cas> {
        self.tiers.cas(&InstanceName::default())
    }

    fn results(&self) -> Arc<dyn ActionCache> {
        self.tiers.action_cache(&InstanceName::default())
    }

    /// A blob that another node owns and that this one has not seen.
    fn add_remote_owned_blob(&self, len: usize) -> (Digest, Bytes) {
        let mut blobs = std::iter::repeat_with(|| self.others.add_blob(len));
        blobs.find(|(digest, _)| !is_own(digest)).unwrap()
    }

    async fn read(&self, digest: Digest, wanted: ReadOptions) -> Result<Bytes> {
        self.cas().get(digest, wanted).await?.into_bytes().await
    }

    /// Writes a blob that this node owns, or one that it does not.
    async fn put(&self, is_owned_here: bool) -> Digest {
        loop {
            let bytes = conformance::data(5_000);
            let digest = Digest::of(bbb_digest::Function::Sha256, &bytes);
            if is_own(&digest) == is_owned_here {
                self.cas().put(digest, bytes.into()).await.unwrap();
                return digest;
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn routes_each_digest_by_its_owner() {
    let node = Node::new(None).await;
    let own = node.put(/* is_owned_here */ true).await;
    let other = node.put(/* is_owned_here */ false).await;
    assert!(node.own.has(own) && !node.others.has(own));
    assert!(node.others.has(other) && !node.own.has(other));
    // The routes share the local cache, so both reads are hits.
    for digest in [own, other] {
        node.cas().get(digest, ReadOptions::ALL).await.unwrap();
    }
    assert_eq!(node.own.gets() + node.others.gets(), 0);
    let absent: Vec<Digest> =
        (0..20).map(|_| Digest::of(bbb_digest::Function::Sha256, &conformance::data(9))).collect();
    let queried: Vec<Digest> = absent.iter().chain([&own, &other]).copied().collect();
    assert_eq!(node.cas().find_missing(&queried).await.unwrap().len(), absent.len());
}

#[tokio::test(flavor = "multi_thread")]
async fn write_back_follows_the_route_of_each_digest() {
    let node = Node::new(Some(WriteBackSettings::default())).await;
    node.own.pause_calls();
    node.others.pause_calls();
    let own = node.put(/* is_owned_here */ true).await;
    let other = node.put(/* is_owned_here */ false).await;
    node.results()
        .put(own, ActionResult { exit_code: 3, ..ActionResult::default() })
        .await
        .unwrap();
    assert!(node.cas().find_missing(&[own, other]).await.unwrap().is_empty());
    let waiting = node.results().get(own).await.unwrap();
    assert_eq!(waiting.map(|result| result.exit_code), Some(3));
    node.own.resume_calls();
    node.others.resume_calls();
    until_written(&node.tiers).await;
    until(|| node.own.result(own).is_some()).await;
    assert!(node.own.has(own) && node.others.has(other));
    let peers = node.tiers.for_peers(&InstanceName::default());
    let seen = peers.results.get(own).await.unwrap();
    assert_eq!(seen.map(|result| result.exit_code), Some(3));
    assert_eq!(node.group.shut_down(Duration::from_secs(60)).await, 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_small_blob_of_another_owner_reaches_the_disk_at_its_second_read() {
    let node = Node::new(None).await;
    let (digest, bytes) = node.add_remote_owned_blob(1000);
    // The number of blobs on disk after each of three reads.
    for on_disk in [0, 1, 1] {
        let part = node.read(digest, ReadOptions::part(10, Some(20))).await.unwrap();
        assert_eq!((part, node.local.stats().blobs), (bytes.slice(10..30), on_disk));
    }
    assert_eq!(node.others.gets(), 1);
    // A blob above 16 KiB reaches the disk at its first read.
    let (large, _) = node.add_remote_owned_blob(20_000);
    node.read(large, ReadOptions::ALL).await.unwrap();
    until(|| node.local.stats().blobs == 2).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn first_reads_share_a_fetch_and_keep_no_failure() {
    let node = Node::new(None).await;
    until(|| node.local.stats().is_complete).await;
    let (digest, bytes) = node.add_remote_owned_blob(1000);
    for corrupts_reads in [true, false] {
        node.others.corrupts_reads.store(corrupts_reads, Ordering::SeqCst);
        node.others.pause_calls();
        let before = node.others.gets();
        let mut reads = Box::pin(join_all((0..8).map(|_| node.read(digest, ReadOptions::ALL))));
        assert!(futures::poll!(&mut reads).is_pending());
        node.others.resume_calls();
        for read in reads.await {
            match read {
                Ok(read) => assert!(!corrupts_reads && read == bytes),
                Err(error) => assert!(corrupts_reads && matches!(error, Error::Unavailable { .. })),
            }
        }
        assert_eq!(node.others.gets() - before, 1);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_first_read_does_not_trust_the_miss_of_an_older_fetch() {
    let node = Node::new(None).await;
    until(|| node.local.stats().is_complete).await;
    let (digest, _) = node.add_remote_owned_blob(1000);
    node.others.remove_blob(digest);
    node.others.pause_calls();
    let mut reads = Box::pin(join_all([0, 1].map(|_| node.read(digest, ReadOptions::ALL))));
    assert!(futures::poll!(&mut reads).is_pending());
    node.others.resume_calls();
    assert!(reads.await.iter().all(|read| matches!(read, Err(Error::Missing(_)))));
    // The second reader joined a fetch that began before its read and may have missed a write, so
    // it asked again.
    assert_eq!(node.others.gets(), 2);
}
