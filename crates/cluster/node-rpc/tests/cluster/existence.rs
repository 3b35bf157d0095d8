//! Existence checks through owners.
//!
//! Each digest has a first and a second *owner* among the nodes. `rig.blob_of(owners, len)` makes a
//! new blob, as (digest, bytes), whose owners begin with these. `rig.stored` also puts it in the
//! bucket, but on no node's disk. A *hint* tells an owner which node, the *holder*, has a blob on
//! its disk.
//!
//! `rig.heads()` and `rig.gets()` count the HEAD and GET requests of all nodes to the bucket.
//! `rig.see(node, names)` sets one node's view of the members, and `rig.meet()` puts all nodes in
//! every view.

use bbb_digest::Digest;
use bbb_store::{Error, ReadOptions};

use crate::rig::{Rig, blob, instance};

#[tokio::test(flavor = "multi_thread")]
async fn ten_thousand_digests_are_one_call_for_each_owner() {
    let rig = Rig::of(&["a", "b", "c"]).await;
    let absent: Vec<Digest> = (0..10_000).map(|_| blob(20).0).collect();
    let mut missing = rig.node("a").cas().find_missing(&absent).await.unwrap();
    let mut expected = absent.clone();
    missing.sort();
    expected.sort();
    assert!(missing == expected);
    // One call each to `b` and `c`. `a` checks its own digests itself.
    assert_eq!(rig.node("a").peers.stats().existence_calls, 2);
    assert_eq!(rig.heads(), 10_000, "one look for each, wherever it was made");
}

#[tokio::test(flavor = "multi_thread")]
async fn recently_written_blobs_need_no_bucket_lookup() {
    let rig = Rig::of(&["a", "b", "c"]).await;
    let blobs: Vec<_> = (0..200).map(|_| blob(2_000)).collect();
    for blob in &blobs {
        rig.node("a").put(blob).await;
    }
    let digests: Vec<Digest> = blobs.iter().map(|blob| blob.0).collect();
    let before = rig.heads();
    for name in ["a", "b", "c"] {
        assert!(rig.node(name).cas().find_missing(&digests).await.unwrap().is_empty());
    }
    assert_eq!(rig.heads(), before);
}

#[tokio::test(flavor = "multi_thread")]
async fn cluster_looks_up_each_blob_in_the_bucket_once() {
    let rig = Rig::of(&["a", "b", "c"]).await;
    let mut stored = Vec::new();
    for _ in 0..50 {
        stored.push(rig.stored(&[], 500).await.0);
    }
    for name in ["c", "a", "b"] {
        assert!(rig.node(name).cas().find_missing(&stored).await.unwrap().is_empty());
    }
    assert_eq!(rig.heads(), 50);
}

#[tokio::test(flavor = "multi_thread")]
async fn existence_check_falls_back_to_the_bucket_when_an_owner_is_gone() {
    let rig = Rig::of(&["a", "b", "c"]).await;
    let mut stored = Vec::new();
    for _ in 0..50 {
        stored.push(rig.stored(&[], 500).await.0);
    }
    rig.kill("b");
    let absent = blob(7).0;
    stored.push(absent);
    let missing = rig.node("a").cas().find_missing(&stored).await.unwrap();
    assert_eq!(missing, [absent]);
    assert!(rig.node("a").peers.stats().fallbacks >= 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn hints_do_not_cross_instances() {
    let rig = Rig::of(&["a", "b", "c"]).await;
    let blob = rig.blob_of(&["b", "c"], 1000);
    rig.node("a").put(&blob).await;
    let other = "other".parse().unwrap();
    assert_ne!(instance(), other);
    for name in ["b", "c"] {
        let cas = rig.node(name).tiers.cas(&other);
        assert_eq!(cas.find_missing(&[blob.0]).await.unwrap(), [blob.0]);
        assert!(cas.get(blob.0, ReadOptions::ALL).await.is_err());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn blob_that_the_owner_reports_missing_is_uploaded_again() {
    let rig = Rig::of(&["a", "b", "c"]).await;
    let blob = rig.blob_of(&["b", "c"], 2_000_007);
    rig.node("a").put(&blob).await;
    // The blob disappears from the bucket and all disks before its lifetime ends.
    rig.lose_object(blob.0).await;
    rig.nodes.iter().for_each(|node| node.lose_files(2_000_007));
    let read = rig.node("a").cas().get(blob.0, ReadOptions::ALL).await;
    assert!(matches!(read, Err(Error::Missing(_))), "{read:?}");
    assert_eq!(rig.node("a").cas().find_missing(&[blob.0]).await.unwrap(), [blob.0]);
    rig.node("a").put(&blob).await;
    rig.nodes.iter().for_each(|node| node.lose_files(2_000_007));
    rig.node("c").read(&blob).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn skipped_upload_does_not_refresh_the_existence_cache_of_owners() {
    let rig = Rig::of(&["a", "b", "c"]).await;
    let blob = rig.blob_of(&["b", "c"], 3_001);
    rig.see("a", &["a"]);
    rig.node("a").put(&blob).await;
    rig.meet();
    // The existence cache skips this upload, so the owners cannot know the object's age.
    rig.node("a").put(&blob).await;
    let gets = rig.gets();
    let heads = rig.heads();
    assert!(rig.node("c").cas().find_missing(&[blob.0]).await.unwrap().is_empty());
    assert_eq!(rig.heads(), heads + 1, "the owner looks for itself");
    rig.node("c").read(&blob).await;
    assert_eq!(rig.gets(), gets, "it knows who holds it all the same");
}
