//! Where reads are served from, and how many bucket requests they cause.
//!
//! Each digest has a first and a second *owner* among the nodes. `rig.blob_of(owners, len)` makes a
//! new blob, as (digest, bytes), whose owners begin with these. `rig.stored` also puts it in the
//! bucket, but on no node's disk. A *hint* tells an owner which node, the *holder*, has a blob on
//! its disk. `rig.gets()` counts the requests for blobs to the bucket.
//!
//! `lose_files(len)` deletes a node's files of that size, so tests give such a blob an unusual
//! size.

use std::time::Duration;

use bbb_node_rpc::PeerTimeouts;
use bbb_store::{Error, ReadOptions, conformance};
use futures::{
    StreamExt as _,
    future::{join_all, try_join_all},
    stream,
};

use crate::{
    link::State,
    rig::{Rig, blob, instance, scaled_timeouts, until},
};

/// Small ones that fit into one message, some that do not, and large ones that are streamed.
const SIZES: [usize; 4] = [100, 900 << 10, 3 << 20, 9 << 20];

#[tokio::test(flavor = "multi_thread")]
async fn blob_written_on_one_node_is_read_on_others_without_the_bucket() {
    let rig = Rig::of(&["a", "b", "c"]).await;
    for owners in [["a", "b"], ["b", "a"], ["b", "c"], ["c", "b"]] {
        for len in SIZES {
            let blob = rig.blob_of(&owners, len);
            rig.node("a").put(&blob).await;
            let before = rig.gets();
            rig.node("b").read(&blob).await;
            rig.node("c").read(&blob).await;
            assert_eq!(rig.gets(), before, "{len} bytes of {owners:?}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn concurrent_reads_on_three_nodes_fetch_once() {
    let rig = Rig::of(&["a", "b", "c"]).await;
    for owner in ["a", "b", "c"] {
        let blob = rig.stored(&[owner], 300 << 10).await;
        let before = rig.gets();
        join_all(rig.nodes.iter().flat_map(|node| [node.read(&blob), node.read(&blob)])).await;
        assert_eq!(rig.gets(), before + 1, "owned by {owner}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_large_blob_is_fetched_by_its_owner_alone() {
    let rig = Rig::of(&["a", "b", "c"]).await;
    let blob = rig.stored(&["b"], 20 << 20).await;
    join_all(rig.nodes.iter().map(|node| node.read(&blob))).await;
    for name in ["a", "c"] {
        assert_eq!(rig.node(name).gets(), 0, "{name} asked the bucket");
        // A read completes shortly before the blob is cached.
        while !rig.node(name).has_on_disk(blob.0).await {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn parts_of_a_blob_come_from_peers_too() {
    let rig = Rig::of(&["a", "b", "c"]).await;
    let (digest, bytes) = rig.blob_of(&["b", "c"], 40 << 20);
    rig.node("a").put(&(digest, bytes.clone())).await;
    let before = rig.gets();
    let size = bytes.len() as u64;
    for (offset, limit) in [(30 << 20, Some(100)), (size - 1, None), (size, None), (7, Some(0))] {
        let wanted = ReadOptions::part(offset, limit);
        let read = rig.node("c").cas().get(digest, wanted).await.unwrap();
        assert_eq!(read.size_bytes, size);
        let range = wanted.within(size);
        let part = bytes.slice(range.start as usize..range.end as usize);
        assert!(conformance::read_all(read).await.unwrap() == part, "{wanted:?}");
    }
    assert_eq!(rig.gets(), before);
}

#[tokio::test(flavor = "multi_thread")]
async fn newly_joined_owner_asks_the_second_owner() {
    let mut rig = Rig::of(&["a", "b"]).await;
    let blobs: Vec<_> = (0..40).map(|_| blob(5_000)).collect();
    for blob in &blobs {
        rig.node("a").put(blob).await;
    }
    rig.add("c").await;
    rig.meet();
    for blob in &blobs {
        rig.node("c").read(blob).await;
        rig.node("b").read(blob).await;
    }
    // Where the new node is the first owner, the previous owner is now second and knows the holder.
    assert_eq!(rig.gets(), 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn blob_evicted_by_its_holder_is_fetched_from_the_bucket_once() {
    let rig = Rig::of(&["a", "b", "c"]).await;
    let blob = rig.blob_of(&["b", "c"], 2_000_003);
    rig.node("a").put(&blob).await;
    rig.node("a").lose_files(2_000_003);
    rig.node("c").read(&blob).await;
    rig.node("b").read(&blob).await;
    assert_eq!(rig.gets(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_owner_that_has_lost_its_disk_finds_what_others_hold() {
    let rig = Rig::of(&["a", "b", "c"]).await;
    let blob = rig.blob_of(&["b", "c"], 2_000_003);
    rig.node("b").put(&blob).await;
    rig.node("c").read(&blob).await;
    rig.node("c").keeps(blob.0).await;
    rig.node("b").lose_files(2_000_003);
    rig.node("a").read(&blob).await;
    rig.node("b").read(&blob).await;
    assert_eq!(rig.gets(), 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn hints_of_concurrent_writes_are_batched() {
    // Writes do not wait for their hints, and the first call to each owner hangs until all are
    // queued.
    let bounds = PeerTimeouts { hint_wait: Duration::ZERO, ..scaled_timeouts(200) };
    let rig = Rig::with(&["a", "b", "c"], bounds).await;
    let set_links = |state| ["b", "c"].map(|name| rig.node(name).link.set(state));
    let blobs: Vec<_> = (0..1_000).map(|_| rig.blob_of(&["b", "c"], 300)).collect();
    set_links(State::Hung);
    let cas = rig.node("a").cas();
    let writes = blobs.iter().map(|(digest, bytes)| cas.put(*digest, bytes.clone().into()));
    try_join_all(writes).await.unwrap();
    set_links(State::Whole);
    // Each of the 1,000 blobs has two owners to notify.
    until(|| rig.node("a").peers.stats().hints_sent >= 2_000).await;
    let stats = rig.node("a").peers.stats();
    assert_eq!((stats.hints_sent, stats.hints_dropped), (2_000, 0));
    assert!(stats.hint_calls <= 4, "{} calls", stats.hint_calls);
    for name in ["b", "c"] {
        assert_eq!(rig.node(name).peers.stats().hints, 1_000);
        join_all(blobs.iter().map(|blob| rig.node(name).read(blob))).await;
    }
    assert_eq!(rig.gets(), 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn hints_do_not_cross_instances() {
    let rig = Rig::of(&["a", "b", "c"]).await;
    let blob = rig.blob_of(&["b", "c"], 1000);
    rig.node("a").put(&blob).await;
    for name in ["b", "c"] {
        let cas = rig.node(name).tiers.cas(&"other".parse().unwrap());
        assert_eq!(cas.find_missing(&[blob.0]).await.unwrap(), [blob.0]);
        assert!(cas.get(blob.0, ReadOptions::ALL).await.is_err());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn nodes_that_disagree_about_owners_do_not_ask_in_circles() {
    let rig = Rig::of(&["a", "b"]).await;
    // Each node considers the other the owner of everything.
    for blob in [rig.stored(&["a"], 5_000).await, rig.stored(&["b"], 5_000).await] {
        rig.cede_ownership("a", "b");
        rig.cede_ownership("b", "a");
        let before = rig.gets();
        join_all([rig.node("a").read(&blob), rig.node("b").read(&blob)]).await;
        assert!(rig.gets() - before <= 2);
        rig.meet();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn wrong_bytes_from_a_peer_are_neither_served_nor_cached() {
    let rig = Rig::of(&["a", "b"]).await;
    for len in SIZES {
        let (digest, bytes) = rig.stored(&["b"], len).await;
        let wrong = stream::iter([Ok(blob(len).1)]).boxed();
        rig.node("b").disk.cas(&instance()).put_verified(digest, wrong).await.unwrap();
        let reader = rig.node("a").cas();
        match async { conformance::read_all(reader.get(digest, ReadOptions::ALL).await?).await }
            .await
        {
            // A blob of one message is checked in time to ask the bucket.
            Ok(read) => assert!(read == bytes, "{len} bytes"),
            Err(error) => {
                assert!(len > SIZES[0] && matches!(error, Error::Unavailable { .. }), "{error:?}");
                assert!(!rig.node("a").has_on_disk(digest).await, "{len} bytes");
            }
        }
    }
}
