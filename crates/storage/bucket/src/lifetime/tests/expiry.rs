//! Expiry as seen through the tier's public API.

use std::{sync::Arc, time::Duration};

use bbb_digest::{Digest, Function, InstanceName};
use bbb_lifecycle::TaskGroup;
use bbb_store::{ActionResult, Encoding, Error, Source, SourceContent, Wanted, conformance};
use object_store::path::Path;
use tokio::time;

use crate::{Bucket, BucketError, BucketSettings, keys::ObjectKind};

use super::{
    GRACE, HOUR,
    aged::{Aged, Quirks},
    objects,
};

async fn open(aged: &Arc<Aged>, tasks: &TaskGroup) -> Arc<Bucket> {
    let mut settings = BucketSettings::new("s3://builds/test".parse().unwrap());
    settings.expire_after = Some(8 * HOUR);
    Bucket::open_over(objects(aged), settings, tasks).await.unwrap()
}

fn blob() -> (Digest, Source) {
    (
        Digest::of(Function::Sha256, b"hello"),
        Source { encoding: Encoding::Identity, content: SourceContent::Bytes("hello".into()) },
    )
}

#[tokio::test(start_paused = true)]
async fn conforms_with_expiry_enabled() {
    let aged = Aged::new(Quirks::default(), 0, 1);
    let tasks = TaskGroup::new("test");
    let bucket = open(&aged, &tasks).await;
    let instance = InstanceName::default();
    conformance::cas(bucket.cas(&instance)).await;
    conformance::action_cache(bucket.action_cache(&instance)).await;
    assert_eq!(bucket.guaranteed_lifetime(), Some(4 * HOUR));
    assert_eq!(tasks.shut_down(GRACE).await, 0);
}

#[tokio::test(start_paused = true)]
async fn used_objects_are_renewed_and_expired_ones_are_missing() {
    let aged = Aged::new(Quirks::default(), 0, 1);
    let tasks = TaskGroup::new("test");
    let one = open(&aged, &tasks).await;
    let two = open(&aged, &tasks).await;
    let instance = InstanceName::default();
    let (digest, source) = blob();
    let key = |kind| one.keys.entry(kind, &instance, digest);
    let age = |kind, hours: u32| aged.age(&key(kind), hours * HOUR);
    let has = async |bucket: &Arc<Bucket>| {
        // Lets the existence caches expire.
        time::sleep(HOUR).await;
        bucket.cas(&instance).find_missing(&[digest]).await.unwrap().is_empty()
    };
    one.cas(&instance).put(digest, source).await.unwrap();
    assert!(has(&two).await);
    assert_eq!(two.stats().renewed, 0);
    age(ObjectKind::Blob, 9);
    assert!(has(&two).await);
    assert_eq!(two.stats().renewed, 1);
    // Reading an aging blob renews it in the background.
    age(ObjectKind::Blob, 9);
    one.cas(&instance).get(digest, Wanted::ALL).await.unwrap();
    time::sleep(Duration::from_secs(1)).await;
    assert_eq!(one.stats().renewed, 1);
    // Expired, but not yet deleted.
    age(ObjectKind::Blob, 12);
    assert!(!has(&two).await);
    age(ObjectKind::Blob, 12);
    let dead = one.cas(&instance).get(digest, Wanted::ALL).await;
    assert!(matches!(dead, Err(Error::Missing(_))), "{dead:?}");
    two.cas(&instance).put(digest, blob().1).await.unwrap();
    assert!(has(&one).await);

    let results = one.action_cache(&instance);
    results.put(digest, ActionResult { exit_code: 7, ..ActionResult::default() }).await.unwrap();
    age(ObjectKind::Result, 7);
    let renewed = one.stats().renewed;
    assert_eq!(results.get(digest).await.unwrap().unwrap().exit_code, 7);
    assert_eq!(one.stats().renewed, renewed + 1);
    age(ObjectKind::Result, 8);
    assert!(results.get(digest).await.unwrap().is_none());
    assert_eq!(tasks.shut_down(GRACE).await, 0);
}

#[tokio::test(start_paused = true)]
async fn open_rejects_a_too_short_lifetime() {
    let aged = Aged::new(Quirks::default(), 0, 1);
    let mut settings = BucketSettings::new("s3://builds/test".parse().unwrap());
    settings.expire_after = Some(Duration::from_secs(5));
    let refused = Bucket::open_over(objects(&aged), settings, &TaskGroup::new("test")).await;
    let Err(BucketError::ExpireAfter { what }) = refused else { panic!("{refused:?}") };
    assert!(what.contains("60s"), "{what}");
    assert_eq!(aged.keys().await, Vec::<Path>::new());
}
