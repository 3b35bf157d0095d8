//! The state of the store after clean stops and crashes.
//!
//! The *snapshot* is the file in which the store saves its index of entries and their LRU order. At
//! startup the store loads it, and a *scan* of the folder then finds the files that it lacks.

use std::assert_matches;
use std::io::Write as _;

use super::*;

#[tokio::test(flavor = "multi_thread")]
async fn everything_is_there_again_after_a_clean_stop() {
    let dir = TempDir::new().unwrap();
    let store = Store::open(dir.path(), 1 << 30);
    let mut digests = Vec::new();
    for len in LENS {
        digests.push(store.put(len).await);
    }
    let action = digests[0];
    let other = "some/instance".parse().unwrap();
    store.disk.action_cache(&other).put(action, ActionResult::default()).await.unwrap();
    let before = store.disk.stats();
    store.close().await;

    let store = Store::open(dir.path(), 1 << 30);
    assert_eq!(store.disk.stats().taken_bytes, before.taken_bytes, "it counts from the start");
    store.until_index_complete().await;
    let after = store.disk.stats();
    assert_eq!(
        (after.taken_bytes, after.blobs, after.results),
        (before.taken_bytes, before.blobs, 1)
    );
    for digest in digests {
        assert!(store.is_present(digest).await);
        assert!(store.is_readable(digest).await);
    }
    assert!(store.disk.action_cache(&other).get(action).await.unwrap().is_some());
    assert!(store.results().get(action).await.unwrap().is_none());
}

#[tokio::test(flavor = "multi_thread")]
async fn closed_store_refuses_writes() {
    let dir = TempDir::new().unwrap();
    let store = Store::open(dir.path(), 1 << 30);
    store.disk.close().await.unwrap();
    let put = store.cas().put(Digest::of(Function::Sha256, b"x"), b"x".to_vec().into()).await;
    assert_matches!(put, Err(Error::Unavailable { .. }));
}

/// The scan shares the test's runtime, so that the answers come before the scan ends.
#[tokio::test]
async fn serves_before_the_scan_ends_without_a_snapshot() {
    let dir = TempDir::new().unwrap();
    let store = Store::open(dir.path(), 1 << 30);
    let stored: Vec<Digest> =
        vec![store.put(100).await, store.put(2 << 20).await, store.put(7).await];
    store.results().put(stored[0], ActionResult::default()).await.unwrap();
    store.kill().await;

    let store = Store::open(dir.path(), 1 << 30);
    assert_eq!(store.disk.stats().blobs, 0);
    let absent = Digest::of(Function::Sha256, b"absent");
    let queried = [stored[0], absent, stored[1]];
    assert_eq!(store.cas().find_missing(&queried).await.unwrap(), [absent]);
    assert!(store.is_readable(stored[2]).await);
    assert!(!store.is_readable(absent).await);
    assert!(store.results().get(stored[0]).await.unwrap().is_some());
    store.until_index_complete().await;
    let stats = store.disk.stats();
    assert_eq!((stats.blobs, stats.results, stats.damaged), (3, 1, 0));
}

#[tokio::test(flavor = "multi_thread")]
async fn serves_and_keeps_its_limit_before_the_snapshot_is_loaded() {
    let (dir, settings) = (TempDir::new().unwrap(), |dir: &Path| DiskSettings::new(dir, 1 << 20));
    let store = Store::open_with(settings(dir.path()));
    let old = store.put(100 << 10).await;
    let new = store.put(400 << 10).await;
    store.results().put(old, ActionResult::default()).await.unwrap();
    // Otherwise the snapshot would be recorded as incomplete.
    store.until_index_complete().await;
    store.close().await;

    let (disk, last) = Disk::open_without_tasks(settings(dir.path())).unwrap();
    let store = Store { disk, group: TaskGroup::new("still") };
    let at_start = store.disk.stats();
    assert_eq!((at_start.blobs, at_start.is_complete), (0, false));
    // The snapshot's total: one block for the result, and the blobs of 100 and 400 KiB.
    assert_eq!(at_start.taken_bytes, index::size_on_disk(1) + (500 << 10));
    assert!(store.is_readable(old).await);
    assert!(store.results().get(old).await.unwrap().is_some());
    assert!(!store.is_present(Digest::of(Function::Sha256, b"absent")).await);
    // This write needs an eviction, which waits for the snapshot.
    let cas = store.cas();
    let bytes = conformance::data(600 << 10);
    let more = Digest::of(Function::Sha256, &bytes);
    let mut put = std::pin::pin!(cas.put(more, bytes.into()));
    assert!(futures::poll!(put.as_mut()).is_pending());
    let small = store.put(100).await;
    assert!(futures::poll!(put.as_mut()).is_pending());
    assert!(store.disk.stats().taken_bytes <= 1 << 20);

    let stop = store.group.stop();
    assert!(store.disk.load(last.snapshot, last.was_clean, &stop).await);
    assert!(store.disk.is_index_complete());
    put.await.unwrap();
    assert!(store.disk.stats().taken_bytes <= 1 << 20);
    for digest in [old, more, small] {
        assert!(store.is_present(digest).await);
    }
    assert!(!store.is_present(new).await, "used before all others");
    store.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn stop_during_loading_preserves_the_snapshot() {
    let dir = TempDir::new().unwrap();
    let store = Store::open(dir.path(), 1 << 30);
    let before = store.put(100).await;
    store.close().await;
    let snapshot = fs::read(dir.path().join("snapshot")).unwrap();

    let (disk, last) = Disk::open_without_tasks(DiskSettings::new(dir.path(), 1 << 30)).unwrap();
    let store = Store { disk, group: TaskGroup::new("still") };
    let since = store.put(100_000).await;
    store.group.shut_down(Duration::ZERO).await;
    assert!(!store.disk.load(last.snapshot, last.was_clean, &store.group.stop()).await);
    assert!(store.disk.wait_for_snapshot_load().await.is_err(), "nobody waits for ever");
    store.close().await;
    assert_eq!(fs::read(dir.path().join("snapshot")).unwrap(), snapshot);

    let store = Store::open(dir.path(), 1 << 30);
    store.until_index_complete().await;
    assert_eq!(store.disk.stats().blobs, 2);
    assert!(store.is_readable(before).await && store.is_readable(since).await);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_damaged_snapshot_is_ignored() {
    for damage in ["flip", "cut", "empty"] {
        let dir = TempDir::new().unwrap();
        let store = Store::open(dir.path(), 1 << 30);
        let digest = store.put(100).await;
        store.close().await;
        let path = dir.path().join("snapshot");
        let mut bytes = fs::read(&path).unwrap();
        let middle = bytes.len() / 2;
        match damage {
            "flip" => bytes[middle] ^= 1,
            "cut" => bytes.truncate(middle),
            _ => bytes.clear(),
        }
        fs::write(&path, bytes).unwrap();
        let store = Store::open(dir.path(), 1 << 30);
        assert!(store.is_present(digest).await, "{damage}");
        store.until_index_complete().await;
        assert_eq!(store.disk.stats().blobs, 1, "{damage}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn snapshot_entries_without_files_are_removed() {
    let dir = TempDir::new().unwrap();
    let store = Store::open(dir.path(), 1 << 30);
    let gone = store.put(100).await;
    let never_requested = store.put(100).await;
    let stored = store.put(100).await;
    for digest in [gone, never_requested] {
        fs::remove_file(store.path(FileKind::Blob, digest)).unwrap();
    }
    store.close().await;
    let store = Store::open(dir.path(), 1 << 30);
    assert!(!store.is_present(gone).await);
    assert!(store.is_present(stored).await);
    // The scan removes the entry that was never requested.
    let left = || (store.disk.stats().blobs, store.disk.stats().taken_bytes);
    until(|| left() == (1, index::size_on_disk(100))).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn files_are_hashed_before_use_after_a_machine_crash() {
    let dir = TempDir::new().unwrap();
    let store = Store::open(dir.path(), 1 << 30);
    let good = store.put(2 << 20).await;
    let bad = store.put(2 << 20).await;
    let queried = store.put(70_000).await;
    let action = Digest::of(Function::Sha256, b"action");
    store.results().put(action, ActionResult::default()).await.unwrap();
    store.disk.write_snapshot().unwrap();
    for digest in [bad, queried] {
        corrupt_keeping_metadata(&store.path(FileKind::Blob, digest));
    }
    store.kill().await;
    pretend_another_boot(dir.path());

    // A second kill must not make unhashed files count as checked.
    Store::open(dir.path(), 1 << 30).kill().await;
    let store = Store::open(dir.path(), 1 << 30);
    assert_eq!(store.cas().find_missing(&[good, bad]).await.unwrap(), [bad]);
    assert!(!store.is_readable(queried).await);
    assert!(store.is_readable(good).await);
    assert!(store.results().get(action).await.unwrap().is_some());
    assert_eq!(store.disk.stats().damaged, 2);
    let mtime = store.disk.seal_mtime;
    store.kill().await;

    let store = Store::open(dir.path(), 1 << 30);
    assert_eq!(store.disk.seal_mtime, mtime, "the same boot needs no second check");
    let metadata = fs::metadata(store.path(FileKind::Blob, good)).unwrap();
    assert!(file::is_sealed(&metadata, 2 << 20, mtime));
    store.close().await;
    pretend_another_boot(dir.path());
    assert_eq!(
        Store::open(dir.path(), 1 << 30).disk.seal_mtime,
        mtime,
        "nor does another one after a clean stop"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn inputs_keep_their_time_and_are_hashed_after_each_machine_crash() {
    let dir = TempDir::new().unwrap();
    let mut store = Store::open(dir.path(), 1 << 30);
    let good = store.put(2 << 20).await;
    for _ in 0..3 {
        let bad = store.put(2 << 20).await;
        for digest in [good, bad] {
            let link = store.disk.scratch().join(digest.hex().as_str());
            let files = store.disk.local_files(&InstanceName::default());
            files.pin(digest, /* executable */ false).await.unwrap().place_at(&link).unwrap();
            assert!(store.is_readable(digest).await);
            assert_eq!(link.metadata().unwrap().modified().unwrap(), input_mtime());
        }
        corrupt_keeping_metadata(&store.path(FileKind::Blob, bad));
        store.kill().await;
        pretend_another_boot(dir.path());
        store = Store::open(dir.path(), 1 << 30);
        assert_eq!(store.cas().find_missing(&[good, bad]).await.unwrap(), [bad]);
    }
}

/// The variable that passes the folder to the child process.
const CHILD_DIR: &str = "BBB_STORAGE_CRASH_TEST_DIR";

/// The child process that the next test kills. Prints each digest once it is acknowledged.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "run by what_was_acknowledged_survives_kill_9"]
async fn child_that_is_killed() {
    let dir = std::env::var_os(CHILD_DIR).unwrap();
    let store = Store::open(Path::new(&dir), 1 << 30);
    loop {
        let puts = (0..8).map(|at| store.put([10, 3000, 70_000, 3 << 20][at % 4]));
        for digest in futures::future::join_all(puts).await {
            store.results().put(digest, ActionResult::default()).await.unwrap();
            let mut out = io::stdout().lock();
            writeln!(out, "stored {} {}", digest.hex(), digest.size_bytes()).unwrap();
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn what_was_acknowledged_survives_kill_9() {
    let dir = TempDir::new().unwrap();
    let mut acknowledged = Vec::new();
    let rounds = bbb_testing::short_or_long(3, 6);
    for round in 0..rounds {
        let child = "tests::crash::child_that_is_killed";
        acknowledged.extend(conformance::killed::after(
            // The child is killed after this many acknowledged writes. The number differs by round,
            // so that the kill hits different points in its batches of 8.
            10 + 13 * round,
            child,
            CHILD_DIR,
            dir.path(),
        ));
        let store = Store::open(dir.path(), 1 << 30);
        assert!(store.cas().find_missing(&acknowledged).await.unwrap().is_empty());
        for digest in &acknowledged {
            assert!(store.is_readable(*digest).await);
            assert!(store.results().get(*digest).await.unwrap().is_some());
        }
        assert_eq!(store.disk.stats().damaged, 0);
        store.kill().await;
    }
    assert!(acknowledged.len() > 20 * rounds, "{} acknowledged", acknowledged.len());
}
