//! A node whose bucket is a folder: write-back while the folder is away, and a failed start.

use std::{
    fs,
    io::{Read as _, Write as _},
    net::TcpStream,
    os::unix::fs::PermissionsExt as _,
    path::Path,
    process::Command,
    time::Duration,
};

use bbb_digest::{Digest, Function};
use bbb_reapi::{
    ToProto as _,
    proto::reapi::{
        BatchUpdateBlobsRequest, batch_update_blobs_request::Request,
        content_addressable_storage_client::ContentAddressableStorageClient,
    },
};
use tonic::transport::Endpoint;

use crate::rig::Node;

const DEADLINE: Duration = Duration::from_secs(90);

async fn upload(node: &Node, data: &[u8]) {
    let digest = Some(Digest::of(Function::Sha256, data).to_proto());
    let requests = vec![Request { digest, data: data.to_vec(), ..Request::default() }];
    let endpoint = Endpoint::from_shared(format!("http://{}", node.address())).unwrap();
    let mut cas = ContentAddressableStorageClient::new(endpoint.timeout(DEADLINE).connect_lazy());
    let answer = cas.batch_update_blobs(BatchUpdateBlobsRequest { requests, ..Default::default() });
    assert_eq!(answer.await.unwrap().get_ref().responses[0].status.as_ref().unwrap().code, 0);
}

fn shows_metric(node: &Node, line: &str) -> bool {
    let mut connection = TcpStream::connect(node.address()).unwrap();
    connection.set_read_timeout(Some(DEADLINE)).unwrap();
    connection
        .write_all(b"GET /metrics HTTP/1.1\r\nHost: node\r\nConnection: close\r\n\r\n")
        .unwrap();
    let mut page = String::new();
    connection.read_to_string(&mut page).unwrap();
    page.lines().any(|shown| shown == line)
}

async fn wait_for(node: &Node, is_met: impl Fn() -> bool) {
    let polling = async {
        while !is_met() {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    assert!(tokio::time::timeout(DEADLINE, polling).await.is_ok(), "{}", node.log());
}

#[tokio::test]
async fn write_back_waits_for_a_folder_that_has_disappeared() {
    let dir = tempfile::tempdir().unwrap();
    let [root, away] = ["bucket", "away"].map(|name| dir.path().join(name));
    let bucket = format!("--bucket=file://{}", root.display());
    let loopback = ["--bind_host=127.0.0.1", "--advertise_host=127.0.0.1", "--bind_port=0"];
    let node = Node::start(&[&[&bucket, "--write_back"][..], &loopback].concat()).await;
    wait_for(&node, || node.log().contains("Starting a new bucket")).await;

    fs::rename(&root, &away).unwrap();
    upload(&node, b"pending").await;
    wait_for(&node, || node.log().contains("Bucket folder disappeared")).await;
    // The length of the uploaded blob.
    assert!(shows_metric(&node, "buildbuildbuild_write_back_pending_bytes 7"));
    assert!(!root.exists());

    fs::rename(&away, &root).unwrap();
    wait_for(&node, || shows_metric(&node, "buildbuildbuild_write_back_written_total 1")).await;
}

/// The other nodes would poll an open series with each lookup, for minutes.
#[test]
fn a_node_that_fails_to_start_ends_its_series() {
    let dir = tempfile::tempdir().unwrap();
    fs::write(dir.path().join("file"), "").unwrap();
    let output = Command::new(env!("CARGO_BIN_EXE_buildbuildbuild"))
        .args(["--listen=127.0.0.1", "--port=0", "--autojoin_udp=false"])
        .args(["--bind_host=127.0.0.1", "--advertise_host=127.0.0.1", "--bind_port=0"])
        .arg(format!("--bucket=file://{}/bucket", dir.path().display()))
        .arg(format!("--cache_dir={}/file/store", dir.path().display()))
        .output()
        .unwrap();
    assert!(!output.status.success());
    let state = fs::read_dir(dir.path().join("bucket/v2/state")).unwrap();
    let names = Vec::from_iter(state.map(|it| it.unwrap().file_name().into_string().unwrap()));
    let count = |prefix| names.iter().filter(|name| name.starts_with(prefix)).count();
    assert_eq!([count("series-"), count("ended-")], [1, 1], "{names:?}");
}

#[tokio::test]
async fn the_cache_and_a_new_bucket_are_private_and_an_existing_bucket_keeps_its_mode() {
    let folder = tempfile::tempdir().unwrap();
    let bucket = folder.path().join("mount/bucket");
    let mode = |path: &Path| fs::metadata(path).unwrap().permissions().mode() & 0o7777;
    let node = Node::start_member(&bucket, &["--sandbox=none"]).await;
    let cache =
        node.actions().ancestors().find(|it| it.join("VERSION").exists()).unwrap().to_owned();
    assert_eq!([mode(&cache), mode(&bucket)], [0o700, 0o700]);

    for path in [&cache, &bucket] {
        fs::set_permissions(path, fs::Permissions::from_mode(0o755)).unwrap();
    }
    let flag = format!("--bucket={}", bucket.display());
    let loopback = ["--bind_host=127.0.0.1", "--advertise_host=127.0.0.1", "--bind_port=0"];
    let _node = node.restart(&[&[&flag, "--sandbox=none"][..], &loopback].concat()).await;
    assert_eq!([mode(&cache), mode(&bucket)], [0o700, 0o755]);
}
