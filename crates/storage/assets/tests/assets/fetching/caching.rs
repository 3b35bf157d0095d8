//! Tests of caching, deduplication and revalidation.
//!
//! `Rig::counts` returns the numbers of blobs, records and scratch files.

use std::{
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::{Duration, SystemTime},
};

use bbb_assets::{AssetFetch, AssetPush, FetchError, FetchStatus};
use bbb_digest::{Digest, Function};
use futures::future::join_all;
use tokio::sync::Semaphore;

use super::big;
use crate::{
    LOOPBACK,
    rig::{Rig, Server, fetch_request, ok, send, sri, with_headers},
};

#[tokio::test]
async fn file_is_fetched_once_and_cached() {
    let server = Server::files(&[("/a?b=c", b"hello")]).await;
    let rig = Rig::new(LOOPBACK);
    let url = server.url("/a?b=c");
    for _ in 0..2 {
        let found = rig.fetch(&[&url], &[]).await.unwrap();
        assert_eq!((found.uri_index, rig.bytes(&found).await), (0, "hello".into()));
    }
    let requests = server.requests();
    assert_eq!(requests.len(), 1);
    let address = server.address.to_string();
    assert_eq!(requests[0].header("host"), Some(address.as_str()));
    assert_eq!(requests[0].header("accept-encoding"), Some("identity"));
    // With a checksum it is another asset.
    rig.fetch(&[&url], &[("checksum.sri", &sri(b"hello"))]).await.unwrap();
    assert_eq!(server.requests().len(), 2);
    assert_eq!(rig.counts(), (1, 2, 0));
}

#[tokio::test]
async fn fetches_large_and_empty_files() {
    let big = big();
    let server = Server::files(&[("/big", &big), ("/empty", b"")]).await;
    let rig = Rig::new(LOOPBACK);
    let found = rig.fetch(&[&server.url("/big")], &[("checksum.sri", &sri(&big))]).await.unwrap();
    assert_eq!(rig.bytes(&found).await, big);
    let found = rig.fetch(&[&server.url("/empty")], &[("checksum.sri", &sri(b""))]).await.unwrap();
    assert!(found.content.is_empty());
}

#[tokio::test]
async fn concurrent_requests_share_one_download() {
    let server = Server::new(|mut stream, _| async move {
        tokio::time::sleep(Duration::from_millis(50)).await;
        send(&mut stream, &ok(b"hello")).await;
    })
    .await;
    let rig = Rig::new(LOOPBACK);
    let url = server.url("/");
    let fetches = join_all((0..100).map(|_| async { rig.fetch(&[&url], &[]).await })).await;
    assert!(fetches.iter().all(Result::is_ok));
    assert_eq!(server.requests().len(), 1);
}

#[tokio::test]
async fn revalidates_stale_records() {
    let server = Server::new(|mut stream, request| async move {
        let headers = [("ETag", "\"v1\""), ("Cache-Control", "no-cache")];
        let response = match request.header("if-none-match") {
            Some("\"v1\"") => with_headers("304 Not Modified", &headers, b""),
            _ => with_headers("200 OK", &headers, b"hello"),
        };
        send(&mut stream, &response).await;
    })
    .await;
    let rig = Rig::new(LOOPBACK);
    let url = server.url("/");
    let first = rig.fetch(&[&url], &[]).await.unwrap();
    assert_eq!(rig.fetch(&[&url], &[]).await.unwrap(), first);
    let requests = server.requests();
    assert_eq!(requests.len(), 2);
    assert_eq!(requests[1].header("if-none-match"), Some("\"v1\""));
    // A checksum skips revalidation, unless the client demands newer content, here with a future
    // time.
    let pairs = &[("checksum.sri", &*sri(b"hello"))];
    rig.fetch(&[&url], pairs).await.unwrap();
    rig.fetch(&[&url], pairs).await.unwrap();
    assert_eq!(server.requests().len(), 3);
    let mut newest = fetch_request(&[&url], pairs);
    newest.oldest = Some(SystemTime::now() + Duration::from_secs(3600));
    assert_eq!(rig.find_or_fetch(newest).await.unwrap(), first);
    assert_eq!(server.requests().len(), 4);
}

#[tokio::test]
async fn not_modified_response_keeps_omitted_metadata() {
    let server = Server::new(|mut stream, request| async move {
        let response = match request.header("if-none-match") {
            Some(_) => with_headers("304 Not Modified", &[], b""),
            None => {
                let headers = [("ETag", "\"v1\""), ("Cache-Control", "max-age=0")];
                with_headers("200 OK", &headers, b"hello")
            }
        };
        send(&mut stream, &response).await;
    })
    .await;
    let rig = Rig::new(LOOPBACK);
    let url = server.url("/");
    for request_count in 1..=3 {
        rig.fetch(&[&url], &[]).await.unwrap();
        assert_eq!(
            server.requests().len(),
            request_count,
            "a 304 has made the record fresh forever"
        );
    }
}

#[tokio::test]
async fn error_lists_unsupported_qualifiers() {
    let server = Server::files(&[("/", b"hello")]).await;
    let rig = Rig::new(LOOPBACK);
    let failed = rig.fetch(&[&server.url("/")], &[("a.b", "c"), ("vcs.branch", "d")]).await;
    let Err(FetchError::Unsupported(names)) = failed else { panic!("{failed:?}") };
    assert_eq!(names.iter().map(|name| &**name).collect::<Vec<_>>(), ["a.b", "vcs.branch"]);
    assert_eq!(server.requests().len(), 0);
    assert_eq!(rig.failure(&["urn:a:b"], &[]).await.0, FetchStatus::NotFound);
}

#[tokio::test]
async fn rejects_unsolicited_not_modified() {
    let count = AtomicUsize::new(0);
    let server = Server::new(move |mut stream, request| {
        let response = match count.fetch_add(1, Ordering::Relaxed) {
            0 => {
                let headers = [("ETag", "\"1\""), ("Cache-Control", "no-cache")];
                with_headers("200 OK", &headers, b"first")
            }
            1 => {
                assert_eq!(request.header("if-none-match"), Some("\"1\""));
                let mut response = with_headers("200 OK", &[("ETag", "\"2\"")], b"second");
                response.truncate(response.len() - 1);
                response
            }
            _ => {
                assert_eq!(request.header("if-none-match"), None);
                assert_eq!(request.header("if-range"), Some("\"2\""));
                with_headers("304 Not Modified", &[("ETag", "\"2\"")], b"")
            }
        };
        async move { send(&mut stream, &response).await }
    })
    .await;
    let rig = Rig::new(LOOPBACK);
    let url = server.url("/");
    assert!(rig.fetch(&[&url], &[]).await.is_ok());
    let (failed, message) = rig.failure(&[&url], &[]).await;
    assert!(failed == FetchStatus::Aborted && message.contains("304"), "{failed:?} {message}");
    assert_eq!((server.requests().len(), rig.counts()), (3, (1, 1, 0)));
}

#[tokio::test]
async fn joined_request_keeps_its_own_timeout() {
    let server = Server::new(|mut stream, _| async move {
        tokio::time::sleep(Duration::from_millis(900)).await;
        send(&mut stream, &ok(b"hello")).await;
    })
    .await;
    let rig = Rig::new(LOOPBACK);
    let url = server.url("/");
    let fetch = |timeout_ms| {
        let mut request = fetch_request(&[&url], &[]);
        request.timeout = Some(Duration::from_millis(timeout_ms));
        rig.find_or_fetch(request)
    };
    let long = async {
        let asking = async {
            while server.requests().is_empty() {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        };
        tokio::time::timeout(Duration::from_secs(20), asking).await.unwrap();
        fetch(20_000).await
    };
    let (short, long) = tokio::join!(fetch(600), long);
    let Err(FetchError::Upstream { status: FetchStatus::TimedOut, .. }) = short else {
        panic!("{short:?}")
    };
    assert!(long.is_ok(), "{long:?}");
    assert_eq!(server.requests().len(), 2);
}

#[tokio::test]
async fn fetch_does_not_overwrite_a_concurrent_push() {
    let go = Arc::new(Semaphore::new(0));
    let gate = Arc::clone(&go);
    let server = Server::new(move |mut stream, _| {
        let gate = Arc::clone(&gate);
        async move {
            let _permit = gate.acquire().await;
            send(&mut stream, &ok(b"fetched")).await;
        }
    })
    .await;
    let rig = Rig::new(LOOPBACK);
    let url = server.url("/");
    let pushed = Digest::of(Function::Sha256, b"pushed");
    let push = async {
        while server.requests().is_empty() {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        rig.stores.cas.put(pushed, b"pushed".to_vec().into()).await.unwrap();
        let AssetFetch { instance, uris, qualifiers, kind, writer, .. } =
            fetch_request(&[&url], &[]);
        let blobs = Vec::new();
        let directories = Vec::new();
        let content = pushed;
        let push = AssetPush {
            instance,
            uris,
            qualifiers,
            kind,
            content,
            blobs,
            directories,
            expires: None,
            writer,
        };
        rig.assets.push(push, SystemTime::now()).await.unwrap();
        go.add_permits(1);
    };
    let fetch = async { rig.fetch(&[&url], &[]).await };
    let (fetched, ()) = tokio::join!(fetch, push);
    assert_eq!(rig.bytes(&fetched.unwrap()).await, "fetched");
    assert_eq!(rig.fetch(&[&url], &[]).await.unwrap().content, pushed);
    assert_eq!(server.requests().len(), 1);
}
