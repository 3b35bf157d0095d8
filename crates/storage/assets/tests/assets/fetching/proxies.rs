//! Tests of fetching through proxies.

use std::net::SocketAddr;

use bbb_assets::{FetchStatus, system_lookup};
use tokio::net::TcpStream;

use crate::{
    LOOPBACK,
    rig::{Rig, Server, banner_server, ok, send, tls::Authority, with_headers},
};

/// A password-protected proxy. It tunnels CONNECT requests to loopback `port` and answers plain
/// HTTP requests itself.
async fn proxy(port: u16) -> Server {
    Server::new(move |mut stream, request| async move {
        // "me:pw" in base64. The test server lowercases headers.
        if request.header("proxy-authorization") != Some("basic bwu6chc=") {
            return send(&mut stream, &with_headers("407 Login", &[], b"")).await;
        }
        if request.path.starts_with("http://") {
            return send(&mut stream, &ok(b"by proxy")).await;
        }
        let mut origin = TcpStream::connect(("127.0.0.1", port)).await.unwrap();
        send(&mut stream, b"HTTP/1.1 200 Connected\r\n\r\n").await;
        let _ = tokio::io::copy_bidirectional(&mut stream, &mut origin).await;
    })
    .await
}

/// A rig that reads its proxy settings from `variables`.
fn rig_with_variables(allow: &[&str], authority: &Authority, variables: &[(&str, &str)]) -> Rig {
    Rig::trusting(allow, system_lookup(), authority.roots(), |origins| {
        origins.with_proxies(|name| {
            let found = variables.iter().find(|(own, _)| *own == name);
            found.map(|(_, value)| (*value).to_owned())
        })
    })
}

#[tokio::test]
async fn uses_the_configured_proxy() {
    let authority = Authority::new("known");
    let port = authority.serve("good.example", ok(b"sealed")).await.port;
    let proxy = proxy(port).await;
    let origin = Server::always(ok(b"direct")).await;
    let address = format!("http://me:pw@{}", proxy.address);
    let variables = [("ALL_PROXY", &*address), ("NO_PROXY", "127.0.0.1")];
    let rig = rig_with_variables(LOOPBACK, &authority, &variables);
    let headers = [("http_header:X-Token", "mine")];
    let plain = rig.fetch(&["http://other.example/a?b#c"], &headers).await.unwrap();
    assert_eq!(rig.bytes(&plain).await, "by proxy");
    let tunnelled = rig.fetch(&["https://good.example/x"], &headers).await.unwrap();
    assert_eq!(rig.bytes(&tunnelled).await, "sealed");
    let direct = rig.fetch(&[&origin.url("/")], &[]).await.unwrap();
    assert_eq!(rig.bytes(&direct).await, "direct");
    // The proxy does not see tunnelled headers, and the origin does not see proxy credentials.
    let requests = proxy.requests();
    let seen = requests
        .iter()
        .map(|request| (&*request.path, request.header("host"), request.header("x-token")));
    assert_eq!(
        seen.collect::<Vec<_>>(),
        [
            ("http://other.example/a?b", Some("other.example"), Some("mine")),
            ("good.example:443", Some("good.example:443"), None)
        ]
    );
    assert_eq!(origin.requests()[0].header("proxy-authorization"), None);
}

#[tokio::test]
async fn tunnel_carries_a_large_body_and_checks_the_certificate() {
    let authority = Authority::new("known");
    let content = super::big();
    let port = authority.serve("good.example", ok(&content)).await.port;
    let address = format!("http://me:pw@{}", proxy(port).await.address);
    let rig = rig_with_variables(&[], &authority, &[("HTTPS_PROXY", &address)]);
    let found = rig.fetch(&["https://good.example/"], &[]).await.unwrap();
    assert!(rig.bytes(&found).await == content);
    let (failed, message) = rig.failure(&["https://bad.example/?a=secret"], &[]).await;
    assert_eq!(failed, FetchStatus::Aborted, "{message}");
    assert!(message.contains("TLS handshake with bad.example failed: "), "{message}");
    assert!(!message.contains("secret"), "{message}");
}

#[tokio::test]
async fn proxy_does_not_bypass_the_address_policy() {
    let proxy = Server::always(ok(b"by proxy")).await;
    let address = proxy.address.to_string();
    let rig = rig_with_variables(&[], &Authority::new("known"), &[("all_proxy", &address)]);
    for url in ["http://127.0.0.1/", "http://localhost/", "https://[::1]/", "http://10.1.2.3:81/"] {
        assert_eq!(rig.failure(&[url], &[]).await.0, FetchStatus::Denied, "{url}");
    }
    assert_eq!(proxy.requests().len(), 0);
}

#[tokio::test]
async fn proxy_errors_name_the_proxy() {
    let authority = Authority::new("known");
    let closed = Server::always(with_headers("403 Forbidden", &[], b"no")).await;
    let busy = Server::always(with_headers("503 Busy", &[], b"later")).await;
    let login = proxy(1).await;
    let disconnecting = Server::new(|_stream, _| async {}).await;
    let garbage = banner_server(b"what do you want?\r\n\r\n").await;
    let no_listener: SocketAddr = "127.0.0.1:1".parse().unwrap();
    for (address, expected, expected_text) in [
        (closed.address, FetchStatus::Denied, "the proxy answers 403"),
        (login.address, FetchStatus::Denied, "the proxy answers 407"),
        (busy.address, FetchStatus::Aborted, "the proxy answers 503"),
        (disconnecting.address, FetchStatus::Aborted, "sending the request to the proxy"),
        (garbage, FetchStatus::Aborted, "sending the request to the proxy"),
        (no_listener, FetchStatus::Aborted, "cannot connect to the proxy 127.0.0.1:1"),
    ] {
        let address = format!("http://me:other@{address}");
        let rig = rig_with_variables(&[], &authority, &[("HTTPS_PROXY", &address)]);
        let (failed, message) = rig.failure(&["https://good.example/x?a=secret"], &[]).await;
        assert_eq!(failed, expected, "{message}");
        assert!(message.contains(expected_text), "{message}");
        assert!(!message.contains("secret") && !message.contains("other"), "{message}");
        rig.assert_store_empties().await;
    }
    let attempts = [&closed, &login, &busy, &disconnecting].map(|proxy| proxy.requests().len());
    // A refusal is final. A transient failure gets four attempts.
    assert_eq!(attempts, [1, 1, 4, 4]);
    // The same applies to plain HTTP requests.
    let address = login.address.to_string();
    let rig = rig_with_variables(&[], &authority, &[("http_proxy", &address)]);
    let (failed, message) = rig.failure(&["http://good.example/"], &[]).await;
    assert!(
        failed == FetchStatus::Denied && message.contains("the proxy answers 407"),
        "{message}"
    );
}

#[tokio::test]
async fn unusable_proxy_is_not_bypassed() {
    let origin = Server::always(ok(b"direct")).await;
    for (value, expected_text) in [
        ("socks5://me:secret@127.0.0.1:1080", "ALL_PROXY has the scheme socks5; use http://"),
        ("https://127.0.0.1:1", "ALL_PROXY has the scheme https; use http://"),
        ("http://me:sec#ret@proxy", "ALL_PROXY is not a URL"),
    ] {
        let rig = rig_with_variables(LOOPBACK, &Authority::new("known"), &[("ALL_PROXY", value)]);
        let (failed, message) = rig.failure(&[&origin.url("/")], &[]).await;
        assert_eq!(failed, FetchStatus::Aborted, "{message}");
        assert!(message.contains(expected_text) && !message.contains("sec"), "{message}");
    }
    assert_eq!(origin.requests().len(), 0);
}

#[tokio::test]
async fn silent_proxy_times_out() {
    let silent = banner_server(b"").await;
    let short = std::time::Duration::from_millis(100);
    let rig = Rig::trusting(&[], system_lookup(), rustls::RootCertStore::empty(), |origins| {
        let timeouts =
            bbb_assets::Timeouts { handshake: short, first_backoff: short, ..Default::default() };
        origins
            .with_timeouts(timeouts)
            .with_proxies(|name| (name == "ALL_PROXY").then(|| silent.to_string()))
    });
    let mut request = crate::rig::fetch_request(&["https://good.example/"], &[]);
    request.timeout = Some(5 * short);
    let failed = rig.find_or_fetch(request).await.unwrap_err().to_string();
    assert!(failed.contains("the tunnel through the proxy takes longer than 100ms"), "{failed}");
}
