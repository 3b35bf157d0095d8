//! Write-back: the local cache acknowledges writes, which are uploaded in the background.
//!
//! An entry is *pending* until it is uploaded (`written`) or given up (`dropped`). One whose upload
//! keeps failing is *set aside*: it stays pending, but does not hold up the others. *Leftovers* are
//! the pending entries of a previous run.

mod gathering;
mod large_trees;

use std::{assert_matches, io::Write as _, path::Path, sync::atomic::Ordering};

use bbb_digest::{Digest, Function};
use bbb_reapi::proto::reapi;
use bbb_store::{ActionResult, CasExt as _, Error, HashedFile, conformance};
use tempfile::TempDir;

use crate::write_back::{Admission, MAX_WAITING};

use super::{
    prelude::*,
    rig::{Remote, Rig, dir, disk, until},
};

fn settings() -> WriteBackSettings {
    // No drain, so that a stop resembles a crash.
    WriteBackSettings {
        drain: Duration::ZERO,
        flush_every: Duration::from_millis(10),
        ..WriteBackSettings::default()
    }
}

async fn rig() -> Rig {
    Rig::write_back(dir(), Remote::new(), 1 << 30, settings()).await
}

/// A result that needs one blob.
fn result_of(digest: Digest, exit_code: i32) -> ActionResult {
    let wire = reapi::Digest {
        hash: digest.hex().as_str().to_owned(),
        size_bytes: digest.size_bytes() as i64,
    };
    let file = reapi::OutputFile {
        path: "out".to_owned(),
        digest: Some(wire),
        ..reapi::OutputFile::default()
    };
    ActionResult { exit_code, output_files: vec![file], ..ActionResult::default() }
}

fn action(name: &str) -> Digest {
    Digest::of(Function::Sha256, name.as_bytes())
}

pub(super) async fn until_written(tiers: &Tiers) {
    until(|| {
        let waiting = tiers.pending_counts();
        (waiting.blobs, waiting.results) == (0, 0)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn conforms() {
    let local_dir = TempDir::new().unwrap();
    let backing_dir = TempDir::new().unwrap();
    let group = TaskGroup::new("tiers");
    let local = disk(local_dir.path(), 1 << 30, &group);
    let backing_disk = disk(backing_dir.path(), 1 << 30, &group);
    let backing_store = {
        let backing_store = Arc::clone(&backing_disk);
        move |instance: &InstanceName| BackingStore {
            cas: backing_store.cas(instance),
            results: backing_store.action_cache(instance),
        }
    };
    let tiers = tiers(&local, backing_store, Some(settings()), &group).await;
    let [one, other] = ["", "a/b"].map(|name| {
        let name = name.parse().unwrap();
        (tiers.cas(&name), tiers.action_cache(&name))
    });
    conformance::cas(Arc::clone(&one.0)).await;
    conformance::action_cache(Arc::clone(&one.1)).await;
    conformance::isolation(one, other).await;
    until_written(&tiers).await;
    assert_eq!(tiers.pending_counts().dropped, 0);
    assert_eq!(backing_disk.stats().blobs, local.stats().blobs);
    assert_eq!(local.stats().results, 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn writes_succeed_during_an_outage_and_are_uploaded_afterwards() {
    let rig = rig().await;
    rig.remote.is_down.store(true, Ordering::SeqCst);
    let path = rig.local.scratch().join("output");
    std::fs::write(&path, conformance::data(5 << 20)).unwrap();
    let file = HashedFile::hash(Function::Sha256, &path).unwrap();
    let digests = [rig.put(100).await, rig.put(5 << 20).await, file.digest()];
    rig.cas.put(file.digest(), file.into()).await.unwrap();
    rig.results.put(action("one"), result_of(digests[0], 1)).await.unwrap();
    rig.results.put(action("one"), result_of(digests[1], 2)).await.unwrap();
    assert!(rig.cas.find_missing(&digests).await.is_ok_and(|missing| missing.is_empty()));
    for digest in digests {
        assert_eq!(
            rig.cas.get_bytes(digest, u64::MAX).await.unwrap().len() as u64,
            digest.size_bytes()
        );
    }
    assert_eq!(rig.results.get(action("one")).await.unwrap().unwrap().exit_code, 2);
    // For a blob that is not pending, the answer is unavailable, not missing.
    let missing = rig.cas.find_missing(&[action("absent")]).await;
    assert_matches!(missing, Err(Error::Unavailable { .. }));
    let waiting = rig.tiers.pending_counts();
    assert_eq!((waiting.blobs, waiting.set_aside, waiting.written), (3, 0, 0));

    rig.remote.is_down.store(false, Ordering::SeqCst);
    until_written(&rig.tiers).await;
    assert!(digests.iter().all(|digest| rig.remote.has(*digest)));
    assert_eq!(rig.remote.result(action("one")).unwrap().exit_code, 2);
    assert_eq!(rig.tiers.pending_counts().dropped, 0);
    let left: Vec<_> = std::fs::read_dir(rig.dir.path().join("local/queue")).unwrap().collect();
    assert_eq!(left.len(), 1, "the name of the instance alone");
}

#[tokio::test(flavor = "multi_thread")]
async fn pending_blob_is_retried_after_a_read_error() {
    let rig = rig().await;
    rig.remote.interrupts_next_put.store(true, Ordering::SeqCst);
    let digest = rig.put(5 << 20).await;
    until_written(&rig.tiers).await;
    assert!(rig.remote.has(digest));
    assert_eq!(rig.tiers.pending_counts().dropped, 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn pending_writes_resume_after_a_restart() {
    let rig = rig().await;
    rig.remote.is_down.store(true, Ordering::SeqCst);
    let digests = [rig.put(100).await, rig.put(5 << 20).await];
    rig.results.put(action("one"), result_of(digests[1], 7)).await.unwrap();
    let (dir, remote) = rig.end().await;
    // Simulates an eviction before the queue is reopened.
    let hex = digests[0].hex();
    let hex = hex.as_str();
    let path = format!("local/cas/%/sha256/{}/{hex}-100", &hex[..2]);
    std::fs::remove_file(dir.path().join(path)).unwrap();

    let rig = Rig::write_back(dir, remote, 1 << 30, settings()).await;
    let waiting = rig.tiers.pending_counts();
    assert_eq!((waiting.blobs, waiting.results), (2, 1));
    assert_eq!(waiting.bytes, 100 + (5 << 20));
    assert!(rig.cas.find_missing(&digests).await.unwrap().is_empty());
    assert_eq!(rig.cas.get_bytes(digests[0], 100).await.unwrap().len(), 100);
    assert_eq!(rig.results.get(action("one")).await.unwrap().unwrap().exit_code, 7);
    rig.remote.is_down.store(false, Ordering::SeqCst);
    until_written(&rig.tiers).await;
    assert!(digests.iter().all(|digest| rig.remote.has(*digest)));
    assert_eq!(rig.remote.result(action("one")).unwrap().exit_code, 7);
}

#[tokio::test(flavor = "multi_thread")]
async fn node_without_write_back_uploads_leftovers() {
    let rig = rig().await;
    rig.remote.is_down.store(true, Ordering::SeqCst);
    let digest = rig.put(100).await;
    rig.results.put(action("one"), result_of(digest, 1)).await.unwrap();
    let (dir, remote) = rig.end().await;
    let rig = Rig::write_back(dir, remote, 1 << 30, WriteBackSettings::leftovers()).await;
    // A newer result stays ordered after the pending one.
    rig.results.put(action("one"), result_of(digest, 2)).await.unwrap();
    let bytes = conformance::data(10);
    let put = rig.cas.put(Digest::of(Function::Sha256, &bytes), bytes.into()).await;
    assert_matches!(put, Err(Error::Unavailable { .. }));
    rig.remote.is_down.store(false, Ordering::SeqCst);
    until_written(&rig.tiers).await;
    assert!(rig.remote.has(digest));
    assert_eq!(rig.remote.result(action("one")).unwrap().exit_code, 2);
    rig.results.put(action("one"), result_of(digest, 3)).await.unwrap();
    assert_eq!(rig.remote.result(action("one")).unwrap().exit_code, 3);
}

#[tokio::test(flavor = "multi_thread")]
async fn writes_through_when_the_queue_is_full() {
    let settings = WriteBackSettings { limit_bytes: 1000, ..settings() };
    let rig = Rig::write_back(dir(), Remote::new(), 1 << 30, settings).await;
    rig.remote.is_down.store(true, Ordering::SeqCst);
    rig.put(600).await;
    let bytes = conformance::data(600);
    let digest = Digest::of(Function::Sha256, &bytes);
    let put = rig.cas.put(digest, bytes.clone().into()).await;
    assert_matches!(put, Err(Error::Unavailable { .. }));
    rig.remote.is_down.store(false, Ordering::SeqCst);
    rig.cas.put(digest, bytes.into()).await.unwrap();
    until_written(&rig.tiers).await;
    assert_eq!(rig.tiers.pending_counts().bytes, 0);
}

#[tokio::test]
async fn the_queue_takes_a_bounded_number_of_tiny_blobs() {
    let rig = rig().await;
    let queue = rig.tiers.queue.as_ref().unwrap();
    let empty = Digest::of(Function::Sha256, b"");
    let reserve = || queue.reserve_slot(&InstanceName::default(), empty);
    let mut slots = Vec::from_iter((0..MAX_WAITING).map(|_| reserve()));
    assert!(slots.iter().all(|slot| matches!(slot, Admission::QueueSlot(_))));
    assert!(matches!(reserve(), Admission::Full));
    slots.pop();
    assert!(matches!(reserve(), Admission::QueueSlot(_)));
}

#[tokio::test(flavor = "multi_thread")]
async fn pending_blobs_are_never_evicted() {
    let limit_bytes = 4 << 20;
    let rig = Rig::write_back(dir(), Remote::new(), limit_bytes, settings()).await;
    rig.remote.is_down.store(true, Ordering::SeqCst);
    let mut waiting = Vec::new();
    while rig.tiers.pending_counts().bytes + 300_000 <= limit_bytes / 2 {
        waiting.push(rig.put(300_000).await);
    }
    // Other blobs cycle through the remaining space.
    rig.remote.is_down.store(false, Ordering::SeqCst);
    rig.remote.pause_calls();
    let cas = rig.local.cas(&"other".parse().unwrap());
    for _ in 0..30 {
        let bytes = conformance::data(300_000);
        cas.put(Digest::of(Function::Sha256, &bytes), bytes.into()).await.unwrap();
        assert!(rig.local.stats().taken_bytes <= limit_bytes);
    }
    for digest in &waiting {
        assert!(rig.is_local(*digest).await);
    }
    rig.remote.resume_calls();
    until_written(&rig.tiers).await;
    assert!(waiting.iter().all(|digest| rig.remote.has(*digest)));
}

#[tokio::test(flavor = "multi_thread")]
async fn result_is_uploaded_after_its_blobs() {
    let rig = rig().await;
    rig.remote.pause_calls();
    let digest = rig.put(100).await;
    rig.results.put(action("good"), result_of(digest, 0)).await.unwrap();
    until(|| rig.remote.puts.load(Ordering::SeqCst) == 1).await;
    assert!(rig.remote.result(action("good")).is_none());
    rig.remote.resume_calls();
    until_written(&rig.tiers).await;
    assert!(rig.remote.has(digest));
    assert!(rig.remote.result(action("good")).is_some());
}

/// The blob may be pending on a node that has not started yet.
#[tokio::test(flavor = "multi_thread")]
async fn result_is_uploaded_although_its_blob_is_not_found() {
    let rig = rig().await;
    let result = result_of(action("elsewhere"), 0);
    rig.results.put(action("early"), result).await.unwrap();
    until_written(&rig.tiers).await;
    assert!(rig.remote.result(action("early")).is_some());
    assert_eq!(rig.tiers.pending_counts().dropped, 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn damaged_pending_blob_is_dropped_and_holds_up_no_result() {
    let rig = rig().await;
    rig.remote.is_down.store(true, Ordering::SeqCst);
    let bad = rig.put(100_000).await;
    let good = rig.put(100).await;
    rig.results.put(action("bad"), result_of(bad, 0)).await.unwrap();
    rig.results.put(action("good"), result_of(good, 0)).await.unwrap();
    let hex = bad.hex();
    let path = format!("local/cas/%/sha256/{}/{}-100000", &hex.as_str()[..2], hex.as_str());
    let (dir, remote) = rig.end().await;
    let path = dir.path().join(path);
    let mut permissions = std::fs::metadata(&path).unwrap().permissions();
    std::os::unix::fs::PermissionsExt::set_mode(&mut permissions, 0o644);
    std::fs::set_permissions(&path, permissions).unwrap();
    let mut bytes = std::fs::read(&path).unwrap();
    bytes[0] ^= 1;
    std::fs::write(&path, bytes).unwrap();
    remote.is_down.store(false, Ordering::SeqCst);
    let rig = Rig::write_back(dir, remote, 1 << 30, settings()).await;
    until_written(&rig.tiers).await;
    assert!(!rig.remote.has(bad) && rig.remote.has(good));
    assert!(["bad", "good"].iter().all(|name| rig.remote.result(action(name)).is_some()));
    assert_eq!(rig.tiers.pending_counts().dropped, 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn clean_stop_drains_the_queue() {
    let settings = WriteBackSettings { drain: Duration::from_secs(60), ..settings() };
    let rig = Rig::write_back(dir(), Remote::new(), 1 << 30, settings).await;
    rig.remote.pause_calls();
    let digest = rig.put(100).await;
    rig.results.put(action("one"), result_of(digest, 0)).await.unwrap();
    let remote = Arc::clone(&rig.remote);
    let cas = Arc::clone(&rig.cas);
    let stop = rig.group.stop();
    let end = rig.end();
    tokio::pin!(end);
    assert!(futures::poll!(&mut end).is_pending());
    stop.requested().await;
    remote.resume_calls();
    let (_dir, remote) = end.await;
    assert!(remote.has(digest) && remote.result(action("one")).is_some());
    // A write after the stop goes straight to the backing store.
    let bytes = conformance::data(10);
    let late = Digest::of(Function::Sha256, &bytes);
    cas.put(late, bytes.into()).await.unwrap();
    assert!(remote.has(late));
}

#[tokio::test(flavor = "multi_thread")]
async fn refused_blob_delays_only_the_results_that_need_it() {
    let patient = WriteBackSettings { drain: Duration::from_secs(3600), ..settings() };
    let rig = Rig::write_back(dir(), Remote::new(), 1 << 30, patient).await;
    rig.remote.max_blob_bytes.store(1000, Ordering::SeqCst);
    let [refused, small] = [rig.put(2000).await, rig.put(100).await];
    for (name, blob) in
        [("needs it", refused), ("replaced", refused), ("replaced", small), ("later", small)]
    {
        rig.results.put(action(name), result_of(blob, 0)).await.unwrap();
    }
    // Pending: the refused blob and the result "needs it". Written: the small blob, the second
    // "replaced" and "later".
    let stalled = PendingWriteBacks {
        blobs: 1,
        results: 1,
        bytes: 2000,
        set_aside: 1,
        written: 3,
        dropped: 0,
    };
    until(|| rig.tiers.pending_counts() == stalled).await;
    for name in ["replaced", "later"] {
        assert_eq!(*rig.remote.result(action(name)).unwrap(), result_of(small, 0));
    }
    assert!(rig.remote.result(action("needs it")).is_none());
    // This fails if the stop waits for the drain timeout.
    let (dir, remote) = rig.end().await;

    // The leftover does not turn write-back on for other results.
    let rig = Rig::write_back(dir, remote, 1 << 30, WriteBackSettings::leftovers()).await;
    rig.results.put(action("direct"), result_of(small, 0)).await.unwrap();
    assert!(rig.remote.result(action("direct")).is_some());
    rig.results.put(action("needs it too"), result_of(refused, 0)).await.unwrap();
    assert!(rig.remote.result(action("needs it too")).is_none());
    rig.remote.max_blob_bytes.store(usize::MAX, Ordering::SeqCst);
    until_written(&rig.tiers).await;
    assert_eq!(
        rig.tiers.pending_counts(),
        // The refused blob and the two results that need it.
        PendingWriteBacks { written: 3, ..PendingWriteBacks::default() }
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn the_result_that_was_accepted_last_is_served_and_stays() {
    for restarts in [false, true] {
        let mut rig = rig().await;
        rig.remote.max_blob_bytes.store(0, Ordering::SeqCst);
        let [pending, stored] = [rig.put(100).await, rig.remote.add_blob(10).0];
        // The exit code is also the second in which the result was accepted.
        let accepted = |blob, second: u8| {
            let mut result = result_of(blob, second.into());
            bbb_store::write_time::set(
                &mut result,
                std::time::UNIX_EPOCH + Duration::from_secs(second.into()),
            );
            result
        };
        let cases = [("older", 1, 2), ("newer", 3, 3)];
        for (name, second, _) in cases {
            rig.results.put(action(name), accepted(pending, 2)).await.unwrap();
            rig.remote.set_result(action(name), accepted(stored, second));
        }
        if restarts {
            let (dir, remote) = rig.end().await;
            rig = Rig::write_back(dir, remote, 1 << 30, settings()).await;
        }
        for (name, _, winner) in cases {
            assert_eq!(rig.results.get(action(name)).await.unwrap().unwrap().exit_code, winner);
        }
        rig.remote.max_blob_bytes.store(usize::MAX, Ordering::SeqCst);
        until_written(&rig.tiers).await;
        for (name, _, winner) in cases {
            assert_eq!(rig.remote.result(action(name)).unwrap().exit_code, winner);
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn result_from_before_a_restart_does_not_replace_a_stored_one() {
    let rig = rig().await;
    rig.remote.max_blob_bytes.store(0, Ordering::SeqCst);
    let blob = rig.put(100).await;
    // Each action with the exit code that must win. This node queues 1 and then 2. While it is
    // down, the backing store gets a 3 for "replaced", and for "incomplete" a 3 whose blob may
    // be pending on a node that is down.
    let expected = [("replaced", 3), ("untouched", 2), ("incomplete", 3)];
    for (name, _) in expected {
        rig.results.put(action(name), result_of(blob, 1)).await.unwrap();
        rig.results.put(action(name), result_of(blob, 2)).await.unwrap();
    }
    until(|| rig.tiers.pending_counts().results == expected.len()).await;
    let (dir, remote) = rig.end().await;
    remote.set_result(action("replaced"), result_of(remote.add_blob(10).0, 3));
    remote.set_result(action("incomplete"), result_of(action("absent"), 3));

    let rig = Rig::write_back(dir, remote, 1 << 30, settings()).await;
    for (name, exit_code) in expected {
        assert_eq!(
            rig.results.get(action(name)).await.unwrap().unwrap().exit_code,
            exit_code,
            "{name}"
        );
    }
    rig.remote.max_blob_bytes.store(usize::MAX, Ordering::SeqCst);
    until_written(&rig.tiers).await;
    for (name, exit_code) in expected {
        assert_eq!(rig.remote.result(action(name)).unwrap().exit_code, exit_code, "{name}");
    }
}

#[tokio::test(start_paused = true)]
async fn entry_with_a_lasting_media_error_is_set_aside_and_then_dropped() {
    let rig = rig().await;
    rig.remote.is_down.store(true, Ordering::SeqCst);
    rig.results.put(action("one"), ActionResult::default()).await.unwrap();
    let files = std::fs::read_dir(rig.local.dir().join("queue")).unwrap();
    let mut files = files.map(|file| file.unwrap().path());
    let file = files.find(|path| path.extension().unwrap() == "result").unwrap();
    // Reading address 0 of the own process gives EIO.
    let link = rig.dir.path().join("link");
    std::os::unix::fs::symlink("/proc/self/mem", &link).unwrap();
    std::fs::rename(link, file).unwrap();
    until(|| rig.tiers.pending_counts().set_aside == 1).await;
    until(|| {
        rig.tiers.pending_counts()
            == PendingWriteBacks { dropped: 1, ..PendingWriteBacks::default() }
    })
    .await;
}

/// The variable that passes the folder to the child process.
const CHILD_DIR: &str = "BBB_STORAGE_WRITE_BACK_TEST_DIR";

struct Node {
    tiers: Tiers,
    backing_store: Arc<Disk>,
    group: TaskGroup,
}

/// Opens both tiers below `dir`, so that the backing store also survives the process.
async fn node(dir: &Path) -> Node {
    let group = TaskGroup::new("tiers");
    let local = disk(&dir.join("here"), 1 << 30, &group);
    let backing_store = disk(&dir.join("there"), 1 << 30, &group);
    let stores = {
        let backing_store = Arc::clone(&backing_store);
        move |instance: &InstanceName| BackingStore {
            cas: backing_store.cas(instance),
            results: backing_store.action_cache(instance),
        }
    };
    // One large upload at a time, so that entries are pending when the process is killed.
    let settings = WriteBackSettings { concurrency: 1, ..settings() };
    Node { tiers: tiers(&local, stores, Some(settings), &group).await, backing_store, group }
}

/// The child process that the next test kills. Prints each digest once it is acknowledged.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "run by acknowledged_writes_survive_kill_9"]
async fn child_that_is_killed() {
    let dir = std::env::var_os(CHILD_DIR).unwrap();
    let node = node(Path::new(&dir)).await;
    let instance = InstanceName::default();
    let cas = node.tiers.cas(&instance);
    let results = node.tiers.action_cache(&instance);
    loop {
        let puts = (0..8).map(|at| {
            let bytes = conformance::data([10, 3000, 70_000, 2 << 20][at % 4]);
            let digest = Digest::of(Function::Sha256, &bytes);
            let cas = Arc::clone(&cas);
            async move {
                cas.put(digest, bytes.into()).await.unwrap();
                digest
            }
        });
        for digest in futures::future::join_all(puts).await {
            results.put(digest, result_of(digest, 0)).await.unwrap();
            let mut out = std::io::stdout().lock();
            writeln!(out, "stored {} {}", digest.hex(), digest.size_bytes()).unwrap();
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn acknowledged_writes_survive_kill_9() {
    let dir = TempDir::new().unwrap();
    let mut acknowledged = Vec::new();
    let mut pending_at_kills = 0;
    for round in 0..5 {
        let child = "tests::write_back::child_that_is_killed";
        acknowledged.extend(conformance::killed::after(
            // The child is killed after this many acknowledged writes. The number differs by round,
            // so that the kill hits different points in its batches of 8.
            10 + 13 * round,
            child,
            CHILD_DIR,
            dir.path(),
        ));
        let node = node(dir.path()).await;
        let waiting = node.tiers.pending_counts();
        pending_at_kills += waiting.blobs + waiting.results;
        let instance = InstanceName::default();
        let cas = node.tiers.cas(&instance);
        let results = node.tiers.action_cache(&instance);
        assert!(cas.find_missing(&acknowledged).await.unwrap().is_empty());
        for digest in &acknowledged {
            assert!(results.get(*digest).await.unwrap().is_some());
        }
        until_written(&node.tiers).await;
        assert_eq!(node.tiers.pending_counts().dropped, 0);
        let cas = node.backing_store.cas(&instance);
        let results = node.backing_store.action_cache(&instance);
        assert!(cas.find_missing(&acknowledged).await.unwrap().is_empty());
        for digest in &acknowledged {
            assert_eq!(
                Digest::of(Function::Sha256, &cas.get_bytes(*digest, u64::MAX).await.unwrap()),
                *digest
            );
            assert!(results.get(*digest).await.unwrap().is_some());
        }
        assert_eq!(node.group.shut_down(Duration::from_secs(60)).await, 0);
    }
    assert!(acknowledged.len() > 100, "{} acknowledged", acknowledged.len());
    assert!(pending_at_kills > 0, "it was never killed while anything waited");
}
