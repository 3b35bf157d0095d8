//! The real S3 client against a scripted server that plays the dialects of servers which cannot run
//! in tests.

use std::assert_matches;
use std::sync::atomic::{AtomicBool, Ordering};

use bbb_test_bucket::s3::{Dialect, HANG_UP, KEYS, error, listing, serve};
use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _};
use hyper::http::request::Parts;

use super::*;
use crate::{retry::Failure, store::BucketClient};

async fn open(dialect: Dialect) -> Arc<BucketClient> {
    let settings = BucketSettings { endpoint: Some(serve(dialect, None).await), ..settings() };
    let objects = connect::s3(&environment(&KEYS), "builds", &settings).unwrap();
    Arc::new(BucketClient::new(objects, settings.deadline).with_space_probe(Path::from("space")))
}

async fn three_objects(store: &BucketClient) -> [Path; 3] {
    let keys = ["a", "locked", "z"].map(Path::from);
    for key in &keys {
        store.put(key, "x".into()).await.unwrap();
    }
    keys
}

fn is_large(request: &Parts) -> bool {
    request.uri.path().ends_with("/large")
}

#[tokio::test]
async fn full_server_that_hangs_up_on_a_large_upload_is_reported_as_full() {
    let opened = open(|request| {
        let is_probe = request.uri.path().ends_with("/space");
        is_large(request)
            .then_some(HANG_UP)
            .or_else(|| is_probe.then(|| error(403, "QuotaExceeded")))
    });
    let store = opened.await;
    let refused = store.put(&Path::from("large"), vec![0; 1 << 20].into()).await;
    assert_matches!(refused, Err(Failure::Full(_)));
    assert_eq!(store.counters.stats().retries, 0);
}

#[tokio::test]
async fn upload_is_retried_if_a_server_with_space_hangs_up() {
    static IS_FIRST: AtomicBool = AtomicBool::new(true);
    let opened = open(|request| {
        (is_large(request) && IS_FIRST.swap(false, Ordering::Relaxed)).then_some(HANG_UP)
    });
    let store = opened.await;
    store.put(&Path::from("large"), vec![0; 1 << 20].into()).await.unwrap();
    assert_eq!(store.counters.stats().retries, 1);
}

#[tokio::test]
async fn deletes_one_by_one_after_the_first_refused_bulk_delete() {
    let dialects: [Dialect; 2] = [
        |request| (request.method == "POST").then(|| error(501, "NotImplemented")),
        |request| (request.method == "POST").then(|| error(405, "MethodNotAllowed")),
    ];
    for dialect in dialects {
        let store = open(dialect).await;
        // The total of delete requests: one refused bulk delete, and three single ones in each
        // pass.
        for requests in [1 + 3, 1 + 3 + 3] {
            let keys = three_objects(&store).await;
            assert_eq!(store.delete_all(&keys).await.count, 3);
            assert_matches!(store.head(&keys[0]).await, Err(Failure::Missing));
            assert_eq!(store.counters.stats().delete, requests);
        }
    }
}

#[tokio::test]
async fn denied_key_is_a_refusal_and_the_other_keys_are_deleted() {
    const DENIED: &str =
        "<DeleteResult><Error><Key>locked</Key><Code>AccessDenied</Code></Error></DeleteResult>";
    let opened = open(|request| match request.method.as_str() {
        "POST" => Some((200, DENIED.into())),
        "DELETE" if request.uri.path().ends_with("locked") => Some(error(403, "AccessDenied")),
        _ => None,
    });
    let store = opened.await;
    let deleted = store.delete_all(&three_objects(&store).await).await;
    assert_eq!((deleted.count, deleted.is_unconfirmed), (2, false));
    assert_matches!(deleted.failure, Some(Failure::Refused(_)), "{deleted:?}");
}

#[tokio::test]
async fn gateway_timeout_leaves_a_delete_unconfirmed() {
    let store = open(|request| (request.method == "POST").then(|| (504, Bytes::new()))).await;
    assert!(store.delete_all(&[Path::from("a")]).await.is_unconfirmed);
}

#[tokio::test]
async fn recognizes_errors_without_a_body_and_under_status_200() {
    let opened = open(|request| match request.uri.path() {
        "/builds/busy" => Some(error(503, "SlowDown")),
        "/builds/copy" => Some(error(200, "ServiceUnavailable")),
        _ => None,
    });
    let objects = opened.await.objects();
    let head = objects.head(&Path::from("busy")).await.unwrap_err();
    assert_eq!(retry::class_of(&head), retry::ErrorClass::Throttled);
    let copy = objects.copy(&Path::from("a"), &Path::from("copy")).await.unwrap_err();
    assert_eq!(retry::class_of(&copy), retry::ErrorClass::Fault);
}

#[tokio::test]
async fn listing_ends_when_start_after_is_ignored() {
    let opened = open(|request| {
        let keys = (0..1500).map(|number| format!("many/{number:04}"));
        request.uri.query()?.contains("many").then(|| listing(keys))
    });
    let listing = opened.await.list(Path::from("many"));
    assert_eq!(listing.take(2000).try_collect::<Vec<_>>().await.unwrap().len(), 1500);
}

#[tokio::test]
async fn copies_carry_a_content_length() {
    let opened = open(|request| {
        let has_length = request.headers.contains_key("content-length");
        (request.method == "PUT" && !has_length).then(|| error(411, "MissingContentLength"))
    });
    let store = opened.await;
    store.copy(&Path::from("a"), &Path::from("b")).await.unwrap();
}

#[tokio::test]
async fn throttled_delete_deletes_nothing_and_is_not_repeated() {
    const ONE_KEY: &str =
        "<DeleteResult><Error><Key>a</Key><Code>SlowDown</Code></Error></DeleteResult>";
    let dialects: [(Dialect, bool); 4] = [
        (|request| (request.method == "POST").then(|| error(503, "SlowDown")), false),
        (|request| (request.method == "POST").then(|| (200, ONE_KEY.into())), false),
        (|request| (request.method == "POST").then(|| (429, Bytes::new())), false),
        // A proxy also answers this when it loses its connection to the store.
        (|request| (request.method == "POST").then(|| (503, Bytes::new())), true),
    ];
    for (dialect, is_unconfirmed) in dialects {
        let store = open(dialect).await;
        let deleted = store.delete_all(&three_objects(&store).await).await;
        assert_eq!((deleted.count, deleted.is_unconfirmed), (0, is_unconfirmed));
        assert_matches!(deleted.failure, Some(Failure::Unavailable { .. }), "{deleted:?}");
        assert_eq!(store.counters.stats().delete, 1);
        assert!(!store.lacks_bulk_delete.load(Ordering::Relaxed));
    }
}

#[tokio::test]
async fn answers_of_a_proxy_are_faults() {
    let dialects: [Dialect; 2] =
        [|_| Some((404, "404 page not found".into())), |_| Some((507, Bytes::new()))];
    for dialect in dialects {
        let store = open(dialect).await;
        let objects = store.objects();
        let key = Path::from("a");
        for error in [
            objects.get(&key).await.unwrap_err(),
            objects.head(&key).await.unwrap_err(),
            objects.put(&key, "x".into()).await.unwrap_err(),
            objects.delete(&key).await.unwrap_err(),
            objects.list(None).try_next().await.unwrap_err(),
        ] {
            assert_eq!(retry::class_of(&error), retry::ErrorClass::Fault, "{error}");
        }
        assert_eq!(store.delete_all(&[key]).await.count, 0);
    }
}

#[tokio::test]
async fn maintenance_page_is_no_empty_listing() {
    let store = open(|_| Some((200, "<html><body>Back soon</body></html>".into()))).await;
    let error = store.objects().list(None).try_next().await.unwrap_err();
    assert_eq!(retry::class_of(&error), retry::ErrorClass::Fault, "{error}");
}

#[tokio::test]
async fn get_decides_after_a_head_with_a_bare_404() {
    let store = open(|request| (request.method == "HEAD").then(|| (404, Bytes::new()))).await;
    let [present, ..] = three_objects(&store).await;
    assert_eq!(store.head(&present).await.unwrap().size, 1);
    assert_matches!(store.head(&Path::from("absent")).await, Err(Failure::Missing));
}
