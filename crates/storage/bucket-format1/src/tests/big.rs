//! Big blobs: reads of ranges and of zstd frames, in every form.

use bbb_store::{Content, Encoding, zstd};
use futures::{StreamExt as _, TryStreamExt as _, future};

use super::*;

#[tokio::test]
async fn range_reads_are_correct_and_fetch_only_a_part() {
    for form in [PLAIN, FRAME_PER_CHUNK, ONE_FRAME, UNALIGNED_FRAMES] {
        let rig = Rig::new();
        let len = 20 * MIB + 12_345;
        let (digest, bytes) = rig.add(len, form).await;
        let stored = rig.memory.head(&rig.key(ObjectKind::Blob, digest)).await.unwrap().size;
        let bytes_in = || rig.reader.store.counters.stats().bytes_in;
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
            let before = bytes_in();
            let wanted = ReadOptions::part(offset as u64, Some(limit as u64));
            let blob = rig.get(digest, wanted).await.unwrap();
            assert_eq!((blob.encoding, blob.size_bytes), (Encoding::Identity, len as u64));
            let read = conformance::read_all(blob).await.unwrap();
            assert!(read == bytes[offset..(offset + limit).min(len)], "{form:?}: {offset} {limit}");
            let downloaded = bytes_in() - before;
            if limit <= MIB && form != ONE_FRAME {
                assert!(downloaded < stored / 4, "{form:?}: {downloaded} for {limit} at {offset}");
            }
        }
    }
}

#[tokio::test]
async fn stored_frames_are_returned_unchanged() {
    for form in [ONE_FRAME, UNALIGNED_FRAMES] {
        for len in [1, 1000, 3 * MIB, 4 * MIB + 1, 9 * MIB] {
            let rig = Rig::new();
            let (digest, bytes) = rig.add(len, form).await;
            let blob = rig.get(digest, ReadOptions::ALL_ZSTD).await.unwrap();
            assert_eq!(blob.encoding, Encoding::Zstd, "{form:?} {len}");
            let pieces: Vec<Bytes> = match blob.content {
                Content::Bytes(bytes) => vec![bytes],
                Content::Stream(stream) => stream.try_collect().await.unwrap(),
                Content::File(_) => panic!("a bucket has no files"),
            };
            let frames = bytes.chunks(form.unwrap()).map(|it| zstd::encode_bytes(it).unwrap());
            assert!(pieces.concat() == frames.collect::<Vec<_>>().concat(), "{form:?} {len}");
            assert!(rig.read(digest, ReadOptions::ALL).await.unwrap() == bytes, "{form:?} {len}");
        }
    }
}

#[tokio::test]
async fn a_plain_blob_is_not_compressed_for_its_reader() {
    let rig = Rig::new();
    let (digest, bytes) = rig.add(9 * MIB, PLAIN).await;
    let blob = rig.get(digest, ReadOptions::ALL_ZSTD).await.unwrap();
    assert_eq!(blob.encoding, Encoding::Identity);
    assert!(conformance::read_all(blob).await.unwrap() == bytes);
}

#[tokio::test]
async fn read_continues_when_the_object_is_reencoded() {
    let rig = Rig::new();
    let (digest, bytes) = rig.add(20 * MIB, PLAIN).await;
    let mut stream = rig.get(digest, ReadOptions::ALL).await.unwrap().into_stream();
    let mut read = stream.next().await.unwrap().unwrap().to_vec();
    // A node of an earlier release has written it meanwhile.
    rig.write(digest, &bytes, FRAME_PER_CHUNK).await;
    while let Some(piece) = stream.next().await {
        read.extend_from_slice(&piece.unwrap());
    }
    assert!(read == bytes);
    assert_eq!(rig.damaged(), 0);
}

#[tokio::test]
async fn a_read_that_resumes_still_checks_the_digest() {
    let rig = Rig::new();
    let (digest, bytes) = rig.add(20 * MIB, PLAIN).await;
    let mut stream = rig.get(digest, ReadOptions::ALL).await.unwrap().into_stream();
    let mut read_len = stream.next().await.unwrap().unwrap().len();
    // An object whose chunks match its index, but not the digest.
    let mut wrong = bytes.to_vec();
    wrong[20 * MIB - 1] ^= 1;
    rig.write(digest, &wrong, FRAME_PER_CHUNK).await;
    while let Ok(piece) = stream.next().await.unwrap() {
        read_len += piece.len();
    }
    // The last chunk of 1 MiB is withheld, because the digest does not match.
    assert_eq!((read_len, rig.damaged()), (19 * MIB, 1));
}

#[tokio::test]
async fn concurrent_reads_finish_with_the_minimum_budget() {
    let rig = Rig::new();
    rig.faulty.set(Faults { latency: Duration::from_millis(1), ..Faults::default() });
    let blobs = [(17 * MIB, PLAIN), (3 * MIB, ONE_FRAME)].map(|(len, form)| rig.add(len, form));
    let blobs = future::join_all(blobs).await;
    let reads = blobs.iter().cycle().take(12).map(async |(digest, bytes)| {
        assert!(rig.read(*digest, ReadOptions::ALL).await.unwrap() == *bytes);
    });
    future::join_all(reads).await;
    for share in [&rig.reader.budget.reads, &rig.reader.budget.ranges] {
        // All memory was given back.
        drop(share.take(u64::MAX).await.unwrap());
    }
}
