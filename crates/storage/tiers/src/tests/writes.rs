//! Streaming writes to both tiers, with a slow tier or a slow client.
//!
//! If the backing store or the client is slow, the first upload to the backing store is dropped,
//! the blob goes to the local cache alone, and a second upload starts from there.

use std::{assert_matches, io, sync::atomic::Ordering};

use bbb_digest::{Digest, Function};
use bbb_store::{Encoding, Error, Source, SourceContent, conformance, zstd};
use bytes::Bytes;
use futures::{StreamExt as _, channel::mpsc, stream};

use super::{
    prelude::*,
    rig::{Rig, until},
};

fn source(encoding: Encoding, pieces: Vec<Bytes>) -> Source {
    let pieces = stream::iter(pieces.into_iter().map(Ok)).boxed();
    Source { encoding, content: SourceContent::Stream(pieces) }
}

/// A new blob's digest and its two halves.
fn halves(len: usize) -> (Digest, Bytes, Bytes) {
    let bytes = Bytes::from(conformance::data(len));
    let digest = Digest::of(Function::Sha256, &bytes);
    (digest, bytes.slice(..len / 2), bytes.slice(len / 2..))
}

/// The first upload may hold all of the backing store's buffer memory.
#[tokio::test(flavor = "multi_thread")]
async fn second_upload_starts_only_after_the_first_is_dropped() {
    let rig = Rig::new(1 << 30);
    let bytes = Bytes::from(conformance::data(9 << 20));
    let digest = Digest::of(Function::Sha256, &bytes);
    let frames = zstd::encode_bytes(&bytes).unwrap();
    let pieces = frames.chunks(256 << 10).map(|piece| frames.slice_ref(piece)).collect();
    rig.remote.pause_calls();
    let stored = rig.cas.put(digest, source(Encoding::Zstd, pieces));
    let allow_second_upload = async {
        until(|| rig.remote.puts.load(Ordering::SeqCst) == 2).await;
        assert_eq!(rig.remote.running_puts.load(Ordering::SeqCst), 1);
        rig.remote.calls.add_permits(1);
    };
    let (stored, ()) = tokio::join!(stored, allow_second_upload);
    stored.unwrap();
    assert!(rig.remote.has(digest) && rig.is_local(digest).await);
}

#[tokio::test(start_paused = true)]
async fn slow_client_does_not_hold_a_backing_store_upload_open() {
    for len in [1 << 20, 9 << 20] {
        let rig = Rig::new(1 << 30);
        let (digest, begin, rest) = halves(len);
        let (mut client, pieces) = mpsc::channel(1);
        client.try_send(Ok(begin)).unwrap();
        let content = SourceContent::Stream(pieces.boxed());
        let mut stored = rig.cas.put(digest, Source { encoding: Encoding::Identity, content });
        let running_puts = &rig.remote.running_puts;
        // The upload starts, and is dropped while the client sends nothing.
        for count in [1, 0] {
            tokio::select! {
                stored = &mut stored => panic!("only half of it came: {stored:?}"),
                () = until(|| running_puts.load(Ordering::SeqCst) == count) => {}
            }
        }
        client.try_send(Ok(rest)).unwrap();
        drop(client);
        stored.await.unwrap();
        assert!(rig.remote.has(digest) && rig.is_local(digest).await);
    }
}

#[tokio::test(start_paused = true)]
async fn errors_of_a_slow_client_are_reported() {
    let rig = Rig::new(1 << 30);
    let (digest, begin, _) = halves(1 << 20);
    let gone = io::Error::new(io::ErrorKind::ConnectionReset, "on purpose");
    for (end, is_expected) in [
        (Ok(begin.clone()), (|error| matches!(error, Error::Mismatch { .. })) as fn(Error) -> bool),
        (Err(gone), |error| matches!(error, Error::Interrupted { .. })),
    ] {
        let late = async move {
            tokio::time::sleep(Duration::from_secs(60)).await;
            end
        };
        let pieces = stream::iter([Ok(begin.clone())]).chain(stream::once(late)).boxed();
        let content = SourceContent::Stream(pieces);
        let stored = rig.cas.put(digest, Source { encoding: Encoding::Identity, content }).await;
        assert!(is_expected(stored.unwrap_err()));
        assert!(!rig.remote.has(digest) && !rig.is_local(digest).await);
    }
}

/// A slow client must not fail just because the local cache is full.
#[tokio::test(start_paused = true)]
async fn backing_store_waits_for_a_slow_client_if_the_cache_is_full() {
    let rig = Rig::new(4096);
    let (digest, begin, rest) = halves(1 << 20);
    let late = async move {
        tokio::time::sleep(Duration::from_secs(60)).await;
        Ok(rest)
    };
    let pieces = stream::iter([Ok(begin)]).chain(stream::once(late)).boxed();
    let content = SourceContent::Stream(pieces);
    rig.cas.put(digest, Source { encoding: Encoding::Identity, content }).await.unwrap();
    assert!(rig.remote.has(digest));
}

#[tokio::test]
async fn write_never_fails_with_missing() {
    let rig = Rig::new(1 << 30);
    let local = rig.local.cas(&InstanceName::default());
    // As if the blob was evicted before its upload from the local cache.
    let stored = write_through::upload_from_local(
        &*local,
        &*rig.remote,
        Digest::of(Function::Sha256, b"evicted"),
    )
    .await;
    assert_matches!(stored, Err(Error::Unavailable { .. }));
}
