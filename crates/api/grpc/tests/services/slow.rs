//! Hundreds of slow clients delay no other call. Time is paused, so any wait for memory shows on
//! the clock.

use std::{convert::Infallible, io::Write as _, sync::Arc, time::Duration};

use axum::{Router, body::Body};
use bbb_digest::{Digest, InstanceName};
use bbb_disk::{Disk, DiskSettings};
use bbb_grpc::{Budgets, Services};
use bbb_lifecycle::TaskGroup;
use bbb_reapi::{
    ToProto as _,
    proto::{bytestream, reapi},
};
use bbb_store::{Instances, Stores, TreeCache, Trees, zstd};
use bytes::Bytes;
use flate2::{Compression, write::GzEncoder};
use futures::{StreamExt as _, channel::mpsc, stream};
use http_body_util::BodyExt as _;
use prost::Message;
use tokio::{
    task::JoinSet,
    time::{Instant, sleep},
};
use tower::ServiceExt as _;

use crate::{
    bytestream::{compressed_upload, messages, upload},
    support::{FUNCTION, MemoryStore, memory_stores, noise, open_gate, settings},
};

const SLOW_CLIENTS: usize = 500;

const WRITE: &str = "/google.bytestream.ByteStream/Write";
const READ: &str = "/google.bytestream.ByteStream/Read";
const BATCH_UPDATE: &str =
    "/build.bazel.remote.execution.v2.ContentAddressableStorage/BatchUpdateBlobs";
const BATCH_READ: &str =
    "/build.bazel.remote.execution.v2.ContentAddressableStorage/BatchReadBlobs";

struct Rig {
    router: Router,
    memory: Arc<MemoryStore>,
    disk: Arc<Disk>,
    tasks: TaskGroup,
    _folder: tempfile::TempDir,
}

impl Rig {
    /// `request_bytes` is the memory for requests and replies. Spools (scratch files for the data
    /// of slow clients) may take half of `cache_bytes`.
    fn new(request_bytes: u64, cache_bytes: u64) -> Self {
        let folder = tempfile::tempdir().unwrap();
        let tasks = TaskGroup::new("services");
        let disk = Disk::open(DiskSettings::new(folder.path(), cache_bytes), &tasks).unwrap();
        let (memory_stores, instances) = memory_stores();
        let memory =
            Arc::clone(memory_stores.lock().unwrap().entry(InstanceName::default()).or_default());
        let budgets = Budgets::new(request_bytes, 24 << 20).with_spools(Arc::clone(&disk));
        let router =
            Services::new(settings(), &budgets, open_gate(instances)).into_router(tasks.stop());
        Self { router, memory, disk, tasks, _folder: folder }
    }

    /// Starts a call, and returns the body of its answer or the status of its refusal.
    fn call(
        &self,
        path: &str,
        body: Body,
        encoding: &str,
    ) -> impl Future<Output = Result<Body, String>> + use<> {
        let request = http::Request::post(path)
            .header("content-type", "application/grpc")
            .header("grpc-encoding", encoding);
        let response = self.router.clone().oneshot(request.body(body).unwrap());
        async {
            let response = response.await.unwrap();
            match tonic::Status::from_header_map(response.headers()) {
                Some(status) => Err(status.to_string()),
                None => Ok(response.into_body()),
            }
        }
    }

    /// Sends a request in frames of HTTP/2, without a pause.
    async fn call_fast(&self, path: &str, request: Bytes, encoding: &str) -> Result<Body, String> {
        let starts = (0..request.len()).step_by(16 << 10);
        let frames = stream::iter(starts).map(move |start| {
            Ok::<_, Infallible>(request.slice(start..request.len().min(start + (16 << 10))))
        });
        self.call(path, Body::from_stream(frames), encoding).await
    }
}

/// A message with gRPC's prefix of five bytes: 0 for uncompressed, and the length.
fn framed(message: &impl Message) -> Vec<u8> {
    let message = message.encode_to_vec();
    [&[0][..], &(message.len() as u32).to_be_bytes(), &message].concat()
}

async fn replies<M: Message + Default>(body: Body) -> Vec<M> {
    let mut bytes = body.collect().await.unwrap().to_bytes();
    let mut replies = Vec::new();
    while !bytes.is_empty() {
        let len = u32::from_be_bytes(bytes.split_to(5)[1..].try_into().unwrap());
        replies.push(M::decode(bytes.split_to(len as usize)).unwrap());
    }
    replies
}

/// The RPCs and encodings that can upload a blob.
#[derive(Clone, Copy, Debug)]
enum UploadMethod {
    Stream,
    CompressedStream,
    OneMessage,
    OneCompressedMessage,
    Batch,
    GzipBatch,
}

const UPLOAD_METHODS: [UploadMethod; 6] = [
    UploadMethod::Stream,
    UploadMethod::CompressedStream,
    UploadMethod::OneMessage,
    UploadMethod::OneCompressedMessage,
    UploadMethod::Batch,
    UploadMethod::GzipBatch,
];

impl UploadMethod {
    /// The method, the body and its gRPC encoding.
    fn request(self, data: &[u8]) -> (&'static str, Bytes, &'static str) {
        let digest = Digest::of(FUNCTION, data);
        let write = |name: String, data: &[u8], message_bytes| {
            let sent: Vec<_> = messages(&name, data, message_bytes).iter().map(framed).collect();
            (WRITE, sent.concat().into(), "identity")
        };
        let compressed = || zstd::encode_bytes(data).unwrap();
        let batch = || {
            let requests = vec![reapi::batch_update_blobs_request::Request {
                digest: Some(digest.to_proto()),
                data: data.to_vec(),
                ..Default::default()
            }];
            framed(&reapi::BatchUpdateBlobsRequest { requests, ..Default::default() })
        };
        match self {
            Self::Stream => write(upload(digest), data, 16 << 10),
            Self::CompressedStream => write(compressed_upload(digest), &compressed(), 16 << 10),
            Self::OneMessage => write(upload(digest), data, 4 << 20),
            Self::OneCompressedMessage => write(compressed_upload(digest), &compressed(), 4 << 20),
            Self::Batch => (BATCH_UPDATE, batch().into(), "identity"),
            Self::GzipBatch => {
                let mut gzip = GzEncoder::new(Vec::new(), Compression::none());
                gzip.write_all(&batch()[5..]).unwrap();
                let gzip = gzip.finish().unwrap();
                let body = [&[1][..], &(gzip.len() as u32).to_be_bytes(), &gzip].concat();
                (BATCH_UPDATE, body.into(), "gzip")
            }
        }
    }
}

/// Uploads that have sent their first bytes and now pause.
struct PausedUploads {
    senders: Vec<mpsc::UnboundedSender<Bytes>>,
    calls: JoinSet<Result<Body, String>>,
    rest: Bytes,
}

impl PausedUploads {
    /// Starts `count` uploads of `data`, each of which pauses after `sent_bytes` of its request.
    fn start(
        rig: &Rig,
        method: UploadMethod,
        data: &[u8],
        count: usize,
        sent_bytes: usize,
    ) -> Self {
        let (path, mut rest, encoding) = method.request(data);
        let start = rest.split_to(sent_bytes);
        let mut paused = Self { senders: Vec::new(), calls: JoinSet::new(), rest };
        for _ in 0..count {
            let (sender, frames) = mpsc::unbounded();
            sender.unbounded_send(start.clone()).unwrap();
            let body = Body::from_stream(frames.map(Ok::<_, Infallible>));
            paused.calls.spawn(rig.call(path, body, encoding));
            paused.senders.push(sender);
        }
        paused
    }

    /// Lets one of them send the rest.
    async fn finish_one(&mut self) -> Result<(), String> {
        self.senders.pop().unwrap().unbounded_send(self.rest.clone()).unwrap();
        self.calls.join_next().await.unwrap().unwrap().map(drop)
    }
}

async fn assert_others_do_not_wait(rig: &Rig, slow_method: UploadMethod) {
    let large = noise(1_200_000);
    let began = Instant::now();
    for method in UPLOAD_METHODS {
        for data in [&large[..2_000], &large] {
            let (path, request, encoding) = method.request(data);
            let answer = rig.call_fast(path, request, encoding).await.map(drop);
            answer.unwrap_or_else(|status| panic!("{method:?} beside {slow_method:?}: {status}"));
            let stored = rig.memory.blobs.lock().unwrap().remove(&Digest::of(FUNCTION, data));
            assert!(stored.is_some(), "{method:?} beside {slow_method:?}");
        }
    }
    assert_eq!(began.elapsed(), Duration::ZERO, "beside {slow_method:?}");
}

#[tokio::test(start_paused = true)]
async fn slow_uploads_delay_no_other_and_still_succeed() {
    let rig = Rig::new(40 << 20, 1 << 30);
    let data = noise(3 << 20);
    for method in UPLOAD_METHODS {
        let mut slow = PausedUploads::start(&rig, method, &data, SLOW_CLIENTS, 20_000);
        sleep(Duration::from_secs(3)).await;
        assert_others_do_not_wait(&rig, method).await;
        slow.finish_one().await.unwrap();
        let stored = rig.memory.blobs.lock().unwrap().remove(&Digest::of(FUNCTION, &data));
        assert!(stored.is_some(), "{method:?}");
    }
    // Time advances only when the blocking threads are idle.
    sleep(Duration::from_secs(1)).await;
    assert_eq!(std::fs::read_dir(rig.disk.scratch()).unwrap().count(), 0);
}

#[tokio::test(start_paused = true)]
async fn uploads_that_stall_after_a_fast_start_delay_no_other() {
    let rig = Rig::new(40 << 20, 1 << 30);
    let data = noise(3 << 20);
    let mut stalled =
        PausedUploads::start(&rig, UploadMethod::CompressedStream, &data, 20, 1_200_000);
    sleep(Duration::from_secs(3)).await;
    assert_others_do_not_wait(&rig, UploadMethod::CompressedStream).await;
    stalled.finish_one().await.unwrap();
    assert!(rig.memory.has(Digest::of(FUNCTION, &data)));
}

#[tokio::test(start_paused = true)]
async fn a_slow_upload_that_outgrows_the_spools_continues_in_memory() {
    let rig = Rig::new(40 << 20, 2 << 20);
    let data = noise(3 << 20);
    for method in UPLOAD_METHODS {
        let mut slow = PausedUploads::start(&rig, method, &data, 1, 300_000);
        sleep(Duration::from_secs(3)).await;
        slow.senders[0].unbounded_send(slow.rest.split_to(1 << 20)).unwrap();
        slow.finish_one().await.unwrap_or_else(|status| panic!("{method:?}: {status}"));
        let stored = rig.memory.blobs.lock().unwrap().remove(&Digest::of(FUNCTION, &data));
        assert!(stored.is_some(), "{method:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn slow_readers_of_batches_delay_no_other() {
    // Replies have 10 MiB.
    let rig = Rig::new(40 << 20, 1 << 30);
    let data = noise(1 << 20);
    let digests = vec![rig.memory.add(data.clone()).to_proto()];
    let request = framed(&reapi::BatchReadBlobsRequest { digests, ..Default::default() });
    let began = Instant::now();
    let mut unread = Vec::new();
    for _ in 0..30 {
        let mut body = rig.call_fast(BATCH_READ, request.clone().into(), "identity").await.unwrap();
        // Read only one frame, as a connection does whose flow-control window is used up.
        let first = body.frame().await.unwrap().map(|frame| frame.into_data().unwrap());
        unread.push(stream::iter([first]).chain(body.into_data_stream()));
    }
    assert_eq!(began.elapsed(), Duration::ZERO);
    for body in unread {
        let read: Vec<reapi::BatchReadBlobsResponse> = replies(Body::from_stream(body)).await;
        assert!(read[0].responses[0].data == data);
    }
}

#[tokio::test(start_paused = true)]
async fn a_compressed_download_without_spare_memory_keeps_no_encoder() {
    // Without memory for an encoder, each 64 KiB of the 5 MiB is a zstd frame of its own. The test
    // counts frames by their magic number.
    for (request_bytes, frames) in [(1 << 20, 80), (40 << 20, 1)] {
        let rig = Rig::new(request_bytes, 1 << 30);
        let data = vec![7; 5 << 20];
        let resource_name = format!("compressed-blobs/zstd/{}", rig.memory.add(data.clone()));
        let request = framed(&bytestream::ReadRequest { resource_name, ..Default::default() });
        let body = rig.call_fast(READ, request.into(), "identity").await.unwrap();
        let read: Vec<bytestream::ReadResponse> = replies(body).await;
        let sent: Vec<u8> = read.into_iter().flat_map(|reply| reply.data).collect();
        assert!(zstd::decode_bytes(&sent, data.len()).unwrap() == data);
        assert_eq!(
            sent.windows(4).filter(|magic| *magic == [0x28, 0xb5, 0x2f, 0xfd]).count(),
            frames
        );
    }
}

#[tokio::test]
async fn stalled_downloads_hold_only_spare_memory_and_still_succeed() {
    const REQUEST_BYTES: usize = 16 << 20;
    let mut rig = Rig::new(REQUEST_BYTES as u64, 1 << 30);
    let disk = Arc::clone(&rig.disk);
    let instances = Instances::new(move |name| {
        let cas = disk.cas(name);
        let trees = Arc::new(Trees::new(name.clone(), cas.clone(), Arc::new(TreeCache::new(0))));
        Stores { cas, action_cache: disk.action_cache(name), records: disk.records(name), trees }
    });
    let budgets = Budgets::new(REQUEST_BYTES as u64, 24 << 20);
    let services = Services::new(settings(), &budgets, open_gate(Arc::new(instances)));
    rig.router = services.into_router(rig.tasks.stop());
    let data = noise(3 << 20);
    let digest = Digest::of(FUNCTION, &data);
    rig.disk.cas(&InstanceName::default()).put(digest, data.clone().into()).await.unwrap();
    for kind in ["blobs", "compressed-blobs/zstd"] {
        let resource_name = format!("{kind}/{digest}");
        let request = framed(&bytestream::ReadRequest { resource_name, ..Default::default() });
        let mut stalled = Vec::new();
        for _ in 0..SLOW_CLIENTS {
            let body = rig.call_fast(READ, request.clone().into(), "identity").await.unwrap();
            let mut body = body.into_data_stream();
            // The head and the data of one message, which a connection holds until it is sent.
            let first = [body.next().await.unwrap().unwrap(), body.next().await.unwrap().unwrap()];
            stalled.push((first, body));
        }
        let held_bytes: usize = stalled.iter().map(|([_, data], _)| data.len()).sum();
        assert!(held_bytes < REQUEST_BYTES / 2 + SLOW_CLIENTS * (9 << 10), "{kind}: {held_bytes}");

        let (first, rest) = stalled.pop().unwrap();
        let body = Body::from_stream(stream::iter(first).map(Ok).chain(rest));
        let read: Vec<bytestream::ReadResponse> = replies(body).await;
        let sent: Vec<u8> = read.into_iter().flat_map(|reply| reply.data).collect();
        let decoded = zstd::decode_bytes(&sent, data.len());
        assert!(if kind == "blobs" { sent == data } else { decoded.unwrap() == data }, "{kind}");
    }
}
