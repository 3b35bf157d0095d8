//! `SplitBlob` over a store with slow puts. Time is paused, so durations count rounds of puts.

use std::{assert_matches, mem, sync::Arc, time::Duration};

use axum::Router;
use bbb_digest::Digest;
use bbb_reapi::{
    ToProto as _,
    proto::reapi::{
        SplitBlobRequest, content_addressable_storage_client::ContentAddressableStorageClient,
    },
};
use tokio::time::{sleep, timeout};
use tonic::{Code, Status};

use crate::support::{FUNCTION, MemoryStore, in_process, noise};

const PUT: Duration = Duration::from_secs(1);

/// Too little memory to store all chunks of the blob at once.
const SCARCE_BYTES: u64 = 8 << 20;

fn slow_store(request_bytes: u64) -> (Router, Arc<MemoryStore>, Digest) {
    let (router, memory) = in_process(request_bytes);
    *memory.put_latency.lock().unwrap() = Some(PUT);
    let blob = memory.add(noise(6 << 20));
    (router, memory, blob)
}

async fn split(router: &Router, instance: &str, blob: Digest) -> Result<Vec<Digest>, Status> {
    let request = SplitBlobRequest {
        instance_name: instance.into(),
        blob_digest: Some(blob.to_proto()),
        ..Default::default()
    };
    let reply = ContentAddressableStorageClient::new(router.clone()).split_blob(request).await?;
    let chunks = reply.into_inner().chunk_digests;
    Ok(chunks.iter().map(|chunk| bbb_reapi::digest(FUNCTION, chunk).unwrap()).collect())
}

/// The offset of each read since the last call.
fn take_reads(memory: &MemoryStore) -> Vec<u64> {
    mem::take(&mut memory.read_offsets.lock().unwrap())
}

#[tokio::test(start_paused = true)]
async fn stores_chunks_concurrently_and_rereads_only_from_a_lost_chunk() {
    let (router, memory, blob) = slow_store(256 << 20);
    let chunks = timeout(PUT * 3 / 2, split(&router, "", blob)).await.unwrap().unwrap();
    assert_eq!(split(&router, "", blob).await.unwrap(), chunks);
    assert_eq!(take_reads(&memory), [0]);
    assert_eq!(split(&router, "other", blob).await.unwrap_err().code(), Code::NotFound);

    memory.blobs.lock().unwrap().remove(&chunks[2]);
    assert_eq!(split(&router, "", blob).await.unwrap(), chunks);
    assert_eq!(take_reads(&memory), [chunks[0].size_bytes() + chunks[1].size_bytes()]);
    assert!(memory.has(chunks[2]));
}

#[tokio::test(start_paused = true)]
async fn a_retry_continues_where_the_cancelled_call_stopped() {
    let (router, memory, blob) = slow_store(SCARCE_BYTES);
    timeout(PUT * 3 / 2, split(&router, "", blob)).await.unwrap_err();
    let chunks = split(&router, "", blob).await.unwrap();
    assert_matches!(take_reads(&memory)[..], [0, second] if second > 0);
    let blobs = memory.blobs.lock().unwrap();
    let parts: Vec<_> = chunks.iter().map(|chunk| &blobs[chunk][..]).collect();
    assert!(parts.concat() == blobs[&blob]);
}

#[tokio::test(start_paused = true)]
async fn never_names_a_chunk_that_was_evicted_during_the_call() {
    let (router, memory, blob) = slow_store(SCARCE_BYTES);
    let evict = async {
        sleep(PUT * 3 / 2).await;
        memory.blobs.lock().unwrap().retain(|digest, _| *digest == blob);
    };
    let (chunks, ()) = tokio::join!(split(&router, "", blob), evict);
    assert_eq!(chunks.unwrap_err().code(), Code::NotFound);
}
