//! Tests of HTTPS origins.

use std::net::Ipv4Addr;

use bbb_assets::FetchStatus;

use crate::{
    LOOPBACK,
    rig::{Rig, Server, banner_server, ok, redirect, resolve_all_to, sri, tls::Authority},
};

/// A rig that resolves every name to loopback and trusts one CA.
fn trusting(authority: &Authority) -> Rig {
    let everything = resolve_all_to(Ipv4Addr::LOCALHOST);
    Rig::trusting(LOOPBACK, everything, authority.roots(), |origins| origins)
}

#[tokio::test]
async fn https_requires_a_valid_trusted_certificate() {
    let known = Authority::new("known");
    let unknown = Authority::new("unknown");
    let rig = trusting(&known);
    let good = known.serve("good.example", ok(b"sealed")).await;
    let found = rig.fetch(&[&format!("https://good.example:{}/x", good.port)], &[]).await.unwrap();
    assert_eq!(rig.bytes(&found).await, "sealed");
    let rig = trusting(&known);
    let old = known.serve_in(2000..=2001, "good.example", ok(b"old")).await;
    let early = known.serve_in(2099..=2100, "good.example", ok(b"early")).await;
    let untrusted = unknown.serve("good.example", ok(b"strange")).await;
    for (host, server, expected_text) in [
        ("good.example", &old, "expired"),
        ("good.example", &early, "not valid yet"),
        ("good.example", &untrusted, "UnknownIssuer"),
        ("bad.example", &good, "not valid for name \"bad.example\""),
        ("127.0.0.1", &good, "not valid for name"),
    ] {
        let port = server.port;
        let before = server.connections();
        let (failed, message) = rig.failure(&[&format!("https://{host}:{port}/x?a=b")], &[]).await;
        assert_eq!(failed, FetchStatus::Aborted, "{message}");
        let start = format!("https://{host}:{port}/x: TLS handshake with {host} failed: ");
        assert!(
            message.starts_with(&start) && message.contains(expected_text),
            "{expected_text}: {message}"
        );
        assert_eq!(server.connections(), before + 1, "a bad certificate is not retried");
    }
    // A checksum does not waive certificate validation.
    let url = format!("https://good.example:{}/", untrusted.port);
    assert_eq!(
        rig.failure(&[&url], &[("checksum.sri", &sri(b"strange"))]).await.0,
        FetchStatus::Aborted
    );
    rig.assert_store_empties().await;
}

#[tokio::test]
async fn https_to_a_plaintext_server_fails() {
    let plain = Server::always(ok(b"open")).await;
    let garbage = banner_server(b"220 mail.example ESMTP\r\n\r\n\r\n\r\n\r\n").await;
    let rig = Rig::with_short_timeouts();
    // The plaintext server waits for HTTP headers that never arrive.
    let (failed, message) = rig.failure(&[&format!("https://{}/", plain.address)], &[]).await;
    assert_eq!(failed, FetchStatus::TimedOut, "{message}");
    assert!(message.contains("the TLS handshake takes longer"), "{message}");
    let (failed, message) = rig.failure(&[&format!("https://{garbage}/")], &[]).await;
    assert_eq!(failed, FetchStatus::Aborted, "{message}");
    assert!(message.contains("TLS handshake with 127.0.0.1 failed"), "{message}");
    rig.assert_store_empties().await;
}

#[tokio::test]
async fn redirect_to_http_requires_a_checksum() {
    let plain = Server::files(&[("/x", b"open")]).await;
    let authority = Authority::new("known");
    let response = redirect(&format!("{}?token=secret", plain.url("/x")));
    let https = authority.serve("good.example", response).await;
    let rig = trusting(&authority);
    let url = format!("https://good.example:{}/", https.port);
    let (failed, message) = rig.failure(&[&url], &[]).await;
    assert_eq!(failed, FetchStatus::Denied, "{message}");
    assert!(message.contains("there is no checksum") && !message.contains("secret"), "{message}");
    assert_eq!(plain.requests().len(), 0);
    let plain = Server::always(ok(b"open")).await;
    let https = authority.serve("good.example", redirect(&plain.url("/"))).await;
    let url = format!("https://good.example:{}/", https.port);
    assert!(rig.fetch(&[&url], &[("checksum.sri", &sri(b"open"))]).await.is_ok());
}
