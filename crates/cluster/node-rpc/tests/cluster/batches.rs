//! Concurrent reads of small blobs share calls.
//!
//! `rig.blob_of(owners, len)` makes a new blob, as (digest, bytes), whose owners begin with these.
//! `rig.stored` also puts it in the bucket, but on no node's disk.

use std::time::Duration;

use bbb_digest::Digest;
use bbb_store::{Error, ReadOptions};
use bbb_test_bucket::Faults;
use bytes::Bytes;
use futures::{StreamExt as _, future::join_all, stream};

use crate::rig::{Node, Rig, blob, instance};

/// Makes `count` blobs that are only on the disk of "a".
async fn on_disk_of_a(rig: &Rig, owner: &str, count: usize) -> Vec<(Digest, Bytes)> {
    let blobs: Vec<_> = (0..count).map(|_| rig.blob_of(&[owner], 500)).collect();
    let disk = rig.node("a").disk.cas(&instance());
    for (digest, bytes) in &blobs {
        disk.put(*digest, bytes.clone().into()).await.unwrap();
    }
    blobs
}

async fn read_all(node: &Node, blobs: &[(Digest, Bytes)]) {
    join_all(blobs.iter().map(|blob| node.read(blob))).await;
}

// One thread, so that the sizes of the batches do not depend on the machine's load.
#[tokio::test]
async fn concurrent_reads_from_an_owner_or_a_holder_share_calls() {
    let rig = Rig::of(&["a", "b"]).await;
    let b = rig.node("b");
    read_all(b, &on_disk_of_a(&rig, "a", 1).await).await;
    assert_eq!(b.peers.stats().read_batches, 0, "a lone read has a call of its own");
    for owner in ["a", "b"] {
        let blobs = on_disk_of_a(&rig, owner, 300).await;
        let before = b.peers.stats();
        read_all(b, &blobs).await;
        let after = b.peers.stats();
        assert_eq!(after.hits - before.hits, 300);
        assert!((1..100).contains(&(after.read_batches - before.read_batches)), "{after:?}");
        assert!(after.locates < 100, "{after:?}");
    }
    assert_eq!(rig.gets(), 0);
}

#[tokio::test]
async fn each_read_of_a_batch_has_its_own_outcome() {
    let rig = Rig::of(&["a", "b"]).await;
    let mut blobs = on_disk_of_a(&rig, "a", 20).await;
    for _ in 0..10 {
        blobs.push(rig.stored(&["a"], 500).await);
    }
    let damaged = rig.stored(&["a"], 500).await;
    let wrong = stream::iter([Ok(blob(500).1)]).boxed();
    rig.node("a").disk.cas(&instance()).put_verified(damaged.0, wrong).await.unwrap();
    blobs.push(damaged);
    let b = rig.node("b");
    let cas = b.cas();
    let absent = (0..10).map(|_| cas.get(rig.blob_of(&["a"], 500).0, ReadOptions::ALL));
    let ((), absent) = tokio::join!(read_all(b, &blobs), join_all(absent));
    assert!(absent.iter().all(|read| matches!(read, Err(Error::Missing(_)))), "{absent:?}");
    assert!(b.peers.stats().read_batches > 0);
    assert_eq!(b.gets(), 1, "only the damaged blob is read past its owner");
}

#[tokio::test]
async fn blobs_on_the_owners_disk_do_not_wait_for_its_bucket() {
    let rig = Rig::of(&["a", "b"]).await;
    let cached = on_disk_of_a(&rig, "a", 20).await;
    let mut uncached = Vec::new();
    for _ in 0..20 {
        uncached.push(rig.stored(&["a"], 500).await);
    }
    rig.node("a").faulty.set(Faults { latency: Duration::from_secs(3600), ..Faults::default() });
    let b = rig.node("b");
    tokio::select! {
        biased;
        () = read_all(b, &uncached) => unreachable!("the owner's bucket does not answer"),
        () = read_all(b, &cached) => {}
    }
    assert_eq!(b.peers.stats().fallbacks, 0);
}

#[tokio::test]
async fn batched_reads_use_the_bucket_if_the_owner_is_gone() {
    let rig = Rig::of(&["a", "b"]).await;
    let mut blobs = Vec::new();
    for _ in 0..30 {
        blobs.push(rig.stored(&["a"], 500).await);
    }
    rig.kill("a");
    read_all(rig.node("b"), &blobs).await;
}
