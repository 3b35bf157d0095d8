//! Expiry and renewal of the objects of format 1, with `--expire_after` = E. The bucket's reads,
//! writes and existence checks call [`Lifetime`].
//!
//! The only record of an object's last use is its `Last-Modified`, by the server's clock. Its age
//! determines its stage (`policy.rs` in `bbb-bucket-layout`):
//!
//! | age | results | blobs |
//! |---|---|---|
//! | below E/2 | fresh: may be reported present without renewal | the same |
//! | from E/2 | aging: renewed before they are reported present | the same |
//! | from E | dead: count as missing, are never renewed | aging |
//! | from 3E/2 | | dead |
//! | dead for E/8, at least 5 minutes | deletable: a collector may delete them | the same |
//!
//! # The guaranteed lifetime
//! A node reports a blob as present in an answer to `FindMissingBlobs`, as
//! part of a served result, or by acknowledging a write, even one skipped as a duplicate. The blob
//! then stays readable on every node for E/2.
//!
//! This holds because the node first renews any blob older than E/2, and caches its check for at
//! most E/4. A blob is therefore at most 3E/4 old in any answer, and dies at 3E/2. That leaves E/2
//! for the guarantee and E/4 for the error of two clocks and the latency of the answer.
//!
//! A result is served only if its blobs are reported present with it. When a result is written or
//! renewed, its blobs are younger than 3E/4 and live for at least another 3E/4. Results die at E,
//! blobs at 3E/2, and each use of a result also renews its blobs. So results normally expire first,
//! and a result that outlives a blob is a cache miss.
//!
//! # Deletes that race with writes
//! Most S3 servers cannot delete an object on the condition that it is unchanged, so a write or
//! renewal could land between the collector's last check and its delete. A collector therefore
//! announces its keys, checks them only during a short window, and keeps them listed until the
//! server has answered the delete ([`deletions`]). For a listed key, nodes delay acknowledgements
//! and existence checks until the delete has ended, then check the object. This holds for any
//! number of collectors; the lease that elects one of them only saves requests.
//!
//! # Nodes with different values of E
//! Each node renews by its own E, and objects die by the longest E in the [`ExpiryPolicies`].
//!
//! Each file imports only files before it: `window`, `deletions`, `context`, `renewal`, `lease`,
//! `collector`, this one. None knows the contents of objects.

mod collector;
mod context;
mod deletions;
mod lease;
mod renewal;
#[cfg(test)]
mod tests;
mod window;

use std::{fmt, sync::Arc, time::Duration};

use bbb_bucket_client::{budget::BufferBudget, retry::Failure, store::BucketClient};
use bbb_bucket_layout::{
    expiry_policies::ExpiryPolicies,
    format::FormatWatch,
    keys::{ObjectKeys, ObjectKind},
    policy::{ExpiryPolicy, Stage},
};
use bbb_lifecycle::TaskGroup;
use futures::StreamExt as _;
use object_store::{ObjectMeta, path::Path};
use tokio::{sync::mpsc, time};

use self::{collector::Collector, context::Context, deletions::DeletionSchedule, renewal::Renewer};

/// How long a read that has its bytes waits to learn whether the object has expired.
const READ_CHECK_TIMEOUT: Duration = Duration::from_secs(5);

/// The capacity of the background renewal queue. An object that does not fit is renewed on its next
/// use.
const MAX_QUEUED_RENEWALS: usize = 4096;

/// How many background renewals run at once.
const CONCURRENT_RENEWALS: usize = 8;

/// Renews objects that are in use and deletes the others.
pub(crate) struct Lifetime {
    context: Arc<Context>,
    renewer: Arc<Renewer>,
    renewals: mpsc::Sender<(ObjectKind, ObjectMeta)>,
}

/// How to treat an object that was just read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ReadVerdict {
    /// Serve it and add it to the existence cache.
    Alive,
    /// Serve it, but do not add it to the existence cache.
    Aging,
    /// Report it as missing.
    Dead,
}

/// A write in progress, with the collectors' pending deletes as known at its start.
#[derive(Debug)]
#[must_use = "a write must finish before it is acknowledged"]
pub(crate) struct PendingWrite {
    schedule: Arc<DeletionSchedule>,
}

impl Lifetime {
    /// Starts the background tasks. The collector's lease uses conditional writes if the bucket
    /// honours them.
    pub(crate) fn start(
        store: &Arc<BucketClient>,
        keys: &ObjectKeys,
        expiry_policies: &Arc<ExpiryPolicies>,
        budget: &Arc<BufferBudget>,
        format: &Arc<FormatWatch>,
        honours_conditions: bool,
        group: &TaskGroup,
    ) -> Arc<Self> {
        let (renewals, queue) = mpsc::channel(MAX_QUEUED_RENEWALS);
        let renewer = Arc::new(Renewer::new(Arc::clone(store), keys, Arc::clone(budget), group));
        let context = Arc::new(Context::new(store, keys, expiry_policies, format));
        if expiry_policies.in_force() != ExpiryPolicy::KEEP_ALL {
            let collector = Collector::new(Arc::clone(&context), honours_conditions, group);
            let stop = group.stop();
            group.spawn("bucket collector", async move { collector.run(&stop).await });
        }
        let lifetime = Arc::new(Self { context, renewer, renewals });
        let running = Arc::clone(&lifetime);
        let stop = group.stop();
        group.spawn("bucket lifetime", async move {
            tokio::join!(
                running.context.clock.run(&stop),
                running.context.deletions.run(&stop),
                stop.until_requested(running.renew_queued(queue)),
            );
        });
        lifetime
    }

    /// Waits until the server's clock and the pending deletions have been read.
    pub(crate) async fn ready(&self) -> Result<(), Failure> {
        let Context { store, clock, deletions, .. } = &*self.context;
        clock.check().await?;
        let loaded = time::timeout(store.deadline, deletions.loaded()).await;
        loaded.map_err(|_| Failure::unknown("cannot list the pending deletions"))
    }

    /// Whether an object is young enough to report as present without renewal.
    pub(crate) fn is_fresh(&self, kind: ObjectKind, meta: &ObjectMeta) -> bool {
        self.context.stage(kind, meta) == Stage::Fresh
    }

    /// Whether an object is renewed before it is reported present.
    pub(crate) fn is_aging(&self, kind: ObjectKind, meta: &ObjectMeta) -> bool {
        self.context.stage(kind, meta) == Stage::Aging
    }

    /// Makes an object that was just seen safe to report as present. Returns `false` if it counts
    /// as missing.
    ///
    /// # Errors
    /// If the bucket fails, or this takes longer than `timeout`.
    pub(crate) async fn ensure_alive(
        &self,
        kind: ObjectKind,
        meta: &ObjectMeta,
        timeout: Duration,
    ) -> Result<bool, Failure> {
        let outcome = time::timeout(timeout, self.ensure_alive_without_timeout(kind, meta)).await;
        outcome.unwrap_or_else(|_| {
            Err(Failure::unknown("a renewal or deletion of the object is still running"))
        })
    }

    /// Renews an object, whatever its age.
    pub(crate) async fn renew(&self, meta: &ObjectMeta) -> Result<(), Failure> {
        self.renewer.renew(meta, self.context.clock.now()).await.map(drop)
    }

    async fn ensure_alive_without_timeout(
        &self,
        kind: ObjectKind,
        meta: &ObjectMeta,
    ) -> Result<bool, Failure> {
        match self.context.checked_stage(kind, meta).await? {
            Stage::Dead | Stage::Deletable => Ok(false),
            Stage::Fresh if self.context.deletions.may_delete(meta) => {
                self.survives(kind, &meta.location).await
            }
            Stage::Fresh => Ok(true),
            Stage::Aging => {
                let write = self.begin_write();
                match self.renew(meta).await {
                    Ok(()) => self.end_write(kind, &meta.location, write).await,
                    Err(Failure::Missing) => Ok(false),
                    // Another node has rewritten or renewed the object.
                    Err(Failure::Conflict) => self.survives(kind, &meta.location).await,
                    Err(failure) => Err(failure),
                }
            }
        }
    }

    /// Notes that an object is being read. A read guarantees no lifetime, so renewal happens in the
    /// background.
    pub(crate) async fn record_read(&self, kind: ObjectKind, meta: &ObjectMeta) -> ReadVerdict {
        match time::timeout(READ_CHECK_TIMEOUT, self.context.checked_stage(kind, meta)).await {
            Ok(Ok(Stage::Fresh)) if !self.context.deletions.may_delete(meta) => ReadVerdict::Alive,
            Ok(Ok(Stage::Dead | Stage::Deletable)) => ReadVerdict::Dead,
            Ok(Ok(Stage::Aging)) => {
                // If the queue is full, the next use tries again.
                let _ = self.renewals.try_send((kind, meta.clone()));
                ReadVerdict::Aging
            }
            // The bytes are right even if the object's future is uncertain.
            Ok(Ok(Stage::Fresh) | Err(_)) | Err(_) => ReadVerdict::Aging,
        }
    }

    /// Call before making an object visible by a put or by completing a multipart upload.
    pub(crate) fn begin_write(&self) -> PendingWrite {
        PendingWrite { schedule: self.context.deletions.schedule() }
    }

    /// Ends a write that the bucket acknowledged. Returns `false` if the object must be written
    /// again.
    ///
    /// # Errors
    /// If the bucket fails, or a delete of the key is still unanswered at the deadline.
    pub(crate) async fn end_write(
        &self,
        kind: ObjectKind,
        key: &Path,
        write: PendingWrite,
    ) -> Result<bool, Failure> {
        let Context { store, clock, deletions, .. } = &*self.context;
        let stays = async {
            clock.check().await?;
            Ok(!deletions.may_delete_write(&write.schedule, key)
                || self.survives(kind, key).await?)
        };
        time::timeout(store.deadline, stays).await.unwrap_or_else(|_| {
            Err(Failure::unknown(
                "a delete of the expired object under this key may still be running",
            ))
        })
    }

    /// Waits for pending deletes of a key, and returns whether a fresh object is left.
    async fn survives(&self, kind: ObjectKind, key: &Path) -> Result<bool, Failure> {
        self.context.deletions.wait_for_deletes(key).await;
        let meta = match self.context.store.head(key).await {
            Ok(meta) => meta,
            Err(Failure::Missing) => return Ok(false),
            Err(failure) => return Err(failure),
        };
        // With a short lifetime, the wait can outlast the object's freshness.
        if self.is_aging(kind, &meta) {
            return self.renew(&meta).await.map(|()| true);
        }
        Ok(self.is_fresh(kind, &meta))
    }

    async fn renew_queued(&self, queue: mpsc::Receiver<(ObjectKind, ObjectMeta)>) {
        let queued = futures::stream::unfold(queue, async |mut queue| {
            let next = queue.recv().await?;
            Some((next, queue))
        });
        let renew = async |(kind, meta): (ObjectKind, ObjectMeta)| {
            if let Err(error) = self.ensure_alive_without_timeout(kind, &meta).await {
                tracing::debug!(key = %meta.location, %error, "Failed to renew an object after a read");
            }
        };
        queued.for_each_concurrent(CONCURRENT_RENEWALS, renew).await;
    }
}

impl fmt::Debug for Lifetime {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Lifetime")
            .field("policy", &self.context.expiry_policies.in_force())
            .finish_non_exhaustive()
    }
}
