//! Serves FUSE reads asynchronously: the session's thread queues each read, and the action's task
//! fetches the lazy input if needed and replies. After many slow reads it fetches all remaining
//! inputs.
//!
//! A reply that is dropped fails its read with `EIO`. So once the task has stopped, no process
//! waits for it, and all can be killed.

use std::{
    future,
    ops::Range,
    sync::{Arc, Mutex},
    time::{Duration, Instant},
};

use bbb_staging::{Error, InputFile, StagedInputs};
use bbb_sync::lock;
use fuser::ReplyData;
use futures::{TryStreamExt as _, stream};
use tokio::sync::{mpsc, watch};

/// How many reads of one action are answered at once.
const CONCURRENT_READS: usize = 32;

/// A read that takes longer had to fetch its file over the network.
const SLOW_READ: Duration = Duration::from_millis(5);

/// After this many slow reads, and this long a wait in sum, all inputs are fetched. Both are
/// required, so that one large file does not trigger it.
const MAX_SLOW_READS: u32 = 8;
const MAX_WAIT: Duration = Duration::from_millis(500);

/// A FUSE read request.
pub(crate) struct ReadRequest {
    pub(crate) file: InputFile,
    pub(crate) range: Range<u64>,
    pub(crate) reply: ReplyData,
}

pub(crate) struct ReadQueue {
    /// Unbounded, but the kernel has one request for each thread of the action, and twelve that
    /// read ahead.
    queue: mpsc::UnboundedSender<Result<ReadRequest, Error>>,
    reads: Mutex<Option<mpsc::UnboundedReceiver<Result<ReadRequest, Error>>>>,
    waits: watch::Sender<WaitStats>,
}

#[derive(Clone, Copy, Debug, Default)]
struct WaitStats {
    slow_reads: u32,
    /// The total duration of the slow reads that have ended.
    total: Duration,
    /// How many reads are in progress, and since when there has been one.
    pending: Option<(usize, Instant)>,
}

impl ReadQueue {
    pub(crate) fn new() -> Self {
        let (queue, reads) = mpsc::unbounded_channel();
        Self { queue, reads: Mutex::new(Some(reads)), waits: watch::Sender::default() }
    }

    /// Queues a read, or a failure that ends the execution.
    pub(crate) fn queue(&self, read: Result<ReadRequest, Error>) {
        let _has_stopped = self.queue.send(read);
    }

    /// How long reads have waited, including those that were never answered.
    pub(crate) fn waited(&self) -> Duration {
        let WaitStats { total, pending, .. } = *self.waits.borrow();
        total + pending.map(|(_, since)| since.elapsed()).unwrap_or_default()
    }

    /// Answers reads until one fails.
    pub(crate) async fn run(&self, inputs: &Arc<StagedInputs>) -> Error {
        let stopped = || Error::Fault {
            what: "read lazy inputs".into(),
            source: "their queue has stopped".into(),
        };
        let Some(mut reads) = lock(&self.reads).take() else { return stopped() };
        let answering = stream::poll_fn(|context| reads.poll_recv(context))
            .try_for_each_concurrent(CONCURRENT_READS, |read| self.serve(read));
        let fetching_all = async {
            let is_slow =
                |waits: &WaitStats| waits.slow_reads >= MAX_SLOW_READS && waits.total >= MAX_WAIT;
            if self.waits.subscribe().wait_for(is_slow).await.is_ok() {
                // Only a failure of a file that is read matters, and that read reports it.
                let _ = inputs.fetch_all().await;
            }
            future::pending().await
        };
        tokio::select! {
            answered = answering => answered.err().unwrap_or_else(stopped),
            never = fetching_all => never,
        }
    }

    async fn serve(&self, ReadRequest { file, range, reply }: ReadRequest) -> Result<(), Error> {
        if !file.is_written() {
            let began = Instant::now();
            self.waits.send_modify(|waits| {
                let (count, _) = waits.pending.get_or_insert((0, began));
                *count += 1;
            });
            file.fetch().await?;
            self.waits.send_modify(|waits| waits.end_read(began.elapsed()));
        }
        reply.data(&file.read(range).await?);
        Ok(())
    }
}

impl WaitStats {
    fn end_read(&mut self, took: Duration) {
        self.pending =
            self.pending.map(|(count, since)| (count - 1, since)).filter(|(count, _)| *count > 0);
        if took > SLOW_READ {
            self.slow_reads += 1;
            self.total += took;
        }
    }
}
