//! What a node finds when the announcement of a pack does not reach it.

use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

use bbb_digest::Digest;
use bbb_membership::Introduce as _;
use bbb_reapi::ToProto as _;
use bbb_store::{ActionCache as _, ActionResult, BackingStores as _, Complete, TreeCache, Trees};

use crate::{
    link::State,
    rig::{Node, Rig, blob, instance},
};

/// As in a cluster of 300 nodes.
const PAUSE: Duration = Duration::from_secs(600);

/// Nodes that rely on each other's announcements.
async fn introduced(names: &[&str]) -> Rig {
    let rig = Rig::of(names).await;
    for from in &rig.nodes {
        for to in rig.nodes.iter().filter(|to| to.name() != from.name()) {
            from.introductions.introduce(&from.member, &to.member.id, PAUSE).await.unwrap();
        }
    }
    rig
}

async fn finds(node: &Node, digest: Digest) -> bool {
    node.bucket.cas(&instance()).find_missing(&[digest]).await.unwrap().is_empty()
}

/// Writes a blob at `writer` that `reader` then reports as missing.
async fn write_unannounced(rig: &Rig) -> Digest {
    let (digest, bytes) = blob(100);
    assert!(!finds(rig.node("reader"), digest).await);
    rig.kill("reader");
    rig.node("writer").bucket.cas(&instance()).put(digest, bytes.into()).await.unwrap();
    rig.node("reader").link.set(State::Whole);
    assert!(!finds(rig.node("reader"), digest).await);
    digest
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lost_announcement_asks_for_an_introduction_that_makes_up_for_it() {
    let rig = introduced(&["writer", "reader"]).await;
    let (writer, reader) = (rig.node("writer"), rig.node("reader"));
    let asked = Arc::new(Mutex::new(Vec::new()));
    let sink = Arc::clone(&asked);
    writer.introductions.on_repeat_needed(move |member| sink.lock().unwrap().push(member.clone()));
    let digest = write_unannounced(&rig).await;
    assert_eq!(*asked.lock().unwrap(), std::slice::from_ref(&reader.member.id));
    // A connection that has just failed is not opened again at once.
    while writer.introductions.introduce(&writer.member, &reader.member.id, PAUSE).await.is_err() {
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    assert!(finds(reader, digest).await);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_packs_of_a_node_that_left_the_view_are_read_from_the_bucket() {
    let rig = introduced(&["writer", "reader"]).await;
    let digest = write_unannounced(&rig).await;
    rig.see("reader", &[]);
    let found = async {
        while !finds(rig.node("reader"), digest).await {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(30), found).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_result_is_a_hit_although_the_pack_of_its_output_was_not_announced() {
    let rig = introduced(&["writer", "reader", "other"]).await;
    let output = write_unannounced(&rig).await;
    let (action, _) = blob(10);
    let result = ActionResult { stdout_digest: Some(output.to_proto()), ..ActionResult::default() };
    rig.node("other").results().put(action, result.clone()).await.unwrap();

    let reader = rig.node("reader");
    let trees = Trees::new(instance(), reader.cas(), Arc::new(TreeCache::new(1 << 20)));
    let trees = Arc::new(trees.with_index(Arc::clone(&reader.bucket).index()));
    let results = Complete::new(reader.results(), reader.cas(), trees);
    assert_eq!(results.get(action).await.unwrap().as_deref(), Some(&result));
}

#[tokio::test(flavor = "multi_thread")]
async fn every_member_of_a_large_cluster_finds_a_write_with_or_without_its_relay() {
    let rig = introduced(&["a", "b", "c", "d", "e", "f", "g", "h", "i", "writer"]).await;
    // `a` relays, fails as the relay, and leaves that to `b`.
    for round in 0..4 {
        if round == 2 {
            rig.kill("a");
        }
        let (digest, bytes) = blob(100);
        rig.node("writer").bucket.cas(&instance()).put(digest, bytes.into()).await.unwrap();
        for node in &rig.nodes[1..] {
            assert!(finds(node, digest).await, "{} in round {round}", node.name());
        }
    }
}
