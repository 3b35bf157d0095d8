//! Tests with slow origins.

use std::{
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use bbb_assets::{FetchError, FetchStatus, OriginClient, Timeouts};
use futures::future::join_all;
use tokio::io::AsyncWriteExt as _;

use crate::{
    LOOPBACK,
    rig::{Rig, Server, fetch_request, send, sri},
};

/// A server that sends `start`, then `more` every 10 ms.
async fn trickling(start: &'static [u8], more: &'static [u8]) -> Server {
    Server::new(move |mut stream, _| async move {
        send(&mut stream, start).await;
        while stream.write_all(more).await.is_ok() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    })
    .await
}

/// A server that sends `start` and then stalls.
async fn silent_after(start: &'static [u8]) -> Server {
    Server::new(move |mut stream, _| async move {
        send(&mut stream, start).await;
        std::future::pending::<()>().await;
    })
    .await
}

#[tokio::test]
async fn slow_origin_times_out_after_four_attempts() {
    let length = b"HTTP/1.1 200 OK\r\ncontent-length: 1000000\r\n\r\nhello";
    let chunked = b"HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n";
    let servers = [
        (silent_after(b"").await, "waiting for the response takes longer than 300ms"),
        (
            silent_after(b"HTTP/1.1 200 OK\r\ncontent-le").await,
            "waiting for the response takes longer",
        ),
        (
            silent_after(length).await,
            "after 5 bytes: receiving more of the body takes longer than 300ms",
        ),
        (silent_after(chunked).await, "after 0 bytes: receiving more of the body takes longer"),
        (trickling(b"HTTP/1.1 200 OK\r\nx: ", b"x").await, "waiting for the response takes longer"),
        (trickling(length, b"x").await, "receiving more of the body takes longer"),
        (
            trickling(b"HTTP/1.1 200 OK\r\n\r\n", b"x").await,
            "receiving more of the body takes longer",
        ),
        (trickling(chunked, b"1\r\nx\r\n").await, "receiving more of the body takes longer"),
    ];
    let rig = Rig::with_short_timeouts();
    let failures = servers.iter().map(|(server, expected_text)| {
        let rig = &rig;
        async move {
            let (failed, message) = rig.failure(&[&server.url("/")], &[]).await;
            assert_eq!((failed, server.requests().len()), (FetchStatus::TimedOut, 4), "{message}");
            assert!(message.contains(expected_text), "{expected_text}: {message}");
        }
    });
    join_all(failures).await;
    rig.assert_store_empties().await;
}

#[tokio::test]
async fn resumes_a_stalled_download() {
    let count = Arc::new(AtomicUsize::new(0));
    let server = Server::new(move |mut stream, request| {
        let is_first = count.fetch_add(1, Ordering::Relaxed) == 0;
        async move {
            let etag = "etag: \"1\"\r\n";
            if is_first {
                let start = format!("HTTP/1.1 200 OK\r\n{etag}content-length: 12\r\n\r\nhello, ");
                send(&mut stream, start.as_bytes()).await;
                return std::future::pending().await;
            }
            assert_eq!(request.header("range"), Some("bytes=7-"));
            let range = "content-range: bytes 7-11/12\r\n";
            let rest = format!("HTTP/1.1 206 Partial Content\r\n{etag}{range}\r\nworld");
            send(&mut stream, rest.as_bytes()).await;
        }
    })
    .await;
    let rig = Rig::with_short_timeouts();
    let pairs = &[("checksum.sri", &*sri(b"hello, world"))];
    assert!(rig.fetch(&[&server.url("/")], pairs).await.is_ok());
}

#[tokio::test]
async fn stalled_dns_lookup_times_out() {
    let rig = Rig::trusting(
        LOOPBACK,
        Arc::new(|_, _| Box::pin(std::future::pending())),
        rustls::RootCertStore::empty(),
        |origins: OriginClient| {
            let short = Duration::from_millis(50);
            origins.with_timeouts(Timeouts {
                dns: short,
                first_backoff: short,
                ..Timeouts::default()
            })
        },
    );
    let (failed, message) = rig.failure(&["http://good.example/"], &[]).await;
    assert_eq!(failed, FetchStatus::TimedOut, "{message}");
    assert!(message.contains("the DNS lookup takes longer than 50ms"), "{message}");
}

#[tokio::test]
async fn fetch_ends_at_its_timeout() {
    let server = trickling(b"HTTP/1.1 200 OK\r\ncontent-length: 1000000\r\n\r\n", b"x").await;
    let rig = Rig::new(LOOPBACK);
    let mut request = fetch_request(&[&server.url("/"), "http://127.0.0.1:1/"], &[]);
    request.timeout = Some(Duration::from_millis(200));
    let failed = rig.find_or_fetch(request).await.unwrap_err();
    let FetchError::Upstream { status: failed, uri_index: uri, what } = failed else {
        panic!("{failed}")
    };
    assert_eq!((failed, uri), (FetchStatus::TimedOut, 0), "{what}");
    rig.assert_store_empties().await;
}

#[tokio::test]
async fn slow_url_leaves_time_for_the_next() {
    let length = b"HTTP/1.1 200 OK\r\ncontent-length: 1000000\r\n\r\nhello";
    let bad = [trickling(length, b"x").await, silent_after(length).await];
    let good = Server::files(&[("/x", b"hello")]).await;
    let rig = Rig::new(LOOPBACK);
    let fetches = bad.iter().map(|bad| {
        let rig = &rig;
        let urls = [bad.url("/"), good.url("/x")];
        async move {
            let mut request = fetch_request(&urls.each_ref().map(String::as_str), &[]);
            request.timeout = Some(Duration::from_millis(2500));
            let found = rig.find_or_fetch(request).await.unwrap();
            assert_eq!((found.uri_index, rig.bytes(&found).await), (1, "hello".into()));
        }
    });
    join_all(fetches).await;
}
