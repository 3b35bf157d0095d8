//! Tests of interrupted downloads.
//!
//! `Rig::counts` returns the numbers of blobs, records and scratch files.

use std::sync::{
    Arc,
    atomic::{AtomicUsize, Ordering},
};

use bbb_assets::FetchStatus;

use super::big;
use crate::{
    LOOPBACK,
    rig::{ReceivedRequest, Rig, Server, redirect, send, sri, with_headers},
};

#[tokio::test]
async fn resumes_only_with_a_strong_etag() {
    let big = Arc::new(big());
    for (etag, resumes) in [("\"v1\"", true), ("W/\"v1\"", false)] {
        let bytes = Arc::clone(&big);
        let server = Server::new(move |mut stream, request| {
            let bytes = Arc::clone(&bytes);
            async move {
                let start = request.header("range").map_or(0, |range| {
                    range.strip_prefix("bytes=").unwrap().trim_end_matches('-').parse().unwrap()
                });
                let status = if start > 0 { "206 Partial Content" } else { "200 OK" };
                let range = format!("bytes {start}-{}/{}", bytes.len() - 1, bytes.len());
                let headers = [("ETag", etag), ("Content-Range", &*range)];
                let response = with_headers(status, &headers, &bytes[start..]);
                let is_first = request.header("range").is_none() && request.path == "/cut";
                let sent = if is_first { response.len() / 2 } else { response.len() };
                send(&mut stream, &response[..sent]).await;
            }
        })
        .await;
        let rig = Rig::new(LOOPBACK);
        let url = server.url("/cut");
        if resumes {
            let found = rig.fetch(&[&url], &[("checksum.sri", &sri(&big))]).await.unwrap();
            assert_eq!(rig.bytes(&found).await, **big);
            let requests = server.requests();
            assert_eq!(requests.len(), 2);
            assert_eq!(requests[1].header("if-range"), Some(etag));
        } else {
            let (failed, message) = rig.failure(&[&url], &[]).await;
            assert_eq!(failed, FetchStatus::Aborted, "{message}");
            assert!(
                message.contains("after ") && message.contains(" bytes: reading: "),
                "{message}"
            );
            assert!(server.requests().iter().all(|request| request.header("range").is_none()));
            rig.assert_store_empties().await;
        }
    }
}

#[tokio::test]
async fn restarts_if_the_content_changed() {
    let count = Arc::new(AtomicUsize::new(0));
    let server = Server::new(move |mut stream, _| {
        let is_first = count.fetch_add(1, Ordering::Relaxed) == 0;
        async move {
            let (etag, body) =
                if is_first { ("\"1\"", [b'a'; 5000]) } else { ("\"2\"", [b'b'; 5000]) };
            let response = with_headers("200 OK", &[("ETag", etag)], &body);
            send(&mut stream, &response[..response.len() - if is_first { 100 } else { 0 }]).await;
        }
    })
    .await;
    let rig = Rig::new(LOOPBACK);
    let found = rig.fetch(&[&server.url("/")], &[]).await.unwrap();
    assert_eq!(rig.bytes(&found).await, vec![b'b'; 5000]);
}

/// A server whose first response stops after `START`, with ETag `"1"`. `on_range` answers range
/// requests, and later full requests get `OTHER`.
async fn interrupting_server(
    on_range: impl Fn(&ReceivedRequest) -> Option<Vec<u8>> + Send + Sync + 'static,
) -> Server {
    let count = AtomicUsize::new(0);
    let on_range = Arc::new(on_range);
    Server::new(move |mut stream, request| {
        let is_first = count.fetch_add(1, Ordering::Relaxed) == 0;
        let on_range = Arc::clone(&on_range);
        async move {
            let whole = with_headers("200 OK", &[("ETag", "\"1\"")], &[START, REST].concat());
            let response = match request.header("range") {
                None if is_first => whole[..whole.len() - REST.len()].to_vec(),
                None => with_headers("200 OK", &[("ETag", "\"2\"")], OTHER),
                Some(_) => on_range(&request).unwrap_or(whole),
            };
            send(&mut stream, &response).await;
        }
    })
    .await
}

const START: &[u8] = &[b'a'; 5000];
const REST: &[u8] = &[b'b'; 3000];
const OTHER: &[u8] = b"something else";

#[tokio::test]
async fn appends_only_the_exact_remainder_of_the_same_content() {
    let part = |etag: &'static str, range: &'static str, body: &'static [u8]| {
        let headers = [("ETag", etag), ("Content-Range", range)];
        Some(with_headers("206 Partial Content", &headers, body))
    };
    let right = "bytes 5000-7999/8000";
    let whole = [START, REST].concat();
    for (what, response, expected) in [
        ("the rest", part("\"1\"", right, REST), &*whole),
        ("the whole, without range support", None, &whole),
        ("the whole, changed", Some(with_headers("200 OK", &[], OTHER)), OTHER),
        ("the rest of something else", part("\"2\"", right, REST), OTHER),
        ("the rest, without an ETag", part("", right, REST), OTHER),
        ("the rest, with a weak ETag", part("W/\"1\"", right, REST), OTHER),
        ("another part", part("\"1\"", "bytes 4000-7999/8000", REST), OTHER),
        ("less than the rest", part("\"1\"", "bytes 5000-5999/8000", &[b'b'; 1000]), OTHER),
        ("of unknown length", part("\"1\"", "bytes 5000-7999/*", REST), OTHER),
        ("less than it says", part("\"1\"", right, b"b"), OTHER),
        ("more than it says", part("\"1\"", right, &[b'b'; 4000]), OTHER),
        ("no range at all", part("\"1\"", "lines 1-2/3", REST), OTHER),
        ("nothing", Some(with_headers("416 Range Not Satisfiable", &[], b"")), OTHER),
        ("a page", Some(with_headers("503 Busy", &[("Retry-After", "0")], b"sorry")), OTHER),
    ] {
        let server = interrupting_server(move |_| response.clone()).await;
        let rig = Rig::new(LOOPBACK);
        let found = rig.fetch(&[&server.url("/")], &[]).await.unwrap();
        assert!(rig.bytes(&found).await == expected, "{what}");
        assert_eq!(server.requests()[1].header("range"), Some("bytes=5000-"), "{what}");
        assert_eq!(server.requests()[1].header("if-range"), Some("\"1\""), "{what}");
        assert_eq!(rig.counts(), (1, 1, 0), "{what}");
    }
}

#[tokio::test]
async fn does_not_resume_from_a_different_url() {
    let rest = with_headers(
        "206 Partial Content",
        &[("ETag", "\"1\""), ("Content-Range", "bytes 5000-7999/8000")],
        REST,
    );
    // Two mirrors whose ETags are equal by coincidence.
    let [one, other] = [0, 1].map(|_| {
        let rest = rest.clone();
        interrupting_server(move |_| Some(rest.clone()))
    });
    let one = one.await;
    let other = other.await;
    let count = AtomicUsize::new(0);
    let locations = [one.url("/?signature=1"), other.url("/"), one.url("/?signature=2")];
    let server = Server::new(move |mut stream, _| {
        let location = locations[count.fetch_add(1, Ordering::Relaxed).min(2)].clone();
        async move { send(&mut stream, &redirect(&location)).await }
    })
    .await;
    let rig = Rig::new(LOOPBACK);
    let found = rig.fetch(&[&server.url("/")], &[]).await.unwrap();
    assert_eq!(rig.bytes(&found).await, OTHER);
    assert_eq!((one.requests().len(), other.requests().len()), (2, 1));
}

#[tokio::test]
async fn only_a_checksum_detects_truncation_without_framing() {
    // Without a length or chunks, the body ends when the connection closes.
    let server = Server::always("HTTP/1.0 200 OK\r\n\r\nhello, wor").await;
    let rig = Rig::new(LOOPBACK);
    let (failed, _) =
        rig.failure(&[&server.url("/")], &[("checksum.sri", &sri(b"hello, world"))]).await;
    assert_eq!(failed, FetchStatus::Aborted);
    rig.assert_store_empties().await;
    let found = rig.fetch(&[&server.url("/")], &[]).await.unwrap();
    assert_eq!(rig.bytes(&found).await, "hello, wor");
}
