//! A second writer holds a copy of each pending entry. A node prefers the next writer by name as
//! its *holder*.

use std::{
    sync::Arc,
    time::{SystemTime, UNIX_EPOCH},
};

use bbb_dyn_async::dyn_async;
use bbb_store::{ActionCache, Provenance, TrustCutoff, Trusted, conformance, write_time};
use bbb_tiers::WriteBackSettings;

use super::*;

/// A flush interval that keeps a node from uploading small entries unless a write waits for them.
const NEVER: Duration = Duration::from_secs(1 << 32);

#[derive(Debug)]
struct TrustAll;

#[dyn_async]
impl TrustCutoff for TrustAll {
    async fn current(&self) -> SystemTime {
        UNIX_EPOCH
    }
}

/// Writes a result with its write time, as a real node does.
async fn write_result(node: &Node, action: Digest, result: ActionResult) {
    Trusted::new(node.results(), Arc::new(TrustAll)).put(action, result).await.unwrap();
}

fn result_of(output: Digest, exit_code: i32) -> ActionResult {
    let digest = Some(output.to_proto());
    let output_files = vec![OutputFile { path: "out".into(), digest, ..OutputFile::default() }];
    ActionResult { output_files, ..result(exit_code) }
}

fn flushing_every(flush_every: Duration) -> WriteBackSettings {
    let copy_delay = Duration::from_millis(200);
    WriteBackSettings {
        flush_every,
        replica_poll_interval: copy_delay,
        syncs_replicas: true,
        ..WriteBackSettings::default()
    }
}

fn brisk() -> WriteBackSettings {
    WriteBackSettings { syncs_replicas: false, ..flushing_every(Duration::from_millis(10)) }
}

/// The nodes "a", "b" and "c" with these settings.
async fn cluster(settings: [WriteBackSettings; 3]) -> Rig {
    let mut rig = Rig::of(&[]).await;
    for (name, settings) in NAMES.into_iter().zip(settings) {
        rig.add_with(name, settings).await;
    }
    rig.meet();
    for name in NAMES {
        rig.introduce(name).await;
    }
    rig
}

fn pending(node: &Node) -> (usize, usize) {
    let waiting = node.tiers.pending_counts();
    (waiting.blobs, waiting.results)
}

/// Cuts "a" off for good, and lets the others notice.
fn lose_a(rig: &Rig) {
    rig.kill("a");
    rig.see("b", &["c"]);
    rig.see("c", &["b"]);
}

async fn is_stored(rig: &Rig, digest: Digest) -> bool {
    rig.node("c").bucket.cas(&instance()).find_missing(&[digest]).await.unwrap().is_empty()
}

async fn stored_exit_code(rig: &Rig, action: Digest) -> Option<i32> {
    let results = rig.node("c").bucket.action_cache(&instance());
    results.get(action).await.unwrap().map(|result| result.exit_code)
}

#[tokio::test(flavor = "multi_thread")]
async fn writer_that_vanishes_with_its_disk_loses_nothing() {
    let rig = cluster([flushing_every(NEVER), brisk(), brisk()]).await;
    let [a, b, c] = NAMES.map(|name| rig.node(name));
    // Large blobs do not wait for a flush.
    a.faulty.set(Faults { full: true, ..Faults::default() });
    let blobs = [1, 1000, 300_000, 5 << 20].map(blob);
    for blob in &blobs {
        write(a, blob).await;
        write_result(a, blob.0, result_of(blob.0, 1)).await;
    }
    // The second result needs several messages.
    let large = ActionResult { stdout_raw: vec![7; 2 << 20], ..result(2) };
    write_result(a, blobs[0].0, large).await;
    until(|| pending(b) == (4, 4)).await;
    assert_eq!(pending(c), (0, 0), "a copy was copied again");
    assert_eq!(b.tiers.pending_counts().written, 0);

    lose_a(&rig);
    assert_serves(c, &blobs).await;
    assert_eq!(exit_code(c, blobs[0].0).await, Some(2));
    until(|| pending(b) == (0, 0)).await;
    for ((digest, bytes), exit_code) in blobs.iter().zip([2, 1, 1, 1]) {
        let stored = c.bucket.cas(&instance()).get(*digest, ReadOptions::ALL).await.unwrap();
        assert!(conformance::read_all(stored).await.unwrap() == *bytes);
        assert_eq!(stored_exit_code(&rig, *digest).await, Some(exit_code));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_replacement_is_in_the_bucket_when_it_is_acknowledged_although_a_clock_is_ahead() {
    let rig = cluster([(); 3].map(|()| flushing_every(NEVER))).await;
    let [a, b, c] = NAMES.map(|name| rig.node(name));
    let action = blob(100).0;
    let upload = async |exit_code| {
        let mut result = result(exit_code);
        Provenance { may_replace: true, ..Provenance::default() }.attach(&mut result);
        write_result(a, action, result).await;
    };
    for _ in 0..2 {
        upload(1).await;
        assert_eq!(stored_exit_code(&rig, action).await, None, "nothing else was replaced");
    }
    let mut ahead = result(2);
    write_time::set(&mut ahead, SystemTime::now() + Duration::from_mins(1));
    b.results().put(action, ahead).await.unwrap();

    upload(3).await;
    assert_eq!(stored_exit_code(&rig, action).await, Some(3));
    for node in [a, b, c] {
        assert_eq!(exit_code(node, action).await, Some(3));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn holder_that_stops_hands_over_the_last_copy() {
    let rig = cluster([flushing_every(NEVER), flushing_every(NEVER), brisk()]).await;
    let [a, b, c] = NAMES.map(|name| rig.node(name));
    let output = blob(100);
    write(a, &output).await;
    write_result(a, output.0, result_of(output.0, 1)).await;
    lose_a(&rig);
    b.faulty.set(Faults { full: true, ..Faults::default() });
    b.tiers.pending_entries().unwrap().hand_over().await;
    assert_eq!(pending(c), (1, 1));
    rig.kill("b");
    rig.see("c", &[]);
    until(|| pending(c) == (0, 0)).await;
    assert!(is_stored(&rig, output.0).await);
    assert_eq!(stored_exit_code(&rig, output.0).await, Some(1));
}

#[tokio::test(flavor = "multi_thread")]
async fn writer_that_stops_leaves_two_copies() {
    let rig = cluster([(); 3].map(|()| flushing_every(NEVER))).await;
    let [a, b, c] = NAMES.map(|name| rig.node(name));
    a.faulty.set(Faults { full: true, ..Faults::default() });
    let output = blob(100);
    write(a, &output).await;
    write_result(a, output.0, result_of(output.0, 1)).await;
    assert_eq!(pending(c), (0, 0));
    a.tiers.pending_entries().unwrap().hand_over().await;
    for (blobs, results) in [b, c].map(pending) {
        assert!(blobs > 0 && results > 0);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn holder_discards_its_copies_once_the_writer_has_uploaded() {
    let rig = cluster([brisk(), flushing_every(Duration::from_millis(10)), brisk()]).await;
    let [a, b, _] = NAMES.map(|name| rig.node(name));
    let output = blob(100);
    write(a, &output).await;
    write_result(a, output.0, result_of(output.0, 1)).await;
    assert!(a.peers.stats().copies >= 2);
    until(|| pending(a) == (0, 0) && pending(b) == (0, 0)).await;
    assert_eq!(b.tiers.pending_counts().written, 0);
    assert_eq!(stored_exit_code(&rig, output.0).await, Some(1));
}

#[tokio::test(flavor = "multi_thread")]
async fn copied_result_replaces_an_older_result_but_not_a_newer_one() {
    let rig =
        cluster([flushing_every(NEVER), flushing_every(NEVER), WriteBackSettings::leftovers()])
            .await;
    let [a, b, c] = NAMES.map(|name| rig.node(name));
    let [over_older, under_newer] = [(); 2].map(|()| rig.blob_of(&["c", "b"], 10).0);
    write_result(c, over_older, result(1)).await;
    write_result(a, over_older, result(2)).await;
    write_result(a, under_newer, result(2)).await;
    lose_a(&rig);
    write_result(c, under_newer, result(3)).await;
    for (action, newest) in [(over_older, 2), (under_newer, 3)] {
        assert_eq!(exit_code(b, action).await, Some(newest));
        assert_eq!(exit_code(c, action).await, Some(newest));
    }
    b.tiers.pending_entries().unwrap().prepare_stop();
    until(|| pending(b) == (0, 0)).await;
    assert_eq!(stored_exit_code(&rig, over_older).await, Some(2));
    assert_eq!(stored_exit_code(&rig, under_newer).await, Some(3));
}

#[tokio::test(flavor = "multi_thread")]
async fn copy_goes_to_another_node_if_the_first_is_full_or_down() {
    let small = WriteBackSettings { limit_bytes: 1000, ..brisk() };
    let rig = cluster([flushing_every(NEVER), small, brisk()]).await;
    let [a, b, c] = NAMES.map(|name| rig.node(name));
    a.faulty.set(Faults { full: true, ..Faults::default() });
    write(a, &blob(100)).await;
    write(a, &blob(5 << 20)).await;
    assert_eq!((pending(b), pending(c)), ((1, 0), (1, 0)));
    rig.kill("b");
    write(a, &blob(100)).await;
    assert_eq!(pending(c), (2, 0));
}

#[tokio::test(flavor = "multi_thread")]
async fn writes_through_if_no_node_takes_a_copy() {
    let rig =
        cluster([flushing_every(NEVER), flushing_every(NEVER), WriteBackSettings::leftovers()])
            .await;
    let a = rig.node("a");
    let queued = blob(100);
    write(a, &queued).await;
    assert_eq!(pending(a), (1, 0));
    rig.kill("b");
    // First the only other writer does not answer, then it is no member.
    for members in [&["b", "c"][..], &["c"]] {
        rig.see("a", members);
        let direct = blob(100);
        write(a, &direct).await;
        write_result(a, direct.0, result_of(direct.0, 1)).await;
        assert!(is_stored(&rig, direct.0).await);
        assert_eq!(stored_exit_code(&rig, direct.0).await, Some(1));
    }
    // This result must follow its blob, so its write waits for the uploader.
    assert!(!is_stored(&rig, queued.0).await);
    write_result(a, queued.0, result_of(queued.0, 1)).await;
    assert!(is_stored(&rig, queued.0).await);
    assert_eq!(stored_exit_code(&rig, queued.0).await, Some(1));
}
