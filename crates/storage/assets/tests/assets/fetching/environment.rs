//! Tests of downloads that depend on environment variables. Each runs in a child process, because
//! the environment is process-wide.

use std::process::{Command, Stdio};

use bbb_assets::{FetchError, OriginClient};
use tokio::{net::TcpStream, task};

use crate::rig::{Rig, Server, ok, policy, send, tls::Authority};

/// The variable that passes URLs to the child process.
const URLS: &str = "TEST_FETCHED_URLS";

/// The prefixes of the child's result lines.
const FETCHED: &str = "fetched: ";
const FAILED: &str = "failed: ";

/// The child process: fetches `URLS` as a node would, with loopback allowed.
#[tokio::test]
#[ignore = "run by the other tests, each in its own environment"]
async fn fetch_in_child_process() {
    let urls = std::env::var(URLS).unwrap();
    let rig = Rig::with_origins(OriginClient::from_env(policy(&["127.0.0.1", "good.example"])));
    for url in urls.split(' ') {
        match rig.fetch(&[url], &[]).await {
            Ok(found) => println!("{FETCHED}{}", found.content.hex()),
            Err(FetchError::Upstream { what, .. }) => println!("{FAILED}{what}"),
            Err(error) => panic!("{error}"),
        }
    }
}

/// Fetches `urls` in a child process that has only these variables, and returns its result lines.
async fn fetched(variables: &[(&str, &str)], urls: &[&str]) -> Vec<String> {
    let mut process = Command::new(std::env::current_exe().unwrap());
    process.args([
        "--exact",
        "fetching::environment::fetch_in_child_process",
        "--ignored",
        "--nocapture",
    ]);
    process.env_clear().envs(variables.iter().copied()).env(URLS, urls.join(" "));
    process.stdin(Stdio::null()).stderr(Stdio::inherit());
    let output = task::spawn_blocking(move || process.output()).await.unwrap().unwrap();
    let output = String::from_utf8(output.stdout).unwrap();
    let marked = |line: &str| {
        let start = line.find(FETCHED).or_else(|| line.find(FAILED))?;
        Some(line[start..].to_owned())
    };
    let lines: Vec<String> = output.lines().filter_map(marked).collect();
    assert_eq!(lines.len(), urls.len(), "{output}");
    lines
}

fn is_fetched(line: &str, bytes: &[u8]) -> bool {
    let digest = bbb_digest::Digest::of(bbb_digest::Function::Sha256, bytes);
    line == format!("{FETCHED}{}", digest.hex())
}

#[tokio::test]
async fn trusts_certificates_from_the_environment() {
    let authority = Authority::new("own");
    let port = authority.serve("127.0.0.1", ok(b"sealed")).await.port;
    let folder = tempfile::tempdir().unwrap();
    let write = |name: &str, authority: &Authority| {
        let path = folder.path().join(name);
        std::fs::write(&path, authority.pem()).unwrap();
        path.to_str().unwrap().to_owned()
    };
    let own = write("own.pem", &authority);
    let other = write("other.pem", &Authority::new("other"));
    let own_folder = folder.path().join("hashed");
    std::fs::create_dir(&own_folder).unwrap();
    write("hashed/0a1b2c3d.0", &authority);
    let url = format!("https://127.0.0.1:{port}/");
    let output = fetched(&[("SSL_CERT_FILE", &own)], &[&url]).await;
    assert!(is_fetched(&output[0], b"sealed"), "{output:?}");
    let output = fetched(&[("SSL_CERT_DIR", own_folder.to_str().unwrap())], &[&url]).await;
    assert!(is_fetched(&output[0], b"sealed"), "{output:?}");
    let output = fetched(&[("SSL_CERT_FILE", &other)], &[&url]).await;
    assert!(output[0].contains("UnknownIssuer"), "{output:?}");
    let output = fetched(&[("SSL_CERT_FILE", "/is/not/there.pem")], &[&url]).await;
    assert!(output[0].contains("TLS handshake with 127.0.0.1 failed: "), "{output:?}");
}

#[tokio::test]
async fn uses_proxies_from_the_environment() {
    let authority = Authority::new("own");
    let port = authority.serve("good.example", ok(b"sealed")).await.port;
    let proxy = Server::new(move |mut stream, request| async move {
        if request.path.starts_with("http://") {
            return send(&mut stream, &ok(b"by proxy")).await;
        }
        let mut origin = TcpStream::connect(("127.0.0.1", port)).await.unwrap();
        send(&mut stream, b"HTTP/1.1 200 Connected\r\n\r\n").await;
        let _ = tokio::io::copy_bidirectional(&mut stream, &mut origin).await;
    })
    .await;
    let direct = Server::always(ok(b"direct")).await;
    let folder = tempfile::tempdir().unwrap();
    let trusted = folder.path().join("authority.pem");
    std::fs::write(&trusted, authority.pem()).unwrap();
    let trusted = trusted.to_str().unwrap();
    let own = direct.url("/");
    let urls = ["http://good.example/x", "https://good.example/y", &own];
    let address = format!("http://me:pw@{}", proxy.address);
    for (http, https) in [("HTTP_PROXY", "HTTPS_PROXY"), ("http_proxy", "https_proxy")] {
        let variables = [(http, &*address), (https, &address), ("no_proxy", "127.0.0.0/8")];
        let variables = [&variables[..], &[("SSL_CERT_FILE", trusted)]].concat();
        let output = fetched(&variables, &urls).await;
        for (line, bytes) in output.iter().zip([&b"by proxy"[..], b"sealed", b"direct"]) {
            assert!(is_fetched(line, bytes), "{output:?}");
        }
    }
    let seen: Vec<_> = proxy
        .requests()
        .into_iter()
        .map(|request| {
            // "me:pw" in base64. The test server lowercases headers.
            assert_eq!(request.header("proxy-authorization"), Some("basic bwu6chc="));
            request.path
        })
        .collect();
    assert_eq!(seen, ["http://good.example/x", "good.example:443"].repeat(2));
    // Without `no_proxy`, even loopback goes through the proxy. An unsupported proxy is not
    // bypassed.
    let output = fetched(&[("ALL_PROXY", &address)], &[&own]).await;
    assert!(is_fetched(&output[0], b"by proxy"), "{output:?}");
    let output = fetched(&[("ALL_PROXY", "socks5://me:secret@127.0.0.1:1")], &[&own]).await;
    assert!(
        output[0].contains("has the scheme socks5") && !output[0].contains("secret"),
        "{output:?}"
    );
    assert_eq!(direct.requests().len(), 2);
}
