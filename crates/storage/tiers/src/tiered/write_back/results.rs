//! The action cache of one instance, including its pending results.

use std::{fmt, io, sync::Arc};

use async_trait::async_trait;
use bbb_digest::Digest;
use bbb_store::{ActionCache, ActionResult, Error, Result};

use super::queue::{Queue, Target};

/// The layer that looks into the queue first.
pub(crate) struct Queued {
    pub(crate) backing_store: Arc<dyn ActionCache>,
    pub(crate) queue: Arc<Queue>,
    pub(crate) target: Target,
}

#[async_trait]
#[deny(clippy::missing_trait_methods)]
impl ActionCache for Queued {
    async fn get(&self, action: Digest) -> Result<Option<Arc<ActionResult>>> {
        let mut vanished = None;
        while let Some(entry) = self.queue.pending_result(&self.target.instance, action)
            && vanished != Some(entry.number)
        {
            if self.queue.is_stale(&entry)
                && let Ok(Some(stored)) = self.target.results.get(action).await
            {
                return Ok(Some(stored));
            }
            match self.queue.read_result(&entry).await {
                Ok(Some(result)) => return Ok(Some(Arc::new(result))),
                Ok(None) => break,
                // The entry was uploaded or superseded meanwhile.
                Err(error) if error.kind() == io::ErrorKind::NotFound => {
                    vanished = Some(entry.number);
                }
                Err(error) => return Err(Error::unavailable("reading a pending result", error)),
            }
        }
        self.backing_store.get(action).await
    }

    async fn put(&self, action: Digest, result: ActionResult) -> Result<()> {
        let Self { backing_store, queue, target } = self;
        // A result must overtake neither an older result of its action nor its own blobs.
        if queue.takes_results()
            || queue.pending_result(&target.instance, action).is_some()
            || queue.pending_blob_of(target, action, &result).await?.is_some()
        {
            queue.add_result(&target.instance, action, &result).await
        } else {
            backing_store.put(action, result).await
        }
    }
}

impl fmt::Display for Queued {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "queued({})", self.backing_store)
    }
}

impl fmt::Debug for Queued {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}
