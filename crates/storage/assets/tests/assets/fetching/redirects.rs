//! Tests of redirects and the address policy.

use std::{
    net::{Ipv4Addr, SocketAddr},
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
};

use bbb_assets::{FetchStatus, Resolver};

use crate::{
    LOOPBACK,
    rig::{Rig, Server, ok, redirect, resolve_all_to, send, with_headers},
};

/// A server with assorted redirects. `/N` reaches the content after N hops.
async fn redirect_server() -> Server {
    Server::new(|mut stream, request| async move {
        let response = match &*request.path {
            "/a" => redirect("b?x=1#part"),
            "/b?x=1" => redirect("//me:pw@127.0.0.1:PORT/c"),
            "/c" | "/0" => ok(b"hello"),
            "/loop" => redirect("/loop"),
            "/there" => redirect("/back?token=secret"),
            "/back?token=secret" => redirect("/there"),
            "/nowhere" => with_headers("302 Found", &[], b""),
            "/empty" => redirect("http://"),
            "/port" => redirect("http://127.0.0.1:99999/?token=secret"),
            "/binary" => redirect("http://\u{1}/"),
            "/long" => redirect(&format!("/{}", "a".repeat(100 << 10))),
            "/file" => redirect("file:///etc/passwd?token=secret"),
            "/ftp" => redirect("ftp://me:secret@files.example/x"),
            "/data" => redirect("data:text/plain,secret"),
            "/private" => redirect("http://me:secret@127.0.0.3/x?token=secret"),
            "/named" => redirect("https://inside.example/x"),
            "/loopback" => redirect("http://[::1]:1/"),
            number => {
                let left: u32 = number[1..].parse().unwrap();
                redirect(&format!("/{}", left - 1))
            }
        };
        let port = stream.local_addr().unwrap().port();
        let response = String::from_utf8(response).unwrap().replace("PORT", &port.to_string());
        send(&mut stream, response.as_bytes()).await;
    })
    .await
}

#[tokio::test]
async fn follows_up_to_ten_redirects() {
    let server = redirect_server().await;
    let rig = Rig::new(LOOPBACK);
    let found = rig.fetch(&[&server.url("/a")], &[]).await.unwrap();
    assert_eq!(rig.bytes(&found).await, "hello");
    let requests = server.requests();
    assert_eq!(requests.len(), 3);
    assert!(requests.iter().all(|request| request.header("authorization").is_none()));
    assert!(rig.fetch(&[&server.url("/10")], &[]).await.is_ok());
    assert!(rig.failure(&[&server.url("/11")], &[]).await.1.contains("more than 10 times"));
    for (status, is_followed) in [
        ("301 Moved Permanently", true),
        ("303 See Other", true),
        ("307 Temporary Redirect", true),
        ("308 Permanent Redirect", true),
        ("300 Multiple Choices", false),
        ("305 Use Proxy", false),
        ("200 OK", true),
    ] {
        let page = with_headers(status, &[("Location", &server.url("/c"))], b"hello");
        let fetched = rig.fetch(&[&Server::always(page).await.url("/")], &[]).await;
        assert_eq!(fetched.is_ok(), is_followed, "{status}");
    }
}

#[tokio::test]
async fn rejects_invalid_redirects() {
    let cases = [
        ("/loop", FetchStatus::Aborted, "the server redirects more than 10 times"),
        ("/there", FetchStatus::Aborted, "the server redirects more than 10 times"),
        ("/nowhere", FetchStatus::Aborted, "the server redirects without a valid Location"),
        ("/empty", FetchStatus::Aborted, "the server redirects without a valid Location"),
        ("/binary", FetchStatus::Aborted, "asking: "),
        ("/long", FetchStatus::Aborted, "asking: "),
        (
            "/file",
            FetchStatus::Denied,
            "redirects to file:///etc/passwd, which is not http or https",
        ),
        (
            "/ftp",
            FetchStatus::Denied,
            "redirects to ftp://files.example/x, which is not http or https",
        ),
        ("/data", FetchStatus::Denied, "redirects to data:, which is not http or https"),
        ("/port", FetchStatus::Aborted, "the server redirects without a valid Location"),
    ];
    assert_redirects_fail(&Rig::new(LOOPBACK), &cases).await;
}

/// The forbidden addresses are on loopback, so that a broken check connects to no other machine.
/// The tests in `fetch_policy.rs` cover the private and link-local ranges.
#[tokio::test]
async fn rejects_redirects_to_forbidden_addresses() {
    let resolver: Resolver = Arc::new(|host: String, port| {
        Box::pin(async move {
            assert_eq!(host, "inside.example");
            Ok(vec![
                SocketAddr::from(([127, 0, 0, 2], port)),
                SocketAddr::from(([127, 0, 0, 3], port)),
            ])
        })
    });
    let rig = Rig::with_resolver(LOOPBACK, resolver);
    let cases = [
        (
            "/private",
            FetchStatus::Denied,
            "redirected to http://127.0.0.3/x: 127.0.0.3:80 leads to an address",
        ),
        (
            "/named",
            FetchStatus::Denied,
            "redirected to https://inside.example/x: inside.example:443 leads",
        ),
        (
            "/loopback",
            FetchStatus::Denied,
            "redirected to http://[::1]:1/: [::1]:1 leads to an address",
        ),
    ];
    assert_redirects_fail(&rig, &cases).await;
}

/// Fetches each path of `redirect_server`, and expects that status and part of the message.
async fn assert_redirects_fail(rig: &Rig, cases: &[(&str, FetchStatus, &str)]) {
    let server = redirect_server().await;
    for &(path, expected, expected_text) in cases {
        let (failed, message) = rig.failure(&[&server.url(path)], &[]).await;
        assert_eq!(failed, expected, "{path}: {message}");
        assert!(
            message.starts_with(&server.url(path)) && message.contains(expected_text),
            "{path}: {message}"
        );
        assert!(!message.contains("secret"), "{path}: {message}");
        rig.assert_store_empties().await;
    }
}

#[tokio::test]
async fn loopback_is_refused_by_number_name_and_look_up() {
    let server = Server::files(&[("/", b"secret")]).await;
    let port = server.address.port();
    let rig = Rig::with_resolver(&[], resolve_all_to(Ipv4Addr::LOCALHOST));
    for host in
        ["127.0.0.1", "localhost", "evil.example", "[::1]", "[::ffff:127.0.0.1]", "0x7f.1", "0"]
    {
        let (failed, message) = rig.failure(&[&format!("http://{host}:{port}/")], &[]).await;
        assert_eq!(failed, FetchStatus::Denied, "{host}: {message}");
        assert!(message.contains("not public"), "{host}: {message}");
    }
    assert_eq!(server.requests().len(), 0);
    // An allowed name may resolve to any address, but only its listed port is allowed.
    let rig =
        Rig::with_resolver(&[&format!("good.example:{port}")], resolve_all_to(Ipv4Addr::LOCALHOST));
    assert!(rig.fetch(&[&format!("http://good.example:{port}/")], &[]).await.is_ok());
    let (failed, _) = rig.failure(&[&format!("http://good.example:{}/", port ^ 1)], &[]).await;
    assert_eq!(failed, FetchStatus::Denied);
}

#[tokio::test]
async fn connects_only_to_checked_addresses() {
    let server = Server::files(&[("/", b"hello")]).await;
    let port = server.address.port();
    // The forbidden address has a listener and is resolved first.
    let inside = std::net::TcpListener::bind((Ipv4Addr::new(127, 0, 0, 2), port)).unwrap();
    inside.set_nonblocking(true).unwrap();
    let count = Arc::new(AtomicUsize::new(0));
    let counted = Arc::clone(&count);
    let resolver: Resolver = Arc::new(move |_, port| {
        let is_first = counted.fetch_add(1, Ordering::Relaxed) == 0;
        let addresses = if is_first {
            vec![[127, 0, 0, 2], [127, 0, 0, 1], [127, 0, 0, 3]]
        } else {
            // DNS rebinding: later lookups return only the forbidden address.
            vec![[127, 0, 0, 2]]
        };
        let addresses = addresses.into_iter().map(|address| SocketAddr::from((address, port)));
        let addresses = addresses.collect();
        Box::pin(async move { Ok(addresses) })
    });
    let rig = Rig::with_resolver(LOOPBACK, resolver);
    let url = format!("http://evil.example:{port}/");
    assert!(rig.fetch(&[&url], &[]).await.is_ok());
    assert_eq!(count.load(Ordering::Relaxed), 1, "the name is resolved once");
    let (failed, message) = rig.failure(&[&format!("{url}other")], &[]).await;
    assert!(failed == FetchStatus::Denied && message.contains("not public"), "{message}");
    assert_eq!((count.load(Ordering::Relaxed), server.requests().len()), (2, 1));
    assert!(inside.accept().is_err(), "the forbidden address has a connection");
}
