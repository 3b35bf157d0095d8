//! Tests with malformed and malicious HTTP responses.
//!
//! A URL gets four attempts if its failure is transient.

use bbb_assets::FetchStatus;
use futures::future::join_all;
use tokio::io::AsyncWriteExt as _;

use crate::{
    LOOPBACK,
    rig::{LIMIT_BYTES, Rig, Server, send, sri, with_headers},
};

#[tokio::test]
async fn checksum_mismatch_stores_nothing() {
    let server = Server::files(&[("/a", b"hello")]).await;
    let rig = Rig::new(LOOPBACK);
    let (failed, message) =
        rig.failure(&[&server.url("/a")], &[("checksum.sri", &sri(b"other"))]).await;
    assert_eq!(failed, FetchStatus::Aborted);
    assert!(message.contains(&sri(b"hello")), "{message}");
    assert_eq!(server.requests().len(), 1, "a mismatch is not retried");
    rig.assert_store_empties().await;
}

#[tokio::test]
async fn error_pages_are_not_stored() {
    let rig = Rig::new(LOOPBACK);
    let failures = [
        ("404 Not Found", FetchStatus::NotFound, 1),
        ("410 Gone", FetchStatus::NotFound, 1),
        ("403 Forbidden", FetchStatus::Denied, 1),
        ("401 Unauthorized", FetchStatus::Denied, 1),
        ("451 Unavailable For Legal Reasons", FetchStatus::Denied, 1),
        ("400 Bad Request", FetchStatus::Aborted, 1),
        ("416 Range Not Satisfiable", FetchStatus::Aborted, 1),
        ("101 Switching Protocols", FetchStatus::Aborted, 1),
        ("201 Created", FetchStatus::Aborted, 1),
        ("203 Non-Authoritative Information", FetchStatus::Aborted, 1),
        ("204 No Content", FetchStatus::Aborted, 1),
        ("206 Partial Content", FetchStatus::Aborted, 1),
        ("304 Not Modified", FetchStatus::Aborted, 1),
        ("408 Request Timeout", FetchStatus::Aborted, 4),
        ("429 Too Many Requests", FetchStatus::Exhausted, 4),
        ("500 Internal Server Error", FetchStatus::Aborted, 4),
        ("503 Service Unavailable", FetchStatus::Aborted, 4),
        ("521 Web Server Is Down", FetchStatus::Aborted, 4),
        ("999 Enhance Your Calm", FetchStatus::Aborted, 1),
    ]
    .map(|(status, expected, attempts)| {
        let rig = &rig;
        async move {
            let headers = [("Retry-After", "0"), ("Content-Range", "bytes 0-15/16")];
            let page = with_headers(status, &headers, b"<html>sorry</html>");
            let server = Server::always(page).await;
            let (failed, message) = rig.failure(&[&server.url("/a?token=secret")], &[]).await;
            assert_eq!(
                (failed, server.requests().len()),
                (expected, attempts),
                "{status}: {message}"
            );
            let expected_text =
                format!("{}: the origin answers {}", server.url("/a"), &status[..3]);
            assert!(message.starts_with(&expected_text), "{message}");
        }
    });
    join_all(failures).await;
    rig.assert_store_empties().await;
}

/// Malformed responses, each with a label.
const MALFORMED_RESPONSES: &[(&str, &[u8])] = &[
    ("nothing", b""),
    ("garbage", b"hello\r\n\r\n"),
    ("another protocol", b"SSH-2.0-OpenSSH_9.6\r\n"),
    ("another version", b"HTTP/3.0 200 OK\r\n\r\nhello"),
    ("HTTP/0.9", b"<html>hello</html>"),
    ("no status", b"HTTP/1.1 OK\r\n\r\nhello"),
    ("half a head", b"HTTP/1.1 200 OK\r\ncontent-le"),
    ("no name", b"HTTP/1.1 200 OK\r\n: 5\r\n\r\nhello"),
    ("a zero", b"HTTP/1.1 200 OK\r\nx: a\0b\r\ncontent-length: 5\r\n\r\nhello"),
    ("less than announced", b"HTTP/1.1 200 OK\r\ncontent-length: 100\r\n\r\nhello"),
    ("two lengths", b"HTTP/1.1 200 OK\r\ncontent-length: 5\r\ncontent-length: 6\r\n\r\nhello!"),
    ("two lengths in one header", b"HTTP/1.1 200 OK\r\ncontent-length: 5, 6\r\n\r\nhello!"),
    ("no number", b"HTTP/1.1 200 OK\r\ncontent-length: many\r\n\r\nhello!"),
    ("a negative length", b"HTTP/1.1 200 OK\r\ncontent-length: -5\r\n\r\nhello"),
    ("a sign", b"HTTP/1.1 200 OK\r\ncontent-length: +5\r\n\r\nhello"),
    ("too large a number", b"HTTP/1.1 200 OK\r\ncontent-length: 18446744073709551617\r\n\r\nh"),
    ("no last chunk", b"HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n5\r\nhello\r\n"),
    ("half a chunk", b"HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n50\r\nhello"),
    ("no chunk", b"HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\nhello"),
    (
        "a chunk size that overflows",
        b"HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n\
        fffffffffffffffff\r\nhello\r\n0\r\n\r\n",
    ),
    (
        "more than the chunk",
        b"HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n\
        5\r\nhello!!\r\n0\r\n\r\n",
    ),
];

#[tokio::test]
async fn malformed_responses_are_not_stored() {
    let rig = Rig::new(LOOPBACK);
    let failures = MALFORMED_RESPONSES.iter().map(|(what, response)| {
        let rig = &rig;
        async move {
            let server = Server::always(*response).await;
            let (failed, message) = rig.failure(&[&server.url("/a?token=secret")], &[]).await;
            assert_eq!(
                (failed, server.requests().len()),
                (FetchStatus::Aborted, 4),
                "{what}: {message}"
            );
            assert!(message.starts_with(&format!("{}: ", server.url("/a"))), "{what}: {message}");
            assert!(
                ["asking: ", "reading: "].iter().any(|at| message.contains(at)),
                "{what}: {message}"
            );
        }
    });
    join_all(failures).await;
    rig.assert_store_empties().await;
}

#[tokio::test]
async fn ignores_bytes_outside_the_response_body() {
    let rig = Rig::new(LOOPBACK);
    // Bytes past `Content-Length` are not part of the body.
    let long = Server::always("HTTP/1.1 200 OK\r\ncontent-length: 5\r\n\r\nhello and more").await;
    // Chunked encoding overrides the length (RFC 9112, section 6.3). Trailing data is ignored.
    let both = Server::always(
        "HTTP/1.1 200 OK\r\ncontent-length: 3\r\ntransfer-encoding: chunked\r\n\r\n\
         5;a=b\r\nhello\r\n0\r\nx-trailer: more\r\n\r\nand more",
    );
    // Identical repeated lengths are valid.
    let twice =
        Server::always("HTTP/1.1 200 OK\r\ncontent-length: 5\r\ncontent-length: 5\r\n\r\nhello");
    let early = Server::always(
        "HTTP/1.1 103 Early Hints\r\nlink: </a>\r\n\r\nHTTP/1.1 200 OK\r\ncontent-length: 5\r\n\r\nhello",
    );
    for server in [long, both.await, twice.await, early.await] {
        let found = rig.fetch(&[&server.url("/")], &[]).await.unwrap();
        assert_eq!(rig.bytes(&found).await, "hello");
    }
}

/// A server that sends `start` and then repeats `more` forever.
async fn endless(start: &'static [u8], more: &[u8]) -> Server {
    let more = more.repeat((64 << 10) / more.len());
    Server::new(move |mut stream, _| {
        let more = more.clone();
        async move {
            send(&mut stream, start).await;
            while stream.write_all(&more).await.is_ok() {}
        }
    })
    .await
}

#[tokio::test]
async fn rejects_oversized_responses() {
    let claimed = format!("HTTP/1.1 200 OK\r\ncontent-length: {}\r\n\r\n", 1_u64 << 60);
    let just = format!("HTTP/1.1 200 OK\r\ncontent-length: {}\r\n\r\n", LIMIT_BYTES + 1);
    let head = b"HTTP/1.1 200 OK\r\n";
    let chunked = b"HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n";
    let rig = Rig::new(LOOPBACK);
    for (what, server) in [
        ("a claim", Server::always(claimed).await),
        ("a byte too much", Server::always(just).await),
        ("no length", endless(b"HTTP/1.1 200 OK\r\n\r\n", b"x").await),
        ("chunks", endless(chunked, format!("ff\r\n{:255}\r\n", "").as_bytes()).await),
    ] {
        let (failed, message) = rig.failure(&[&server.url("/")], &[]).await;
        assert_eq!(
            (failed, server.requests().len()),
            (FetchStatus::Exhausted, 1),
            "{what}: {message}"
        );
        assert!(message.contains(&LIMIT_BYTES.to_string()), "{what}: {message}");
        rig.assert_store_empties().await;
    }
    for (what, server) in [
        ("headers", endless(head, b"x-more: and more\r\n").await),
        ("one header", endless(b"HTTP/1.1 200 OK\r\nx: ", b"x").await),
        ("a status", endless(b"HTTP/1.1 200 ", b"x").await),
        (
            "a chunk extension",
            endless(b"HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n5;", b"x").await,
        ),
        (
            "trailers",
            endless(
                b"HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n0\r\n",
                b"x-more: and more\r\n",
            )
            .await,
        ),
    ] {
        let (failed, message) = rig.failure(&[&server.url("/")], &[]).await;
        assert_eq!(
            (failed, server.requests().len()),
            (FetchStatus::Aborted, 4),
            "{what}: {message}"
        );
        rig.assert_store_empties().await;
    }
    // One header more than a response may have.
    let many = "x: y\r\n".repeat(201);
    let server = Server::always(format!("HTTP/1.1 200 OK\r\n{many}\r\n")).await;
    assert_eq!(rig.failure(&[&server.url("/")], &[]).await.0, FetchStatus::Aborted);
}

#[tokio::test]
async fn endless_framing_without_data_times_out() {
    let chunked = b"HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n";
    let servers = [
        ("an answer", endless(b"", b"HTTP/1.1 100 Continue\r\n\r\n").await),
        ("a chunk", endless(chunked, b"0").await),
    ];
    let rig = Rig::with_short_timeouts();
    let failures = servers.iter().map(|(what, server)| {
        let rig = &rig;
        async move {
            let (failed, message) = rig.failure(&[&server.url("/")], &[]).await;
            assert_eq!(
                (failed, server.requests().len()),
                (FetchStatus::TimedOut, 4),
                "{what}: {message}"
            );
        }
    });
    join_all(failures).await;
    rig.assert_store_empties().await;
}

#[tokio::test]
async fn a_gzip_response_is_decoded_as_bazel_would_unless_the_checksum_is_of_its_bytes() {
    let gzip = |bytes: &[u8]| {
        let mut encoder = flate2::write::GzEncoder::new(Vec::new(), Default::default());
        std::io::Write::write_all(&mut encoder, bytes).unwrap();
        encoder.finish().unwrap()
    };
    let serving =
        |body: &[u8]| Server::always(with_headers("200 OK", &[("content-encoding", "gzip")], body));
    let plain = b"plain".to_vec();
    let packed = gzip(&plain);
    let server = serving(&packed).await;
    for (path, checksum_of, expected) in [
        ("/a.json", Some(&plain), &plain),
        ("/a.json", Some(&packed), &packed),
        ("/a.json", None, &plain),
        ("/a.tar.gz", None, &packed),
        ("/a.tgz", Some(&plain), &plain),
    ] {
        let rig = Rig::new(LOOPBACK);
        let checksum = checksum_of.map(|bytes| sri(bytes));
        let qualifiers = Vec::from_iter(checksum.iter().map(|sri| ("checksum.sri", sri.as_str())));
        let found = rig.fetch(&[&server.url(path)], &qualifiers).await.unwrap();
        assert_eq!(rig.bytes(&found).await, *expected, "{path}");
    }
    let bomb = gzip(&vec![0; LIMIT_BYTES as usize + 1]);
    for (body, expected) in [(&bomb, FetchStatus::Exhausted), (&plain, FetchStatus::Aborted)] {
        let rig = Rig::new(LOOPBACK);
        assert_eq!(rig.failure(&[&serving(body).await.url("/")], &[]).await.0, expected);
        rig.assert_store_empties().await;
    }
}

#[tokio::test]
async fn encoded_response_requires_a_checksum() {
    let chunks = "6\r\nzipped\r\n0\r\n\r\n";
    for (headers, is_plain) in [
        ("content-length: 6\r\ncontent-encoding: identity, br\r\n\r\nzipped".to_owned(), false),
        (
            "content-length: 6\r\ncontent-encoding: identity\r\ncontent-encoding: x\r\n\r\nzipped"
                .to_owned(),
            false,
        ),
        ("content-length: 6\r\ncontent-encoding: Identity\r\n\r\nzipped".to_owned(), true),
        ("content-length: 6\r\ncontent-encoding:\r\n\r\nzipped".to_owned(), true),
        (format!("transfer-encoding: gzip, chunked\r\n\r\n{chunks}"), false),
        (format!("transfer-encoding: Chunked\r\n\r\n{chunks}"), true),
        ("transfer-encoding: gzip\r\n\r\nzipped".to_owned(), false),
    ] {
        let server = Server::always(format!("HTTP/1.1 200 OK\r\n{headers}")).await;
        let rig = Rig::new(LOOPBACK);
        let url = server.url("/");
        if is_plain {
            assert!(rig.fetch(&[&url], &[]).await.is_ok(), "{headers}");
        } else {
            let (failed, message) = rig.failure(&[&url], &[]).await;
            assert_eq!((failed, server.requests().len()), (FetchStatus::Aborted, 1), "{headers}");
            assert!(message.contains("unrequested Content-Encoding"), "{message}");
            rig.assert_store_empties().await;
        }
        // The checksum applies to the undecoded bytes.
        let found = rig.fetch(&[&url], &[("checksum.sri", &sri(b"zipped"))]).await.unwrap();
        assert_eq!(rig.bytes(&found).await, "zipped");
    }
}
