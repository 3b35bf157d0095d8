//! Moves blobs between the worker and the cluster: small ones in shared batches, large ones as
//! streams.

mod batches;

use std::{io, ops::Range, sync::Arc, time::Duration};

use bbb_batcher::Batcher;
use bbb_client::LocalBlob;
use bbb_digest::Digest;
use bbb_lifecycle::TaskGroup;
use bbb_store::{Content, Error, Result};
use bbb_work_wire::proto::{ChunksQuestion, answer::Answer, question::Question};
use bytes::Bytes;
use futures::{FutureExt as _, StreamExt as _};
use tokio::{sync::Semaphore, time::timeout};

use self::batches::{ReadBatchKey, WriteBatchKey};
use crate::client::{ClusterClient, LeaseKey};

/// A larger blob is streamed.
const MAX_BATCHED_BYTES: u64 = 256 << 10;
const STORING: &str = "storing a blob in the cluster";

/// Limits the requests for chunk lists in flight, because a node ends the stream of a worker that
/// has too many unanswered ones.
const CONCURRENT_QUESTIONS: usize = 16;
const CHUNKS_TIMEOUT: Duration = Duration::from_secs(2);

pub(crate) struct Transfers {
    cluster: Arc<ClusterClient>,
    reads: Arc<Batcher<ReadBatchKey>>,
    writes: Arc<Batcher<WriteBatchKey>>,
    downloads: Arc<Semaphore>,
    uploads: Semaphore,
    questions: Semaphore,
}

impl Transfers {
    /// At most `streams` large blobs move at once in each direction.
    pub(crate) fn new(cluster: &Arc<ClusterClient>, streams: usize, tasks: &TaskGroup) -> Self {
        let (for_reads, for_writes) = (Arc::clone(cluster), Arc::clone(cluster));
        Self {
            cluster: Arc::clone(cluster),
            reads: Batcher::new(tasks, move |ReadBatchKey(lease, _), digests| {
                batches::read(for_reads.cas(&lease), digests).boxed()
            }),
            writes: Batcher::new(tasks, move |WriteBatchKey(lease, _), blobs| {
                batches::write(for_writes.cas(&lease), blobs).boxed()
            }),
            downloads: Arc::new(Semaphore::new(streams)),
            uploads: Semaphore::new(streams),
            questions: Semaphore::new(CONCURRENT_QUESTIONS),
        }
    }

    /// A whole blob, not verified.
    pub(crate) async fn download(&self, lease: &LeaseKey, digest: Digest) -> Result<Content> {
        if digest.size_bytes() <= MAX_BATCHED_BYTES {
            let batch_key = ReadBatchKey(lease.clone(), digest.function());
            return self
                .reads
                .submit(&batch_key, digest)
                .await
                .ok_or_else(unanswered)?
                .map(Content::Bytes);
        }
        self.download_part(lease, digest, 0..digest.size_bytes()).await
    }

    pub(crate) async fn download_part(
        &self,
        lease: &LeaseKey,
        digest: Digest,
        range: Range<u64>,
    ) -> Result<Content> {
        let permit = Arc::clone(&self.downloads).acquire_owned().await.map_err(|_| unanswered())?;
        let pieces = self.cluster.cas(lease).read_range(digest, range).await?.into_stream();
        // The stream owns the permit, so the download counts until the stream is dropped.
        let holding_permit = pieces.inspect(move |_| {
            let _held = &permit;
        });
        Ok(Content::Stream(holding_permit.boxed()))
    }

    /// The digests of a blob's chunks in the bucket. `None` if the node does not know, or does not
    /// say soon.
    pub(crate) async fn chunks(&self, lease: &LeaseKey, blob: Digest) -> Option<Vec<Digest>> {
        let _permit = self.questions.acquire().await;
        let question = Question::Chunks(ChunksQuestion {
            operation: bbb_work_wire::id(lease.operation),
            blob: Some(bbb_work_wire::digest(blob)),
        });
        let Ok(Answer::Chunks(chunks)) =
            timeout(CHUNKS_TIMEOUT, self.cluster.request(question)).await
        else {
            return None;
        };
        let chunks: Vec<_> = chunks.digests.iter().filter_map(bbb_work_wire::read_digest).collect();
        (chunks.iter().map(|it| it.size_bytes()).sum::<u64>() == blob.size_bytes())
            .then_some(chunks)
    }

    pub(crate) async fn upload(
        &self,
        lease: &LeaseKey,
        digest: Digest,
        output: LocalBlob,
    ) -> Result<()> {
        if digest.size_bytes() <= MAX_BATCHED_BYTES {
            let bytes = read_small(&output, digest).await?;
            let batch_key = WriteBatchKey(lease.clone(), digest.function());
            return self.writes.submit(&batch_key, (digest, bytes)).await.ok_or_else(unanswered)?;
        }
        let _permit = self.uploads.acquire().await;
        self.cluster.cas(lease).write(digest, &output).await.map_err(|it| unavailable(STORING, &it))
    }

    /// Asks the cluster which blobs it lacks. All `digests` must have the same digest function.
    pub(crate) async fn find_missing(
        &self,
        lease: &LeaseKey,
        digests: &[Digest],
    ) -> Result<Vec<Digest>> {
        let missing = self.cluster.cas(lease).missing(digests).await;
        missing.map_err(|error| unavailable("looking for blobs in the cluster", &error))
    }
}

pub(crate) async fn read_small(output: &LocalBlob, digest: Digest) -> Result<Bytes> {
    output.read_small(digest).await.map_err(|error| unavailable("reading an output", &error))
}

fn unavailable(what: &str, error: &anyhow::Error) -> Error {
    Error::unavailable(what, io::Error::other(format!("{error:#}")))
}

fn unanswered() -> Error {
    Error::unavailable("a call to the cluster", io::Error::other("the blob is not in the answer"))
}
