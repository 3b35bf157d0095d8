//! Readers share one fetch per blob, while they join and leave.
//!
//! A *fetch* copies a blob from the backing store, `rig.remote`, to the local cache. *Frames* are
//! the blob's zstd form, which a fetch keeps in a temporary file for readers that want it.

use std::assert_matches;
use std::sync::atomic::Ordering;

use bbb_store::{Content, Encoding, Error, ReadOptions, conformance};
use futures::{TryStreamExt as _, future};

use super::{
    prelude::*,
    rig::{PIECE_BYTES, Rig, until},
};

/// The number of pieces in which the backing store streams the test blob.
const PIECES: usize = 32;

const LEN: usize = PIECES * PIECE_BYTES;

#[tokio::test(flavor = "multi_thread")]
async fn concurrent_readers_share_one_fetch() {
    let rig = Rig::new(1 << 30);
    for (len, serves_zstd) in [(100, true), (100_000, false), (LEN, false), (LEN, true)] {
        rig.remote.serves_zstd.store(serves_zstd, Ordering::SeqCst);
        let before = rig.remote.gets();
        let (digest, bytes) = rig.remote.add_blob(len);
        let readers = (0..200).map(|at| {
            let cas = Arc::clone(&rig.cas);
            let bytes = bytes.clone();
            let wanted = match at % 3 {
                0 => ReadOptions::ALL_ZSTD,
                1 => ReadOptions::ALL,
                _ => ReadOptions::part(len as u64 / 7, None),
            };
            async move {
                let blob = cas.get(digest, wanted).await.unwrap();
                let range = wanted.within(len as u64);
                let expected = bytes.slice(range.start as usize..range.end as usize);
                assert!(conformance::read_all(blob).await.unwrap() == expected);
            }
        });
        future::join_all(readers).await;
        assert_eq!(rig.remote.gets() - before, 1, "{len} bytes");
        rig.until_no_fetch_runs().await;
        assert!(rig.is_local(digest).await);
        assert_eq!(rig.temporary_files(), 0);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn readers_receive_bytes_while_the_fetch_runs() {
    let rig = Rig::new(1 << 30);
    rig.remote.pause_pieces();
    let (digest, bytes) = rig.remote.add_blob(LEN);
    let blob = rig.cas.get(digest, ReadOptions::ALL).await.unwrap();
    let mut stream = blob.into_stream();
    let mut arrived = Vec::new();
    // All pieces but the last, in three steps.
    for pieces in [1, 3, PIECES - 5] {
        rig.remote.allow_pieces(pieces);
        let until = arrived.len() + pieces * PIECE_BYTES;
        while arrived.len() < until {
            arrived.extend_from_slice(&stream.try_next().await.unwrap().unwrap());
        }
    }
    // A range that has arrived is served before the blob is complete.
    let part = ReadOptions::part(LEN as u64 / 3, Some(1000));
    let blob = rig.cas.get(digest, part).await.unwrap();
    let start = LEN / 3;
    assert!(conformance::read_all(blob).await.unwrap() == bytes.slice(start..start + 1000));
    assert_eq!(rig.remote.gets(), 1);
    rig.remote.allow_pieces(1);
    while let Some(piece) = stream.try_next().await.unwrap() {
        arrived.extend_from_slice(&piece);
    }
    assert!(arrived == bytes);
}

#[tokio::test(flavor = "multi_thread")]
async fn end_of_a_blob_is_withheld_until_its_hash_is_verified() {
    let rig = Rig::new(1 << 30);
    rig.remote.corrupts_reads.store(true, Ordering::SeqCst);
    let (digest, _) = rig.remote.add_blob(LEN);
    let readers = (0..20).map(|_| async {
        let mut stream = rig.cas.get(digest, ReadOptions::ALL).await?.into_stream();
        let mut arrived = 0;
        loop {
            match stream.try_next().await {
                Ok(Some(piece)) => arrived += piece.len(),
                Ok(None) => panic!("a whole blob was given that is not right"),
                Err(error) => {
                    assert!(arrived < LEN);
                    return Err::<(), Error>(error);
                }
            }
        }
    });
    for got in future::join_all(readers).await {
        assert_matches!(got, Err(Error::Unavailable { .. }));
    }
    // The failure is not cached.
    rig.remote.corrupts_reads.store(false, Ordering::SeqCst);
    let blob = rig.cas.get(digest, ReadOptions::ALL).await.unwrap();
    assert_eq!(conformance::read_all(blob).await.unwrap().len(), LEN);
}

#[tokio::test(flavor = "multi_thread")]
async fn fetch_without_readers_is_cancelled() {
    let rig = Rig::new(1 << 30);
    rig.remote.pause_pieces();
    let (digest, bytes) = rig.remote.add_blob(LEN);
    let before = rig.local.stats().taken_bytes;
    let first = rig.cas.get(digest, ReadOptions::ALL).await.unwrap();
    let second = rig.cas.get(digest, ReadOptions::ALL).await.unwrap();
    assert!(rig.local.stats().taken_bytes >= before + LEN as u64, "its room is taken");
    // One leaves, the other reads on.
    drop(first);
    rig.remote.allow_pieces(2);
    let mut stream = second.into_stream();
    assert!(stream.try_next().await.unwrap().is_some());
    assert_eq!(rig.remote.open_streams.load(Ordering::SeqCst), 1);
    drop(stream);
    until(|| rig.remote.open_streams.load(Ordering::SeqCst) == 0).await;
    rig.until_no_fetch_runs().await;
    until(|| rig.local.stats().taken_bytes == before).await;
    until(|| rig.temporary_files() == 0).await;
    assert!(!rig.is_local(digest).await);
    // The next reader starts a new fetch.
    rig.remote.allow_pieces(PIECES);
    let blob = rig.cas.get(digest, ReadOptions::ALL).await.unwrap();
    assert!(conformance::read_all(blob).await.unwrap() == bytes);
    assert_eq!(rig.remote.gets(), 2);
}

#[tokio::test(flavor = "multi_thread")]
async fn pin_keeps_a_fetch_running() {
    let rig = Rig::new(1 << 30);
    rig.until_index_is_complete().await;
    rig.remote.pause_pieces();
    let (digest, bytes) = rig.remote.add_blob(LEN);
    let files = rig.files();
    let blob = rig.cas.get(digest, ReadOptions::ALL).await.unwrap();
    let pin = files.pin(digest, /* executable */ false);
    tokio::pin!(pin);
    assert!(futures::poll!(&mut pin).is_pending());
    drop(blob);
    rig.remote.allow_pieces(PIECES);
    let to = rig.local.scratch().join("linked");
    let pinned = pin.await.unwrap();
    pinned.place_at(&to).unwrap();
    assert!(pinned.was_fetched());
    assert!(!files.pin(digest, /* executable */ false).await.unwrap().was_fetched());
    assert!(std::fs::read(to).unwrap() == bytes);
    assert_eq!(rig.remote.gets(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn fetch_survives_cancellation_of_its_first_reader() {
    let rig = Rig::new(1 << 30);
    rig.until_index_is_complete().await;
    rig.remote.pause_calls();
    let (digest, bytes) = rig.remote.add_blob(100);
    // The reader that started the fetch leaves before the backing store answers.
    let mut first = Box::pin(rig.cas.get(digest, ReadOptions::ALL));
    assert!(futures::poll!(&mut first).is_pending());
    let mut second = Box::pin(rig.cas.get(digest, ReadOptions::ALL));
    assert!(futures::poll!(&mut second).is_pending());
    drop(first);
    rig.remote.resume_calls();
    let blob = second.await.unwrap();
    assert!(conformance::read_all(blob).await.unwrap() == bytes);
    assert_eq!(rig.remote.gets(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_part_deep_in_a_large_blob_does_not_wait_for_its_beginning() {
    let rig = Rig::new(1 << 30);
    let len = 16 << 20;
    let (digest, bytes) = rig.remote.add_blob(len);
    rig.remote.pause_pieces();
    let whole = rig.cas.get(digest, ReadOptions::ALL).await.unwrap();
    // A range near the end is read directly from the backing store.
    let part = ReadOptions::part(15 << 20, Some(1000));
    let blob = rig.cas.get(digest, part).await.unwrap();
    assert_eq!(rig.remote.gets(), 2);
    // One piece for the range, and 64 pieces of 256 KiB for the whole 16 MiB.
    rig.remote.allow_pieces(1 + 64);
    let start = 15 << 20;
    assert!(conformance::read_all(blob).await.unwrap() == bytes.slice(start..start + 1000));
    assert!(conformance::read_all(whole).await.unwrap() == bytes);
}

#[tokio::test(flavor = "multi_thread")]
async fn blob_that_does_not_fit_the_cache_is_read_directly() {
    let rig = Rig::new(1 << 20);
    let (digest, bytes) = rig.remote.add_blob(LEN);
    for wanted in
        [ReadOptions::ALL, ReadOptions::part(5, None), ReadOptions::part(LEN as u64 / 2, Some(77))]
    {
        let blob = rig.cas.get(digest, wanted).await.unwrap();
        let range = wanted.within(LEN as u64);
        let expected = bytes.slice(range.start as usize..range.end as usize);
        assert!(conformance::read_all(blob).await.unwrap() == expected);
    }
    // The cache is large enough, but its space is in use.
    let rig = Rig::new(12 << 20);
    let (held, _) = rig.remote.add_blob(LEN);
    let _blob = rig.cas.get(held, ReadOptions::ALL).await.unwrap();
    let (digest, bytes) = rig.remote.add_blob(LEN);
    let blob = rig.cas.get(digest, ReadOptions::ALL).await.unwrap();
    assert!(conformance::read_all(blob).await.unwrap() == bytes);
}

#[tokio::test(flavor = "multi_thread")]
async fn stopping_ends_fetches_and_their_readers() {
    let rig = Rig::new(1 << 30);
    rig.remote.pause_pieces();
    let (digest, _) = rig.remote.add_blob(LEN);
    let blob = rig.cas.get(digest, ReadOptions::ALL).await.unwrap();
    assert_eq!(rig.group.shut_down(Duration::from_secs(60)).await, 0);
    let read = conformance::read_all(blob).await;
    assert_matches!(read, Err(Error::Unavailable { .. }));
}

#[tokio::test(flavor = "multi_thread")]
async fn readers_share_the_zstd_frames_of_a_large_blob() {
    let rig = Rig::new(1 << 30);
    rig.remote.serves_zstd.store(true, Ordering::SeqCst);
    let (digest, bytes) = rig.remote.add_blob(LEN);
    rig.remote.pause_pieces();
    let get = || rig.cas.get(digest, ReadOptions::ALL_ZSTD);
    let slow = get().await.unwrap();
    let others: Vec<_> = future::join_all((0..5).map(|_| get())).await;
    let plain = rig.cas.get(digest, ReadOptions::ALL).await.unwrap();
    // More pieces than the blob has.
    rig.remote.allow_pieces(1 << 10);
    for other in others {
        let other = other.unwrap();
        assert_eq!(other.encoding, Encoding::Zstd);
        assert!(conformance::read_all(other).await.unwrap() == bytes);
    }
    assert!(conformance::read_all(plain).await.unwrap() == bytes);
    rig.until_no_fetch_runs().await;
    // An idle reader retains the frames file, but blocks neither other readers nor the fetch.
    assert_eq!(rig.remote.open_streams.load(Ordering::SeqCst), 0);
    assert!(rig.is_local(digest).await);
    assert_eq!((rig.remote.gets(), rig.temporary_files()), (1, 1));
    // Random bytes do not compress, so the blob and its frames take about `LEN` each.
    let taken = rig.local.stats().taken_bytes;
    assert!(taken > LEN as u64 * 3 / 2, "the frames are counted in: {taken}");
    assert_eq!(slow.encoding, Encoding::Zstd);
    assert!(conformance::read_all(slow).await.unwrap() == bytes);
    assert_eq!(rig.temporary_files(), 0);
    assert_eq!(rig.local.stats().taken_bytes, LEN as u64);
    // Later reads come from the local cache, uncompressed.
    assert_eq!(get().await.unwrap().encoding, Encoding::Identity);
}

#[tokio::test(flavor = "multi_thread")]
async fn frames_without_readers_are_discarded() {
    let rig = Rig::new(1 << 30);
    rig.remote.serves_zstd.store(true, Ordering::SeqCst);
    rig.remote.pause_pieces();
    let (digest, bytes) = rig.remote.add_blob(LEN);
    let blob = rig.cas.get(digest, ReadOptions::ALL_ZSTD).await.unwrap();
    let Content::Stream(mut stream) = blob.content else { panic!("{blob:?}") };
    rig.remote.allow_pieces(3);
    assert!(stream.try_next().await.unwrap().is_some());
    drop(stream);
    rig.until_no_fetch_runs().await;
    until(|| rig.temporary_files() == 0 && rig.local.stats().taken_bytes == 0).await;
    // Without cache space, the blob is served uncompressed.
    let rig = Rig::new(1 << 20);
    rig.remote.serves_zstd.store(true, Ordering::SeqCst);
    let (digest, _) = rig.remote.add_blob(LEN);
    let blob = rig.cas.get(digest, ReadOptions::ALL_ZSTD).await.unwrap();
    assert_eq!(conformance::read_all(blob).await.unwrap().len(), bytes.len());
}

#[tokio::test(flavor = "multi_thread")]
async fn read_of_corrupt_frames_fails_before_the_end() {
    let rig = Rig::new(1 << 30);
    rig.remote.serves_zstd.store(true, Ordering::SeqCst);
    rig.remote.corrupts_reads.store(true, Ordering::SeqCst);
    let (digest, _) = rig.remote.add_blob(LEN);
    let blob = rig.cas.get(digest, ReadOptions::ALL_ZSTD).await.unwrap();
    assert_eq!(blob.encoding, Encoding::Zstd);
    let read = conformance::read_all(blob).await;
    assert_matches!(read, Err(Error::Unavailable { .. }));
    assert!(!rig.is_local(digest).await);
    until(|| rig.temporary_files() == 0).await;
}
