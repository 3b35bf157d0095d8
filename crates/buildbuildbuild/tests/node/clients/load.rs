//! What any client may do in a large build: many calls on one connection, slow reads, oversized
//! requests.

use bbb_reapi::proto::{
    bytestream::{ReadRequest, WriteRequest},
    reapi::{
        ActionResult, BatchReadBlobsRequest, OutputFile, UpdateActionResultRequest,
        action_cache_client::ActionCacheClient,
    },
};
use futures::{StreamExt as _, channel::oneshot, stream};

use super::{
    action::{content, digest},
    client::{Client, upload_name, write_requests},
};
use crate::rig::Node;

/// The node answers after the first message and resets the stream, while the client's next messages
/// are on their way.
#[tokio::test]
async fn a_connection_survives_thousands_of_uploads_of_known_blobs() {
    let node = Node::start(&[]).await;
    let client = Client::new(&node, "bazel", "9.1.0");
    let known = content(0, 64 << 10);
    client.upload_stream(&known).await;
    let messages = write_requests(&upload_name("blobs", &known), 0, &known);

    // This upload stays open throughout, so it fails if the connection is closed.
    let long = content(1, 20_000);
    let [first, last] = write_requests(&upload_name("blobs", &long), 0, &long).try_into().unwrap();
    let (finish, finished) = oneshot::channel();
    let open_upload = stream::iter([first]).chain(stream::once(async { finished.await.unwrap() }));
    let uploads = async {
        stream::iter(0..bbb_testing::short_or_long(5_000, 20_000))
            .for_each_concurrent(200, async |number| {
                assert_eq!(client.write(messages.clone()).await.unwrap(), 64 << 10);
                if number % 200 == 0 {
                    assert!(client.read(&digest(&known)).await == known);
                }
            })
            .await;
        finish.send(last).unwrap();
    };
    let mut bytestream = client.bytestream();
    let (written, ()) = tokio::join!(bytestream.write(open_upload), uploads);
    assert_eq!(written.unwrap().into_inner().committed_size, 20_000);
}

#[tokio::test]
async fn downloads_use_small_pieces_while_stalled_readers_hold_the_memory() {
    let node = Node::start(&["--memory=64MiB"]).await;
    let client = Client::new(&node, "bazel", "9.1.0");
    let blob = vec![7; 8 << 20];
    client.upload_stream(&blob).await;
    let resource_name = format!("blobs/{}/{}", digest(&blob).hash, blob.len());
    let request = ReadRequest { resource_name, ..Default::default() };
    let first_piece = async || {
        let mut replies = client.bytestream().read(request.clone()).await.unwrap().into_inner();
        replies.message().await.unwrap().unwrap().data.len()
    };
    // A download is sent in pieces of 512 KiB while memory is free, and of 64 KiB otherwise.
    assert_eq!(first_piece().await, 512 << 10);

    let slow = Client::new(&node, "bazel", "9.1.0");
    let mut stalled = Vec::new();
    while first_piece().await > 64 << 10 {
        assert!(stalled.len() < 100, "unsent pieces are not counted");
        stalled.push(slow.bytestream().read(request.clone()).await.unwrap());
    }
    assert!(client.read(&digest(&blob)).await == blob);
}

#[tokio::test]
async fn a_client_may_upload_as_large_a_result_as_a_worker_may_make() {
    let node = Node::start(&[]).await;
    let client = Client::new(&node, "bazel", "9.1.0");
    let upload = async |files| {
        let file = |number| OutputFile {
            path: format!("{number:020}"),
            digest: Some(digest(b"")),
            ..Default::default()
        };
        let result =
            ActionResult { output_files: (0..files).map(file).collect(), ..Default::default() };
        let request = UpdateActionResultRequest {
            action_digest: Some(digest(b"action")),
            action_result: Some(result),
            ..Default::default()
        };
        let mut cache =
            ActionCacheClient::new(client.transport()).max_decoding_message_size(usize::MAX);
        cache.update_action_result(request).await.map(drop)
    };
    // Each file takes 92 bytes.
    upload(170_000).await.unwrap();
    let refusal = upload(172_000).await.unwrap_err();
    assert!(refusal.message().contains("fixed limit of 15728640 bytes"), "{refusal}");
}

#[tokio::test]
async fn refusals_name_the_limit_and_its_flag() {
    let node = Node::start(&["--cache_size=2MiB"]).await;
    let client = Client::new(&node, "bazel", "9.1.0");
    let large = vec![0; 5 << 20];
    let blob = client.write(write_requests(&upload_name("blobs", &large), 0, &large[..1])).await;
    let request = BatchReadBlobsRequest { digests: vec![digest(&large)], ..Default::default() };
    let batch = client.cas().batch_read_blobs(request).await;
    let message = client.write(vec![WriteRequest { data: large, ..Default::default() }]).await;
    // The limits are 1 MiB, 4 MiB, and 4 MiB plus 64 KiB for the fields around the data.
    for (refusal, expected) in [
        (blob.unwrap_err(), "limit of 1048576 bytes for a blob (half of --cache_size"),
        (batch.unwrap_err(), "fixed limit of 4194304 bytes"),
        (message.unwrap_err(), "fixed limit of 4259840 bytes"),
    ] {
        assert!(refusal.message().contains(expected), "{refusal}");
    }
}
