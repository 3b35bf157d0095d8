//! Eviction order, pins and space accounting.

use std::assert_matches;

use proptest::prelude::*;

use super::*;

const KIB: u64 = 1 << 10;

#[tokio::test(flavor = "multi_thread")]
async fn evicts_the_least_recently_used_first() {
    let dir = TempDir::new().unwrap();
    let store = Store::open(dir.path(), 1000 * KIB);
    let mut digests = Vec::new();
    for _ in 0..9 {
        digests.push(store.put(100 * KIB as usize).await);
    }
    // Both existence checks and reads count as uses.
    assert!(store.is_present(digests[0]).await);
    assert!(store.is_readable(digests[1]).await);
    for _ in 0..5 {
        store.put(100 * KIB as usize).await;
    }
    for digest in &digests[..2] {
        assert!(store.is_present(*digest).await);
    }
    // 14 blobs were stored and at most 10 fit, so at least the 4 least recently used are gone.
    for digest in &digests[2..6] {
        assert!(!store.is_present(*digest).await);
        assert!(!store.path(FileKind::Blob, *digest).exists());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn lru_order_survives_a_restart() {
    let dir = TempDir::new().unwrap();
    let store = Store::open(dir.path(), 1000 * KIB);
    let old = store.put(400 * KIB as usize).await;
    let new = store.put(400 * KIB as usize).await;
    assert!(store.is_present(old).await);
    store.close().await;
    let store = Store::open(dir.path(), 1000 * KIB);
    store.put(400 * KIB as usize).await;
    assert!(store.is_present(old).await, "used last before the restart");
    assert!(!store.is_present(new).await);
}

#[tokio::test(flavor = "multi_thread")]
async fn scrubbing_does_not_change_the_lru_order() {
    let dir = TempDir::new().unwrap();
    let store = Store::open(dir.path(), 1000 * KIB);
    let old = store.put(400 * KIB as usize).await;
    let new = store.put(400 * KIB as usize).await;
    store.disk.write_snapshot().unwrap();
    store.kill().await;
    pretend_another_boot(dir.path());
    let store = Store::open(dir.path(), 1000 * KIB);
    store.until_index_complete().await;
    assert!(store.is_readable(new).await);
    for unverified_only in [true, false] {
        let slots = store.disk.index().slots();
        for slot in 0..slots {
            store.disk.scrub_slot(slot, unverified_only).await.unwrap();
        }
    }
    store.put(400 * KIB as usize).await;
    assert!(store.is_present(new).await && !store.is_present(old).await);
}

#[tokio::test(flavor = "multi_thread")]
async fn returns_full_rather_than_evicting_pinned_blobs() {
    let dir = TempDir::new().unwrap();
    let store = Store::open(dir.path(), 1000 * KIB);
    let in_use = store.put(300 * KIB as usize).await;
    let blob = store.cas().get(in_use, ReadOptions::ALL).await.unwrap();
    let reservation = store.disk.reserve(300 * KIB).await.unwrap();
    for _ in 0..10 {
        store.put(300 * KIB as usize).await;
        assert!(store.disk.stats().taken_bytes <= 1000 * KIB);
    }
    assert!(store.path(FileKind::Blob, in_use).exists());
    // The open blob and the reservation hold 600 of the 1000 KiB, so 500 KiB cannot fit.
    let bytes = conformance::data(500 * KIB as usize);
    let digest = Digest::of(Function::Sha256, &bytes);
    let put = store.cas().put(digest, bytes.clone().into()).await;
    assert_matches!(put, Err(Error::Full { .. }));
    assert_matches!(store.disk.reserve(2000 * KIB).await, Err(Error::Full { .. }));
    drop(reservation);
    store.cas().put(digest, bytes.into()).await.unwrap();
    assert_eq!(conformance::read_all(blob).await.unwrap().len() as u64, 300 * KIB);
    store.put(900 * KIB as usize).await;
    assert!(!store.is_present(in_use).await, "nothing holds it any more");
}

#[tokio::test(flavor = "multi_thread")]
async fn upload_reserves_no_space_before_its_bytes_arrive() {
    let dir = TempDir::new().unwrap();
    let store = Store::open(dir.path(), 10_000 * KIB);
    let there = store.put(5000 * KIB as usize).await;
    let digest = Digest::from_raw(Function::Sha256, &[1; 32], 9_000 * KIB).unwrap();
    let stream = futures::stream::pending();
    let content = bbb_store::SourceContent::Stream(Box::pin(stream));
    let source = bbb_store::Source { encoding: bbb_store::Encoding::Identity, content };
    let cas = store.cas();
    let put = cas.put(digest, source);
    assert!(tokio::time::timeout(Duration::from_millis(50), put).await.is_err());
    assert!(store.is_present(there).await);
    assert_eq!(store.disk.stats().taken_bytes, 5000 * KIB);
    let digest = Digest::from_raw(Function::Sha256, &[1; 32], 11_000 * KIB).unwrap();
    let put = store.cas().put(digest, Vec::new().into()).await;
    assert_matches!(put, Err(Error::Full { .. }), "larger than the whole store: {put:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn background_eviction_keeps_space_free() {
    let dir = TempDir::new().unwrap();
    let store = Store::open(dir.path(), 4000 * KIB);
    for _ in 0..100 {
        store.put(40 * KIB as usize).await;
    }
    // Background eviction starts when less than 1/40 of the limit, 100 KiB, is free.
    until(|| store.disk.stats().taken_bytes <= 3900 * KIB).await;
    assert!(store.disk.stats().taken_bytes >= 3600 * KIB, "no more than needed");
}

#[tokio::test(flavor = "multi_thread")]
async fn many_writers_at_the_limit_all_get_through() {
    let dir = TempDir::new().unwrap();
    let store = Arc::new(Store::open(dir.path(), 4000 * KIB));
    let writers = (0..16).map(|_| {
        let store = Arc::clone(&store);
        async move {
            for _ in 0..20 {
                let digest = store.put(100 * KIB as usize).await;
                store.is_readable(digest).await;
                assert!(store.disk.stats().taken_bytes <= 4000 * KIB);
            }
        }
    });
    futures::future::join_all(writers).await;
    let bytes_on_disk = || {
        file_sizes(&dir.path().join("cas"))
            .iter()
            .map(|size| index::size_on_disk(*size))
            .sum::<u64>()
    };
    until(|| store.disk.stats().taken_bytes == bytes_on_disk()).await;
    assert!(bytes_on_disk() <= 4000 * KIB && store.disk.stats().evictions > 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn blob_stored_again_during_its_eviction_survives() {
    let dir = TempDir::new().unwrap();
    let store = Store::open(dir.path(), 1000 * KIB);
    store.until_index_complete().await;
    let blob = |byte| {
        let bytes = vec![byte; 70_000];
        (Digest::of(Function::Sha256, &bytes), bytes)
    };
    let (stored_again, bytes) = blob(1);
    let (gone, other) = blob(2);
    for (digest, bytes) in [(stored_again, bytes.clone()), (gone, other)] {
        store.cas().put(digest, bytes.into()).await.unwrap();
    }
    let victims = store.disk.take_victims(0).unwrap();
    assert_eq!(victims.len(), 2);
    assert!(!store.is_present(stored_again).await);
    store.cas().put(stored_again, bytes.into()).await.unwrap();
    store.disk.remove_victims(victims);
    assert!(store.is_present(stored_again).await && store.is_readable(stored_again).await);
    assert!(!store.is_present(gone).await && !store.path(FileKind::Blob, gone).exists());
    assert_eq!(store.disk.stats().taken_bytes, index::size_on_disk(70_000));
}

#[tokio::test(flavor = "multi_thread")]
async fn the_scan_does_not_bring_back_a_blob_during_its_eviction() {
    let dir = TempDir::new().unwrap();
    let store = Store::open(dir.path(), 1000 * KIB);
    store.until_index_complete().await;
    let digest = store.put(70_000).await;
    let path = store.path(FileKind::Blob, digest);
    let bytes = fs::read(&path).unwrap();

    let victims = store.disk.take_victims(0).unwrap();
    assert!(store.disk.scan(0, &store.group.stop()).await.unwrap());
    store.disk.remove_victims(victims);
    assert!(!store.is_present(digest).await && !path.exists());
    assert_eq!(store.disk.stats().taken_bytes, 0);

    // Once the eviction is over, the scan counts a file at that path again.
    fs::create_dir_all(path.parent().unwrap()).unwrap();
    fs::write(&path, bytes).unwrap();
    assert!(store.disk.scan(0, &store.group.stop()).await.unwrap());
    assert_eq!(store.disk.stats().taken_bytes, index::size_on_disk(70_000));
}

/// The caller gives up on `None`, so space that others released meanwhile must yield an empty batch
/// instead.
#[tokio::test(flavor = "multi_thread")]
async fn take_victims_distinguishes_target_reached_from_all_pinned() {
    let dir = TempDir::new().unwrap();
    let store = Store::open(dir.path(), 1000 * KIB);
    store.until_index_complete().await;
    let reservation = store.disk.reserve(500 * KIB).await.unwrap();
    assert!(store.disk.take_victims(500 * KIB).is_some_and(|victims| victims.is_empty()));
    assert!(store.disk.take_victims(499 * KIB).is_none());
    drop(reservation);
    assert!(store.disk.take_victims(0).is_some_and(|victims| victims.is_empty()));
}

#[tokio::test(flavor = "multi_thread")]
async fn accounting_is_exact_after_concurrent_duplicate_puts() {
    let dir = TempDir::new().unwrap();
    let store = Store::open(dir.path(), 400 * KIB);
    let blobs: Vec<_> = (0..120u8)
        .map(|number| {
            let bytes = vec![number; 4096];
            (Digest::of(Function::Sha256, &bytes), bytes)
        })
        .collect();
    for round in 0..20 {
        let puts = (0..blobs.len() * 4).map(|at| {
            let (digest, bytes) = blobs[at * (round + 7) % blobs.len()].clone();
            let cas = store.cas();
            async move { cas.put(digest, bytes.into()).await.unwrap() }
        });
        futures::future::join_all(puts).await;
    }
    let bytes_on_disk = || {
        file_sizes(&dir.path().join("cas"))
            .iter()
            .map(|size| index::size_on_disk(*size))
            .sum::<u64>()
    };
    until(|| store.disk.stats().taken_bytes == bytes_on_disk()).await;
    assert!(bytes_on_disk() <= 400 * KIB && store.disk.stats().evictions > 100);
}

fn file_sizes(folder: &Path) -> Vec<u64> {
    let Ok(entries) = fs::read_dir(folder) else { return Vec::new() };
    entries
        .flat_map(|entry| {
            let entry = entry.unwrap();
            match entry.metadata() {
                Ok(metadata) if metadata.is_dir() => file_sizes(&entry.path()),
                Ok(metadata) => vec![metadata.len()],
                Err(_) => Vec::new(),
            }
        })
        .collect()
}

/// An operation on the blob with this number. `Put` also has a size in blocks of 4 KiB, and `Unpin`
/// releases the oldest pin.
#[derive(Clone, Debug)]
enum Op {
    Put(u8, u16),
    Read(u8),
    Find(u8),
    Pin(u8),
    Unpin,
}

fn ops() -> impl Strategy<Value = Vec<Op>> {
    let blob = 0..40u8;
    let op = prop_oneof![
        4 => (blob.clone(), 1..100u16).prop_map(|(blob, blocks)| Op::Put(blob, blocks)),
        2 => blob.clone().prop_map(Op::Read),
        2 => blob.clone().prop_map(Op::Find),
        1 => blob.prop_map(Op::Pin),
        1 => Just(Op::Unpin),
    ];
    prop::collection::vec(op, 1..120)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(24))]

    /// For any operations, the limit holds, pinned blobs stay, and eviction follows LRU order.
    #[test]
    fn limit_and_lru_order_hold_for_random_operations(ops in ops()) {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(run(ops));
    }
}

async fn run(ops: Vec<Op>) {
    let limit_bytes = 2000 * KIB;
    let dir = TempDir::new().unwrap();
    let store = Store::open(dir.path(), limit_bytes);
    store.until_index_complete().await;
    let blob = |number: u8, blocks: u16| {
        let bytes = vec![number; usize::from(blocks) * 4096];
        (Digest::of(Function::Sha256, &bytes), bytes)
    };
    let mut used: Vec<Digest> = Vec::new();
    let mut sizes = std::collections::HashMap::new();
    let mut pins = Vec::new();
    // A pinned blob can outlive newer ones, so the order is checked only until the first pin.
    let mut was_pinned = false;
    for op in ops {
        was_pinned |= matches!(op, Op::Pin(_));
        let touched = match op {
            Op::Put(number, blocks) => {
                let (digest, bytes) = blob(number, *sizes.entry(number).or_insert(blocks));
                store.cas().put(digest, bytes.into()).await.ok().map(|()| digest)
            }
            Op::Read(number) => match sizes.get(&number).map(|blocks| blob(number, *blocks).0) {
                Some(digest) => store.is_readable(digest).await.then_some(digest),
                None => None,
            },
            Op::Find(number) => match sizes.get(&number).map(|blocks| blob(number, *blocks).0) {
                Some(digest) => store.is_present(digest).await.then_some(digest),
                None => None,
            },
            Op::Pin(number) => match sizes.get(&number).map(|blocks| blob(number, *blocks).0) {
                Some(digest) => {
                    let pin = store
                        .disk
                        .local_files(&InstanceName::default())
                        .pin(digest, /* executable */ false)
                        .await;
                    pin.ok().map(|pin| {
                        pins.push((digest, pin));
                        digest
                    })
                }
                None => None,
            },
            Op::Unpin => {
                drop((!pins.is_empty()).then(|| pins.remove(0)));
                None
            }
        };
        if let Some(touched) = touched {
            used.retain(|digest| *digest != touched);
            used.push(touched);
        }
        assert!(store.disk.stats().taken_bytes <= limit_bytes);
        for (digest, _) in &pins {
            assert!(store.path(FileKind::Blob, *digest).exists(), "what is in use went");
        }
        // Check from newest to oldest, so that a concurrent eviction cannot appear out of order.
        let is_left: Vec<bool> =
            used.iter().rev().map(|digest| store.path(FileKind::Blob, *digest).exists()).collect();
        if !was_pinned {
            assert!(is_left.is_sorted_by(|newer, older| newer >= older), "{is_left:?}");
        }
    }
}
