//! External entries and their eviction together with blobs.
//!
//! An *external entry* stands for files that another component keeps in the store's folder, such as
//! a staged tree. It counts against the limit, and a callback removes it at eviction.

use std::assert_matches;
use std::sync::atomic::AtomicU32;

use super::*;
use crate::ExternalEntry;

const KIB: u64 = 1 << 10;

impl Store {
    /// Adds an external entry. Returns it with a count of the calls of its removal callback.
    async fn add_external(&self, bytes: u64) -> (ExternalEntry, Arc<AtomicU32>) {
        let evicted = Arc::new(AtomicU32::default());
        let on_evict = {
            let evicted = Arc::clone(&evicted);
            move || {
                evicted.fetch_add(1, Ordering::Relaxed);
            }
        };
        (self.disk.external_entries().add(bytes, Box::new(on_evict)).await.unwrap(), evicted)
    }
}

fn count(evicted: &AtomicU32) -> u32 {
    evicted.load(Ordering::Relaxed)
}

#[tokio::test(flavor = "multi_thread")]
async fn external_entries_and_blobs_share_one_lru_order() {
    let dir = TempDir::new().unwrap();
    let store = Store::open_to_be_filled(dir.path(), 1000 * KIB);
    store.until_index_complete().await;
    let oldest = store.put(100 * KIB as usize).await;
    let (old, old_evicted) = store.add_external(100 * KIB).await;
    let blob = store.put(100 * KIB as usize).await;
    let (used, used_evicted) = store.add_external(100 * KIB).await;
    let newest = store.put(100 * KIB as usize).await;
    drop(used.pin());
    // 500 KiB are stored, so this evicts the two least recently used entries of 100 KiB.
    let _reservation = store.disk.reserve(700 * KIB).await.unwrap();
    assert!(!store.is_present(oldest).await && count(&old_evicted) == 1);
    assert!(
        store.is_present(blob).await && store.is_present(newest).await && count(&used_evicted) == 0
    );
    assert!(old.pin().is_none(), "it was evicted");
    let stats = store.disk.stats();
    assert_eq!((stats.externals, stats.external_bytes), (1, 100 * KIB));
    assert_eq!(stats.taken_bytes, 1000 * KIB);
    // Both blobs have been used since.
    let _more = store.disk.reserve(100 * KIB).await.unwrap();
    assert_eq!(count(&used_evicted), 1);
    drop((old, used));
    let stats = store.disk.stats();
    assert_eq!((stats.taken_bytes, stats.externals), (1000 * KIB, 0), "it was given back once");
}

#[tokio::test(flavor = "multi_thread")]
async fn external_entry_is_charged_in_blocks_and_released_on_drop() {
    let dir = TempDir::new().unwrap();
    let store = Store::open_to_be_filled(dir.path(), 1000 * KIB);
    let (nothing, _) = store.add_external(0).await;
    let (small, evicted) = store.add_external(5000).await;
    // Blocks have 4 KiB: one for the empty entry, two for 5000 bytes.
    assert_eq!(store.disk.stats().taken_bytes, 12 * KIB);
    let entry_pin = small.pin().unwrap();
    drop(small);
    drop(nothing);
    assert_eq!(store.disk.stats().taken_bytes, 8 * KIB, "someone keeps it");
    assert_matches!(store.disk.reserve(1000 * KIB).await, Err(Error::Full { .. }));
    drop(entry_pin);
    assert_eq!((store.disk.stats().taken_bytes, count(&evicted)), (0, 0));
}

#[tokio::test(flavor = "multi_thread")]
async fn returns_full_rather_than_evicting_a_pinned_external_entry() {
    let dir = TempDir::new().unwrap();
    let store = Store::open_to_be_filled(dir.path(), 1000 * KIB);
    let (external_entry, evicted) = store.add_external(600 * KIB).await;
    let entry_pin = [external_entry.pin().unwrap(), external_entry.pin().unwrap()];
    for _ in 0..10 {
        store.put(300 * KIB as usize).await;
    }
    let full = store.disk.external_entries().add(500 * KIB, Box::new(|| {})).await;
    assert_matches!(full, Err(Error::Full { .. }));
    let too_large = store.disk.external_entries().add(1001 * KIB, Box::new(|| {})).await;
    assert_matches!(too_large, Err(Error::Full { .. }));
    let [first, last] = entry_pin;
    drop(first);
    let full = store.disk.external_entries().add(500 * KIB, Box::new(|| {})).await;
    assert!(matches!(full, Err(Error::Full { .. })) && count(&evicted) == 0, "{full:?}");
    drop(last);
    let (_other, _) = store.add_external(500 * KIB).await;
    assert_eq!(count(&evicted), 1);
}

/// The entry pins blobs, as a staged tree does. After its eviction they become evictable at their
/// old LRU positions.
#[tokio::test(flavor = "multi_thread")]
async fn blobs_pinned_by_an_external_entry_keep_their_lru_position() {
    let dir = TempDir::new().unwrap();
    let store = Store::open_to_be_filled(dir.path(), 1000 * KIB);
    store.until_index_complete().await;
    let files = store.disk.local_files(&InstanceName::default());
    let mut pinned = Vec::new();
    let mut pins: Vec<Arc<dyn bbb_store::PinnedBlob>> = Vec::new();
    for _ in 0..4 {
        let digest = store.put(100 * KIB as usize).await;
        pins.push(files.pin(digest, /* executable */ false).await.unwrap());
        pinned.push(digest);
    }
    let gone = Arc::new(Mutex::new(Some(pins)));
    let on_evict = Arc::clone(&gone);
    let external_entries = store.disk.external_entries();
    let on_evict = Box::new(move || drop(on_evict.lock().unwrap().take()));
    let external_entry = external_entries.add(4 * KIB, on_evict).await.unwrap();
    let newer = store.put(100 * KIB as usize).await;
    let entry_pin = external_entry.pin().unwrap();
    let reserved = store.disk.reserve(500 * KIB).await.unwrap();
    assert!(!store.is_present(newer).await, "all that is older is in use");
    assert!(store.disk.reserve(100 * KIB).await.is_err());
    for digest in &pinned {
        assert!(store.path(FileKind::Blob, *digest).exists());
    }
    drop((entry_pin, reserved));
    let newest = store.put(100 * KIB as usize).await;
    // 504 KiB are stored, so 204 must go: the external entry, which unpins the four blobs, and then
    // the two oldest of those.
    let _reserved = store.disk.reserve(700 * KIB).await.unwrap();
    assert!(gone.lock().unwrap().is_none());
    let left: Vec<bool> =
        pinned.iter().map(|digest| store.path(FileKind::Blob, *digest).exists()).collect();
    assert_eq!(left, [false, false, true, true]);
    assert!(store.is_present(newest).await);
}

#[tokio::test(flavor = "multi_thread")]
async fn removal_callback_may_panic_or_use_the_store() {
    let dir = TempDir::new().unwrap();
    let store = Store::open_to_be_filled(dir.path(), 1000 * KIB);
    let external_entries = store.disk.external_entries();
    let panics = Box::new(|| panic!("the eviction callback panics"));
    let _panics = external_entries.add(400 * KIB, panics).await.unwrap();
    let (other, evicted) = store.add_external(100 * KIB).await;
    // This callback locks the index, both directly and by dropping an `ExternalEntry`.
    let disk = Arc::clone(&store.disk);
    let _uses = external_entries
        .add(400 * KIB, Box::new(move || drop((disk.stats(), other))))
        .await
        .unwrap();
    let reserved = store.disk.reserve(1000 * KIB).await.unwrap();
    assert_eq!(store.disk.stats().taken_bytes, 1000 * KIB);
    assert_eq!(count(&evicted), 1);
    drop(reserved);
    store.put(900 * KIB as usize).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn dropping_an_external_entry_releases_its_pins() {
    let dir = TempDir::new().unwrap();
    let store = Store::open_to_be_filled(dir.path(), 1000 * KIB);
    let digest = store.put(100 * KIB as usize).await;
    let pin = store
        .disk
        .local_files(&InstanceName::default())
        .pin(digest, /* executable */ false)
        .await
        .unwrap();
    let external_entry =
        store.disk.external_entries().add(1, Box::new(move || drop(pin))).await.unwrap();
    let entry_pin = external_entry.pin().unwrap();
    drop(external_entry);
    drop(entry_pin);
    store.disk.reserve(1000 * KIB).await.unwrap();
    assert!(!store.is_present(digest).await, "its pin is gone");
}

#[tokio::test(flavor = "multi_thread")]
async fn accounting_is_exact_with_concurrent_external_entries_and_writers() {
    let dir = TempDir::new().unwrap();
    let store = Arc::new(Store::open(dir.path(), 2000 * KIB));
    let there = Arc::new(AtomicU64::default());
    let gone = Arc::new(AtomicU64::default());
    let externals = (0..8u64).map(|number| {
        let store = Arc::clone(&store);
        let there = Arc::clone(&there);
        let gone = Arc::clone(&gone);
        async move {
            let mut before = None;
            for round in 0..40 {
                let gone = Arc::clone(&gone);
                let on_evict = move || {
                    gone.fetch_add(1, Ordering::Relaxed);
                };
                let taken = store.disk.external_entries().add(64 * KIB, Box::new(on_evict)).await;
                let external_entry = taken.unwrap();
                there.fetch_add(1, Ordering::Relaxed);
                let entry_pin = external_entry.pin();
                store.put(((number + round) % 10 * 10 * KIB) as usize + 1).await;
                drop(entry_pin);
                drop(external_entry.pin());
                // Some entries are dropped by their owner, and others stay until they are evicted.
                if round % 2 == 0 {
                    before = Some(external_entry);
                } else {
                    std::mem::forget(external_entry);
                }
                assert!(store.disk.stats().taken_bytes <= 2000 * KIB);
            }
            drop(before);
        }
    });
    futures::future::join_all(externals).await;
    until(|| {
        let stats = store.disk.stats();
        // At most 31 entries of 64 KiB fit in 2000 KiB.
        stats.external_bytes == stats.externals * 64 * KIB && stats.externals <= 31
    })
    .await;
    assert!(gone.load(Ordering::Relaxed) > 0);
    drop(store.disk.reserve(2000 * KIB).await.unwrap());
    let stats = store.disk.stats();
    assert_eq!((stats.externals, stats.external_bytes, stats.taken_bytes), (0, 0, 0));
}

/// Staging holds one pin per file of a tree. The size includes the two counts of its `Arc`.
#[test]
fn a_pinned_file_takes_little_memory() {
    let bytes = crate::links::LINKABLE_BYTES + 2 * size_of::<usize>();
    assert!(bytes <= 32, "{bytes} bytes");
}

#[tokio::test(flavor = "multi_thread")]
async fn reservation_grows_and_shrinks() {
    let dir = TempDir::new().unwrap();
    let store = Store::open_to_be_filled(dir.path(), 1000 * KIB);
    let external_entries = store.disk.external_entries();
    assert_eq!(external_entries.limit_bytes(), 1000 * KIB);
    let blob = store.put(300 * KIB as usize).await;
    let mut reservation = external_entries.reserve(600 * KIB).await.unwrap();
    reservation.absorb(external_entries.reserve(100 * KIB).await.unwrap());
    assert_eq!((reservation.bytes(), store.disk.stats().taken_bytes), (700 * KIB, 1000 * KIB));
    assert!(store.is_present(blob).await);
    reservation.release(200 * KIB);
    assert_eq!((reservation.bytes(), store.disk.stats().taken_bytes), (500 * KIB, 800 * KIB));
    reservation.absorb(external_entries.reserve(500 * KIB).await.unwrap());
    assert!(!store.is_present(blob).await, "it has made room");
    assert_matches!(external_entries.reserve(1).await, Err(Error::Full { .. }));
    reservation.release(u64::MAX);
    assert_eq!((reservation.bytes(), store.disk.stats().taken_bytes), (0, 0));
    drop(reservation);
    assert_eq!(store.disk.stats().taken_bytes, 0);
}

/// A second caller must wait for the space being freed, even if the first caller was cancelled.
#[tokio::test(flavor = "multi_thread")]
async fn reservation_waits_for_the_eviction_of_a_cancelled_caller() {
    let dir = TempDir::new().unwrap();
    let store = Store::open_to_be_filled(dir.path(), 1000 * KIB);
    store.until_index_complete().await;
    let (eviction_started, mut eviction_starts) = tokio::sync::mpsc::unbounded_channel();
    let (release, released) = std::sync::mpsc::channel();
    let on_evict = move || {
        eviction_started.send(()).unwrap();
        released.recv().unwrap();
    };
    let _external_entry =
        store.disk.external_entries().add(800 * KIB, Box::new(on_evict)).await.unwrap();
    tokio::select! {
        outcome = store.disk.reserve(500 * KIB) => panic!("{outcome:?}"),
        evicted = eviction_starts.recv() => evicted.unwrap(),
    }
    let mut other = std::pin::pin!(store.disk.reserve(500 * KIB));
    let early = tokio::time::timeout(Duration::from_millis(50), other.as_mut()).await;
    assert!(early.is_err(), "{early:?}");
    release.send(()).unwrap();
    assert_eq!(other.await.unwrap().bytes(), 500 * KIB);
}
