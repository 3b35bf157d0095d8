//! Looks up the chunk digests of a large blob for an external worker, so that it downloads only the
//! chunks that it lacks.

use std::time::Duration;

use bbb_scheduler::Task;
use bbb_work_wire::{proto, read_digest};
use bbb_worker::Coordinator as _;

use crate::Gateway;

/// The lookup's timeout. It is short, because the lookup needs the bucket, and while that is down
/// the worker may still get the whole blob from a node's disk.
const MAX_WAIT: Duration = Duration::from_millis(500);

/// The most chunk digests that fit into a message.
const MAX_CHUNKS: usize = 200_000;

impl Gateway {
    /// Returns `None` if the pack index lists no chunks for the blob, the lookup fails or is slow,
    /// or the list is too long. The worker then downloads the whole blob.
    pub(crate) async fn chunks(
        &self,
        task: &Task,
        blob: Option<proto::Digest>,
    ) -> Option<proto::Chunks> {
        let stores = self.coordinator.stores(task);
        let lookup = stores.index()?.chunks(&task.submission.key.instance, read_digest(&blob?)?);
        let chunks = tokio::time::timeout(MAX_WAIT, lookup).await.ok()?.ok()??;
        let digests = chunks.iter().copied().map(bbb_work_wire::digest);
        (chunks.len() <= MAX_CHUNKS).then(|| proto::Chunks { digests: digests.collect() })
    }
}
