//! Bazel 7 to 9: execution and caching (`RemoteExecutionService`, `GrpcCacheClient`,
//! `ChunkedBlobDownloader`).

use bbb_reapi::proto::reapi::{self, ActionResult, platform::Property};

use super::{
    action::{ShellAction, content, digest},
    client::{Client, success},
};
use crate::rig::Node;

/// Builds an action and returns its only output. Bazel moves all blobs by ByteStream.
async fn build(bazel: &Client, action: &ShellAction) -> Vec<u8> {
    bazel.capabilities().await;
    assert_eq!(bazel.cached(action).await, None);
    for blob in bazel.missing(&action.blobs()).await {
        bazel.upload_stream(&blob).await;
    }
    let result = success(bazel.execute(action).await).await;
    assert_eq!(bazel.cached(action).await.unwrap().output_files, result.output_files);
    bazel.read(result.output_files[0].digest.as_ref().unwrap()).await
}

#[tokio::test]
async fn each_version_builds_with_its_output_fields() {
    let node = Node::start(&[]).await;
    for version in ["7.6.1", "8.2.0", "9.1.0"] {
        let mut action = ShellAction::new("cp in bazel-out/bin/out", &["bazel-out/bin/out"])
            .with_input("in", version.as_bytes());
        if version.starts_with('7') {
            action.command.output_files = action.command.output_paths.clone();
        }
        assert_eq!(build(&Client::new(&node, "bazel", version), &action).await, version.as_bytes());
    }
}

/// `--experimental_remote_mark_tool_inputs`
#[tokio::test]
async fn actions_marked_for_persistent_workers_run_as_plain_processes() {
    let node = Node::start(&[]).await;
    let mut action = ShellAction::new("cp tool out", &["out"]).with_input("tool", b"javac");
    let mark = reapi::NodeProperty { name: "bazel_tool_input".into(), value: String::new() };
    action.root.files[0].node_properties =
        Some(reapi::NodeProperties { properties: vec![mark], ..Default::default() });
    let properties = vec![
        Property { name: "persistentWorkerKey".into(), value: digest(b"javac").hash },
        Property { name: "persistentWorkerProtocol".into(), value: "proto".into() },
    ];
    action.action.platform = Some(reapi::Platform { properties });
    action.command.platform = action.action.platform.clone();
    assert_eq!(build(&Client::new(&node, "bazel", "9.1.0"), &action).await, b"javac");
}

#[tokio::test]
async fn an_empty_symlink_target_means_dot() {
    let node = Node::start(&[]).await;
    let bazel = Client::new(&node, "bazel", "9.1.0");
    let local = ShellAction::new("ln -s . X11", &["X11"]);
    let output_symlinks = vec![reapi::OutputSymlink { path: "X11".into(), ..Default::default() }];
    bazel.cache(&local, ActionResult { output_symlinks, ..Default::default() }).await;
    assert_eq!(bazel.cached(&local).await.unwrap().output_symlinks[0].target, ".");

    let mut remote = ShellAction::new("readlink X11 >out", &["out"]);
    remote.root.symlinks.push(reapi::SymlinkNode { name: "X11".into(), ..Default::default() });
    assert_eq!(build(&bazel, &remote).await, b".\n");
}

/// `--experimental_remote_cache_chunking`
#[tokio::test]
async fn large_blobs_move_as_chunks() {
    let node = Node::start(&[]).await;
    let bazel = Client::new(&node, "bazel", "9.1.0");
    assert!(bazel.capabilities().await.split_blob_support);
    let mut blob = content(0, 3 << 20);
    bazel.upload_stream(&blob).await;
    let split = reapi::SplitBlobRequest { blob_digest: Some(digest(&blob)), ..Default::default() };
    let mut chunk_digests = bazel.cas().split_blob(split).await.unwrap().into_inner().chunk_digests;
    let mut downloaded = Vec::new();
    for chunk in &chunk_digests {
        downloaded.extend(bazel.read(chunk).await);
    }
    assert!(downloaded == blob);

    // The next version of the blob costs only its new chunk.
    blob.extend(b"appended");
    bazel.upload_stream(b"appended").await;
    chunk_digests.push(digest(b"appended"));
    let splice = reapi::SpliceBlobRequest {
        blob_digest: Some(digest(&blob)),
        chunk_digests,
        ..Default::default()
    };
    bazel.cas().splice_blob(splice).await.unwrap();
    assert!(bazel.read(&digest(&blob)).await == blob);
}
