//! Tracks this node's logs, and runs the background tasks that index finished logs (`pages`) and
//! back up live ones (`journal`).
//!
//! The worker registers action output here. A read is served from the live file, else from the
//! finished blob, else from the journal.

use std::{
    collections::{HashMap, VecDeque},
    fs, io,
    path::PathBuf,
    sync::{Arc, Mutex},
    time::Duration,
};

use bbb_digest::{Digest, InstanceName};
use bbb_disk::ExternalEntries;
use bbb_dyn_async::dyn_async;
use bbb_lifecycle::{Stop, TaskGroup};
use bbb_reapi::{Channel, LogHost, LogId, LogResource, LogWriteResource};
use bbb_store::{Instances, ReadOptions, journal::JournalStore};
use bbb_sync::lock;
use futures::{StreamExt as _, TryStreamExt as _};
use tokio::time::{self, Instant};

use super::{
    LogBytes, LogError, LogPiece, LogWriteStatus, Logs,
    journal::{Journal, MIN_LOG_AGE},
    live_log::{LiveLog, LogStatus},
    pages::LogIndex,
    tail,
    writer::{ClientLogWriter, Quota},
};

/// The maximum number of finished logs whose digests stay in memory.
const MAX_ENDED: usize = 16 << 10;

/// How long a reader waits for a log to end after its file has been moved into the CAS.
const STORED_WITHIN: Duration = Duration::from_secs(30);

/// How often finished logs are written to the log index, in records called pages.
const FLUSH_EVERY: Duration = Duration::from_secs(1);

/// The target lag of the journal, and so the span of output that a node crash loses.
const JOURNAL_WITHIN: Duration = Duration::from_secs(1);

/// The minimum pause between journal entries unless more data is waiting, however slow the store
/// is.
const MIN_JOURNAL_PERIOD: Duration = Duration::from_millis(500);

/// The stores that logs use besides those of their instance.
pub struct LogStores {
    /// The journal store.
    pub journals: Arc<dyn JournalStore>,
    /// Reserves disk cache space for client-written logs.
    pub external_entries: Arc<dyn ExternalEntries>,
}

/// The logs of this node.
pub struct LocalLogs {
    pub(super) host: LogHost,
    pub(super) folder: PathBuf,
    pub(super) instances: Arc<Instances>,
    pub(super) index: LogIndex,
    pub(super) external_entries: Arc<dyn ExternalEntries>,
    /// The number and size of the open logs that clients write.
    pub(super) quota: Arc<Quota>,
    journal: Arc<Journal>,
    /// Requested when the node begins to shut down.
    leaving: Stop,
    pub(super) table: Mutex<LogTable>,
}

#[derive(Default)]
pub(super) struct LogTable {
    pub(super) live: HashMap<LogResource, Arc<LiveLog>>,
    pub(super) ended: HashMap<LogResource, Digest>,
    /// The keys of `ended`, oldest first.
    order: VecDeque<LogResource>,
}

impl LocalLogs {
    /// Starts the logs of `node`, and spawns the page and journal writers in `tasks`.
    ///
    /// Client-written logs are stored in `folder`, which is emptied and must not be shared. Their
    /// readers stop waiting for data once `leaving` is requested.
    ///
    /// # Errors
    /// If the directory cannot be recreated.
    pub fn start(
        node: &str,
        folder: PathBuf,
        instances: Arc<Instances>,
        stores: LogStores,
        tasks: &TaskGroup,
        leaving: Stop,
    ) -> io::Result<Arc<Self>> {
        match fs::remove_dir_all(&folder) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => fs::create_dir_all(&folder)?,
        }
        let host = LogHost::of_node(node);
        let LogStores { journals, external_entries } = stores;
        let index = LogIndex::new(Arc::clone(&instances));
        let journal = Arc::new(Journal::new(host, journals));
        let quota = Arc::default();
        let table = Mutex::default();
        let logs = Self {
            host,
            folder,
            instances,
            index,
            external_entries,
            quota,
            journal,
            leaving,
            table,
        };
        let logs = Arc::new(logs);
        tasks.spawn("logs", Arc::clone(&logs).run_flusher(tasks.stop()));
        tasks.spawn("journal", Arc::clone(&logs).run_journal(tasks.stop()));
        Ok(logs)
    }

    /// This node's ID in log names.
    pub const fn host(&self) -> LogHost {
        self.host
    }

    /// Signals that this node is shutting down, so long-running reads should move to another node.
    pub fn leaving(&self) -> Stop {
        self.leaving.clone()
    }

    /// Registers an action's stdout and stderr files as live logs. `number` identifies the attempt.
    /// Its top 32 bits are the time at which the scheduler granted the lease, in Unix seconds.
    pub fn begin(
        self: &Arc<Self>,
        instance: &InstanceName,
        number: u128,
        stdout: PathBuf,
        stderr: PathBuf,
    ) -> ActionLogs {
        self.begin_at(self.host, instance, number, [stdout, stderr])
    }

    /// Like [`Self::begin`], for an action that runs on `host`: this node or an external worker.
    pub(super) fn begin_at(
        self: &Arc<Self>,
        host: LogHost,
        instance: &InstanceName,
        number: u128,
        [stdout, stderr]: [PathBuf; 2],
    ) -> ActionLogs {
        let begin = |channel, path| {
            let id = LogId { host, number, channel };
            let log = LogResource { instance: instance.clone(), id };
            let live = LiveLog::new(path, None);
            lock(&self.table).live.insert(log.clone(), Arc::clone(&live));
            (log, live)
        };
        let both = [begin(Channel::Stdout, stdout), begin(Channel::Stderr, stderr)];
        ActionLogs { logs: Arc::clone(self), open: Some(both) }
    }

    /// Reads a log from any node that is not live on this one. Serves the finished blob if there is
    /// one, otherwise the journaled data followed by [`LogError::Truncated`].
    ///
    /// # Errors
    /// As [`Logs::read`].
    pub async fn read_stored(&self, log: &LogResource, offset: u64) -> Result<LogBytes, LogError> {
        let known = lock(&self.table).ended.get(log).copied();
        let found = match known {
            Some(digest) => Some(digest),
            None => self.index.find(log).await?,
        };
        let Some(digest) = found else { return self.journal.read(log, offset).await };
        let len = digest.size_bytes();
        if offset > len {
            return Err(LogError::OutOfRange { offset, len });
        }
        let cas = self.instances.get(&log.instance).cas;
        let blob = cas.get(digest, ReadOptions::part(offset, None)).await?;
        Ok(blob.into_stream().map_err(LogError::from).boxed())
    }

    /// Marks a log as finished with content `digest`, and queues it for a page if `needs_page`.
    pub(super) fn mark_ended(
        &self,
        log: &LogResource,
        live: &LiveLog,
        digest: Digest,
        needs_page: bool,
    ) {
        // Record the digest first, so that readers woken by the status change find the blob.
        lock(&self.table).remember(log, digest);
        live.digest.get_or_init(|| digest);
        // End the log before queueing its page, so that no journal entry registers it after
        // `forget`.
        live.status.send_replace(LogStatus::Ended(digest.size_bytes()));
        // A queued log stays in the journal until `flush` has written its page.
        if !(needs_page && self.index.enqueue(log, digest)) {
            self.journal.forget([log]);
        }
        lock(&self.table).live.remove(log);
    }

    /// Ends a log that will not become a blob. If it is this node's own, the journal keeps its
    /// start.
    pub(super) fn interrupt(&self, log: &LogResource, live: &LiveLog) {
        let len = fs::symlink_metadata(&live.path).map_or(0, |metadata| metadata.len());
        live.status.send_replace(LogStatus::Interrupted(len));
        let mut table = lock(&self.table);
        // An external worker may have come back to this node, and registered the log again.
        if table.live.get(log).is_some_and(|known| std::ptr::eq(&**known, live)) {
            table.live.remove(log);
        }
        drop(table);
        if log.id.host == self.host {
            self.journal.keep_interrupted(log, &live.path, len);
        }
    }

    /// Periodically finishes abandoned logs and flushes pages. Flushes once more on shutdown.
    async fn run_flusher(self: Arc<Self>, stop: Stop) {
        let mut ticks = time::interval(FLUSH_EVERY);
        ticks.set_missed_tick_behavior(time::MissedTickBehavior::Delay);
        // Shutdown interrupts only the wait, never a flush.
        while stop.until_requested(ticks.tick()).await.is_some() {
            for (log, live) in self.abandoned() {
                if let Err(error) = self.finish(&log, &live).await {
                    tracing::warn!(
                        id = "log_store_failed", %log, %error,
                        "Failed to store an abandoned log; will retry. Check the bucket, or the disk without one"
                    );
                }
            }
            self.flush().await;
        }
        self.flush().await;
    }

    async fn flush(&self) {
        self.journal.forget(&self.index.flush().await);
        self.journal.delete_unneeded_entries().await;
    }

    /// Writes journal entries until shutdown, then saves the rest of the client-written logs so
    /// that they stay readable as interrupted logs.
    async fn run_journal(self: Arc<Self>, stop: Stop) {
        let mut pause = MIN_JOURNAL_PERIOD;
        let mut is_failing = false;
        while stop.until_requested(time::sleep(pause)).await.is_some() {
            let begun = Instant::now();
            let live = lock(&self.table).live.clone();
            let own = live.into_iter().filter(|(log, _)| log.id.host == self.host);
            let outcome = self.journal.write_entry(own.collect()).await;
            let outcome = self.journal.write_interrupted().await.and(outcome);
            let took = begun.elapsed();
            pause = match outcome {
                // More data is waiting.
                Ok(true) => Duration::ZERO,
                _ => {
                    // Leaves time within `JOURNAL_WITHIN` for a new log to reach `MIN_LOG_AGE`, and
                    // for two writes: the one that just missed a byte and the one that saves it.
                    JOURNAL_WITHIN.saturating_sub(MIN_LOG_AGE + took + took).max(MIN_JOURNAL_PERIOD)
                }
            };
            if let Err(error) = &outcome
                && !is_failing
            {
                tracing::warn!(id = "log_journal_write_failed", %error, "Failed to write the log journal; a crash would lose the output of running \
                 actions. Check the bucket, or the disk without one");
            }
            is_failing = outcome.is_err();
        }
        while let Ok(true) = self.journal.write_entry(self.client_logs()).await {}
        if let Err(error) = self.journal.write_interrupted().await {
            tracing::debug!(%error, "Failed to save the output of interrupted actions");
        }
    }

    /// The live client-written logs.
    fn client_logs(&self) -> Vec<(LogResource, Arc<LiveLog>)> {
        self.client_logs_where(|_| true)
    }

    /// The client-written logs that have ended or been idle too long, and that no task is storing.
    pub(super) fn abandoned(&self) -> Vec<(LogResource, Arc<LiveLog>)> {
        self.client_logs_where(ClientLogWriter::is_abandoned)
    }

    fn client_logs_where(
        &self,
        condition: impl Fn(&ClientLogWriter) -> bool,
    ) -> Vec<(LogResource, Arc<LiveLog>)> {
        let table = lock(&self.table);
        let wanted = |live: &LiveLog| live.writer.as_ref().is_some_and(&condition);
        let wanted = table.live.iter().filter(|(_, live)| wanted(live));
        wanted.map(|(log, live)| (log.clone(), Arc::clone(live))).collect()
    }
}

impl LogTable {
    /// Records a finished log's digest, evicting the oldest record if the table is full.
    fn remember(&mut self, log: &LogResource, digest: Digest) {
        if self.order.len() >= MAX_ENDED
            && let Some(oldest) = self.order.pop_front()
        {
            self.ended.remove(&oldest);
        }
        self.order.push_back(log.clone());
        self.ended.insert(log.clone(), digest);
    }
}

#[dyn_async]
#[deny(clippy::missing_trait_methods)]
impl Logs for LocalLogs {
    async fn read(&self, log: &LogResource, offset: u64) -> Result<LogBytes, LogError> {
        let live = lock(&self.table).live.get(log).cloned();
        if let Some(live) = live {
            let mut status = live.status.subscribe();
            let opened = tail::open(&live.path).await;
            let is_live = *status.borrow_and_update() == LogStatus::Live;
            match opened {
                Ok(file) if is_live => {
                    // Action logs need no shutdown signal, because the action finishes or is
                    // killed.
                    let stop = live.writer.is_some().then(|| self.leaving.clone());
                    let tail = tail::follow(file, offset, status, stop);
                    if log.id.host == self.host {
                        return Ok(tail);
                    }
                    let cas = self.instances.get(&log.instance).cas;
                    // An external worker relays only the start of a log. The rest is in the blob.
                    return Ok(tail::with_stored_rest(tail, offset, live, cas));
                }
                // The file is being moved into the CAS.
                Err(error) if is_live => {
                    match time::timeout(STORED_WITHIN, status.changed()).await {
                        Ok(_) => {}
                        Err(_) => return Err(error),
                    }
                }
                // The log has ended, so its file may have been reused by another log.
                _ => {}
            }
        }
        self.read_stored(log, offset).await
    }

    async fn create(&self, instance: &InstanceName) -> Result<LogWriteResource, LogError> {
        self.create_client_log(instance).await
    }

    async fn append(
        &self,
        log: &LogWriteResource,
        piece: LogPiece,
    ) -> Result<LogWriteStatus, LogError> {
        self.append_to_client_log(log, piece).await
    }

    async fn write_status(&self, log: &LogWriteResource) -> Result<LogWriteStatus, LogError> {
        self.client_log_status(log)
    }
}

/// The logs of a running action. Dropping this without calling `end` marks them as interrupted, and
/// reads their files for the journal.
pub struct ActionLogs {
    logs: Arc<LocalLogs>,
    open: Option<[(LogResource, Arc<LiveLog>); 2]>,
}

impl ActionLogs {
    /// Ends both logs with their digests. The blobs must be stored or about to be stored.
    pub fn end(mut self, stdout: Digest, stderr: Digest) {
        // Two empty logs are not worth a page. If one log needs a page, listing the other is free.
        let needs_page = !(stdout.is_empty() && stderr.is_empty());
        let open = self.open.take().into_iter().flatten();
        for ((log, live), digest) in open.zip([stdout, stderr]) {
            self.logs.mark_ended(&log, &live, digest, needs_page);
        }
    }
}

impl Drop for ActionLogs {
    fn drop(&mut self) {
        for (log, live) in self.open.take().into_iter().flatten() {
            self.logs.interrupt(&log, &live);
        }
    }
}
