//! Tests of client credentials.
//!
//! `Rig::counts` returns the numbers of blobs, records and scratch files.

use bbb_assets::FetchStatus;

use crate::{
    LOOPBACK,
    rig::{Rig, Server, ok, redirect, send, sri, with_headers},
};

#[tokio::test]
async fn authenticated_content_is_shared_only_with_a_checksum() {
    let server = Server::new(|mut stream, request| async move {
        let response = match request.header("authorization") {
            // "me:pw" in base64. The test server lowercases headers.
            Some("basic bwu6chc=") => ok(b"mine"),
            _ => with_headers("401 Unauthorized", &[], b"no"),
        };
        send(&mut stream, &response).await;
    })
    .await;
    let rig = Rig::new(LOOPBACK);
    let open = server.url("/");
    let closed = format!("http://me:pw@{}/", server.address);
    let found = rig.fetch(&[&closed], &[]).await.unwrap();
    assert_eq!(rig.bytes(&found).await, "mine");
    assert_eq!(rig.failure(&[&open], &[]).await.0, FetchStatus::Denied);
    rig.fetch(&[&open], &[("http_header:Authorization", "Basic bWU6cHc=")]).await.unwrap();
    assert_eq!((server.requests().len(), rig.counts().1), (3, 0));
    // Knowing the checksum grants access to the content.
    let sri = sri(b"mine");
    rig.fetch(&[&closed], &[("checksum.sri", &sri)]).await.unwrap();
    rig.fetch(&[&open], &[("checksum.sri", &sri)]).await.unwrap();
    assert_eq!((server.requests().len(), rig.counts().1), (4, 1));
}

#[tokio::test]
async fn credentials_are_not_sent_to_redirect_targets() {
    let other = Server::files(&[("/there", b"hello")]).await;
    let to = other.url("/there");
    let server = Server::always(redirect(&to)).await;
    let rig = Rig::new(LOOPBACK);
    let json = format!("{{\"{}\": {{\"X-Token\": \"secret\"}}}}", server.url("/"));
    rig.fetch(&[&server.url("/")], &[("bazel.auth_headers", &json)]).await.unwrap();
    assert_eq!(server.requests()[0].header("x-token"), Some("secret"));
    assert_eq!(other.requests()[0].header("x-token"), None);
}
