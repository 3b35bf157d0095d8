//! The `ActionCache` layer of write-back: queues results, and serves the pending ones.

use std::{fmt, io, sync::Arc};

use bbb_digest::Digest;
use bbb_dyn_async::dyn_async;
use bbb_store::{ActionCache, ActionResult, EntryKind, Error, Provenance, Result};

use super::{
    pending_since::PendingAge,
    queue::{UploadTarget, WriteBackQueue},
    replication::Replica,
};

/// The layer that looks into the queue first.
pub(crate) struct QueuedResults {
    pub(crate) inner: Arc<dyn ActionCache>,
    pub(crate) queue: Arc<WriteBackQueue>,
    pub(crate) target: UploadTarget,
}

impl QueuedResults {
    /// Whether a result that is written through would overtake an older result of its action, or
    /// its own blobs, which are still pending. Such a result must be queued behind them.
    async fn would_overtake(&self, action: Digest, result: &ActionResult) -> Result<bool> {
        let Self { queue, target, .. } = self;
        Ok(queue.pending_result(&target.instance, action).is_some()
            || queue.pending_blob_of(target, action, result, /* number */ None).await?.is_some())
    }
}

#[dyn_async]
#[deny(clippy::missing_trait_methods)]
impl ActionCache for QueuedResults {
    async fn get(&self, action: Digest) -> Result<Option<Arc<ActionResult>>> {
        // The last entry whose file was gone. The loop goes on only if a newer entry has replaced
        // it.
        let mut vanished = None;
        while let Some(entry) = self.queue.pending_result(&self.target.instance, action)
            && vanished != Some(entry.number)
        {
            // Another node may have stored a newer result, so `newest` compares the two.
            let age = self.queue.pending_age(&entry).unwrap_or(PendingAge::Long);
            match self.queue.store.read_result(&entry).await {
                Ok(Some(result)) => {
                    return Ok(Some(
                        Box::pin(age.newest(result, self.target.results.get(action))).await,
                    ));
                }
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
        let instance = &target.instance;
        if !queue.takes_results() && !self.would_overtake(action, &result).await? {
            return inner.put(action, result).await;
        }
        let replica = queue.replicate_result(instance, action, &result).await;
        if replica == Replica::Refused && !self.would_overtake(action, &result).await? {
            return inner.put(action, result).await;
        }
        queue.add_result(instance, action, &result, /* origin */ None).await?;
        let has_replica = replica != Replica::Refused;
        if has_replica {
            queue.announce(instance, EntryKind::Result, action, replica).await;
            if !Provenance::of(&result).is_some_and(|writer| writer.has_replaced) {
                return Ok(());
            }
        }
        // Without a replica, the result is acknowledged only after its upload. So is a replacement,
        // because the loss of both copies would bring the replaced result back.
        queue.until_uploaded(instance, EntryKind::Result, action).await.map_err(|error| {
            let why = if has_replica {
                "which replaces another one"
            } else {
                "of which no other node took a copy"
            };
            let what = format!("uploading the result of {action}, {why}");
            Error::unavailable(what, error)
        })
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
