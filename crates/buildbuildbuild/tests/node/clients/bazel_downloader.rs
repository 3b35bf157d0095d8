//! Bazel's `--experimental_remote_downloader` (`GrpcRemoteDownloader`).

use std::time::{Duration, SystemTime};

use bbb_reapi::{
    proto::asset::{FetchBlobRequest, FetchBlobResponse, fetch_client::FetchClient},
    to_timestamp,
};
use tokio::{
    io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader},
    net::TcpListener,
    time::timeout,
};
use tonic::{Code, Status};

use super::client::{Client, DEADLINE};
use crate::rig::Node;

const ALLOW_LOOPBACK: &str = "--fetch_allow=127.0.0.1";

/// Fetches without a checksum from an origin that answers one request with this HTTP status and
/// body.
async fn fetch(bazel: &Client, status: u16, body: &[u8]) -> Result<FetchBlobResponse, Status> {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let request = bazel.request(FetchBlobRequest {
        uris: vec![format!("http://{}/file", listener.local_addr().unwrap())],
        // A time in the future, so that no earlier download is reused.
        oldest_content_accepted: Some(to_timestamp(SystemTime::now() + Duration::from_secs(3600))),
        ..Default::default()
    });
    let origin = async {
        let mut lines = BufReader::new(listener.accept().await.unwrap().0).lines();
        while lines.next_line().await.unwrap().is_some_and(|line| !line.is_empty()) {}
        let head = format!("HTTP/1.1 {status} Status\r\nContent-Length: {}\r\n\r\n", body.len());
        // The node hangs up early if it cannot store the body.
        let _ = lines.get_mut().write_all(&[head.as_bytes(), body].concat()).await;
    };
    let mut client = FetchClient::new(bazel.transport());
    let (reply, served) = tokio::join!(client.fetch_blob(request), timeout(DEADLINE, origin));
    served.unwrap();
    Ok(reply?.into_inner())
}

#[tokio::test]
async fn a_failed_download_is_reported_where_each_version_looks() {
    let node = Node::start(&[ALLOW_LOOPBACK]).await;
    for (version, reads_status) in
        [("7.6.1", false), ("8.1.1", false), ("8.2.0", true), ("9.1.0", true)]
    {
        let bazel = Client::new(&node, "bazel", version);
        let found = fetch(&bazel, 200, b"archive").await.unwrap();
        assert_eq!(bazel.read(&found.blob_digest.unwrap()).await, b"archive");
        for (http_status, code) in [(404, Code::NotFound), (403, Code::PermissionDenied)] {
            let reply = fetch(&bazel, http_status, b"error page").await;
            let failure = if reads_status {
                let status = reply.unwrap().status.unwrap();
                Status::new(status.code.into(), status.message)
            } else {
                reply.unwrap_err()
            };
            assert_eq!(failure.code(), code, "{version}");
            assert!(failure.message().contains("/file"), "{failure}");
        }
    }
}

#[tokio::test]
async fn downloads_evict_on_a_full_disk_or_are_resource_exhausted() {
    bbb_testing::needs!(Namespaces);
    let folder = tempfile::tempdir().unwrap();
    let store = folder.path().join("store");
    // A file system of 16 MiB that only the node sees.
    let mount = r#"mkdir -p "$0"; mount -t tmpfs -o size=16m tmpfs "$0"; exec "$@""#;
    let mut line = vec!["unshare", "--user", "--map-root-user", "--mount", "sh", "-ec", mount];
    line.push(store.to_str().unwrap());
    line.push(env!("CARGO_BIN_EXE_buildbuildbuild"));
    let flags = [ALLOW_LOOPBACK, "--cache_size=1GiB", "--sandbox=none"];
    let node = Node::start_by(&line, folder, &flags).await;
    let bazel = Client::new(&node, "bazel", "9.1.0");
    let full = fetch(&bazel, 200, &vec![0; 20 << 20]).await.unwrap_err();
    assert_eq!(full.code(), Code::ResourceExhausted, "{full}");
    assert!(full.message().contains("--cache_dir"), "{full}");

    // Together these exceed the file system.
    for byte in 1..=4 {
        let body = vec![byte; 6 << 20];
        let found = fetch(&bazel, 200, &body).await.unwrap();
        assert!(bazel.read(&found.blob_digest.unwrap()).await == body);
    }
}
