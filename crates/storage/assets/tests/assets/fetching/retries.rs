//! Tests of retries and of fallback between URLs.
//!
//! `Rig::counts` returns the numbers of blobs, records and scratch files.

use std::{
    sync::atomic::{AtomicUsize, Ordering},
    time::{Duration, Instant, SystemTime},
};

use bbb_assets::{FetchError, FetchStatus};

use crate::{
    LOOPBACK,
    rig::{Rig, Server, fetch_request, ok, send, sri, with_headers},
};

#[tokio::test]
async fn tries_urls_in_order_and_reports_every_failure() {
    let good = Server::files(&[("/good", b"hello")]).await;
    let rig = Rig::new(LOOPBACK);
    let none = good.url("/none");
    let other = "http://127.0.0.3/x?token=secret";
    let pairs = &[("checksum.sri", &*sri(b"hello"))];
    let found = rig.fetch(&[&none, other, "urn:x:y", &good.url("/good")], pairs).await.unwrap();
    assert_eq!((found.uri_index, rig.bytes(&found).await), (3, "hello".into()));
    let failed = rig.fetch(&[&none, other, "urn:x:y"], pairs).await.unwrap_err();
    let FetchError::Upstream { status: failed, uri_index: uri, what } = failed else {
        panic!("{failed}")
    };
    assert_eq!((failed, uri), (FetchStatus::Denied, 1));
    assert!(
        what.contains("404") && what.contains("not public") && what.contains("urn:x:y"),
        "{what}"
    );
    assert!(!what.contains("secret"), "{what}");
}

#[tokio::test]
async fn falls_back_to_the_next_url() {
    let bad = Server::files(&[("/x", b"not what was wanted")]).await;
    let page = Server::always(with_headers("500 Oh", &[("Retry-After", "0")], b"<html>")).await;
    let good = Server::files(&[("/x", b"hello")]).await;
    let rig = Rig::new(LOOPBACK);
    let urls = [bad.url("/x"), page.url("/x"), good.url("/x"), bad.url("/y")];
    let urls = urls.each_ref().map(String::as_str);
    let pairs = &[("checksum.sri", &*sri(b"hello"))];
    let found = rig.fetch(&urls, pairs).await.unwrap();
    assert_eq!((found.uri_index, rig.bytes(&found).await), (2, "hello".into()));
    assert_eq!([&bad, &page, &good].map(|server| server.requests().len()), [1, 4, 1]);
    assert_eq!(rig.counts(), (1, 1, 0));
    // The successful URL's record is found even though that URL is not first.
    assert_eq!(rig.fetch(&urls, pairs).await.unwrap(), found);
    assert_eq!([&bad, &page, &good].map(|server| server.requests().len()), [1, 4, 1]);
}

/// A server that answers the first `times` requests with `status` and `Retry-After`, then succeeds.
async fn busy(times: usize, status: &'static str, after: &str) -> Server {
    let count = AtomicUsize::new(0);
    let after = after.to_owned();
    Server::new(move |mut stream, _| {
        let response = if count.fetch_add(1, Ordering::Relaxed) < times {
            with_headers(status, &[("Retry-After", &after)], b"later")
        } else {
            ok(b"hello")
        };
        async move { send(&mut stream, &response).await }
    })
    .await
}

#[tokio::test]
async fn one_url_is_tried_four_times() {
    let rig = Rig::new(LOOPBACK);
    for (times, is_fetched) in [(3, true), (4, false)] {
        let server = busy(times, "502 Bad Gateway", "whenever").await;
        assert_eq!(rig.fetch(&[&server.url("/")], &[]).await.is_ok(), is_fetched, "{times}");
        assert_eq!(server.requests().len(), 4);
    }
    // Connections that are refused, or break without an answer.
    let (failed, message) = rig.failure(&["http://127.0.0.1:1/"], &[]).await;
    assert_eq!(failed, FetchStatus::Aborted);
    assert!(message.contains("cannot connect to 127.0.0.1: "), "{message}");
    let server = Server::new(|_stream, _| async {}).await;
    assert_eq!(rig.failure(&[&server.url("/")], &[]).await.0, FetchStatus::Aborted);
    assert_eq!(server.requests().len(), 4);
}

#[tokio::test]
async fn honours_retry_after() {
    let soon = httpdate::fmt_http_date(SystemTime::now() + Duration::from_secs(2));
    let seconds = busy(1, "429 Too Many Requests", "1").await;
    let date = busy(1, "503 Service Unavailable", &soon).await;
    let rig = Rig::new(LOOPBACK);
    let fetch = |server: Server| {
        let rig = &rig;
        async move {
            let start = Instant::now();
            assert!(rig.fetch(&[&server.url("/")], &[]).await.is_ok());
            assert_eq!(server.requests().len(), 2);
            start.elapsed()
        }
    };
    let (took, _) = tokio::join!(fetch(seconds), fetch(date));
    assert!(took >= Duration::from_secs(1), "{took:?}");
    assert!(SystemTime::now() >= httpdate::parse_http_date(&soon).unwrap());
}

#[tokio::test]
async fn does_not_retry_if_retry_after_is_too_long() {
    let rig = Rig::new(LOOPBACK);
    for (pause, timeout_secs) in [("3600", 600), ("18446744073709551615", 3600), ("30", 20)] {
        let server = busy(1, "503 Service Unavailable", pause).await;
        let mut request = fetch_request(&[&server.url("/")], &[]);
        request.timeout = Some(Duration::from_secs(timeout_secs));
        let failed = rig.find_or_fetch(request).await.unwrap_err();
        let FetchError::Upstream { status: failed, what, .. } = failed else { panic!("{failed}") };
        assert_eq!((failed, server.requests().len()), (FetchStatus::Aborted, 1), "{what}");
        assert!(what.contains("503"), "{what}");
    }
    rig.assert_store_empties().await;
}

#[tokio::test]
async fn silent_url_leaves_time_for_the_next() {
    let silent = Server::new(|stream, _| async move {
        std::future::pending::<()>().await;
        drop(stream);
    })
    .await;
    let good = Server::files(&[("/x", b"hello")]).await;
    let rig = Rig::new(LOOPBACK);
    let mut request = fetch_request(&[&silent.url("/"), "urn:x", &good.url("/x")], &[]);
    request.timeout = Some(Duration::from_secs(2));
    let found = rig.find_or_fetch(request).await.unwrap();
    assert_eq!((found.uri_index, rig.bytes(&found).await), (2, "hello".into()));
}
