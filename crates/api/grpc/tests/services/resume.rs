//! Edge cases of resumed and compressed uploads.

use std::time::Duration;

use bbb_digest::Digest;
use bbb_reapi::proto::bytestream::WriteRequest;
use bbb_store::zstd;
use tokio::{sync::mpsc, time::timeout};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Code;

use crate::{
    bytestream::{client, compressed_upload, messages, query, take_over, upload, write},
    support::{FUNCTION, Server, noise},
};

const MESSAGE_BYTES: usize = 100_000;

/// A blob that compresses to about half, its digest, and its zstd frame.
fn blob() -> (Vec<u8>, Digest, Vec<u8>) {
    let data: Vec<u8> = noise(2 << 20).iter().map(|byte| byte & 15).collect();
    let frame = zstd::encode_bytes(&data).unwrap().to_vec();
    let digest = Digest::of(FUNCTION, &data);
    (data, digest, frame)
}

fn messages_from(offset: i64, name: &str, data: &[u8]) -> Vec<WriteRequest> {
    let mut sent = messages(name, data, MESSAGE_BYTES);
    sent.iter_mut().for_each(|message| message.write_offset += offset);
    sent
}

#[tokio::test]
async fn resumes_at_the_reported_offset_after_the_old_call_delivered_more() {
    let server = Server::start().await;
    let (data, digest, frame) = blob();
    let name = compressed_upload(digest);
    let sent = messages(&name, &frame, MESSAGE_BYTES);
    let (sender, receiver) = mpsc::channel(4);
    let mut old = client(&server);
    let mut new = client(&server);
    let query = async {
        sender.send(sent[0].clone()).await.unwrap();
        let mut offset = 0;
        while offset == 0 {
            offset = query(&mut new, &name).await.unwrap().0;
        }
        sender.send(sent[1].clone()).await.unwrap();
        drop(sender);
        offset
    };
    let both = async { tokio::join!(old.write(ReceiverStream::new(receiver)), query) };
    let (ended, offset) = timeout(Duration::from_secs(30), both).await.unwrap();
    assert!(ended.unwrap().into_inner().committed_size > offset);

    let rest = zstd::encode_bytes(&data[offset as usize..]).unwrap();
    let committed = take_over(&mut new, messages_from(offset, &name, &rest)).await;
    assert_eq!(committed, offset + rest.len() as i64);
    assert!(server.memory().has(digest));
}

#[tokio::test]
async fn a_compressed_upload_resumes_many_times_from_its_spools() {
    let server = Server::start().await;
    let mut client = client(&server);
    let (data, digest, _) = blob();
    let name = compressed_upload(digest);
    let mut offset = 0;
    while !server.memory().has(digest) {
        let rest = zstd::encode_bytes(&data[offset as usize..]).unwrap();
        let mut sent = messages_from(offset, &name, &rest);
        sent.truncate(3);
        write(&mut client, sent).await.unwrap();
        let (reached, is_complete) = query(&mut client, &name).await.unwrap();
        assert!(is_complete || reached > offset);
        offset = reached;
    }
}

#[tokio::test]
async fn an_unfinished_upload_always_has_a_byte_left_to_send() {
    let server = Server::start().await;
    let mut client = client(&server);
    let name = upload(Digest::of(FUNCTION, b"hello"));
    let mut sent = messages(&name, b"hello", 5);
    sent[0].finish_write = false;
    write(&mut client, sent).await.unwrap();
    // All five bytes have arrived, but Bazel cannot resume with nothing left to send.
    assert_eq!(query(&mut client, &name).await.unwrap(), (4, false));
    assert_eq!(write(&mut client, messages_from(4, &name, b"o")).await.unwrap(), 5);
    assert_eq!(query(&mut client, &name).await.unwrap(), (5, true));
}

#[tokio::test]
async fn a_client_that_resumes_within_its_frame_must_restart() {
    let server = Server::start().await;
    let mut client = client(&server);
    let (_, digest, frame) = blob();
    let name = compressed_upload(digest);
    let first = messages(&name, &frame, MESSAGE_BYTES)[..1].to_vec();
    let offset = write(&mut client, first).await.unwrap();
    let rest = messages_from(offset, &name, &frame[offset as usize..][..1000]);
    assert_eq!(write(&mut client, rest).await.unwrap_err().code(), Code::Aborted);
    assert_eq!(query(&mut client, &name).await.unwrap(), (0, false));
}

#[tokio::test]
async fn refuses_large_compressed_uploads_that_decode_wrongly() {
    let server = Server::start().await;
    let (data, digest, frame) = blob();
    for (what, bytes) in [
        ("not zstd", data[..MESSAGE_BYTES + 1].to_vec()),
        ("truncated", frame[..frame.len() - 1].to_vec()),
        ("an unfinished second frame", [&frame[..], &frame[..5]].concat()),
        ("too long", frame.repeat(2)),
    ] {
        let sent = messages(&compressed_upload(digest), &bytes, MESSAGE_BYTES);
        let refused = write(&mut client(&server), sent).await.unwrap_err();
        assert_eq!(refused.code(), Code::InvalidArgument, "{what}: {refused}");
        assert!(!server.memory().has(digest), "{what}");
    }
}
