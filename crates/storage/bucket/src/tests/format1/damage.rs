//! Damaged objects are never served. The first read detects the damage, and later reads report a
//! miss.

use bbb_store::{ActionResult, ReadOptions, conformance::read_all};
use futures::TryStreamExt as _;
use object_store::{ObjectStore as _, ObjectStoreExt as _, path::Path};

use super::*;

/// Changes a byte of an object, counted from its beginning or, if negative, from its end.
async fn flip_bit(tier: &Tier, key: &Path, at: i64) {
    let mut bytes = tier.memory.get(key).await.unwrap().bytes().await.unwrap().to_vec();
    let at = if at < 0 { bytes.len() as i64 + at } else { at } as usize;
    bytes[at] ^= 0x10;
    tier.memory.put(key, bytes.into()).await.unwrap();
}

async fn read(tier: &Tier, digest: Digest, wanted: ReadOptions) -> Result<Bytes> {
    read_all(tier.cas.get(digest, wanted).await?).await
}

async fn quarantined(tier: &Tier) -> usize {
    let quarantine = tier.bucket.keys.meta("quarantine");
    tier.memory.list(Some(&quarantine)).try_collect::<Vec<_>>().await.unwrap().len()
}

fn key(tier: &Tier, kind: keys::ObjectKind, digest: Digest) -> Path {
    tier.bucket.keys.entry(kind, &instance("main"), digest)
}

#[tokio::test(start_paused = true)]
async fn damaged_blobs_are_quarantined_and_can_be_uploaded_again() {
    // The blob's length and the position of the damaged byte, from the object's head to its end.
    for (len, at) in [
        (1000, 0),
        (1000, 13),
        (1000, 100),
        (1000, -1),
        (3 << 20, 1_000_000),
        (9 << 20, 100),
        (9 << 20, 2_500_000),
        (9 << 20, -1),
        (9 << 20, -30),
        (9 << 20, -300),
    ] {
        for compress in [true, false] {
            for wanted in [ReadOptions::ALL, ReadOptions::ALL_ZSTD] {
                let tier = tier(BucketSettings { compress, ..settings() });
                let (digest, bytes) = if compress { text(len) } else { blob(len) };
                put(&tier.cas, digest, &bytes).await;
                flip_bit(&tier, &key(&tier, keys::ObjectKind::Blob, digest), at).await;
                let what = format!("byte {at} of {len}, compress {compress}, {wanted:?}");
                let first = read(&tier, digest, wanted).await;
                assert!(matches!(first, Err(Error::Unavailable { .. })), "{what}: {first:?}");
                let second = read(&tier, digest, wanted).await;
                assert!(matches!(second, Err(Error::Missing(_))), "{what}: {second:?}");
                assert_eq!(tier.cas.find_missing(&[digest]).await.unwrap(), [digest]);
                assert_eq!(
                    (tier.bucket.stats().damaged, quarantined(&tier).await),
                    (1, 1),
                    "{what}"
                );
                put(&tier.cas, digest, &bytes).await;
                assert!(read(&tier, digest, wanted).await.unwrap() == bytes);
            }
        }
    }
}

#[tokio::test]
async fn damage_in_one_chunk_does_not_harm_the_others() {
    let tier = tier(BucketSettings { compress: false, ..settings() });
    let (digest, bytes) = blob(20 << 20);
    put(&tier.cas, digest, &bytes).await;
    flip_bit(&tier, &key(&tier, keys::ObjectKind::Blob, digest), 10 << 20).await;
    let good = read(&tier, digest, ReadOptions::part(0, Some(8 << 20))).await.unwrap();
    assert!(good == bytes[..8 << 20]);
    let bad = read(&tier, digest, ReadOptions::part(9 << 20, Some(2 << 20))).await;
    assert!(matches!(bad, Err(Error::Unavailable { .. })), "{bad:?}");
}

#[tokio::test]
async fn damaged_results_are_quarantined() {
    let tier = tier(settings());
    let action = blob(10).0;
    let result = ActionResult { exit_code: 7, ..ActionResult::default() };
    tier.results.put(action, result.clone()).await.unwrap();
    flip_bit(&tier, &key(&tier, keys::ObjectKind::Result, action), 40).await;
    let first = tier.results.get(action).await;
    assert!(matches!(first, Err(Error::Unavailable { .. })), "{first:?}");
    assert!(tier.results.get(action).await.unwrap().is_none());
    assert_eq!((tier.bucket.stats().damaged, quarantined(&tier).await), (1, 1));
    tier.results.put(action, result.clone()).await.unwrap();
    assert_eq!(*tier.results.get(action).await.unwrap().unwrap(), result);
}

#[tokio::test]
async fn truncated_or_swapped_objects_count_as_damaged() {
    let tier = tier(settings());
    for (len, cut_len) in [(1000, 0), (1000, 10), (1000, 20), (20 << 20, 0), (20 << 20, 9 << 20)] {
        let (digest, bytes) = blob(len);
        put(&tier.cas, digest, &bytes).await;
        let key = key(&tier, keys::ObjectKind::Blob, digest);
        let object = tier.memory.get(&key).await.unwrap().bytes().await.unwrap();
        tier.memory.put(&key, object.slice(..cut_len).into()).await.unwrap();
        let first = read(&tier, digest, ReadOptions::ALL).await;
        assert!(
            matches!(first, Err(Error::Unavailable { .. })),
            "{len} cut to {cut_len}: {first:?}"
        );
        let second = read(&tier, digest, ReadOptions::ALL).await;
        assert!(matches!(second, Err(Error::Missing(_))), "{len} cut to {cut_len}: {second:?}");
    }
    for len in [1000, 20 << 20] {
        let (one, bytes) = blob(len);
        let (other, others) = blob(len);
        put(&tier.cas, one, &bytes).await;
        put(&tier.cas, other, &others).await;
        let from = key(&tier, keys::ObjectKind::Blob, one);
        let to = key(&tier, keys::ObjectKind::Blob, other);
        tier.memory.copy(&from, &to).await.unwrap();
        let first = read(&tier, other, ReadOptions::ALL).await;
        assert!(matches!(first, Err(Error::Unavailable { .. })), "{first:?}");
    }
}

/// Stores a blob whose object then loses these bytes.
async fn with_lost_bytes(len: usize, lost: std::ops::Range<u64>) -> (Tier, Digest, Bytes) {
    let tier = tier(BucketSettings { compress: false, ..settings() });
    let (digest, bytes) = blob(len);
    put(&tier.cas, digest, &bytes).await;
    tier.faulty
        .lose(&tier.memory.head(&key(&tier, keys::ObjectKind::Blob, digest)).await.unwrap(), lost);
    (tier, digest, bytes)
}

#[tokio::test]
async fn object_that_has_lost_its_body_counts_as_missing_after_a_read() {
    for (len, lost) in [(1000, 0..1), (5 << 20, 4 << 20..u64::MAX), (5 << 20, 100..101)] {
        let (tier, digest, bytes) = with_lost_bytes(len, lost).await;
        let first = read(&tier, digest, ReadOptions::ALL).await;
        assert!(matches!(first, Err(Error::Missing(_))), "{len}: {first:?}");
        assert_eq!(tier.bucket.stats().damaged, 1);
        let other = tier_over(Arc::clone(&tier.memory), settings());
        assert_eq!(other.cas.find_missing(&[digest]).await.unwrap(), [digest]);
        put(&tier.cas, digest, &bytes).await;
        assert!(read(&tier, digest, ReadOptions::ALL).await.unwrap() == bytes);
    }
}

#[tokio::test]
async fn upload_repairs_a_lost_end_that_no_read_has_found() {
    let (tier, digest, bytes) = with_lost_bytes(5 << 20, 4 << 20..u64::MAX).await;
    put(&tier.cas, digest, &bytes).await;
    assert!(read(&tier, digest, ReadOptions::ALL).await.unwrap() == bytes);
}
