//! Reads while nodes are dead, silent or cut off from the bucket.
//!
//! Each digest has a first and a second *owner* among the nodes. `rig.blob_of(owners, len)` makes a
//! new blob, as (digest, bytes), whose owners begin with these. `rig.stored` also puts it in the
//! bucket, but on no node's disk. `rig.gets()` counts the requests for blobs to the bucket.
//!
//! `rig.kill` cuts connections to a node and changes no view. `rig.see(node, names)` sets one
//! node's view of the members, and `rig.meet()` puts all nodes in every view. `Rig::bounded` uses
//! the production timeouts, and `Rig::of` longer ones. `stepped_over` counts the calls that skipped
//! a peer because its circuit breaker was open.

use std::assert_matches;
use std::time::Duration;

use bbb_store::{Error, ReadOptions, conformance};
use bbb_test_bucket::Faults;
use futures::{StreamExt as _, future::join_all};

use crate::{
    link::State,
    rig::{Rig, blob, ends},
};

#[tokio::test(flavor = "multi_thread")]
async fn second_owner_locates_the_blob_when_the_first_is_gone() {
    let rig = Rig::of(&["a", "b", "c"]).await;
    for is_noticed in [false, true] {
        let blob = rig.blob_of(&["b", "c"], 5_000);
        rig.node("a").put(&blob).await;
        rig.kill("b");
        if is_noticed {
            ["a", "c"].iter().for_each(|name| rig.see(name, &["a", "c"]));
        }
        let before = rig.gets();
        rig.node("c").read(&blob).await;
        assert_eq!(rig.gets(), before);
        rig.node("b").link.set(State::Whole);
        rig.meet();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn when_the_writer_is_gone_the_bucket_is_asked_once() {
    let rig = Rig::of(&["a", "b", "c"]).await;
    let blob = rig.blob_of(&["b", "c"], 5_000);
    rig.node("a").put(&blob).await;
    rig.kill("a");
    join_all([rig.node("b").read(&blob), rig.node("c").read(&blob)]).await;
    assert_eq!(rig.gets(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn concurrent_reads_share_one_fetch_when_the_owner_is_gone() {
    let rig = Rig::of(&["a", "b", "c", "d"]).await;
    let blob = rig.stored(&["b", "c"], 5_000).await;
    rig.kill("b");
    join_all(["a", "c", "d"].map(|name| rig.node(name).read(&blob))).await;
    assert_eq!(rig.gets(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn silent_owner_times_out_once_and_is_then_skipped() {
    let rig = Rig::bounded(&["a", "b"]).await;
    let warm = rig.stored(&["b"], 5_000).await;
    rig.node("a").read(&warm).await;
    rig.node("b").link.set(State::Hung);
    let first = rig.stored(&["b"], 5_000).await;
    // Keepalive detects the hang: a ping after 1 s, which times out after 2 s.
    ends(rig.node("a").read(&first)).await;
    for _ in 0..20 {
        let next = rig.stored(&["b"], 5_000).await;
        rig.node("a").read(&next).await;
    }
    assert!(rig.node("a").peers.stats().skipped_by_breaker >= 10);
}

#[tokio::test(flavor = "multi_thread")]
async fn reads_from_the_bucket_if_a_peer_never_answers_a_connection() {
    let rig = Rig::bounded(&["a", "b"]).await;
    rig.node("b").link.set(State::Hung);
    let blob = rig.stored(&["b"], 5_000).await;
    ends(rig.node("a").read(&blob)).await;
    assert_eq!(rig.node("a").gets(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn calls_that_wait_for_one_connection_fail_together() {
    let rig = Rig::bounded(&["a", "b"]).await;
    rig.node("b").link.set(State::Hung);
    let mut blobs = Vec::new();
    for _ in 0..50 {
        blobs.push(rig.stored(&["b"], 5_000).await);
    }
    let before = rig.node("b").link.connections();
    ends(join_all(blobs.iter().map(|blob| rig.node("a").read(blob)))).await;
    let attempts = rig.node("b").link.connections() - before;
    assert!((1..=2).contains(&attempts), "{attempts} attempts to connect");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_comes_back_is_asked_again() {
    let rig = Rig::of(&["a", "b"]).await;
    rig.kill("b");
    let blob = rig.stored(&["b"], 5_000).await;
    rig.node("a").read(&blob).await;
    assert_eq!(rig.node("a").gets(), 1);
    rig.node("b").link.set(State::Whole);
    let back = async {
        while rig.node("b").gets() == 0 {
            rig.node("a").read(&rig.stored(&["b"], 100).await).await;
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(30), back).await.expect("it is asked again");
}

#[tokio::test(flavor = "multi_thread")]
async fn interrupted_transfer_resumes_from_the_bucket() {
    let rig = Rig::of(&["a", "b"]).await;
    let (digest, bytes) = rig.blob_of(&["b"], 60 << 20);
    rig.node("b").put(&(digest, bytes.clone())).await;
    // This range does not trigger a fetch of the whole blob, so it streams at the reader's pace.
    let wanted = ReadOptions::part(12 << 20, Some(13 << 20));
    let read = rig.node("a").cas().get(digest, wanted).await.unwrap();
    let mut stream = read.into_stream();
    let mut received = stream.next().await.unwrap().unwrap().to_vec();
    rig.kill("b");
    while let Some(piece) = stream.next().await {
        received.extend_from_slice(&piece.unwrap());
    }
    assert!(received == bytes.slice(12 << 20..25 << 20));
    assert_eq!(rig.node("a").peers.stats().resumed, 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn bucket_outage_serves_cached_blobs_and_reports_no_misses() {
    let rig = Rig::bounded(&["a", "b", "c"]).await;
    let on_peer = rig.blob_of(&["b", "c"], 5_000);
    rig.node("b").put(&on_peer).await;
    let in_bucket = rig.stored(&["b", "c"], 5_000).await;
    for node in &rig.nodes {
        node.faulty.set(Faults { outage: true, ..Faults::default() });
    }
    let cas = rig.node("a").cas();
    let results = rig.node("a").results();
    let (got, missing, result) = tokio::join!(
        cas.get(in_bucket.0, ReadOptions::ALL),
        cas.find_missing(std::slice::from_ref(&in_bucket.0)),
        results.get(in_bucket.0)
    );
    assert_matches!(got, Err(Error::Unavailable { .. }));
    assert_matches!(missing, Err(Error::Unavailable { .. }));
    assert_matches!(result, Err(Error::Unavailable { .. }));
    // The owner timed out because of its bucket, but still serves its disk.
    rig.node("a").read(&on_peer).await;
    rig.node("c").read(&on_peer).await;
}

/// Covers every order of a join and two kills, with writes and reads in between.
#[tokio::test(flavor = "multi_thread")]
async fn membership_changes_cause_no_misses() {
    let orders = [
        ["join", "kill b", "kill a"],
        ["kill b", "join", "kill a"],
        ["kill a", "kill b", "join"],
        ["kill a", "join", "kill b"],
        ["join", "kill a", "kill b"],
        ["kill b", "kill a", "join"],
    ];
    for order in orders {
        let mut rig = Rig::of(&["a", "b", "c"]).await;
        let mut alive = vec!["a", "b", "c"];
        let mut blobs = Vec::new();
        for step in order {
            for name in alive.clone() {
                let blob = blob(2_000);
                rig.node(name).put(&blob).await;
                blobs.push(blob);
            }
            match step.strip_prefix("kill ") {
                Some(name) => {
                    rig.kill(name);
                    alive.retain(|alive| *alive != name);
                }
                None => {
                    rig.add("d").await;
                    alive.push("d");
                }
            }
            // Before and after the views are updated.
            for is_noticed in [false, true] {
                if is_noticed {
                    alive.iter().for_each(|name| rig.see(name, &alive));
                }
                let digests: Vec<_> = blobs.iter().map(|blob| blob.0).collect();
                for blob in &blobs {
                    let before = rig.gets();
                    join_all(alive.iter().map(|name| rig.node(name).read(blob))).await;
                    let gets = rig.gets() - before;
                    assert!(gets <= 1, "{gets} GETs of one blob: {step} of {order:?}");
                }
                for name in &alive {
                    let missing = rig.node(name).cas().find_missing(&digests).await.unwrap();
                    assert!(missing.is_empty(), "{step} of {order:?}: missing on {name}");
                }
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn read_after_write_succeeds_despite_an_earlier_read_in_flight() {
    let rig = Rig::of(&["a", "b", "c"]).await;
    let blob = rig.blob_of(&["b"], 2_000);
    // A read waits for the slow bucket while another node writes the blob.
    rig.node("b").faulty.set(Faults { latency: Duration::from_millis(500), ..Faults::default() });
    let cas = rig.node("c").cas();
    let early = cas.get(blob.0, ReadOptions::ALL);
    let late = async {
        tokio::time::sleep(Duration::from_millis(100)).await;
        rig.node("a").put(&blob).await;
        let read = rig.node("c").cas().get(blob.0, ReadOptions::ALL).await.unwrap();
        assert!(conformance::read_all(read).await.unwrap() == blob.1);
    };
    let (early, ()) = tokio::join!(early, late);
    assert_matches!(early, Err(Error::Missing(_)) | Ok(_));
}
