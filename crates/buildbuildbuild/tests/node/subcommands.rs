//! Every subcommand that is a client takes its server, header and certificates by the same flags.

use std::{fs, path::Path, process::Command};

use bbb_client::VERSION;

use crate::rig::Node;

/// Writes `cert` and `key` for 127.0.0.1, and returns their paths.
pub(crate) fn certificate(folder: &Path) -> [String; 2] {
    let certified = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).unwrap();
    let write = |name: &str, label, der: &[u8]| {
        let text = base64::Engine::encode(&base64::engine::general_purpose::STANDARD, der);
        let path = folder.join(name);
        fs::write(&path, format!("-----BEGIN {label}-----\n{text}\n-----END {label}-----\n"))
            .unwrap();
        path.display().to_string()
    };
    let cert = write("cert", "CERTIFICATE", certified.cert.der());
    let key = write("key", "PRIVATE KEY", &certified.signing_key.serialize_der());
    [cert, key]
}

#[tokio::test]
async fn a_client_with_tls_is_told_that_the_node_has_none() {
    let node = Node::start(&[]).await;
    let folder = tempfile::tempdir().unwrap();
    let [cert, _] = certificate(folder.path());
    let url = format!("grpcs://{}", node.address());
    let output = Command::new(env!("CARGO_BIN_EXE_buildbuildbuild"))
        .args(["distrust", &url, "--tls_certificate", &cert])
        .output()
        .unwrap();
    let said = String::from_utf8(output.stderr).unwrap();
    assert!(said.contains(&format!("{url} (from the command line): ")), "{said}");
    assert!(said.contains("if the node has no --tls_cert, use grpc://"), "{said}");
}

#[tokio::test]
async fn all_clients_reach_a_node_with_tls_and_a_header_by_the_same_flags() {
    let folder = tempfile::tempdir().unwrap();
    let [cert, key] = certificate(folder.path());
    let flags =
        [&format!("--tls_cert={cert}"), &format!("--tls_key={key}"), "--required_header=a=b"];
    let node = Node::start(&flags).await;
    let url = format!("grpcs://{}", node.address());
    let run = |line: &str| {
        let output = Command::new(env!("CARGO_BIN_EXE_buildbuildbuild"))
            .args(line.replace("URL", &url).split(' '))
            .args(["--header=a=b", "--tls_certificate", &cert])
            .output()
            .unwrap();
        String::from_utf8([output.stdout, output.stderr].concat()).unwrap()
    };
    let absent = format!("{}/1", "ab".repeat(32));
    let bench = "--only=write-1KiB --runs=1 --count=1 --concurrency=1";
    for (line, expected) in [
        ("status --server=URL", "Health "),
        ("distrust --server=URL now", "Results written before"),
        ("distrust URL", "Results written before"),
        ("distrust URL none", "All results are trusted"),
        ("distrust --server=URL URL now", "give one"),
        ("forget --server=URL --build=x", "no build \"x\" is recorded"),
        (&format!("log --server=URL blobs/{absent}"), "is not stored here"),
        (&format!("log URL blobs/{absent}"), "is not stored here"),
        (&format!("bench --server=URL {bench}"), "write-1KiB"),
        (&format!("bench URL {bench}"), "write-1KiB"),
    ] {
        let text = run(line);
        assert!(text.contains(expected) && !text.contains("calls failed"), "{line}: {text}");
    }
    let log = node.log();
    // Only `now` and `none` have changed the cutoff.
    let changes: Vec<_> = log.lines().filter(|line| line.contains("Distrust cutoff")).collect();
    assert!(
        changes.len() == 2 && changes.iter().all(|line| line.contains("client=127.0.0.1")),
        "{log}"
    );
}

#[tokio::test]
async fn the_version_is_the_same_wherever_it_is_shown() {
    let bucket = tempfile::tempdir().unwrap();
    let node = Node::start_member(bucket.path(), &[]).await;
    assert!(node.summary[0].starts_with(&format!("buildbuildbuild {VERSION}, ")));
    let cluster: serde_json::Value = serde_json::from_str(&node.get("/cluster").await.1).unwrap();
    assert_eq!([&cluster["node"]["version"], &cluster["members"][0]["version"]], [VERSION; 2]);
    for (path, before, after) in [
        ("/status", "  ", "  "),
        ("/status.json", "\"version\": \"", "\""),
        ("/metrics", "version=\"", "\""),
        ("/", "version ", "<"),
    ] {
        let page = node.get(path).await.1;
        assert!(page.contains(&format!("{before}{VERSION}{after}")), "{path}: {page}");
    }
}
