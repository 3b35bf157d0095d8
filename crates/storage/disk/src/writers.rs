//! Runs whole-file writes on blocking threads. Small files are written in batches, to save thread
//! wake-ups.
//!
//! A write first goes through a [`Batcher`], where it neither evicts nor retries. If it finds no
//! space there, it runs again alone, under a permit. Until it has ended, later writes also skip the
//! batch and queue for permits, so that they do not take the space that was freed for it.

use std::{
    io,
    sync::{Arc, Weak},
    thread,
};

use bbb_digest::Digest;
use bbb_store::{Error, Result};
use tokio::sync::{Semaphore, oneshot};

use crate::{
    Disk, Reservation,
    batcher::{BATCH_COST, Batcher, JobReceiver},
    blocking,
};

/// Creating a file costs about as much as writing this many bytes.
const FILE_COST_BYTES: u64 = 32 << 10;

/// A batch has 32 small files or one of this size. A larger file would hold up the others.
const BATCH_BYTES: u64 = 1 << 20;

/// The outer error is final. The inner error comes from the file system, and eviction may cure it.
type WriteResult = Result<io::Result<()>>;

/// Writes a file into reserved space; blocks.
type WriteFn = Arc<dyn Fn(&Disk, Reservation) -> WriteResult + Send + Sync>;

/// The writing threads of a store.
pub(super) struct Writers {
    batcher: Batcher<WriteJob>,
    /// One for each processor. More threads would only contend in the kernel.
    permits: Semaphore,
    /// Counts, by its clones, the writes that failed in their batch and have not ended yet.
    failed: Arc<()>,
}

struct WriteJob {
    disk: Weak<Disk>,
    size_bytes: u64,
    write: WriteFn,
    reply: oneshot::Sender<BatchOutcome>,
}

/// The outcome of a write in its batch.
enum BatchOutcome {
    Ended(Result<()>),
    /// The store had no free space (`None`), or the file system returned this error. The `Arc` is a
    /// clone of `Writers::failed`.
    Failed(Option<io::Error>, Arc<()>),
    /// The write was not tried, because a failed write goes first or the store is gone.
    Skipped,
}

impl Writers {
    pub(super) fn new() -> Self {
        let permits = Semaphore::new(thread::available_parallelism().map_or(4, usize::from));
        Self { batcher: Batcher::new(write_batch), permits, failed: Arc::default() }
    }
}

impl Disk {
    /// Reserves `size_bytes` and runs `write` on a blocking thread, again if the disk was full.
    pub(super) async fn write_file(
        self: &Arc<Self>,
        digest: Digest,
        size_bytes: u64,
        write: impl Fn(&Self, Reservation) -> WriteResult + Send + Sync + 'static,
    ) -> Result<()> {
        let write: WriteFn = Arc::new(write);
        // The rare paths are boxed, or they would make the future of every write several times
        // larger.
        if size_bytes > BATCH_BYTES {
            return Box::pin(self.write_alone(digest, size_bytes, write)).await;
        }
        let (reply, replied) = oneshot::channel();
        let job =
            WriteJob { disk: Arc::downgrade(self), size_bytes, write: Arc::clone(&write), reply };
        let cost =
            (FILE_COST_BYTES + size_bytes).min(BATCH_BYTES) * BATCH_COST as u64 / BATCH_BYTES;
        self.writers.batcher.submit(job, cost as usize).await;
        match replied.await.map_err(stopped)? {
            BatchOutcome::Ended(ended) => ended,
            BatchOutcome::Failed(error, _failed) => {
                Box::pin(self.write_with_permit(digest, size_bytes, write, error)).await
            }
            BatchOutcome::Skipped => {
                Box::pin(self.write_with_permit(digest, size_bytes, write, None)).await
            }
        }
    }

    /// Runs a write outside the batch. `error` is the file system's error from the batch, if any.
    async fn write_with_permit(
        self: &Arc<Self>,
        digest: Digest,
        size_bytes: u64,
        write: WriteFn,
        error: Option<io::Error>,
    ) -> Result<()> {
        // Taken before any space is reserved, so that waiters hold none.
        let _permit = self.writers.permits.acquire().await.map_err(stopped)?;
        if let Some(error) = error {
            self.evict_for_retry(error, digest, /* attempts */ 1).await?;
        }
        self.write_alone(digest, size_bytes, write).await
    }

    async fn write_alone(
        self: &Arc<Self>,
        digest: Digest,
        size_bytes: u64,
        write: WriteFn,
    ) -> Result<()> {
        self.retry_when_full(digest, || {
            let disk = Arc::clone(self);
            let write = Arc::clone(&write);
            async move {
                let reservation = disk.reserve_file(size_bytes).await?;
                blocking("writing a file", move || write(&disk, reservation)).await
            }
        })
        .await
    }
}

/// Replies after the whole batch, so that the runtime is woken once.
fn write_batch(jobs: &mut JobReceiver<WriteJob>) {
    let batch = jobs.take(BATCH_COST).into_iter().filter(|job| !job.reply.is_closed());
    let outcomes: Vec<_> = batch.map(|job| (job.run(), job.reply)).collect();
    for (outcome, reply) in outcomes {
        let _cancelled = reply.send(outcome);
    }
}

impl WriteJob {
    fn run(&self) -> BatchOutcome {
        let Some(disk) = self.disk.upgrade() else { return BatchOutcome::Skipped };
        if Arc::strong_count(&disk.writers.failed) > 1 {
            return BatchOutcome::Skipped;
        }
        let failed = |error| BatchOutcome::Failed(error, Arc::clone(&disk.writers.failed));
        let Some(reservation) = disk.try_reserve_file(self.size_bytes) else { return failed(None) };
        match (self.write)(&disk, reservation) {
            Ok(Err(error)) => failed(Some(error)),
            ended => BatchOutcome::Ended(ended.map(drop)),
        }
    }
}

fn stopped(error: impl std::error::Error + Send + Sync + 'static) -> Error {
    Error::unavailable("writing", io::Error::other(error))
}
