//! The guarantees of the combined store.

use std::{assert_matches, io, sync::atomic::Ordering, task::Poll};

use bbb_digest::{Digest, Function};
use bbb_store::{
    ActionResult, CasExt as _, Content, Encoding, Error, HashedFile, ReadOptions, Source,
    SourceContent, conformance, zstd,
};
use bytes::Bytes;
use futures::{StreamExt as _, stream};
use tempfile::TempDir;
use tokio::sync::watch;

use super::{
    prelude::*,
    rig::{Rig, disk, until},
};

#[tokio::test(flavor = "multi_thread")]
async fn conforms_over_a_second_disk() {
    for limit_bytes in [1 << 30, 3 << 20, 4096] {
        let local_dir = TempDir::new().unwrap();
        let backing_dir = TempDir::new().unwrap();
        let group = TaskGroup::new("tiers");
        let local = disk(local_dir.path(), limit_bytes, &group);
        let backing_store = disk(backing_dir.path(), 1 << 30, &group);
        let backing_store = move |instance: &InstanceName| BackingStore {
            cas: backing_store.cas(instance),
            results: backing_store.action_cache(instance),
        };
        let tiers = tiers(&local, backing_store, None, &group).await;
        let [one, other] = ["", "a/b"].map(|name| {
            let name = name.parse().unwrap();
            (tiers.cas(&name), tiers.action_cache(&name))
        });
        conformance::cas(Arc::clone(&one.0)).await;
        conformance::action_cache(Arc::clone(&one.1)).await;
        conformance::isolation(one, other).await;
        assert_eq!(group.shut_down(Duration::from_secs(60)).await, 0);
        assert!(local.stats().taken_bytes <= limit_bytes);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn conforms_with_an_empty_local_cache() {
    let rig = Rig::new(1 << 30);
    rig.remote.serves_zstd.store(true, Ordering::SeqCst);
    conformance::cas(Arc::clone(&rig.cas)).await;
    for len in [1, 100_000, 4 << 20, 5 << 20] {
        for wanted in
            [ReadOptions::ALL, ReadOptions::ALL_ZSTD, ReadOptions::part(len as u64 / 2, Some(1000))]
        {
            let (digest, bytes) = rig.remote.add_blob(len);
            let blob = rig.cas.get(digest, wanted).await.unwrap();
            let range = wanted.within(len as u64);
            let expected = bytes.slice(range.start as usize..range.end as usize);
            assert!(conformance::read_all(blob).await.unwrap() == expected, "{len}: {wanted:?}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn read_fills_the_local_cache() {
    let rig = Rig::new(1 << 30);
    for len in [100, 5 << 20] {
        let (digest, bytes) = rig.remote.add_blob(len);
        for _ in 0..3 {
            assert!(rig.cas.get_bytes(digest, u64::MAX).await.unwrap() == bytes);
            rig.until_no_fetch_runs().await;
        }
        assert!(rig.is_local(digest).await);
    }
    assert_eq!(rig.remote.gets(), 2);
}

#[tokio::test(flavor = "multi_thread")]
async fn cached_blob_is_missing_if_the_backing_store_lost_it() {
    let rig = Rig::new(1 << 30);
    let bytes = conformance::data(100);
    let digest = Digest::of(Function::Sha256, &bytes);
    rig.cas.put(digest, bytes.clone().into()).await.unwrap();
    assert!(rig.is_local(digest).await && rig.remote.has(digest));
    rig.remote.remove_blob(digest);
    assert_eq!(rig.cas.find_missing(&[digest]).await.unwrap(), [digest]);
    // The cached copy does not suppress a new upload.
    rig.cas.put(digest, bytes.into()).await.unwrap();
    assert!(rig.remote.has(digest));
}

#[tokio::test(flavor = "multi_thread")]
async fn backing_store_fault_is_not_a_miss() {
    let rig = Rig::new(1 << 30);
    let local = conformance::data(100);
    let local_digest = Digest::of(Function::Sha256, &local);
    rig.cas.put(local_digest, local.into()).await.unwrap();
    rig.remote.is_down.store(true, Ordering::SeqCst);
    for len in [100, 5 << 20] {
        let (digest, bytes) = rig.remote.add_blob(len);
        for wanted in [ReadOptions::ALL, ReadOptions::part(1, Some(5))] {
            let got = rig.cas.get(digest, wanted).await;
            assert_matches!(got, Err(Error::Unavailable { .. }));
        }
        let missing = rig.cas.find_missing(&[digest]).await;
        assert_matches!(missing, Err(Error::Unavailable { .. }));
        let put = rig.cas.put(digest, bytes.into()).await;
        assert_matches!(put, Err(Error::Unavailable { .. }));
        let pinned = rig.files();
        let pinned = pinned.pin(Digest::of(Function::Sha256, b"absent"), false).await;
        assert_matches!(pinned, Err(Error::Unavailable { .. }));
        let result = rig.results.get(digest).await;
        assert_matches!(result, Err(Error::Unavailable { .. }));
    }
    // Cached blobs stay readable.
    assert_eq!(rig.cas.get_bytes(local_digest, 100).await.unwrap().len(), 100);
}

#[tokio::test(flavor = "multi_thread")]
async fn hanging_backing_store_does_not_delay_cache_hits() {
    let rig = Rig::new(1 << 30);
    let bytes = conformance::data(100);
    let digest = Digest::of(Function::Sha256, &bytes);
    rig.cas.put(digest, bytes.into()).await.unwrap();
    rig.remote.pause_calls();
    // Enough misses to exhaust any limit that they might share with hits.
    let hanging: Vec<_> = (0..500)
        .map(|_| {
            let cas = Arc::clone(&rig.cas);
            let (absent, _) = rig.remote.add_blob(10);
            let get = async move { cas.get(absent, ReadOptions::ALL).await.map(drop) };
            Box::pin(get)
        })
        .collect();
    let hanging = futures::future::join_all(hanging);
    tokio::pin!(hanging);
    assert!(futures::poll!(&mut hanging).is_pending());
    for _ in 0..100 {
        assert_eq!(rig.cas.get_bytes(digest, 100).await.unwrap().len(), 100);
    }
    assert!(futures::poll!(&mut hanging).is_pending());
    rig.remote.resume_calls();
    for got in hanging.await {
        got.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn corrupt_blob_is_neither_served_nor_cached() {
    let rig = Rig::new(1 << 30);
    let small_cache = Rig::new(4096);
    for rig in [&rig, &small_cache] {
        rig.remote.corrupts_reads.store(true, Ordering::SeqCst);
        for len in [100, 1 << 20, 5 << 20] {
            let (digest, _) = rig.remote.add_blob(len);
            let got = match rig.cas.get(digest, ReadOptions::ALL).await {
                Ok(blob) => conformance::read_all(blob).await,
                Err(error) => Err(error),
            };
            assert_matches!(got, Err(Error::Unavailable { .. }), "{len}: {got:?}");
            rig.until_no_fetch_runs().await;
            assert!(!rig.is_local(digest).await);
        }
        until(|| rig.temporary_files() == 0).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn local_cache_failure_does_not_fail_writes() {
    let rig = Rig::new(4096);
    let source = |bytes: &Bytes, form: usize| {
        let pieces: Vec<_> = bytes.chunks(50_000).map(|piece| Ok(bytes.slice_ref(piece))).collect();
        match form {
            0 => bytes.clone().into(),
            _ => Source {
                encoding: Encoding::Identity,
                content: SourceContent::Stream(stream::iter(pieces).boxed()),
            },
        }
    };
    for len in [100_000, 5 << 20] {
        // Form 0 is bytes in memory, form 1 a stream.
        for form in 0..2 {
            let bytes = Bytes::from(conformance::data(len));
            let digest = Digest::of(Function::Sha256, &bytes);
            rig.cas.put(digest, source(&bytes, form)).await.unwrap();
            assert!(rig.remote.has(digest) && !rig.is_local(digest).await);
            assert!(rig.cas.get_bytes(digest, u64::MAX).await.unwrap() == bytes);
        }
    }
    // A closed local cache does not fail writes either.
    rig.local.close().await.unwrap();
    let bytes = conformance::data(10);
    rig.cas.put(Digest::of(Function::Sha256, &bytes), bytes.into()).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn file_is_moved_into_the_cache_and_uploaded() {
    for (limit_bytes, is_local) in [(1 << 30, true), (4096, false)] {
        let rig = Rig::new(limit_bytes);
        for len in [10_000, 5 << 20] {
            let path = rig.local.scratch().join("output");
            std::fs::write(&path, conformance::data(len)).unwrap();
            let file = HashedFile::hash(Function::Sha256, &path).unwrap();
            let digest = file.digest();
            rig.cas.put(digest, file.into()).await.unwrap();
            assert!(rig.remote.has(digest));
            assert_eq!(rig.is_local(digest).await, is_local);
            assert_eq!(path.exists(), !is_local, "taken over, not copied");
        }
    }
}

/// A stream of 40 pieces, followed by the error `end` if there is one, and whether it was read to
/// its end.
fn watched_source(
    bytes: &Bytes,
    encoding: Encoding,
    end: Option<io::Error>,
) -> (Source, watch::Receiver<bool>) {
    let arrived = match encoding {
        Encoding::Identity => bytes.clone(),
        Encoding::Zstd => zstd::encode_bytes(bytes).unwrap(),
    };
    let pieces =
        arrived.chunks(arrived.len().div_ceil(40)).map(|piece| Ok(arrived.slice_ref(piece)));
    let pieces: Vec<_> = pieces.chain(end.map(Err)).collect();
    let (mark_read, is_read) = watch::channel(false);
    let end = stream::poll_fn(move |_| {
        mark_read.send_replace(true);
        Poll::Ready(None)
    });
    let content = SourceContent::Stream(stream::iter(pieces).chain(end).boxed());
    (Source { encoding, content }, is_read)
}

#[tokio::test(flavor = "multi_thread")]
async fn hanging_backing_store_does_not_stall_the_client_stream() {
    for encoding in [Encoding::Identity, Encoding::Zstd] {
        let rig = Rig::new(1 << 30);
        let bytes = Bytes::from(conformance::data(9 << 20));
        let digest = Digest::of(Function::Sha256, &bytes);
        let (source, mut is_read) = watched_source(&bytes, encoding, None);
        rig.remote.pause_calls();
        let mut put = rig.cas.put(digest, source);
        tokio::select! {
            stored = &mut put => panic!("acknowledged before the backing store has it: {stored:?}"),
            read = is_read.wait_for(|is_read| *is_read) => drop(read.unwrap()),
        }
        assert!(!rig.remote.has(digest));
        rig.remote.resume_calls();
        put.await.unwrap();
        assert!(rig.remote.has(digest) && rig.is_local(digest).await);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn stream_errors_are_reported_while_the_backing_store_hangs() {
    let rig = Rig::new(1 << 30);
    let bytes = Bytes::from(conformance::data(9 << 20));
    rig.remote.pause_calls();
    // A digest with the right size and a wrong hash.
    let other = Digest::of(Function::Sha256, &conformance::data((9 << 20) - 1));
    let other = Digest::from_raw(Function::Sha256, other.hash(), 9 << 20).unwrap();
    let (source, _) = watched_source(&bytes, Encoding::Identity, None);
    let stored = rig.cas.put(other, source).await;
    assert_matches!(stored, Err(Error::Mismatch { .. }));
    let digest = Digest::of(Function::Sha256, &bytes);
    let gone = io::Error::new(io::ErrorKind::ConnectionReset, "on purpose");
    let (source, _) = watched_source(&bytes.slice(..8 << 20), Encoding::Identity, Some(gone));
    let stored = rig.cas.put(digest, source).await;
    assert_matches!(stored, Err(Error::Interrupted { .. }));
    assert!(!rig.is_local(digest).await && !rig.is_local(other).await);
}

#[tokio::test(flavor = "multi_thread")]
async fn write_ends_early_if_the_backing_store_has_the_blob() {
    let rig = Rig::new(1 << 30);
    let (digest, bytes) = rig.remote.add_blob(1 << 20);
    let begun = stream::iter([Ok(bytes.slice(..1000))]).chain(stream::pending()).boxed();
    let source = Source { encoding: Encoding::Identity, content: SourceContent::Stream(begun) };
    rig.cas.put(digest, source).await.unwrap();
    until(|| rig.temporary_files() == 0).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn zstd_frames_of_the_backing_store_are_served_and_the_blob_is_cached() {
    let rig = Rig::new(1 << 30);
    rig.remote.serves_zstd.store(true, Ordering::SeqCst);
    let (digest, bytes) = rig.remote.add_blob(1 << 20);
    let blob = rig.cas.get(digest, ReadOptions::ALL_ZSTD).await.unwrap();
    let (Encoding::Zstd, Content::Bytes(frames)) = (blob.encoding, blob.content) else {
        panic!("other than the frames were given")
    };
    assert!(zstd::decode_bytes(&frames, bytes.len()).unwrap() == bytes);
    rig.until_no_fetch_runs().await;
    assert!(rig.is_local(digest).await);
}

#[tokio::test]
async fn results_come_from_the_backing_store_each_time() {
    let rig = Rig::new(1 << 30);
    let action = Digest::of(Function::Sha256, b"action");
    let result = |exit_code| ActionResult { exit_code, ..ActionResult::default() };
    let exit_code = async || rig.results.get(action).await.unwrap().map(|found| found.exit_code);
    assert_eq!(exit_code().await, None);
    // Another node's write is visible at once.
    rig.remote.set_result(action, result(1));
    assert_eq!(exit_code().await, Some(1));
    rig.remote.set_result(action, result(2));
    assert_eq!(exit_code().await, Some(2));
    rig.results.put(action, result(3)).await.unwrap();
    assert_eq!(exit_code().await, Some(3));
    rig.remote.is_down.store(true, Ordering::SeqCst);
    assert!(rig.results.put(action, result(4)).await.is_err());
    assert!(rig.results.get(action).await.is_err());
}

#[tokio::test(flavor = "multi_thread")]
async fn pin_fetches_the_blob_for_linking() {
    let rig = Rig::new(64 << 20);
    let files = rig.files();
    for (at, len) in [100, 5 << 20].into_iter().enumerate() {
        let (digest, bytes) = rig.remote.add_blob(len);
        for executable in [false, true] {
            let pinned = files.pin(digest, executable).await.unwrap();
            let to = rig.local.scratch().join(format!("{at}-{executable}"));
            pinned.place_at(&to).unwrap();
            assert!(std::fs::read(&to).unwrap() == bytes);
        }
    }
    assert_eq!(rig.remote.gets(), 2);
    let absent = files.pin(Digest::of(Function::Sha256, b"absent"), false).await;
    assert_matches!(absent, Err(Error::Missing(_)));
    let small = Rig::new(4096);
    let files = small.files();
    for len in [10_000, 5 << 20] {
        let (digest, _) = small.remote.add_blob(len);
        let pinned = files.pin(digest, /* executable */ false).await;
        assert_matches!(pinned, Err(Error::Full { .. }));
    }
}
