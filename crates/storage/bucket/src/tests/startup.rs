//! What a starting node finds out about a scripted S3 server.

use std::assert_matches;

use bbb_test_bucket::s3::{Dialect, KEYS, error, serve};

use super::*;

async fn open(dialect: Dialect) -> Result<Arc<Bucket>, BucketError> {
    open_with(dialect, settings()).await
}

async fn open_with(dialect: Dialect, settings: BucketSettings) -> Result<Arc<Bucket>, BucketError> {
    let settings = BucketSettings { endpoint: Some(serve(dialect, None).await), ..settings };
    let objects = connect::s3(&environment(&KEYS), "builds", &settings)?;
    Bucket::open_over(objects, settings, &TaskGroup::new("test")).await
}

#[tokio::test]
async fn starts_without_conditional_writes() {
    let opened = open(|request| {
        request.headers.contains_key("if-none-match").then(|| error(501, "NotImplemented"))
    });
    let (digest, bytes) = blob(100);
    put(&opened.await.unwrap().cas(&instance("")), digest, &bytes).await;
}

#[tokio::test]
async fn a_too_short_lifetime_is_refused() {
    let settings = BucketSettings { expire_after: Some(Duration::from_secs(5)), ..settings() };
    let refused = open_with(|_| None, settings).await;
    let Err(BucketError::ExpireAfter { what }) = refused else { panic!("{refused:?}") };
    assert!(what.contains("60s"), "{what}");
}

#[tokio::test]
async fn missing_delete_permission_is_named_at_startup() {
    let opened = open(|request| (request.method == "DELETE").then(|| error(403, "AccessDenied")));
    let error = opened.await.unwrap_err().to_string();
    assert!(error.contains("may not delete (s3:DeleteObject)"), "{error}");
}

#[tokio::test]
async fn wrong_region_is_named_at_startup() {
    const MALFORMED: &str = "<Error><Code>AuthorizationHeaderMalformed</Code><Message>no</Message>\
                             <Region>eu-central-1</Region></Error>";
    let error = open(|_| Some((400, MALFORMED.into()))).await.unwrap_err();
    let expected = "the bucket is in the region eu-central-1, not in us-east-1; set --region=eu-central-1: \
                    the server answers 400 AuthorizationHeaderMalformed no";
    assert_matches!(&error, BucketError::WrongRegion { what, .. } if what == expected, "{error}");
}

async fn retention_of(dialect: Dialect) -> Vec<RetentionKind> {
    let expire_after = Some(Duration::from_secs(30 * 24 * 3600));
    let bucket = open_with(dialect, BucketSettings { expire_after, ..settings() }).await.unwrap();
    let checked = async {
        loop {
            match bucket.retention_findings() {
                Some(findings) => return findings,
                None => tokio::time::sleep(Duration::from_millis(1)).await,
            }
        }
    };
    let findings = tokio::time::timeout(Duration::from_secs(30), checked).await.unwrap();
    assert_eq!(bucket.recent_attempts().failed, None, "a refused question is no fault");
    findings.iter().map(|finding| finding.kind).collect()
}

#[tokio::test]
async fn checks_lifecycle_rules_and_versioning_at_start() {
    const RULES: &str = "<LifecycleConfiguration><Rule><Status>Enabled</Status>\
                         <Expiration><Days>7</Days></Expiration></Rule></LifecycleConfiguration>";
    const VERSIONED: &str =
        "<VersioningConfiguration><Status>Enabled</Status></VersioningConfiguration>";
    let harmful = retention_of(|request| match request.uri.query()? {
        "lifecycle=" => Some((200, RULES.into())),
        "versioning=" => Some((200, VERSIONED.into())),
        _ => None,
    });
    assert_eq!(harmful.await, [RetentionKind::LifecycleRule, RetentionKind::Versioning]);
    let plain = retention_of(|request| match request.uri.query()? {
        "lifecycle=" => Some(error(404, "NoSuchLifecycleConfiguration")),
        "versioning=" => Some((200, "<VersioningConfiguration/>".into())),
        _ => None,
    });
    assert_eq!(plain.await, []);
    let refused = retention_of(|request| {
        (request.uri.query()? == "lifecycle=").then(|| error(403, "AccessDenied"))
    });
    assert_eq!(refused.await, [RetentionKind::Unknown; 2]);
}
