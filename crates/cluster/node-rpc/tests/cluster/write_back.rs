//! What one node acknowledged under `--write_back`, every node serves.
//!
//! A *writer* is a node with `--write_back`. An entry is *pending* until its writer has uploaded
//! it. Each digest has a first and a second *owner* among the nodes. `rig.blob_of(owners, len)`
//! makes a new blob, as (digest, bytes), whose owners begin with these.
//!
//! The exit code tells the versions of a result apart. `rig.see(node, names)` sets one node's view
//! of the members, and `rig.meet()` puts all nodes in every view.

mod copies;
mod listeners;
mod zones;

use std::{
    assert_matches,
    pin::pin,
    sync::Arc,
    time::{Duration, SystemTime},
};

use bbb_digest::Digest;
use bbb_node_rpc::PeerTimeouts;
use bbb_reapi::{
    ToProto as _,
    proto::reapi::{Directory, FileNode, OutputFile},
};
use bbb_store::{
    ActionResult, BackingStores as _, Error, ReadOptions, TreeCache, TreePresence, Trees,
    write_time,
};
use bbb_test_bucket::Faults;
use bytes::Bytes;
use futures::future::join_all;
use prost::Message as _;
use tokio::time::timeout;

use crate::{
    link::State,
    rig::{Node, Rig, blob, instance, scaled_timeouts, until},
};

const NAMES: [&str; 3] = ["a", "b", "c"];

/// A cluster in which these nodes write back. The bucket refuses their uploads as full, so their
/// entries stay pending.
async fn with_writers(writers: &[&str]) -> Rig {
    add_writers(Rig::of(&[]).await, writers).await
}

async fn add_writers(mut rig: Rig, writers: &[&str]) -> Rig {
    for name in NAMES {
        rig.add_node(name, writers.contains(&name)).await;
    }
    rig.meet();
    // A node relies on the announcements of a writer from its second introduction on.
    for name in [NAMES, NAMES].concat() {
        rig.introduce(name).await;
    }
    for name in writers {
        rig.node(name).faulty.set(Faults { full: true, ..Faults::default() });
    }
    rig
}

/// Like `with_writers(&["a"])`, but "a" sees no other member until `rig.meet()`. So it makes no
/// copies, and other nodes can find its entries nowhere else.
async fn with_lone_writer() -> Rig {
    let rig = with_writers(&["a"]).await;
    rig.see("a", &[]);
    rig
}

async fn write(node: &Node, blob: &(Digest, Bytes)) {
    node.cas().put(blob.0, blob.1.clone().into()).await.unwrap();
}

/// Checks that the node finds, reads and pins these blobs, and still reports an absent one as
/// missing.
async fn assert_serves(node: &Node, blobs: &[(Digest, Bytes)]) {
    let absent = blob(10).0;
    let digests: Vec<Digest> = blobs.iter().map(|blob| blob.0).chain([absent]).collect();
    assert_eq!(node.cas().find_missing(&digests).await.unwrap(), [absent], "on {}", node.name());
    join_all(blobs.iter().map(|blob| node.read(blob))).await;
    let files = node.tiers.local_files(&instance(), node.disk.local_files(&instance()));
    for (digest, _) in blobs {
        files.pin(*digest, false).await.unwrap();
    }
    assert_matches!(node.cas().get(absent, ReadOptions::ALL).await, Err(Error::Missing(_)));
}

/// Bazel repeats an `Execute` with missing inputs without a pause, so its build would fail.
#[tokio::test]
async fn an_input_tree_is_complete_although_its_announcement_was_lost() {
    let rig = with_writers(&NAMES).await;
    let [a, c] = ["a", "c"].map(|name| rig.node(name));
    let file = blob(100);
    let node =
        FileNode { name: "file".into(), digest: Some(file.0.to_proto()), ..Default::default() };
    let root = Directory { files: vec![node], ..Default::default() }.encode_to_vec();
    let root = (Digest::of(file.0.function(), &root), Bytes::from(root));
    write(a, &root).await;
    c.link.set(State::Cut);
    write(a, &file).await;
    c.link.set(State::Whole);
    assert_eq!(c.cas().find_missing(&[file.0]).await.unwrap(), [file.0]);

    let is_complete = async |index| {
        let trees = Trees::new(instance(), c.cas(), Arc::new(TreeCache::new(1 << 20)));
        matches!(
            trees.with_index(Some(index)).find(root.0).await.unwrap(),
            TreePresence::Complete(_)
        )
    };
    let of_bucket = Arc::clone(&c.bucket).index().unwrap();
    assert!(!is_complete(Arc::clone(&of_bucket)).await);
    assert!(is_complete(c.peers.with_pending_index(of_bucket)).await);
}

#[tokio::test]
async fn a_lost_blob_leaves_the_mirrors_in_use() {
    let rig = with_writers(&NAMES).await;
    let [a, c] = ["a", "c"].map(|name| rig.node(name));
    let index = c.peers.with_pending_index(Arc::clone(&c.bucket).index().unwrap());
    index.catch_up(&instance(), &[blob(10).0]).await.unwrap();
    // Only a lookup that asks the writers would find this blob.
    let unannounced = blob(100);
    c.link.set(State::Cut);
    write(a, &unannounced).await;
    c.link.set(State::Whole);
    assert_eq!(c.cas().find_missing(&[unannounced.0]).await.unwrap(), [unannounced.0]);
}

#[tokio::test]
async fn a_node_that_has_not_found_the_listed_nodes_shares_blobs_through_the_bucket() {
    let mut rig = with_writers(&["a", "b"]).await;
    rig.add_node("isolated", true).await;
    rig.see("isolated", &[]);
    let [a, isolated] = ["a", "isolated"].map(|name| rig.node(name));
    let [theirs, own] = [blob(100), blob(101)];
    write(a, &theirs).await;
    assert_matches!(isolated.cas().get(theirs.0, ReadOptions::ALL).await, Err(Error::Missing(_)));

    isolated.listed.set(NAMES.len());
    a.faulty.set(Faults::default());
    isolated.read(&theirs).await;
    write(isolated, &own).await;
    a.read(&own).await;
}

async fn exit_code(node: &Node, action: Digest) -> Option<i32> {
    node.results().get(action).await.unwrap().map(|result| result.exit_code)
}

fn result(exit_code: i32) -> ActionResult {
    ActionResult { exit_code, ..ActionResult::default() }
}

#[tokio::test(flavor = "multi_thread")]
async fn every_node_serves_pending_blobs_of_any_owner() {
    let rig = with_writers(&["a"]).await;
    let mut blobs = vec![rig.blob_of(&["b", "c"], 300_000)];
    for owners in [["a", "b"], ["b", "a"], ["b", "c"], ["c", "b"]] {
        blobs.push(rig.blob_of(&owners, 1000));
    }
    rig.see("a", &[]);
    join_all(blobs.iter().map(|blob| write(rig.node("a"), blob))).await;
    rig.meet();
    for name in ["c", "b", "a"] {
        assert_serves(rig.node(name), &blobs).await;
    }
    assert_eq!(rig.node("a").tiers.pending_counts().blobs, blobs.len());
}

#[tokio::test(flavor = "multi_thread")]
async fn pending_entries_are_found_while_owners_change() {
    let mut rig = with_lone_writer().await;
    let blobs: Vec<_> = (0..20).map(|_| blob(500)).collect();
    for blob in &blobs {
        write(rig.node("a"), blob).await;
        rig.node("a").results().put(blob.0, result(1)).await.unwrap();
    }
    // A new owner that has the writer's introduction, but not the writer in its view. Another owner
    // dies unnoticed.
    rig.add("d").await;
    rig.introduce("a").await;
    rig.see("d", &["b", "c"]);
    rig.see("c", &["a", "b", "d"]);
    rig.kill("b");
    // "d" comes first, because it asks a writer that is no member only for some seconds.
    for name in ["d", "c"] {
        assert_serves(rig.node(name), &blobs).await;
        for (action, _) in &blobs {
            assert_eq!(exit_code(rig.node(name), *action).await, Some(1));
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn concurrent_and_large_lookups_get_their_own_answers() {
    let rig = with_lone_writer().await;
    let blobs: Vec<_> = (0..2500).map(|_| blob(20)).collect();
    join_all(blobs.iter().step_by(50).map(|blob| write(rig.node("a"), blob))).await;
    let digests: Vec<Digest> = blobs.iter().map(|blob| blob.0).collect();
    rig.see("b", &[]);
    let cas = rig.node("b").cas();
    let parts = digests.chunks(50).chain([&digests[..]]);
    join_all(parts.map(async |part| {
        let missing = cas.find_missing(part).await.unwrap();
        // Only every 50th blob was written.
        assert_eq!(missing.len(), part.len() / 50 * 49);
        assert!(part.iter().step_by(50).all(|pending| !missing.contains(pending)));
    }))
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn newest_pending_result_wins_on_every_node() {
    let rig = with_writers(&["a", "b"]).await;
    let (action, _) = rig.blob_of(&["c"], 100);
    rig.node("c").results().put(action, result(1)).await.unwrap();
    assert_eq!(exit_code(rig.node("a"), action).await, Some(1));
    // Results are uploaded through their owner.
    rig.node("c").faulty.set(Faults { full: true, ..Faults::default() });
    for (code, writer) in (2..).zip(["a", "b", "a"]) {
        rig.node(writer).results().put(action, result(code)).await.unwrap();
        for name in NAMES {
            assert_eq!(exit_code(rig.node(name), action).await, Some(code), "on {name}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lookup_waits_for_the_slow_holder_of_the_newest_result() {
    let impatient = PeerTimeouts { last_holder: Duration::ZERO, ..scaled_timeouts(20) };
    let rig = add_writers(Rig::with(&[], impatient).await, &["a", "b"]).await;
    let (action, _) = rig.blob_of(&["a"], 100);
    let stamped = |code| {
        let mut result = result(code);
        write_time::set(&mut result, SystemTime::now());
        result
    };
    rig.node("a").results().put(action, stamped(1)).await.unwrap();
    // Only "b" has the second result.
    rig.see("b", &[]);
    rig.node("b").results().put(action, stamped(2)).await.unwrap();
    rig.node("b").link.set(State::Hung);
    let mut lookup = pin!(exit_code(rig.node("c"), action));
    let early = timeout(Duration::from_millis(300), &mut lookup).await;
    assert!(early.is_err(), "{early:?}");
    rig.node("b").link.set(State::Whole);
    assert_eq!(lookup.await, Some(2));
}

#[tokio::test(flavor = "multi_thread")]
async fn result_is_kept_if_its_blob_is_pending_on_another_node() {
    let rig = with_writers(&["a", "b"]).await;
    let b = rig.node("b");
    b.faulty.set(Faults::default());
    let output = blob(100);
    let (action, _) = rig.blob_of(&["b"], 100);
    // Without a copy on "b", the result there does not wait for the blob.
    rig.see("a", &[]);
    write(rig.node("a"), &output).await;
    let digest = Some(output.0.to_proto());
    let output_files = vec![OutputFile { path: "out".into(), digest, ..OutputFile::default() }];
    b.results().put(action, ActionResult { output_files, ..result(1) }).await.unwrap();
    until(|| b.tiers.pending_counts().results == 0).await;
    assert_eq!(exit_code(rig.node("c"), action).await, Some(1));
}

#[tokio::test(flavor = "multi_thread")]
async fn no_entry_is_missed_at_the_moment_of_its_upload() {
    let rig = with_lone_writer().await;
    rig.node("a").faulty.set(Faults::default());
    rig.node("b").faulty.set(Faults { latency: Duration::from_millis(2), ..Faults::default() });
    join_all((0..50).map(async |_| {
        let blob = blob(100);
        write(rig.node("a"), &blob).await;
        rig.node("a").results().put(blob.0, result(1)).await.unwrap();
        assert_eq!(rig.node("b").cas().find_missing(&[blob.0]).await.unwrap(), []);
        assert_eq!(exit_code(rig.node("b"), blob.0).await, Some(1));
        rig.node("b").read(&blob).await;
    }))
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_that_has_missed_an_announcement_reads_at_once_and_looks_up_after_an_introduction()
{
    let rig = with_writers(&["a", "b"]).await;
    let (c, blobs) = (rig.node("c"), [rig.blob_of(&["c"], 100), rig.blob_of(&["c"], 100)]);
    c.link.set(State::Cut);
    join_all(blobs.iter().map(|blob| write(rig.node("a"), blob))).await;
    c.link.set(State::Whole);
    c.read(&blobs[0]).await;
    assert_eq!(
        c.cas().find_missing(&[blobs[1].0]).await.unwrap(),
        [blobs[1].0],
        "no node is asked"
    );
    rig.introduce("a").await;
    assert_serves(c, &blobs[1..]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn dead_writer_makes_only_reads_of_absent_blobs_fail_until_it_has_left() {
    let rig = with_writers(&["a"]).await;
    let b = rig.node("b");
    let pending = rig.blob_of(&["b"], 100);
    rig.see("a", &[]);
    write(rig.node("a"), &pending).await;
    rig.meet();
    rig.kill("a");
    let read = b.cas().get(pending.0, ReadOptions::ALL).await;
    assert_matches!(read, Err(Error::Unavailable { .. }));
    assert_eq!(exit_code(b, pending.0).await, None);
    b.read(&rig.stored(&["b"], 100).await).await;
    rig.see("b", &["c"]);
    assert_matches!(b.cas().get(pending.0, ReadOptions::ALL).await, Err(Error::Missing(_)));
    assert_eq!(b.cas().find_missing(&[pending.0]).await.unwrap(), [pending.0]);
}

#[tokio::test(flavor = "multi_thread")]
async fn leaving_writer_writes_through() {
    let rig = with_writers(&["a", "b"]).await;
    let a = rig.node("a");
    rig.cede_ownership("a", "b");
    // The bucket is full, so a write that goes through fails.
    let is_refused = async {
        loop {
            let (digest, bytes) = blob(10);
            if let Err(error) = a.cas().put(digest, bytes.into()).await {
                return error;
            }
        }
    };
    let error = timeout(Duration::from_secs(30), is_refused).await.unwrap();
    assert_matches!(error, Error::Full { .. }, "{error}");
}
