//! The `ActionCache` layer of write-back: queues results, and serves the pending ones.

use std::{fmt, io, sync::Arc};

use async_trait::async_trait;
use bbb_digest::Digest;
use bbb_store::{ActionCache, ActionResult, Error, Result};

use super::queue::{UploadTarget, WriteBackQueue};

/// The layer that looks into the queue first.
pub(crate) struct QueuedResults {
    pub(crate) inner: Arc<dyn ActionCache>,
    pub(crate) queue: Arc<WriteBackQueue>,
    pub(crate) target: UploadTarget,
}

#[async_trait]
#[deny(clippy::missing_trait_methods)]
impl ActionCache for QueuedResults {
    async fn get(&self, action: Digest) -> Result<Option<Arc<ActionResult>>> {
        // The last entry whose file was gone. The loop goes on only if a newer entry has replaced it.
        let mut vanished = None;
        while let Some(entry) = self.queue.pending_result(&self.target.instance, action)
            && vanished != Some(entry.number)
        {
            // A result that has waited over a restart or for minutes gives way to one in the backing store.
            if self.queue.is_stale(&entry)
                && let Ok(Some(stored)) = self.target.results.get(action).await
            {
                return Ok(Some(stored));
            }
            match self.queue.store.read_result(&entry).await {
                Ok(Some(result)) => return Ok(Some(Arc::new(result))),
                // The entry is damaged.
                Ok(None) => break,
                // The entry was uploaded or superseded meanwhile.
                Err(error) if error.kind() == io::ErrorKind::NotFound => {
                    vanished = Some(entry.number);
                }
                Err(error) => return Err(Error::unavailable("reading a pending result", error)),
            }
        }
        self.inner.get(action).await
    }

    async fn put(&self, action: Digest, result: ActionResult) -> Result<()> {
        let Self { inner, queue, target } = self;
        // A result must overtake neither an older result of its action nor its own blobs.
        if queue.takes_results()
            || queue.pending_result(&target.instance, action).is_some()
            || queue.pending_blob_of(target, action, &result).await?.is_some()
        {
            queue.add_result(&target.instance, action, &result).await
        } else {
            inner.put(action, result).await
        }
    }
}

impl fmt::Display for QueuedResults {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "queued({})", self.inner)
    }
}

impl fmt::Debug for QueuedResults {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}
