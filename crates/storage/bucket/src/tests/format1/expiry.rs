//! Expiry as seen through the tier's public API.
//!
//! E is `--expire_after`. An object is *renewed* (its `Last-Modified` set to now) if it is used at
//! an age of E/2 or more. Results expire at E and blobs at 3E/2; the *collector* deletes them after
//! a margin. Here E is 8 hours: renewal begins at 4 hours, results expire at 8 and blobs at 12.

use std::{sync::Arc, time::Duration};

use bbb_bucket_client::{BucketError, BucketSettings};
use bbb_bucket_layout::keys::ObjectKind;
use bbb_digest::{Digest, Function, InstanceName};
use bbb_lifecycle::TaskGroup;
use bbb_store::{ActionResult, Encoding, Error, ReadOptions, Source, SourceContent, conformance};
use object_store::path::Path;
use tokio::time;

use super::{GRACE, HOUR, TestBucket, objects, simulated};
use crate::Bucket;

async fn open(server: &Arc<TestBucket>, tasks: &TaskGroup) -> Arc<Bucket> {
    let mut settings = BucketSettings::new("s3://builds/test".parse().unwrap());
    settings.expire_after = Some(8 * HOUR);
    crate::tests::begin_format_1(&**server, &settings).await;
    Bucket::open_over(objects(server), settings, tasks).await.unwrap()
}

fn blob() -> (Digest, Source) {
    (
        Digest::of(Function::Sha256, b"hello"),
        Source { encoding: Encoding::Identity, content: SourceContent::Bytes("hello".into()) },
    )
}

#[tokio::test(start_paused = true)]
async fn conforms_with_expiry_enabled() {
    let server = simulated();
    let tasks = TaskGroup::new("test");
    let bucket = open(&server, &tasks).await;
    let instance = InstanceName::default();
    conformance::cas(bucket.cas(&instance)).await;
    conformance::action_cache(bucket.action_cache(&instance)).await;
    assert_eq!(bucket.guaranteed_lifetime(), Some(4 * HOUR));
    assert_eq!(tasks.shut_down(GRACE).await, 0);
}

#[tokio::test(start_paused = true)]
async fn used_objects_are_renewed_and_expired_ones_are_missing() {
    let server = simulated();
    let tasks = TaskGroup::new("test");
    let one = open(&server, &tasks).await;
    let two = open(&server, &tasks).await;
    let instance = InstanceName::default();
    let (digest, source) = blob();
    let key = |kind| one.keys.entry(kind, &instance, digest);
    let set_age_hours = |kind, hours: u32| server.set_age(&key(kind), hours * HOUR);
    let has = async |bucket: &Arc<Bucket>| {
        // Lets the existence caches expire.
        time::sleep(HOUR).await;
        bucket.cas(&instance).find_missing(&[digest]).await.unwrap().is_empty()
    };
    one.cas(&instance).put(digest, source).await.unwrap();
    assert!(has(&two).await);
    assert_eq!(two.stats().renewed, 0);
    set_age_hours(ObjectKind::Blob, 9);
    assert!(has(&two).await);
    assert_eq!(two.stats().renewed, 1);
    // Reading an aging blob renews it in the background.
    set_age_hours(ObjectKind::Blob, 9);
    one.cas(&instance).get(digest, ReadOptions::ALL).await.unwrap();
    time::sleep(Duration::from_secs(1)).await;
    assert_eq!(one.stats().renewed, 1);
    // Expired, but not yet deleted.
    set_age_hours(ObjectKind::Blob, 12);
    assert!(!has(&two).await);
    set_age_hours(ObjectKind::Blob, 12);
    let dead = one.cas(&instance).get(digest, ReadOptions::ALL).await;
    assert!(matches!(dead, Err(Error::Missing(_))), "{dead:?}");
    two.cas(&instance).put(digest, blob().1).await.unwrap();
    assert!(has(&one).await);

    let results = one.action_cache(&instance);
    results.put(digest, ActionResult { exit_code: 7, ..ActionResult::default() }).await.unwrap();
    set_age_hours(ObjectKind::Result, 7);
    let renewed = one.stats().renewed;
    assert_eq!(results.get(digest).await.unwrap().unwrap().exit_code, 7);
    assert_eq!(one.stats().renewed, renewed + 1);
    set_age_hours(ObjectKind::Result, 8);
    assert!(results.get(digest).await.unwrap().is_none());
    assert_eq!(tasks.shut_down(GRACE).await, 0);
}

#[tokio::test(start_paused = true)]
async fn open_rejects_a_too_short_lifetime() {
    let server = simulated();
    let mut settings = BucketSettings::new("s3://builds/test".parse().unwrap());
    settings.expire_after = Some(Duration::from_secs(5));
    let refused = Bucket::open_over(objects(&server), settings, &TaskGroup::new("test")).await;
    let Err(BucketError::ExpireAfter { what }) = refused else { panic!("{refused:?}") };
    assert!(what.contains("60s"), "{what}");
    assert_eq!(server.keys().await, Vec::<Path>::new());
}
