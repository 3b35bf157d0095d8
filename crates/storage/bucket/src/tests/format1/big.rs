//! Big blobs: multipart writes and range reads in every encoding.

use std::time::Duration;

use bbb_bucket_client::budget::BufferBudget;
use bbb_store::{Content, Encoding, ReadOptions, SourceContent, conformance::read_all, zstd};
use bbb_test_bucket::Faults;
use futures::{FutureExt as _, StreamExt as _, TryStreamExt as _, future, stream};
use object_store::ObjectStoreExt as _;

use super::*;

const MIB: usize = 1 << 20;

/// How a big blob is uploaded and stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Form {
    /// Uploaded and stored uncompressed.
    Identity,
    /// Uploaded uncompressed, and compressed by the tier.
    Compressed,
    /// Uploaded as one zstd frame.
    Frame,
    /// Uploaded as zstd frames that do not align with chunks.
    Frames,
}

const FORMS: [Form; 4] = [Form::Identity, Form::Compressed, Form::Frame, Form::Frames];

fn encoded(bytes: &Bytes, form: Form) -> Bytes {
    match form {
        Form::Identity | Form::Compressed => bytes.clone(),
        Form::Frame => zstd::encode_bytes(bytes).unwrap(),
        Form::Frames => {
            let frames = bytes.chunks(700_001).map(|chunk| zstd::encode_bytes(chunk).unwrap());
            frames.collect::<Vec<_>>().concat().into()
        }
    }
}

fn source(encoded: &Bytes, form: Form) -> Source {
    let pieces: Vec<_> =
        encoded.chunks(300_000).map(|piece| Ok(encoded.slice_ref(piece))).collect();
    let encoding = match form {
        Form::Identity | Form::Compressed => Encoding::Identity,
        Form::Frame | Form::Frames => Encoding::Zstd,
    };
    Source { encoding, content: SourceContent::Stream(stream::iter(pieces).boxed()) }
}

/// Stores a compressible blob in a new tier. Returns the tier, the digest, the blob and the bytes
/// that were uploaded.
async fn stored(form: Form, len: usize) -> (Tier, Digest, Bytes, Bytes) {
    let tier = tier(BucketSettings { compress: form == Form::Compressed, ..settings() });
    let (digest, bytes) = text(len);
    let encoded = encoded(&bytes, form);
    tier.cas.put(digest, source(&encoded, form)).await.unwrap();
    (tier, digest, bytes, encoded)
}

#[tokio::test]
async fn range_reads_are_correct_and_fetch_only_a_part() {
    for form in FORMS {
        let len = 20 * MIB + 12_345;
        let (tier, digest, bytes, encoded) = stored(form, len).await;
        let stored = if form == Form::Compressed { len / 2 } else { encoded.len() } as u64;
        for (offset, limit) in [
            (0, 1),
            (0, len),
            (MIB - 1, 2),
            (10 * MIB, MIB),
            (13 * MIB + 5, 3 * MIB),
            (len - 1, 100),
            (len, 1),
            (20 * MIB, MIB),
        ] {
            let before = tier.bucket.stats().bytes_in;
            let wanted = ReadOptions::part(offset as u64, Some(limit as u64));
            let blob = tier.cas.get(digest, wanted).await.unwrap();
            assert_eq!((blob.encoding, blob.size_bytes), (Encoding::Identity, len as u64));
            let end = (offset + limit).min(len);
            let read = read_all(blob).await.unwrap();
            assert!(read == bytes[offset..end], "{form:?}: {offset} {limit}");
            let downloaded = tier.bucket.stats().bytes_in - before;
            if limit <= MIB && form != Form::Frame {
                assert!(
                    downloaded < stored / 4,
                    "{form:?}: {downloaded} bytes for {limit} at {offset}"
                );
            }
        }
    }
}

#[tokio::test]
async fn client_frames_are_returned_unchanged() {
    for form in [Form::Frame, Form::Frames] {
        for len in [1, 1000, 3 * MIB, 4 * MIB + 1, 9 * MIB] {
            let (tier, digest, bytes, encoded) = stored(form, len).await;
            let blob = tier.cas.get(digest, ReadOptions::ALL_ZSTD).await.unwrap();
            // Holds even for a tiny blob, whose frame is longer than its content.
            assert_eq!(blob.encoding, Encoding::Zstd, "{form:?} {len}");
            let pieces: Vec<Bytes> = match blob.content {
                Content::Bytes(bytes) => vec![bytes],
                Content::Stream(stream) => stream.try_collect().await.unwrap(),
                Content::File(_) => panic!("a bucket has no files"),
            };
            let passed = pieces.concat();
            assert!(
                passed.starts_with(&encoded),
                "{form:?} {len}: {} of {}",
                passed.len(),
                encoded.len()
            );
            assert!(zstd::decode_bytes(&passed, len).unwrap() == bytes);
            let read =
                read_all(tier.cas.get(digest, ReadOptions::ALL).await.unwrap()).await.unwrap();
            assert!(read == bytes, "{form:?} {len}");
        }
    }
}

#[tokio::test]
async fn incompressible_blob_is_stored_uncompressed() {
    let tier = tier(settings());
    let (digest, bytes) = blob(9 * MIB);
    put(&tier.cas, digest, &bytes).await;
    let got = tier.cas.get(digest, ReadOptions::ALL_ZSTD).await.unwrap();
    assert_eq!(got.encoding, Encoding::Identity);
    assert!(read_all(got).await.unwrap() == bytes);
    let stats = tier.bucket.stats();
    // Two parts, and the two requests that begin and complete the multipart upload.
    assert_eq!((stats.part, stats.multipart, stats.put), (2, 2, 0), "{stats:?}");
}

#[tokio::test]
async fn blob_padded_with_empty_frames_is_reencoded() {
    let tier = tier(settings());
    let (digest, bytes) = blob(10);
    let empty = zstd::encode_bytes(&[]).unwrap();
    let mut frames = vec![empty; 150];
    frames.insert(50, zstd::encode_bytes(&bytes).unwrap());
    let content = SourceContent::Bytes(frames.concat().into());
    tier.cas.put(digest, Source { encoding: Encoding::Zstd, content }).await.unwrap();
    assert!(
        read_all(tier.cas.get(digest, ReadOptions::ALL).await.unwrap()).await.unwrap() == bytes
    );
    assert!(tier.bucket.stats().bytes_out < 100);
}

#[tokio::test]
async fn upload_starts_before_the_source_ends() {
    let tier = tier(settings());
    let (digest, bytes) = blob(30 * MIB);
    let first = bytes.slice(..20 * MIB);
    let rest = bytes.slice(20 * MIB..);
    let bucket = Arc::clone(&tier.bucket);
    // The rest comes only when a part was sent.
    let rest = stream::once(async move {
        while bucket.stats().part == 0 {
            tokio::task::yield_now().await;
        }
        Ok(rest)
    });
    let pieces = stream::iter([Ok(first)]).chain(rest).boxed();
    let source = Source { encoding: Encoding::Identity, content: SourceContent::Stream(pieces) };
    tier.cas.put(digest, source).await.unwrap();
    assert!(
        read_all(tier.cas.get(digest, ReadOptions::ALL).await.unwrap()).await.unwrap() == bytes
    );
}

#[tokio::test]
async fn dropped_or_mismatched_upload_is_aborted() {
    let tier = tier(settings());
    let (digest, bytes) = blob(20 * MIB);
    let pieces = stream::iter([Ok(bytes.clone())]).chain(stream::pending()).boxed();
    let source = Source { encoding: Encoding::Identity, content: SourceContent::Stream(pieces) };
    let mut upload = Box::pin(tier.cas.put(digest, source));
    while tier.faulty.open_uploads() == 0 {
        assert!((&mut upload).now_or_never().is_none());
        tokio::task::yield_now().await;
    }
    drop(upload);
    let mut wrong = bytes.to_vec();
    wrong[19 * MIB] ^= 1;
    let put = tier.cas.put(digest, Source::from(wrong)).await;
    assert!(matches!(put, Err(Error::Mismatch { .. })), "{put:?}");
    while tier.faulty.open_uploads() > 0 {
        tokio::task::yield_now().await;
    }
    assert_eq!(tier.cas.find_missing(&[digest]).await.unwrap(), [digest]);
}

/// Gives `tier` the object that `other` has for a blob.
async fn replace_object(tier: &Tier, digest: Digest, other: &Tier) {
    let key = tier.bucket.keys.entry(keys::ObjectKind::Blob, &instance("main"), digest);
    let object = other.memory.get(&key).await.unwrap().bytes().await.unwrap();
    tier.memory.put(&key, object.into()).await.unwrap();
}

#[tokio::test]
async fn read_continues_when_the_object_is_reencoded() {
    let (tier, digest, bytes, _) = stored(Form::Identity, 40 * MIB).await;
    let mut stream = tier.cas.get(digest, ReadOptions::ALL).await.unwrap().into_stream();
    let mut read = stream.next().await.unwrap().unwrap().to_vec();
    // Another node has written it meanwhile, compressed.
    let other = super::tier(settings());
    put(&other.cas, digest, &bytes).await;
    replace_object(&tier, digest, &other).await;
    while let Some(piece) = stream.next().await {
        read.extend_from_slice(&piece.unwrap());
    }
    assert!(read == bytes);
    assert_eq!(tier.bucket.stats().damaged, 0);
}

#[tokio::test]
async fn a_read_that_resumes_still_checks_the_digest() {
    let (tier, digest, bytes, _) = stored(Form::Identity, 40 * MIB).await;
    let mut stream = tier.cas.get(digest, ReadOptions::ALL).await.unwrap().into_stream();
    let mut read_len = stream.next().await.unwrap().unwrap().len();
    // An object whose chunks match its index, but not the digest.
    let other = super::tier(settings());
    let mut wrong = bytes.to_vec();
    wrong[40 * MIB - 1] ^= 1;
    other.cas.put_verified(digest, stream::iter([Ok(wrong.into())]).boxed()).await.unwrap();
    replace_object(&tier, digest, &other).await;
    while let Ok(piece) = stream.next().await.unwrap() {
        read_len += piece.len();
    }
    // The last chunk of 1 MiB is withheld, because the digest does not match.
    assert_eq!((read_len, tier.bucket.stats().damaged), (39 * MIB, 1));
}

#[tokio::test]
async fn concurrent_transfers_finish_with_the_minimum_budget() {
    let settings = BucketSettings { buffer_bytes: 1, ..settings() };
    let tier = tier(settings);
    tier.faulty.set(Faults { latency: Duration::from_millis(1), ..Faults::default() });
    let blobs: Vec<_> =
        (0..12).map(|at| if at % 2 == 0 { blob(17 * MIB) } else { text(3 * MIB) }).collect();
    future::join_all(blobs.iter().map(|(digest, bytes)| put(&tier.cas, *digest, bytes))).await;
    let reads = blobs.iter().map(|(digest, bytes)| {
        let cas = Arc::clone(&tier.cas);
        async move {
            let blob = cas.get(*digest, ReadOptions::ALL).await.unwrap();
            assert!(read_all(blob).await.unwrap() == *bytes);
        }
    });
    future::join_all(reads).await;
    let BufferBudget { reads, ranges, writes, parts } = &*tier.bucket.budget;
    for share in [reads, ranges, writes, parts] {
        // All memory was given back.
        drop(share.take(u64::MAX).await.unwrap());
    }
}
