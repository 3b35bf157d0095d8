//! Writes whole files, the small ones in batches.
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
    batcher::{BATCH_COST, Batcher, Jobs},
    blocking,
};

/// Creating a file costs about as much as writing this many bytes.
const FILE_COST_BYTES: u64 = 32 << 10;

/// A batch has 32 small files or one of this size. A larger file would hold up the others.
const BATCH_BYTES: u64 = 1 << 20;

/// The outer error is final. The inner one is the file system's.
type Written = Result<io::Result<()>>;

/// Writes a file into reserved space; blocks.
type Write = Arc<dyn Fn(&Disk, Reservation) -> Written + Send + Sync>;

/// The writing threads of a store.
pub(super) struct Writers {
    batcher: Batcher<Job>,
    /// One for each processor. More threads would only contend in the kernel.
    permits: Semaphore,
    /// Each write that failed in its batch holds a clone until it ends.
    failed: Arc<()>,
}

struct Job {
    disk: Weak<Disk>,
    size_bytes: u64,
    write: Write,
    reply: oneshot::Sender<Tried>,
}

/// What became of a job in its batch.
enum Tried {
    Ended(Result<()>),
    /// The store had no free space (`None`), or the file system returned this error. The `Arc` is a
    /// clone of `Writers::failed`.
    Failed(Option<io::Error>, Arc<()>),
    /// Another write has failed and goes first.
    Skipped,
}

impl Writers {
    pub(super) fn new() -> Self {
        let permits = Semaphore::new(thread::available_parallelism().map_or(4, usize::from));
        Self { batcher: Batcher::new(work), permits, failed: Arc::default() }
    }
}

impl Disk {
    /// Reserves `size_bytes` and runs `write` on a blocking thread, again if the disk was full.
    pub(super) async fn write_file(
        self: &Arc<Self>,
        digest: Digest,
        size_bytes: u64,
        write: impl Fn(&Self, Reservation) -> Written + Send + Sync + 'static,
    ) -> Result<()> {
        let write: Write = Arc::new(write);
        // The rare paths are boxed, or they would make the future of every write several times larger.
        if size_bytes > BATCH_BYTES {
            return Box::pin(self.write_alone(digest, size_bytes, write)).await;
        }
        let (reply, replied) = oneshot::channel();
        let job = Job { disk: Arc::downgrade(self), size_bytes, write: Arc::clone(&write), reply };
        let cost =
            (FILE_COST_BYTES + size_bytes).min(BATCH_BYTES) * BATCH_COST as u64 / BATCH_BYTES;
        self.writers.batcher.submit(job, cost as usize).await;
        match replied.await.map_err(stopped)? {
            Tried::Ended(ended) => ended,
            Tried::Failed(error, _failed) => {
                Box::pin(self.write_with_permit(digest, size_bytes, write, error)).await
            }
            Tried::Skipped => {
                Box::pin(self.write_with_permit(digest, size_bytes, write, None)).await
            }
        }
    }

    async fn write_with_permit(
        self: &Arc<Self>,
        digest: Digest,
        size_bytes: u64,
        write: Write,
        error: Option<io::Error>,
    ) -> Result<()> {
        // Taken before any space is reserved, so that waiters hold none.
        let _permit = self.writers.permits.acquire().await.map_err(stopped)?;
        if let Some(error) = error {
            self.recover(error, digest, 1).await?;
        }
        self.write_alone(digest, size_bytes, write).await
    }

    async fn write_alone(
        self: &Arc<Self>,
        digest: Digest,
        size_bytes: u64,
        write: Write,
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
fn work(jobs: &mut Jobs<Job>) {
    let batch = jobs.take(BATCH_COST).into_iter().filter(|job| !job.reply.is_closed());
    let tried: Vec<_> = batch.map(|job| (job.run(), job.reply)).collect();
    for (tried, reply) in tried {
        let _cancelled = reply.send(tried);
    }
}

impl Job {
    fn run(&self) -> Tried {
        let Some(disk) = self.disk.upgrade() else { return Tried::Skipped };
        if Arc::strong_count(&disk.writers.failed) > 1 {
            return Tried::Skipped;
        }
        let failed = |error| Tried::Failed(error, Arc::clone(&disk.writers.failed));
        let Some(reservation) = disk.try_reserve_file(self.size_bytes) else { return failed(None) };
        match (self.write)(&disk, reservation) {
            Ok(Err(error)) => failed(Some(error)),
            ended => Tried::Ended(ended.map(drop)),
        }
    }
}

fn stopped(error: impl std::error::Error + Send + Sync + 'static) -> Error {
    Error::unavailable("writing", io::Error::other(error))
}
