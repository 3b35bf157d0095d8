//! Writes that never reach the device. The node's tests repeat this on a real failing block device.
//!
//! A blob is *unconfirmed* until a `syncfs` has shown that it reached the device (`write_out.rs`).
//! If the sync fails, the blob becomes *suspect* and is hashed before its next use.

use std::assert_matches;

use rustix::io::Errno;

use super::*;

/// A store that reads even small blobs from their files.
fn open(dir: &TempDir) -> Store {
    let settings = DiskSettings::new(dir.path(), 1 << 30);
    Store::open_with(DiskSettings { memory_bytes: 0, scrub_bytes_per_second: 0, ..settings })
}

/// The same without background tasks, so that nothing is confirmed unless the test syncs.
fn open_without_tasks(dir: &TempDir) -> Store {
    let settings = DiskSettings { memory_bytes: 0, ..DiskSettings::new(dir.path(), 1 << 30) };
    Store { disk: Disk::open_without_tasks(settings).unwrap().0, group: TaskGroup::new("still") }
}

/// Stores a blob and changes its bytes, as if the device had lost the write.
async fn put_and_lose(store: &Store, len: usize) -> Digest {
    let digest = store.put(len).await;
    corrupt_keeping_metadata(&store.path(FileKind::Blob, digest));
    digest
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lost_write_is_neither_served_nor_linked_before_the_next_sync() {
    let dir = TempDir::new().unwrap();
    let store = open_without_tasks(&dir);
    let files = store.disk.local_files(&InstanceName::default());
    for len in LENS {
        let digest = put_and_lose(&store, len).await;
        assert!(!store.is_readable(digest).await && !store.is_present(digest).await);
        for executable in [false, true] {
            let digest = put_and_lose(&store, len).await;
            let pinned = files.pin(digest, executable).await;
            assert_matches!(pinned, Err(Error::Missing(_)), "{len}: {pinned:?}");
            assert!(!store.is_present(digest).await);
        }
    }
}

#[tokio::test]
async fn failed_sync_makes_recent_blobs_and_external_entries_suspect() {
    let dir = TempDir::new().unwrap();
    let store = open_without_tasks(&dir);
    let entries = store.disk.external_entries();
    let good = store.put(70_000).await;
    let lost = put_and_lose(&store, 70_000).await;
    assert_eq!(entries.incident_count(), 0);
    store.disk.write_out_failed(&Errno::IO.into());
    assert!(entries.incident_count() > 0);
    assert_eq!(store.disk.health().name(), "failing");
    assert_eq!(store.cas().find_missing(&[good, lost]).await.unwrap(), [lost]);
    tokio::time::pause();
    // The disk counts as failing for 30 seconds after an error.
    tokio::time::advance(Duration::from_secs(31)).await;
    assert_eq!(store.disk.health(), DiskHealth::Healthy);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_upload_that_lost_bytes_before_its_end_is_refused() {
    let dir = TempDir::new().unwrap();
    let store = open_without_tasks(&dir);
    let bytes = Bytes::from(vec![7; 100_000]);
    let digest = Digest::of(Function::Sha256, &bytes);
    let growing = store.begin_growing_blob(&InstanceName::default(), digest).await.unwrap();
    let growing = growing.append(vec![bytes]).await.unwrap();
    let entries = |folder| fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path());
    corrupt_keeping_metadata(&entries(store.disk.layout.tmp()).flat_map(entries).next().unwrap());
    assert!(growing.reader().read(0..10).await.is_err());
    store.disk.write_out_failed(&Errno::IO.into());
    assert_matches!(growing.finish().await, Err(Error::Unavailable { .. }));
    assert!(!store.is_present(digest).await);
}

#[tokio::test(flavor = "multi_thread")]
async fn unconfirmed_blobs_stay_suspect_over_restarts() {
    for has_sync_failed in [false, true] {
        let dir = TempDir::new().unwrap();
        let store = open_without_tasks(&dir);
        let good = store.put(70_000).await;
        let lost = put_and_lose(&store, 70_000).await;
        if has_sync_failed {
            store.disk.write_out_failed(&Errno::IO.into());
            assert!(store.disk.close().await.is_err());
            assert!(fs::read_to_string(dir.path().join("STATE")).unwrap().contains("clean false"));
        }
        store.kill().await;
        // A clean stop before the files were checked does not vouch for them.
        open(&dir).close().await;
        let store = open(&dir);
        store.until_index_complete().await;
        assert_eq!(store.cas().find_missing(&[good, lost]).await.unwrap(), [lost]);
    }
}
