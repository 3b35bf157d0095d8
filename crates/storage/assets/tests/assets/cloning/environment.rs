//! Tests of git fetches that depend on environment variables: trusted CAs, proxies and `PATH`. Each
//! fetch runs in a child process.

use std::{
    process::{Command, Stdio},
    sync::Arc,
};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use bbb_assets::{FetchPolicy, OriginClient};
use bbb_lifecycle::TaskGroup;
use tokio::{
    io::copy_bidirectional,
    net::{TcpListener, TcpStream},
    task,
};

use super::{
    FIRST, fetch,
    repository::{Repository, smart_server},
    tree,
};
use crate::rig::{Rig, Server, send, with_headers};

/// Variables that pass the URL, commit and allow list to the child process.
const URL: &str = "BBB_TEST_URL";
const COMMIT: &str = "BBB_TEST_COMMIT";
const ALLOW: &str = "BBB_TEST_ALLOW";

#[tokio::test]
#[ignore = "run by the other tests, each in its own environment"]
async fn fetch_in_child_process() {
    let get = |name: &str| std::env::var(name).unwrap();
    let allow = vec![get(ALLOW).parse().unwrap()];
    let policy = FetchPolicy::new(allow, Vec::new(), Arc::new(|_| false));
    let roots = rustls::RootCertStore::empty();
    let rig =
        Rig::trusting(&[], bbb_assets::system_lookup(), roots, |_| OriginClient::from_env(policy));
    match fetch(&rig, &get(URL), &[("vcs.commit", &get(COMMIT))]).await {
        Ok(found) => println!("outcome: {:?}", tree(&rig, found.content).await),
        Err(error) => println!("outcome: {error:?}"),
    }
}

/// Fetches a commit in a child process with extra variables, and returns the printed outcome.
async fn fetch_with_variables(
    url: &str,
    commit: &str,
    allow: &str,
    environment: &[(&str, &str)],
) -> String {
    let mut child = Command::new(std::env::current_exe().unwrap());
    child.args([
        "--exact",
        "cloning::environment::fetch_in_child_process",
        "--ignored",
        "--nocapture",
    ]);
    for proxy in ["HTTPS_PROXY", "HTTP_PROXY", "ALL_PROXY", "NO_PROXY"] {
        child.env_remove(proxy).env_remove(proxy.to_lowercase());
    }
    child.env(URL, url).env(COMMIT, commit).env(ALLOW, allow).envs(environment.iter().copied());
    child.stderr(Stdio::inherit());
    let output = task::spawn_blocking(move || child.output().unwrap()).await.unwrap();
    let output = String::from_utf8(output.stdout).unwrap();
    let (_, outcome) = output.split_once("outcome: ").unwrap_or_else(|| panic!("{output}"));
    outcome.lines().next().unwrap().to_owned()
}

/// Starts a TLS terminator for `server`. Returns its port and PEM certificate.
async fn tls_terminator(server: &Server, name: &str) -> (u16, String) {
    let issued = rcgen::generate_simple_self_signed(vec![name.to_owned()]).unwrap();
    let provider = Arc::new(bbb_outbound::crypto::provider());
    let key = rustls::pki_types::PrivateKeyDer::Pkcs8(issued.signing_key.serialize_der().into());
    let config = rustls::ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_no_client_auth()
        .with_single_cert(vec![issued.cert.der().clone()], key)
        .unwrap();
    let acceptor = tokio_rustls::TlsAcceptor::from(Arc::new(config));
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    let upstream = server.address;
    let tasks = TaskGroup::new("tls");
    let group = tasks.clone();
    tasks.spawn("accept", async move {
        while let Ok((stream, _)) = listener.accept().await {
            let acceptor = acceptor.clone();
            group.spawn("relay", async move {
                let Ok(mut stream) = acceptor.accept(stream).await else { return };
                let mut upstream = TcpStream::connect(upstream).await.unwrap();
                let _ = copy_bidirectional(&mut stream, &mut upstream).await;
            });
        }
    });
    let certificate = STANDARD.encode(issued.cert.der());
    (port, format!("-----BEGIN CERTIFICATE-----\n{certificate}\n-----END CERTIFICATE-----\n"))
}

/// A proxy that tunnels authenticated clients to a loopback port.
async fn proxy(port: u16) -> Server {
    Server::new(move |mut stream, request| async move {
        // "me:p/w" in base64. The test server lowercases headers.
        if request.header("proxy-authorization") != Some("basic bwu6cc93") {
            return send(&mut stream, &with_headers("407 Login", &[], b"")).await;
        }
        let mut origin = TcpStream::connect(("127.0.0.1", port)).await.unwrap();
        send(&mut stream, b"HTTP/1.1 200 Connected\r\n\r\n").await;
        let _ = copy_bidirectional(&mut stream, &mut origin).await;
    })
    .await
}

#[tokio::test]
async fn git_trusts_certificates_from_the_environment() {
    bbb_testing::needs!(Program("git"));
    let repository = Repository::new();
    let server = smart_server(repository.root()).await;
    let (port, certificate) = tls_terminator(&server, "localhost").await;
    let trusted = tempfile::tempdir().unwrap();
    let file = trusted.path().join("own.pem");
    std::fs::write(&file, certificate).unwrap();
    let file = file.to_str().unwrap();
    let folder = trusted.path().to_str().unwrap();
    let (_, other_certificate) = tls_terminator(&server, "localhost").await;
    let others = tempfile::tempdir().unwrap();
    let other = others.path().join("other.pem");
    std::fs::write(&other, other_certificate).unwrap();
    let other = other.to_str().unwrap();
    let url = format!("https://localhost:{port}/it.git");
    for (environment, is_trusted) in [
        (&[("SSL_CERT_FILE", file)][..], true),
        (&[("SSL_CERT_DIR", folder)], true),
        (&[("SSL_CERT_FILE", other), ("SSL_CERT_DIR", folder)], true),
        (&[("SSL_CERT_FILE", other)], false),
    ] {
        let outcome = fetch_with_variables(&url, &repository.first, "localhost", environment).await;
        if is_trusted {
            assert_eq!(outcome, format!("{FIRST:?}"), "{environment:?}");
        } else {
            assert!(outcome.contains("certificate"), "{outcome}");
        }
    }
    let requests = server.requests();
    assert!(requests.iter().any(|request| request.path.ends_with("git-upload-pack")));
}

#[tokio::test]
async fn git_goes_through_the_proxy_of_the_environment() {
    bbb_testing::needs!(Program("git"));
    let repository = Repository::new();
    let server = smart_server(repository.root()).await;
    let (port, certificate) = tls_terminator(&server, "repositories.test").await;
    let proxy = proxy(port).await;
    let trusted = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(trusted.path(), certificate).unwrap();
    // The password is "p/w".
    let login = |login: &str| format!("http://{login}@{}", proxy.address);
    let known = login("me:p%2Fw");
    let unknown = login("me:x");
    let file = trusted.path().to_str().unwrap();
    for (proxy, expected) in [(&known, format!("{FIRST:?}")), (&unknown, "407".to_owned())] {
        let environment = [("SSL_CERT_FILE", file), ("HTTPS_PROXY", proxy)];
        let url = "https://repositories.test/it.git";
        let outcome = fetch_with_variables(url, &repository.first, "10.0.0.1", &environment).await;
        assert!(outcome.contains(&expected), "{outcome}");
        assert!(!outcome.contains("p/w") && !outcome.contains("p%2Fw"), "{outcome}");
    }
    let requests = proxy.requests();
    assert!(requests.len() >= 3);
    assert!(requests.iter().all(|request| request.path == "repositories.test:443"));
}

#[tokio::test]
async fn reports_missing_git_executable() {
    bbb_testing::needs!(Program("git"));
    let repository = Repository::new();
    let server = smart_server(repository.root()).await;
    let none = tempfile::tempdir().unwrap();
    let environment = [("PATH", none.path().to_str().unwrap())];
    let outcome =
        fetch_with_variables(&server.url("/it.git"), &repository.first, "127.0.0.1", &environment)
            .await;
    assert_eq!(outcome, "NoGit");
}
