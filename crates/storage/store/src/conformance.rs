//! Conformance tests that every `Cas`, `ActionCache` and `Records` implementation must pass.
//!
//! A failed check panics. Each run generates its own blobs, so checks may run concurrently and
//! repeatedly on one store.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    reason = "a check that fails panics"
)]

use std::{
    collections::HashSet,
    io,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use bbb_digest::{Digest, Function};
use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _, future, stream};

use crate::{
    ActionCache, ActionResult, Blob, Cas, CasExt as _, Content, Encoding, Error, HashedFile,
    ReadOptions, Result, Source, SourceContent, zstd,
};

pub mod killed;
mod memory_cas;
mod memory_records;
pub mod one_thread;
mod records;

pub use memory_cas::MemoryCas;
pub use memory_records::MemoryRecords;
pub use records::records;

/// Blob sizes around the thresholds that tiers are likely to have.
const SIZES: [usize; 9] =
    [1, 100, 63 << 10, 64 << 10, (64 << 10) + 1, 1 << 20, (1 << 20) + 1, 5 << 20, (3 << 20) + 7];

/// Runs every check of [`Cas`].
pub async fn cas(cas: Arc<dyn Cas>) {
    empty_blob_is_always_there(&*cas).await;
    unwritten_blobs_are_missing(&*cas).await;
    every_size_and_form_round_trips(&*cas).await;
    ranges_match_the_whole_blob(&*cas).await;
    bad_sources_keep_nothing(&*cas).await;
    stores_hashed_files(&*cas).await;
    stores_verified_streams_only_if_whole(&*cas).await;
    concurrent_identical_puts_succeed(Arc::clone(&cas)).await;
    find_missing_deduplicates(&*cas).await;
}

/// Runs every check of [`ActionCache`], using results that reference no blobs.
pub async fn action_cache(cache: Arc<dyn ActionCache>) {
    for function in Function::ALL {
        let action = Digest::of(function, &data(60));
        assert!(cache.get(action).await.unwrap().is_none(), "{cache} knows what nobody put");
        for exit_code in [0, 1] {
            let result = ActionResult {
                exit_code,
                stdout_raw: data(exit_code as usize * 100_000),
                ..ActionResult::default()
            };
            cache.put(action, result.clone()).await.unwrap();
            let found = cache.get(action).await.unwrap().expect("a result that was put");
            assert!(*found == result, "{cache} gives another result");
        }
        let raw = action.hash();
        let other = Digest::from_raw(function, raw, action.size_bytes() + 1).unwrap();
        assert!(cache.get(other).await.unwrap().is_none(), "{cache} takes no heed of the size");
    }
    let action = Digest::of(Function::Sha256, &data(61));
    let puts = (0..16)
        .map(|exit_code| cache.put(action, ActionResult { exit_code, ..ActionResult::default() }));
    future::try_join_all(puts).await.unwrap();
    let found = cache.get(action).await.unwrap().expect("one of the results that were put");
    assert!((0..16).contains(&found.exit_code));
}

/// Checks that nothing written to the first pair of stores is visible in the second.
pub async fn isolation(
    (cas, results): (Arc<dyn Cas>, Arc<dyn ActionCache>),
    (other_cas, other_results): (Arc<dyn Cas>, Arc<dyn ActionCache>),
) {
    for len in [100, 1 << 20] {
        let bytes = data(len);
        let digest = Digest::of(Function::Sha256, &bytes);
        cas.put(digest, bytes.into()).await.unwrap();
        assert_missing(&*other_cas, digest).await;
        results.put(digest, ActionResult::default()).await.unwrap();
        assert!(other_results.get(digest).await.unwrap().is_none());
        assert!(results.get(digest).await.unwrap().is_some());
    }
}

/// Returns incompressible pseudo-random bytes, seeded differently for each call and process.
///
/// A blob of a few bytes may still equal an earlier one, so a check must not expect a store to lack
/// it.
pub fn data(len: usize) -> Vec<u8> {
    static CALLS: AtomicU64 = AtomicU64::new(0);
    let call = CALLS.fetch_add(1, Ordering::Relaxed);
    let seed = blake3::hash(format!("{} {call}", std::process::id()).as_bytes());
    let mut bytes = vec![0; len];
    blake3::Hasher::new_keyed(seed.as_bytes()).finalize_xof().fill(&mut bytes);
    bytes
}

/// Reads a blob into memory.
pub async fn read_all(blob: Blob) -> Result<Bytes> {
    let pieces: Vec<Bytes> = blob.into_stream().try_collect().await?;
    Ok(pieces.concat().into())
}

async fn empty_blob_is_always_there(cas: &dyn Cas) {
    for function in Function::ALL {
        let empty = Digest::empty(function);
        assert!(cas.find_missing(&[empty]).await.unwrap().is_empty());
        let blob = cas.get(empty, ReadOptions::ALL).await.unwrap();
        assert_eq!(blob.size_bytes, 0);
        assert!(read_all(blob).await.unwrap().is_empty());
        cas.put(empty, Bytes::new().into()).await.unwrap();
    }
    // Size 0, but not the hash of the empty blob.
    let false_empty = Digest::from_raw(Function::Sha256, &[7; 32], 0).unwrap();
    assert_missing(cas, false_empty).await;
    let put = cas.put(false_empty, Bytes::new().into()).await;
    assert!(matches!(put, Err(Error::Mismatch { .. })), "{put:?}");
}

async fn unwritten_blobs_are_missing(cas: &dyn Cas) {
    for function in Function::ALL {
        assert_missing(cas, Digest::of(function, &data(100))).await;
    }
}

async fn every_size_and_form_round_trips(cas: &dyn Cas) {
    for function in Function::ALL {
        for len in if function == Function::Sha256 { &SIZES[..] } else { &SIZES[..3] } {
            for form in 0..FORMS {
                let bytes = data(*len);
                let digest = Digest::of(function, &bytes);
                cas.put(digest, source(&bytes, form)).await.unwrap();
                assert_there(cas, digest, &bytes).await;
                // Storing an existing blob also succeeds.
                cas.put(digest, source(&bytes, form)).await.unwrap();
            }
        }
    }
}

async fn stores_verified_streams_only_if_whole(cas: &dyn Cas) {
    for len in [100, 5 << 20] {
        let bytes = Bytes::from(data(len));
        let digest = Digest::of(Function::Sha256, &bytes);
        let pieces = |end| stream::iter([Ok(bytes.slice(..50)), Ok(bytes.slice(50..end))]).boxed();
        let short = cas.put_verified(digest, pieces(len - 1)).await;
        assert!(matches!(short, Err(Error::Mismatch { .. })), "{short:?}");
        assert_missing(cas, digest).await;
        cas.put_verified(digest, pieces(len)).await.unwrap();
        assert_there(cas, digest, &bytes).await;
    }
}

async fn ranges_match_the_whole_blob(cas: &dyn Cas) {
    for len in [1, 1000, 1 << 20] {
        let bytes = Bytes::from(data(len));
        let digest = Digest::of(Function::Blake3, &bytes);
        cas.put(digest, bytes.clone().into()).await.unwrap();
        let len = len as u64;
        for offset in [0, 1, len / 2, len - 1, len, len + 1, u64::MAX] {
            for limit in [None, Some(0), Some(1), Some(len / 3), Some(len), Some(u64::MAX)] {
                let range = ReadOptions::part(offset, limit);
                let blob = cas.get(digest, range).await.unwrap();
                assert_eq!(blob.size_bytes, len);
                if !range.is_all() {
                    assert_eq!(blob.encoding, Encoding::Identity);
                }
                let within = range.within(len);
                let expected = bytes.slice(within.start as usize..within.end as usize);
                assert!(
                    read_all(blob).await.unwrap() == expected,
                    "{cas}: {range:?} of {len} bytes"
                );
            }
        }
    }
}

async fn bad_sources_keep_nothing(cas: &dyn Cas) {
    for len in [100, 3 << 20] {
        for form in 0..FORMS {
            let bytes = data(len);
            let digest = Digest::of(Function::Sha256, &bytes);
            let mut wrong = bytes.clone();
            wrong[len / 2] ^= 1;
            let longer = [&bytes[..], &[0]].concat();
            let shorter = bytes[..len - 1].to_vec();
            for bad in [wrong, longer, shorter] {
                let put = cas.put(digest, source(&bad, form)).await;
                let is_expected =
                    matches!(put, Err(Error::Mismatch { expected, .. }) if expected == digest);
                assert!(is_expected, "{cas}: {len} bytes, form {form}: {put:?}");
                assert_missing(cas, digest).await;
            }
        }
        let bytes = data(len);
        let digest = Digest::of(Function::Sha256, &bytes);
        let put = cas.put(digest, broken_stream(&bytes)).await;
        assert!(matches!(put, Err(Error::Interrupted { .. })), "{put:?}");
        let whole = zstd::encode_bytes(&bytes).unwrap();
        for unreadable in [Bytes::copy_from_slice(&bytes), whole.slice(..whole.len() - 1)] {
            for content in [
                SourceContent::Bytes(unreadable.clone()),
                SourceContent::Stream(pieces_of(&unreadable, 1000)),
            ] {
                let put = cas.put(digest, Source { encoding: Encoding::Zstd, content }).await;
                assert!(matches!(put, Err(Error::Unreadable { .. })), "{put:?}");
            }
        }
        assert_missing(cas, digest).await;
    }
    rejects_decompression_bomb(cas).await;
}

/// Uploads endless, highly compressed zstd frames under the digest of a small blob.
async fn rejects_decompression_bomb(cas: &dyn Cas) {
    let frame = zstd::encode_bytes(&vec![0; 64 << 20]).unwrap();
    let endless = stream::repeat(frame).map(Ok).boxed();
    let digest = Digest::of(Function::Sha256, &data(1000));
    let source = Source { encoding: Encoding::Zstd, content: SourceContent::Stream(endless) };
    let put = cas.put(digest, source).await;
    assert!(matches!(put, Err(Error::Mismatch { .. })), "{put:?}");
    assert_missing(cas, digest).await;
}

async fn stores_hashed_files(cas: &dyn Cas) {
    let folder = std::env::temp_dir();
    for len in [1, 2 << 20] {
        let bytes = data(len);
        let digest = Digest::of(Function::Sha256, &bytes);
        let name = Digest::of(Function::Sha256, &data(32));
        let path = folder.join(format!("conformance-{}", name.hex()));
        std::fs::write(&path, &bytes).unwrap();
        let file = HashedFile::hash(Function::Sha256, &path).unwrap();
        // A random hash, because the store may have any blob of one byte.
        let wrong = Digest::from_raw(Function::Sha256, &data(32), len as u64).unwrap();
        let put = cas.put(wrong, HashedFile::hash(Function::Sha256, &path).unwrap().into()).await;
        assert!(matches!(put, Err(Error::Mismatch { .. })), "{put:?}");
        cas.put(digest, file.into()).await.unwrap();
        // The store may have moved the file.
        let _ = std::fs::remove_file(&path);
        assert_there(cas, digest, &bytes).await;
    }
}

async fn concurrent_identical_puts_succeed(cas: Arc<dyn Cas>) {
    for len in [100, 3 << 20] {
        let bytes = data(len);
        let digest = Digest::of(Function::Sha256, &bytes);
        let good = (0..8).map(|at| {
            let cas = Arc::clone(&cas);
            let source = source(&bytes, at % FORMS);
            async move { cas.put(digest, source).await.unwrap() }
        });
        let broken = (0..4).map(|_| {
            let cas = Arc::clone(&cas);
            let source = broken_stream(&bytes);
            // May succeed if another upload completes before this stream fails.
            async move { drop(cas.put(digest, source).await) }
        });
        future::join(future::join_all(good), future::join_all(broken)).await;
        assert_there(&*cas, digest, &bytes).await;
    }
}

async fn find_missing_deduplicates(cas: &dyn Cas) {
    let mut there = Vec::new();
    for _ in 0..20 {
        let bytes = data(50);
        let digest = Digest::of(Function::Sha256, &bytes);
        cas.put(digest, bytes.into()).await.unwrap();
        there.push(digest);
    }
    let absent: Vec<Digest> = (0..20).map(|_| Digest::of(Function::Sha256, &data(50))).collect();
    let mut queried: Vec<Digest> =
        there.iter().chain(&absent).chain(&absent).chain(&there).copied().collect();
    for _ in 0..3 {
        queried.rotate_left(17);
        let missing = cas.find_missing(&queried).await.unwrap();
        assert_eq!(missing.len(), absent.len(), "{cas}: one was named more than once, or not");
        assert_eq!(missing.iter().collect::<HashSet<_>>(), absent.iter().collect());
    }
    assert!(cas.find_missing(&[]).await.unwrap().is_empty());
}

/// The number of forms that [`source`] supports.
const FORMS: usize = 4;

/// The bytes as one of the combinations of uncompressed or zstd, and in memory or streamed.
fn source(bytes: &[u8], form: usize) -> Source {
    let identity = Bytes::copy_from_slice(bytes);
    let zstd = || zstd::encode_bytes(bytes).unwrap();
    let (encoding, content) = match form {
        0 => (Encoding::Identity, SourceContent::Bytes(identity)),
        1 => (Encoding::Identity, SourceContent::Stream(pieces_of(&identity, 70_000))),
        2 => (Encoding::Zstd, SourceContent::Bytes(zstd())),
        _ => (Encoding::Zstd, SourceContent::Stream(pieces_of(&zstd(), 70_000))),
    };
    Source { encoding, content }
}

fn pieces_of(bytes: &Bytes, len: usize) -> stream::BoxStream<'static, io::Result<Bytes>> {
    let pieces: Vec<_> = bytes.chunks(len).map(|piece| Ok(bytes.slice_ref(piece))).collect();
    stream::iter(pieces).boxed()
}

/// All but the last byte, then an error.
fn broken_stream(bytes: &[u8]) -> Source {
    let almost = Bytes::copy_from_slice(&bytes[..bytes.len() - 1]);
    let error = Err(io::Error::new(io::ErrorKind::ConnectionReset, "on purpose"));
    let stream = pieces_of(&almost, 10_000).chain(stream::iter([error])).boxed();
    Source { encoding: Encoding::Identity, content: SourceContent::Stream(stream) }
}

async fn assert_there(cas: &dyn Cas, digest: Digest, bytes: &[u8]) {
    assert!(cas.find_missing(&[digest]).await.unwrap().is_empty(), "{cas} misses {digest}");
    let blob = cas.get(digest, ReadOptions::ALL).await.unwrap();
    assert_eq!(blob.size_bytes, bytes.len() as u64);
    if let (Content::File(file), Encoding::Identity) = (&blob.content, blob.encoding) {
        let name = Digest::of(Function::Sha256, &data(32));
        let path = std::env::temp_dir().join(format!("conformance-{}", name.hex()));
        file.copy_to(&mut std::fs::File::create_new(&path).unwrap()).unwrap();
        let copy = std::fs::read(&path).unwrap();
        std::fs::remove_file(&path).unwrap();
        assert!(copy == bytes, "{cas}: the file of {digest}");
    }
    assert!(read_all(blob).await.unwrap() == bytes, "{cas} gives other bytes for {digest}");
    assert!(cas.get_bytes(digest, bytes.len() as u64).await.unwrap() == bytes);
}

async fn assert_missing(cas: &dyn Cas, digest: Digest) {
    assert_eq!(cas.find_missing(&[digest]).await.unwrap(), [digest], "{cas}");
    let got = cas.get(digest, ReadOptions::ALL).await;
    assert!(matches!(got, Err(Error::Missing(missing)) if missing == digest), "{cas}: {got:?}");
}
