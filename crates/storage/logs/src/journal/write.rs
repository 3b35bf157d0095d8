//! Writes the new bytes of this node's live logs to the journal, so that they survive a crash, and
//! deletes journal entries once no log needs them. The background tasks of `LocalLogs` drive both.
//!
//! Each entry has one [`LogSegment`] for each log that has grown.

use std::{
    collections::HashMap,
    fs::File,
    io,
    os::unix::fs::FileExt as _,
    path::Path,
    sync::{Arc, Mutex},
    time::{Duration, SystemTime},
};

use bbb_reapi::{LogHost, LogResource};
use bbb_store::{Result, blocking};
use bbb_sync::lock;
use bytes::Bytes;
use tokio::sync::Semaphore;

use super::{
    EntryName, JournalStore, LogBloomFilter,
    entry::{self, LogSegment},
};
use crate::{live_log::LiveLog, tail};

/// The maximum log data in one entry. Any excess goes into the next entry, without delay.
const MAX_ENTRY_LOG_BYTES: usize = 4 << 20;

/// The maximum data per log in one entry, so that a verbose log cannot starve the others.
const MAX_SEGMENT_BYTES: usize = 1 << 20;

/// The maximum number of logs in one entry.
const MAX_SEGMENTS: usize = 1024;

/// The maximum journaled length of a log. Later bytes are lost if the node dies.
const MAX_JOURNALED_BYTES: u64 = 1 << 30;

/// The maximum number of stored entries from this process. Journaling pauses at this limit.
const MAX_ENTRIES: usize = 64 << 10;

/// The most bytes of interrupted logs that wait for their entry. Such a log, as of a cancelled
/// action, never becomes a blob, so only the journal keeps it. Further logs are not kept.
const MAX_INTERRUPTED_BYTES: usize = 16 << 20;

/// The batch size for deleting entries.
const MAX_REMOVED: usize = 1000;

/// The maximum number of concurrent entry reads across all readers.
const MAX_CONCURRENT_READS: usize = 8;

/// Younger logs are skipped, so that most short actions never reach the journal.
pub(crate) const MIN_LOG_AGE: Duration = Duration::from_millis(100);

/// Writes this node's journal and reads the journal of any node.
#[derive(Debug)]
pub(crate) struct Journal {
    host: LogHost,
    /// The random ID of this process in the names of its entries.
    incarnation: u32,
    pub(super) store: Arc<dyn JournalStore>,
    pub(super) read_permits: Semaphore,
    state: Mutex<JournalState>,
}

#[derive(Debug, Default)]
struct JournalState {
    last_at_ms: u64,
    last_number: u32,
    /// By entry number, which exists only in memory.
    entries: HashMap<u32, EntryState>,
    logs: HashMap<LogResource, JournaledLog>,
    /// Entries that no log needs any more.
    pending_deletion: Vec<EntryName>,
    /// The interrupted logs that are yet to be written, oldest first.
    interrupted: Vec<LogSegment>,
}

/// An entry that is stored or being written.
#[derive(Debug)]
struct EntryState {
    name: EntryName,
    /// The number of logs that still need this entry.
    logs: usize,
    /// Whether the write has returned, successfully or not.
    is_written: bool,
}

/// The journaled prefix of a log.
#[derive(Debug, Default)]
struct JournaledLog {
    len: u64,
    /// The entries that contain part of the log, oldest first.
    entries: Vec<u32>,
}

/// The offset up to which an entry covers a log.
struct SegmentEnd {
    log: LogResource,
    live: Arc<LiveLog>,
    end: u64,
}

/// A log to check for new data.
struct Candidate {
    log: LogResource,
    live: Arc<LiveLog>,
    /// The number of bytes already journaled.
    journaled: u64,
    /// The latest entry that contains part of the log; 0 if there is none.
    last: u32,
}

impl Journal {
    pub(crate) fn new(host: LogHost, store: Arc<dyn JournalStore>) -> Self {
        let incarnation = uuid::Uuid::new_v4().as_u128() as u32;
        let read_permits = Semaphore::new(MAX_CONCURRENT_READS);
        Self { host, incarnation, store, read_permits, state: Mutex::default() }
    }

    /// Writes one entry with the new data of these logs. Returns whether more data remains. Must
    /// not be called concurrently.
    ///
    /// # Errors
    /// As [`JournalStore::write`]. The next call retries the same data.
    pub(crate) async fn write_entry(
        self: &Arc<Self>,
        live: Vec<(LogResource, Arc<LiveLog>)>,
    ) -> Result<bool> {
        let Some(selected) = self.select_logs(live) else { return Ok(false) };
        let journal = Arc::clone(self);
        let made = blocking("reading live logs", move || {
            let (segments, has_more) = read_segments(selected);
            if segments.is_empty() {
                return Ok(None);
            }
            let (segments, live): (Vec<_>, Vec<_>) = segments.into_iter().unzip();
            let name = journal.name(&segments);
            let bytes = entry::encode(&name, &segments)?;
            let ends = segments.into_iter().zip(live).map(|(segment, live)| SegmentEnd {
                end: segment.end(),
                log: segment.log,
                live,
            });
            Ok(Some((name, bytes, ends.collect::<Vec<_>>(), has_more)))
        });
        let Some((name, bytes, ends, has_more)) = made.await? else { return Ok(false) };
        let number = lock(&self.state).begin_write(name, &ends);
        let wrote = self.store.write(&name, bytes).await;
        lock(&self.state).end_write(number, if wrote.is_ok() { &ends } else { &[] });
        wrote.map(|()| has_more)
    }

    /// Queues the first [`MAX_SEGMENT_BYTES`] of an interrupted log for an entry that this node
    /// never deletes, so that the log stays readable. Reads the file at once, because it is about
    /// to be reused.
    pub(crate) fn keep_interrupted(&self, log: &LogResource, path: &Path, len: u64) {
        let mut bytes = vec![0; len.min(MAX_SEGMENT_BYTES as u64) as usize];
        let is_read = len > 0
            && tail::open_blocking(path).and_then(|file| file.read_exact_at(&mut bytes, 0)).is_ok();
        let mut state = lock(&self.state);
        let queued: usize = state.interrupted.iter().map(|segment| segment.bytes.len()).sum();
        if is_read && queued < MAX_INTERRUPTED_BYTES && state.interrupted.len() < MAX_SEGMENTS {
            state.interrupted.push(LogSegment { log: log.clone(), offset: 0, bytes: bytes.into() });
        } else {
            state.forget(log);
        }
    }

    /// Writes the logs of [`Self::keep_interrupted`], and releases their earlier entries. Must not
    /// be called concurrently.
    ///
    /// # Errors
    /// As [`JournalStore::write`]. The next call tries again.
    pub(crate) async fn write_interrupted(&self) -> Result<()> {
        loop {
            let segments = lock(&self.state).next_interrupted();
            let count = segments.len();
            if count == 0 {
                return Ok(());
            }
            let name = self.name(&segments);
            let bytes =
                blocking("compressing logs", move || entry::encode(&name, &segments)).await?;
            self.store.write(&name, bytes).await?;
            let written: Vec<_> = lock(&self.state).interrupted.drain(..count).collect();
            self.forget(written.iter().map(|segment| &segment.log));
        }
    }

    /// Releases the entries of logs that are now readable elsewhere or were discarded.
    pub(crate) fn forget<'a>(&self, logs: impl IntoIterator<Item = &'a LogResource>) {
        let mut state = lock(&self.state);
        logs.into_iter().for_each(|log| state.forget(log));
    }

    /// Deletes the entries that no log needs any more.
    pub(crate) async fn delete_unneeded_entries(&self) {
        loop {
            let pending_deletion: Vec<_> = {
                let mut state = lock(&self.state);
                let left = state.pending_deletion.len().saturating_sub(MAX_REMOVED);
                state.pending_deletion.split_off(left)
            };
            if pending_deletion.is_empty() {
                return;
            }
            if let Err(error) = self.store.remove(&pending_deletion).await {
                tracing::debug!(%error, "Failed to delete log journal entries; will retry");
                lock(&self.state).pending_deletion.extend(pending_deletion);
                return;
            }
        }
    }

    /// Selects the logs to check, least recently journaled first. Returns `None` while there are
    /// too many entries.
    fn select_logs(&self, live: Vec<(LogResource, Arc<LiveLog>)>) -> Option<Vec<Candidate>> {
        let state = lock(&self.state);
        if state.entries.len() + state.pending_deletion.len() >= MAX_ENTRIES {
            return None;
        }
        let old = live.into_iter().filter(|(_, live)| live.created_at.elapsed() >= MIN_LOG_AGE);
        let selected = old.map(|(log, live)| {
            let journaled = state.logs.get(&log);
            let last =
                journaled.and_then(|journaled| journaled.entries.last().copied()).unwrap_or(0);
            Candidate { journaled: journaled.map_or(0, |journaled| journaled.len), last, log, live }
        });
        let mut selected: Vec<_> =
            selected.filter(|selected| selected.journaled < MAX_JOURNALED_BYTES).collect();
        drop(state);
        selected.sort_by_key(|selected| selected.last);
        Some(selected)
    }

    fn name(&self, segments: &[LogSegment]) -> EntryName {
        let mut filter = LogBloomFilter::default();
        segments.iter().for_each(|segment| filter.add(segment.log.id));
        let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_millis();
        let mut state = lock(&self.state);
        // Keep entry names increasing even if the clock goes backwards.
        state.last_at_ms = u64::try_from(now).unwrap_or(0).max(state.last_at_ms + 1);
        EntryName {
            host: self.host,
            at_ms: state.last_at_ms,
            incarnation: self.incarnation,
            filter,
        }
    }
}

impl JournalState {
    /// The oldest interrupted logs that fit into one entry.
    fn next_interrupted(&self) -> Vec<LogSegment> {
        let mut bytes = 0;
        let fits = |segment: &&LogSegment| {
            bytes += segment.bytes.len();
            bytes <= MAX_ENTRY_LOG_BYTES
        };
        self.interrupted.iter().take_while(fits).cloned().collect()
    }

    /// Registers an entry before its write, because even a failed write may leave an object to
    /// delete.
    fn begin_write(&mut self, name: EntryName, ends: &[SegmentEnd]) -> u32 {
        self.last_number = self.last_number.wrapping_add(1);
        let number = self.last_number;
        // Skip finished logs: their only `forget` call may be past, so the entry would leak.
        let live = ends.iter().filter(|segment| segment.live.is_live());
        // Adds the entry to each log's list, and counts the logs.
        let logs = live
            .map(|segment| self.logs.entry(segment.log.clone()).or_default().entries.push(number))
            .count();
        let entry = EntryState { name, logs, is_written: false };
        self.entries.insert(number, entry);
        number
    }

    /// Records that a write has returned and advances the logs' offsets. After a failed write,
    /// `ends` is empty.
    fn end_write(&mut self, number: u32, ends: &[SegmentEnd]) {
        for SegmentEnd { log, end, .. } in ends {
            if let Some(journaled) = self.logs.get_mut(log) {
                journaled.len = *end;
            }
        }
        if let Some(entry) = self.entries.get_mut(&number) {
            entry.is_written = true;
        }
        self.drop_unneeded(number);
    }

    fn forget(&mut self, log: &LogResource) {
        let Some(journaled) = self.logs.remove(log) else { return };
        for number in journaled.entries {
            if let Some(entry) = self.entries.get_mut(&number) {
                entry.logs -= 1;
            }
            self.drop_unneeded(number);
        }
    }

    fn drop_unneeded(&mut self, number: u32) {
        let is_needed = |entry: &EntryState| entry.logs > 0 || !entry.is_written;
        if self.entries.get(&number).is_some_and(|entry| !is_needed(entry))
            && let Some(entry) = self.entries.remove(&number)
        {
            self.pending_deletion.push(entry.name);
        }
    }
}

/// Reads as much new log data as fits in one entry, and returns whether more remains. Blocks.
fn read_segments(selected: Vec<Candidate>) -> (Vec<(LogSegment, Arc<LiveLog>)>, bool) {
    let mut segments = Vec::new();
    let mut remaining = MAX_ENTRY_LOG_BYTES;
    let mut has_more = false;
    for Candidate { log, live, journaled, .. } in selected {
        if remaining == 0 || segments.len() == MAX_SEGMENTS {
            return (segments, true);
        }
        match read_new_bytes(&live, journaled, remaining.min(MAX_SEGMENT_BYTES)) {
            Ok(Some((bytes, has_rest))) => {
                remaining -= bytes.len();
                has_more |= has_rest;
                segments.push((LogSegment { log, offset: journaled, bytes }, live));
            }
            // The log has no new data, or is being moved into the CAS.
            Ok(None) => {}
            Err(error) => tracing::debug!(%log, %error, "Failed to read a live log for journaling"),
        }
    }
    (segments, has_more)
}

/// Reads up to `limit` bytes of a log from `offset`, and returns whether more remain. `None` if
/// there are no new bytes, or the log is no longer live.
fn read_new_bytes(live: &LiveLog, offset: u64, limit: usize) -> io::Result<Option<(Bytes, bool)>> {
    let len = match live.path.symlink_metadata() {
        Ok(metadata) => metadata.len().min(MAX_JOURNALED_BYTES),
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(error),
    };
    let Some(new) = len.checked_sub(offset).filter(|new| *new > 0) else { return Ok(None) };
    let wanted = usize::try_from(new).unwrap_or(usize::MAX).min(limit);
    let mut bytes = vec![0; wanted];
    let file: File = tail::open_blocking(&live.path)?;
    file.read_exact_at(&mut bytes, offset)?;
    // Check after reading: once a log has ended, its file may be reused by another log.
    if live.is_live() { Ok(Some((bytes.into(), new > wanted as u64))) } else { Ok(None) }
}
