//! A node can read everything in the stores that a released version wrote.
//! `docs/internals/formats.md` describes the archives in `tests/released`.

use std::{fs, path::Path};

use bbb_digest::{Digest, Function};
use bbb_reapi::proto::{
    asset::{FetchBlobRequest, fetch_client::FetchClient},
    bytestream::{ReadRequest, byte_stream_client::ByteStreamClient},
    reapi::{self, ActionResult, GetActionResultRequest, action_cache_client::ActionCacheClient},
};
use futures::TryStreamExt as _;
use serde_json::Value;
use tonic::transport::Channel;

use crate::rig::Node;

const RELEASED: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../tests/released");
const BINARY: [&str; 1] = [env!("CARGO_BIN_EXE_buildbuildbuild")];

/// Keeps the node from downloading an asset whose record it does not find.
const OFFLINE: &str = "--fetch_only=127.0.0.1";

#[tokio::test]
async fn disk_format_1_opens_whole() {
    bbb_testing::needs!(Program("zstd"));
    let folder = tempfile::tempdir().unwrap();
    unpack("disk-1.tar.zst", &folder.path().join("store"));
    serves_all(&Node::start_by(&BINARY, folder, &[OFFLINE]).await, "contents-1.json").await;
}

#[tokio::test]
async fn bucket_format_1_opens_whole() {
    bbb_testing::needs!(Program("zstd"));
    serves_all(&on_bucket("bucket-1.tar.zst").await, "contents-1.json").await;
}

#[tokio::test]
async fn bucket_format_2_opens_whole() {
    bbb_testing::needs!(Program("zstd"));
    serves_all(&on_bucket("bucket-2.tar.zst").await, "contents-2.json").await;
}

#[tokio::test]
async fn bucket_format_1_opens_whole_after_an_upgrade_and_a_rebuilt_index() {
    bbb_testing::needs!(Program("zstd"));
    let folder = tempfile::tempdir().unwrap();
    let bucket = folder.path().join("bucket");
    unpack("bucket-1.tar.zst", &bucket);
    let run = |words: &[&str], expected: &str| {
        let mut command = std::process::Command::new(BINARY[0]);
        command.arg("bucket").args(words).arg(format!("--bucket={}", bucket.display()));
        let output = command.env("HOME", folder.path()).output().unwrap();
        let text = String::from_utf8_lossy(&output.stdout);
        assert!(output.status.success() && text.contains(expected), "{output:?}");
    };
    run(&["check"], "Nothing is damaged");
    // What a crashed member leaves behind.
    let old_member = bucket.join("v1/meta/nodes/crashed");
    fs::create_dir_all(old_member.parent().unwrap()).unwrap();
    fs::write(&old_member, [0; 32]).unwrap();
    let mut upgrade = std::process::Command::new(BINARY[0]);
    upgrade.args(["bucket", "upgrade", &format!("--bucket={}", bucket.display())]);
    let refusal = upgrade.env("HOME", folder.path()).output().unwrap().stderr;
    assert!(String::from_utf8_lossy(&refusal).contains("still use format 1; stop them first"));
    run(&["upgrade", "--force"], "are in the index");
    fs::remove_file(old_member).unwrap();
    run(&["upgrade"], "has format 2 already");
    run(&["check", "--repair"], "Nothing is damaged.\nRebuilt the index");
    serves_all(&start_on(folder).await, "contents-1.json").await;
}

#[tokio::test]
async fn build_events_and_rows_of_version_1_open_whole() {
    bbb_testing::needs!(Program("zstd"));
    let node = on_bucket("insight-1.tar.zst").await;
    node.await_text("/i.json", "00000003-").await;
    let answers = fs::read(format!("{RELEASED}/insight-1.json")).unwrap();
    let answers: Vec<(String, String, Value)> = serde_json::from_slice(&answers).unwrap();
    assert!(answers.len() > 40);
    for (path, pointer, released) in answers {
        let page: Value = serde_json::from_str(&node.get(&path).await.1).unwrap();
        let today = page.pointer(&pointer).unwrap_or(&Value::Null);
        assert!(extends(today, &released), "{path} {pointer}:\n{today}\ninstead of\n{released}");
    }
}

#[tokio::test]
async fn sealed_rows_of_version_1_open_whole() {
    bbb_testing::needs!(Program("zstd"));
    let node = on_bucket("sealed-rows-1.tar.zst").await;
    let query =
        "SELECT+count(*)||'/'||count(DISTINCT+invocation)||'/'||sum(outcome='hit')+FROM+actions";
    node.await_text(&format!("/data.json?q={}", query.replace('|', "%7C")), "176/2/144").await;
}

async fn on_bucket(archive: &str) -> Node {
    let folder = tempfile::tempdir().unwrap();
    unpack(archive, &folder.path().join("bucket"));
    start_on(folder).await
}

/// Starts a node on the bucket in `folder`.
async fn start_on(folder: tempfile::TempDir) -> Node {
    let bucket = format!("--bucket={}", folder.path().join("bucket").display());
    let loopback = ["--bind_host=127.0.0.1", "--advertise_host=127.0.0.1", "--bind_port=0"];
    let keep = ["--bes_keep=3650d", "--insight_keep=3650d"];
    Node::start_by(&BINARY, folder, &[&[OFFLINE, &bucket][..], &loopback, &keep].concat()).await
}

/// Whether `today` equals `released`, except that its objects may have further keys.
fn extends(today: &Value, released: &Value) -> bool {
    match (today, released) {
        (Value::Object(today), Value::Object(released)) => {
            released.iter().all(|(key, old)| today.get(key).is_some_and(|new| extends(new, old)))
        }
        (Value::Array(today), Value::Array(released)) => {
            today.len() == released.len()
                && today.iter().zip(released).all(|(new, old)| extends(new, old))
        }
        _ => today == released,
    }
}

pub(crate) fn unpack(archive: &str, folder: &Path) {
    fs::create_dir(folder).unwrap();
    let mut tar = std::process::Command::new("tar");
    tar.args(["--zstd", "-xf", &format!("{RELEASED}/{archive}")]).current_dir(folder);
    assert!(tar.status().unwrap().success());
}

/// Reads everything that the JSON file `contents` lists. The columns of its lists are:
/// - `blobs`: instance, digest function, (unused), size, (unused), hash
/// - `results`: instance, hash and size of the action, hash and size of its output
/// - `actions`: instance, hash and size of an action that a worker ran
/// - `assets`: instance, URI, hash
async fn serves_all(node: &Node, contents: &str) {
    let contents: Value =
        serde_json::from_slice(&fs::read(format!("{RELEASED}/{contents}")).unwrap()).unwrap();
    let rows = |kind: &str| contents[kind].as_array().filter(|rows| !rows.is_empty()).unwrap();
    let channel = node.channel();
    for row in rows("blobs") {
        let function = Function::from_name(&text(&row[1]).to_lowercase()).unwrap();
        serves_blob(&channel, text(&row[0]), function, &digest(&row[5], &row[3])).await;
    }
    for row in rows("results") {
        let result = served_result(&channel, row).await;
        assert_eq!(result.output_files[0].digest, Some(digest(&row[3], &row[4])));
    }
    for row in rows("actions") {
        assert!(served_result(&channel, row).await.execution_metadata.is_some());
    }
    for row in rows("assets") {
        let request = FetchBlobRequest {
            instance_name: text(&row[0]).into(),
            uris: vec![text(&row[1]).into()],
            ..Default::default()
        };
        let fetched = FetchClient::new(channel.clone()).fetch_blob(request).await.unwrap();
        assert_eq!(fetched.into_inner().blob_digest.unwrap().hash, text(&row[2]));
    }
}

/// The result of a row that begins with instance, hash and size, after its outputs were read.
async fn served_result(channel: &Channel, row: &Value) -> ActionResult {
    let request = GetActionResultRequest {
        instance_name: text(&row[0]).into(),
        action_digest: Some(digest(&row[1], &row[2])),
        ..Default::default()
    };
    let mut cache = ActionCacheClient::new(channel.clone());
    let result = cache.get_action_result(request).await.unwrap().into_inner();
    for output in
        result.output_files.iter().flat_map(|file| &file.digest).chain(&result.stdout_digest)
    {
        serves_blob(channel, text(&row[0]), Function::Sha256, output).await;
    }
    result
}

async fn serves_blob(channel: &Channel, instance: &str, function: Function, blob: &reapi::Digest) {
    let named = if function.is_inferred() { "" } else { function.name() };
    let parts = [instance, "blobs", named, &blob.hash, &blob.size_bytes.to_string()];
    let resource_name =
        parts.into_iter().filter(|part| !part.is_empty()).collect::<Vec<_>>().join("/");
    let request = ReadRequest { resource_name, ..Default::default() };
    let pieces = ByteStreamClient::new(channel.clone()).read(request).await.unwrap().into_inner();
    let bytes = pieces.map_ok(|piece| piece.data).try_concat().await.unwrap();
    assert_eq!(Digest::of(function, &bytes).hex().as_str(), blob.hash);
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap()
}

fn digest(hash: &Value, size: &Value) -> reapi::Digest {
    reapi::Digest { hash: text(hash).into(), size_bytes: size.as_i64().unwrap() }
}
