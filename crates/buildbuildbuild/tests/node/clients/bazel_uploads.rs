//! Bazel since 6.2: retries of uploads (`ByteStreamUploader`).

use std::{iter, path::Path};

use bbb_reapi::proto::bytestream::QueryWriteStatusRequest;
use bbb_store::zstd;
use tonic::Code;

use super::{
    action::{content, digest},
    client::{Client, upload_name, write_requests},
};
use crate::rig::Node;

/// `--remote_retries`. Bazel counts anew whenever the committed size has grown.
const RETRIES: usize = 5;

/// Uploads a blob and returns the offset of each attempt. Each call takes the next of
/// `connections`. Each attempt is cut off after the next of `cuts` messages, as by
/// `--remote_timeout` on a slow link.
async fn upload<'a>(
    blob: &[u8],
    is_compressed: bool,
    mut connections: impl Iterator<Item = &'a Client>,
    mut cuts: impl Iterator<Item = usize>,
) -> Vec<usize> {
    let name = upload_name(if is_compressed { "compressed-blobs/zstd" } else { "blobs" }, blob);
    let mut offsets = vec![0];
    let mut retries = 0;
    loop {
        let offset = *offsets.last().unwrap();
        let rest = &blob[offset..];
        let data =
            if is_compressed { zstd::encode_bytes(rest).unwrap().to_vec() } else { rest.to_vec() };
        let mut messages = write_requests(&name, offset, &data);
        messages.truncate(cuts.next().unwrap_or(usize::MAX));
        let is_whole = messages.last().unwrap().finish_write;
        match connections.next().unwrap().write(messages).await {
            Ok(committed) if is_whole => {
                assert_eq!(committed as usize, offset + data.len());
                return offsets;
            }
            Ok(_) => {}
            Err(status) => assert_eq!(status.code(), Code::Aborted, "{status}"),
        }
        assert!(retries < RETRIES && offsets.len() < 100, "gave up after attempts at {offsets:?}");
        let bazel = connections.next().unwrap();
        let query = bazel.request(QueryWriteStatusRequest { resource_name: name.clone() });
        let status = bazel.bytestream().query_write_status(query).await.unwrap().into_inner();
        assert!(!status.complete);
        retries = if status.committed_size as usize > offset { 0 } else { retries + 1 };
        offsets.push(status.committed_size as usize);
    }
}

async fn node_with_bucket(bucket: &Path) -> (Node, Client) {
    let bucket = format!("--bucket=file://{}", bucket.display());
    let flags = [&bucket, "--bind_host=127.0.0.1", "--advertise_host=127.0.0.1", "--bind_port=0"];
    let node = Node::start(&flags).await;
    let bazel = Client::new(&node, "bazel", "8.8.0");
    (node, bazel)
}

#[tokio::test]
async fn an_upload_that_outlasts_many_timeouts_finishes() {
    let bucket = tempfile::tempdir().unwrap();
    let (_first, writer) = node_with_bucket(bucket.path()).await;
    let (_second, reader) = node_with_bucket(bucket.path()).await;
    for is_compressed in [false, true] {
        let blob = content(is_compressed.into(), 5 << 20);
        let offsets = upload(&blob, is_compressed, iter::repeat(&writer), iter::repeat(20)).await;
        assert!(offsets.len() > RETRIES + 1 && offsets.is_sorted_by(|a, b| a < b), "{offsets:?}");
        assert!(reader.read(&digest(&blob)).await == blob);
    }
}

#[tokio::test]
async fn an_interrupted_upload_finishes_wherever_its_calls_are_routed() {
    let bucket = tempfile::tempdir().unwrap();
    let (_first, a) = node_with_bucket(bucket.path()).await;
    let (_second, b) = node_with_bucket(bucket.path()).await;
    // The first Write reaches `a` and is cut off after one message of 16 KiB. Each route names the
    // node that gets the queries and the node that gets the later Writes, followed by the expected
    // offset of each attempt. In the first route `b` refuses the offset that `a` has offered, and
    // `a` answers Bazel's repeated query with 0. The last route also models a restart.
    let routes = [([&a, &b], vec![0, 16 << 10, 0]), ([&b, &a], vec![0, 0]), ([&b, &b], vec![0, 0])];
    for (seed, (route, expected)) in routes.into_iter().enumerate() {
        let blob = content(seed, 40_000);
        let connections = iter::once(&a).chain(route.into_iter().cycle());
        assert_eq!(upload(&blob, false, connections, iter::once(1)).await, expected);
        assert!(route[1].read(&digest(&blob)).await == blob);
    }
}
