//! Tests of a bucket in format 1.

mod big;
mod damage;
mod expiry;
mod faults;
mod incidents;
mod same_key;

use std::time::SystemTime;

use bbb_store::ActionCache;
use bbb_test_bucket::TestBucket;

use super::*;

const HOUR: Duration = Duration::from_secs(3600);
const GRACE: Duration = Duration::from_secs(10);

/// A bucket in simulated time.
fn simulated() -> Arc<TestBucket> {
    TestBucket::simulated(SystemTime::UNIX_EPOCH + Duration::from_secs(2_000_000_200))
}

fn objects(server: &Arc<TestBucket>) -> ObjectClients {
    ObjectClients::basic(Arc::clone(server) as _)
}

/// A tier, the faulty store below it, and the memory below that.
struct Tier {
    bucket: Arc<Bucket>,
    faulty: Arc<TestBucket>,
    memory: Arc<InMemory>,
    cas: Arc<dyn Cas>,
    results: Arc<dyn ActionCache>,
}

fn tier(settings: BucketSettings) -> Tier {
    let memory = Arc::new(InMemory::new());
    tier_over(memory, settings)
}

/// A tier over an in-memory bucket that other tiers may share.
fn tier_over(memory: Arc<InMemory>, settings: BucketSettings) -> Tier {
    let faulty = TestBucket::new(Arc::clone(&memory), /* seed */ 7);
    let objects = ObjectClients::with_parts(Arc::clone(&faulty));
    let bucket = Bucket::over(
        objects,
        settings,
        /* honours_conditions */ true,
        &TaskGroup::new("test"),
    );
    let cas = bucket.cas(&instance("main"));
    let results = bucket.action_cache(&instance("main"));
    Tier { bucket, faulty, memory, cas, results }
}

#[tokio::test]
async fn cached_existence_saves_requests() {
    let tier = tier(settings());
    let (digest, bytes) = text(1000);
    put(&tier.cas, digest, &bytes).await;
    assert_eq!((tier.bucket.stats().put, tier.bucket.stats().requests()), (1, 1));
    assert!(tier.cas.find_missing(&[digest]).await.unwrap().is_empty());
    put(&tier.cas, digest, &bytes).await;
    assert_eq!(tier.bucket.stats().requests(), 1);
    // Another node needs one HEAD request.
    let other = tier_over(tier.memory, settings());
    let absent = blob(10).0;
    for _ in 0..3 {
        assert_eq!(other.cas.find_missing(&[digest, absent, digest]).await.unwrap(), [absent]);
    }
    // One HEAD for the stored blob, and three for the absent one, because absence is not cached.
    assert_eq!((other.bucket.stats().head, other.bucket.stats().requests()), (4, 4));
    assert!(tier.bucket.stats().bytes_out < 1000, "{:?}", tier.bucket.stats());
}

#[tokio::test]
async fn replaced_bucket_returns_unavailable_instead_of_misses() {
    let memory = Arc::new(InMemory::new());
    begin_format_1(&*memory, &settings()).await;
    let objects = ObjectClients::with_parts(Arc::clone(&memory));
    let group = TaskGroup::new("test");
    let bucket = Bucket::open_over(objects, settings(), &group).await.unwrap();
    let cas = bucket.cas(&instance(""));
    let results = bucket.action_cache(&instance(""));
    let small = blob(10).0;
    let big = blob(5 << 20).0;
    // Simulates an unmounted folder or a recreated bucket.
    memory.delete(&bucket.keys.meta("version")).await.unwrap();
    for digest in [small, big] {
        let got = cas.get(digest, ReadOptions::ALL).await;
        assert!(matches!(got, Err(Error::Unavailable { .. })), "{got:?}");
    }
    let missing = cas.find_missing(&[small]).await;
    assert!(matches!(missing, Err(Error::Unavailable { .. })), "{missing:?}");
    let result = results.get(small).await;
    assert!(matches!(result, Err(Error::Unavailable { .. })), "{result:?}");
    memory.put(&bucket.keys.meta("version"), Format::One.text().into()).await.unwrap();
    assert_eq!(cas.find_missing(&[small]).await.unwrap(), [small]);
    let heads = bucket.stats().head;
    assert_eq!(cas.find_missing(&[big]).await.unwrap(), [big]);
    assert_eq!(bucket.stats().head, heads + 1, "one identity check is good for a while");
}

/// The table of `docs/reference/bucket.md`.
#[tokio::test]
async fn request_counts_match_the_docs() {
    let tier = tier(settings());
    // The requests since `before`: [HEAD, GET, PUT, parts of multipart uploads].
    let count = |before: BucketStats| {
        let now = tier.bucket.stats();
        let of = |field: fn(&BucketStats) -> u64| field(&now) - field(&before);
        [
            of(|stats| stats.head),
            of(|stats| stats.get),
            of(|stats| stats.put),
            of(|stats| stats.part),
        ]
    };
    let read = |digest, wanted| {
        let cas = Arc::clone(&tier.cas);
        async move { conformance::read_all(cas.get(digest, wanted).await.unwrap()).await.unwrap() }
    };
    let (small, bytes) = blob(4 << 20);
    let before = tier.bucket.stats();
    put(&tier.cas, small, &bytes).await;
    assert_eq!(count(before), [0, 0, 1, 0], "writing 4 MiB");
    let before = tier.bucket.stats();
    read(small, ReadOptions::ALL).await;
    assert_eq!(count(before), [0, 1, 0, 0], "reading 4 MiB");
    let (big, bytes) = blob(30 << 20);
    let before = tier.bucket.stats();
    put(&tier.cas, big, &bytes).await;
    assert_eq!(count(before), [1, 0, 0, 4], "writing 30 MiB");
    // One request begins the multipart upload and one completes it.
    assert_eq!(tier.bucket.stats().multipart - before.multipart, 2);
    let before = tier.bucket.stats();
    read(big, ReadOptions::ALL).await;
    assert_eq!(count(before), [0, 5, 0, 0], "reading 30 MiB");
    let before = tier.bucket.stats();
    read(big, ReadOptions::part(20 << 20, Some(100))).await;
    assert_eq!(count(before), [0, 2, 0, 0], "reading a part");
    let (compressible, bytes) = text(12 << 20);
    let before = tier.bucket.stats();
    put(&tier.cas, compressible, &bytes).await;
    assert_eq!(count(before), [1, 0, 1, 0], "writing what gets smaller than a part");
    let before = tier.bucket.stats();
    tier.results.put(small, bbb_store::ActionResult::default()).await.unwrap();
    assert!(tier.results.get(small).await.unwrap().is_some());
    assert_eq!(count(before), [0, 1, 1, 0], "writing and reading a result");
}
