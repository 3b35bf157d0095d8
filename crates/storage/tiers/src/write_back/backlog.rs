//! Decides which pending write-back is uploaded next. Does no I/O and reads no clock.
//!
//! An entry is in one state at a time: gathered for the next flush (a batch of small uploads),
//! ready, taken by the uploader, deferred, or blocked by another entry. An entry is deferred after
//! a failure, and while it is a replica whose origin, the node that accepted the write, still has
//! time to upload it. An entry that keeps failing is also *set aside*: it is still retried, but a
//! stopping node does not wait for it.

use std::{
    collections::{BTreeSet, HashMap, HashSet, VecDeque},
    mem,
    time::{Duration, SystemTime},
};

use bbb_digest::{Digest, InstanceName};
use bbb_sync::Backoff;
use tokio::time::Instant;

use bbb_store::{EntryKind, QueueEntry, RetainedSpace};

use super::{pending_since::PendingAge, replication::ReplicaOrigin};

/// Larger blobs gain nothing from sharing a bucket object, so they are not gathered.
const MAX_SMALL_BYTES: u64 = 1 << 20;

/// An entry is set aside after this many failures of its own.
pub(super) const SET_ASIDE_AFTER: u32 = 3;

/// The delay before a failed entry is tried again.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(500), Duration::from_secs(300));

/// After this wait, a result in the backing store is assumed to be newer than the pending one.
const STALE_AFTER: Duration = Duration::from_secs(5 * 60);

/// Counts of pending write-backs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PendingWriteBacks {
    /// Pending blobs.
    pub blobs: usize,
    /// Pending results.
    pub results: usize,
    /// The size of the pending blobs.
    pub bytes: u64,
    /// Pending entries that keep failing and are retried rarely.
    pub set_aside: usize,
    /// Entries uploaded since startup.
    pub written: u64,
    /// Entries given up since startup, because they were damaged.
    pub dropped: u64,
}

/// How an entry came into the queue.
pub(super) enum Arrival {
    /// Left by a previous process, possibly as a replica.
    Leftover,
    /// Accepted by this node at this time.
    Written(SystemTime),
    /// Replicated from another node at the time `at`. The origin has until `due` for the upload.
    Replicated { at: SystemTime, origin: ReplicaOrigin, due: Instant },
}

/// The two classes of uploads, each with its own concurrency.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SizeClass {
    /// Results, and blobs of up to [`MAX_SMALL_BYTES`].
    Small,
    Large,
}

impl SizeClass {
    pub(super) fn of(entry: &QueueEntry) -> Self {
        if entry.kind == EntryKind::Blob && entry.digest.size_bytes() > MAX_SMALL_BYTES {
            Self::Large
        } else {
            Self::Small
        }
    }
}

/// All pending entries, by their numbers in the queue.
#[derive(Default)]
pub(super) struct Backlog {
    items: HashMap<u64, BacklogEntry>,
    /// The latest entry for each blob and action, by [`key`].
    latest: HashMap<(InstanceName, EntryKind, Digest), u64>,
    /// Small entries that become ready at the next flush.
    gathered: Vec<u64>,
    ready_small: VecDeque<u64>,
    ready_large: VecDeque<u64>,
    /// Failed entries and replicas, by the time of their next attempt.
    deferred: BTreeSet<(Instant, u64)>,
    /// Pairs of an entry and a result that waits for it.
    blocked: BTreeSet<(u64, u64)>,
    set_aside: HashSet<u64>,
    blobs: usize,
    bytes: u64,
    /// Whether the node stops soon, so that replicas no longer wait for their origins.
    is_stopping: bool,
    pub(super) written: u64,
    pub(super) dropped: u64,
}

struct BacklogEntry {
    entry: QueueEntry,
    space: RetainedSpace,
    /// `None` for an entry from a previous process.
    added: Option<SystemTime>,
    /// For a replica, its origin and the time before which it is not attempted.
    replica: Option<(ReplicaOrigin, Instant)>,
    wait_reason: Option<WaitReason>,
    failures: u32,
    /// The value of `Backlog::written` when this entry last failed.
    written_at_last_failure: Option<u64>,
}

/// The reason why an entry last had to wait. The wait may be over.
#[derive(Clone, Copy)]
enum WaitReason {
    Until(Instant),
    ForBlob(u64),
}

/// The lookup key of an entry. It ignores a blob's size, so that the blob can be found by its hash
/// alone.
fn key(
    instance: &InstanceName,
    kind: EntryKind,
    digest: Digest,
) -> (InstanceName, EntryKind, Digest) {
    let sizeless = Digest::from_raw(digest.function(), digest.hash(), 1).ok();
    (instance.clone(), kind, sizeless.filter(|_| kind == EntryKind::Blob).unwrap_or(digest))
}

impl Backlog {
    pub(super) fn pending_counts(&self) -> PendingWriteBacks {
        let Self { blobs, bytes, written, dropped, .. } = *self;
        let results = self.items.len() - blobs;
        PendingWriteBacks {
            blobs,
            results,
            bytes,
            set_aside: self.set_aside.len(),
            written,
            dropped,
        }
    }

    /// The latest pending entry for a blob or an action.
    pub(super) fn find(
        &self,
        instance: &InstanceName,
        kind: EntryKind,
        digest: Digest,
    ) -> Option<&QueueEntry> {
        self.find_by_hash(instance, kind, digest).filter(|entry| entry.digest == digest)
    }

    /// Like [`Self::find`], but a blob may have any size.
    pub(super) fn find_by_hash(
        &self,
        instance: &InstanceName,
        kind: EntryKind,
        digest: Digest,
    ) -> Option<&QueueEntry> {
        let number = self.latest.get(&key(instance, kind, digest))?;
        self.items.get(number).map(|item| &item.entry)
    }

    /// The latest entry of each blob, or of each action, in the order of arrival.
    pub(super) fn latest_entries(&self, kind: EntryKind) -> Vec<QueueEntry> {
        let entries = self.latest.values().map(|number| &self.items[number].entry);
        let mut entries = Vec::from_iter(entries.filter(|entry| entry.kind == kind).cloned());
        entries.sort_unstable_by_key(|entry| entry.number);
        entries
    }

    /// The number of the instance's last pending blob that came before the entry `number`.
    pub(super) fn last_blob_before(&self, instance: &InstanceName, number: u64) -> Option<u64> {
        let entries = self.items.values().map(|item| &item.entry);
        let blobs =
            entries.filter(|entry| entry.kind == EntryKind::Blob && entry.instance == *instance);
        blobs.map(|blob| blob.number).filter(|earlier| *earlier < number).max()
    }

    /// Whether a later result of the same action is pending.
    pub(super) fn is_superseded(&self, entry: &QueueEntry) -> bool {
        self.find(&entry.instance, entry.kind, entry.digest) != Some(entry)
    }

    /// How long an entry has waited; `None` if it has left the backlog.
    pub(super) fn pending_age(&self, entry: &QueueEntry, now: SystemTime) -> Option<PendingAge> {
        let item = self.items.get(&entry.number)?;
        Some(match item.added.map(|added| now.duration_since(added).unwrap_or_default()) {
            Some(age) if item.replica.is_some() => PendingAge::Copied(age),
            Some(age) if age <= STALE_AFTER => PendingAge::Recently(age),
            _ => PendingAge::Long,
        })
    }

    /// The node that sent the entry, if it is a replica.
    pub(super) fn origin(&self, entry: &QueueEntry) -> Option<ReplicaOrigin> {
        self.items.get(&entry.number)?.replica.as_ref().map(|(origin, _)| origin.clone())
    }

    /// Whether every entry is set aside or waits for one that is. True for an empty backlog.
    pub(super) fn has_nothing_to_drain(&self) -> bool {
        self.set_aside.len() + self.blocked.len() == self.items.len()
    }

    /// Adds an entry. Returns `false` for a blob that is already pending.
    pub(super) fn insert(
        &mut self,
        entry: QueueEntry,
        space: RetainedSpace,
        arrival: Arrival,
    ) -> bool {
        let number = entry.number;
        let key = key(&entry.instance, entry.kind, entry.digest);
        if entry.kind == EntryKind::Blob {
            if self.latest.contains_key(&key) {
                return false;
            }
            self.blobs += 1;
            self.bytes += entry.digest.size_bytes();
        }
        let older = self.latest.insert(key, number);
        // A replica that replaces this node's own result counts as its own, because this node must
        // upload one of the two.
        let replaces_own = older.is_some_and(|older| self.items[&older].replica.is_none());
        let (added, replica) = match arrival {
            Arrival::Leftover => (None, None),
            Arrival::Written(at) => (Some(at), None),
            Arrival::Replicated { at, .. } if replaces_own => (Some(at), None),
            Arrival::Replicated { at, origin, due } => (Some(at), Some((origin, due))),
        };
        let item = BacklogEntry {
            entry,
            space,
            added,
            replica,
            wait_reason: None,
            failures: 0,
            written_at_last_failure: None,
        };
        self.items.insert(number, item);
        match older {
            // The new result waits for the older one, whose upload may be running and must not
            // finish last. If that upload has not begun, the uploader discards the older result.
            Some(older) => {
                self.blocked.insert((older, number));
                self.end_wait(older);
            }
            None => self.schedule(number, Self::gather),
        }
        true
    }

    /// Releases the deferred entries that are due. Replicas join the next flush.
    pub(super) fn release_due(&mut self, now: Instant) {
        while let Some(&(due, number)) = self.deferred.first()
            && due <= now
        {
            self.deferred.pop_first();
            if self.items[&number].replica.is_some() {
                self.gather(number);
            } else {
                self.make_ready(number);
            }
        }
    }

    /// How many entries wait for the next flush.
    pub(super) fn gathered(&self) -> usize {
        self.gathered.len()
    }

    /// Makes the gathered entries ready.
    pub(super) fn flush(&mut self) {
        self.ready_small.extend(self.gathered.drain(..));
    }

    /// Takes the next entry. Hand it back with [`Self::remove`], [`Self::block`],
    /// [`Self::postpone`] or [`Self::fail`].
    pub(super) fn take(&mut self, class: SizeClass) -> Option<QueueEntry> {
        let number = self.ready(class).pop_front()?;
        Some(self.items[&number].entry.clone())
    }

    /// When the next deferred entry is due.
    pub(super) fn next_retry(&self) -> Option<Instant> {
        self.deferred.first().map(|(due, _)| *due)
    }

    /// Makes all deferred entries ready, and defers no more replicas.
    pub(super) fn prepare_stop(&mut self) {
        self.is_stopping = true;
        for (_, number) in mem::take(&mut self.deferred) {
            self.make_ready(number);
        }
    }

    pub(super) const fn is_stopping(&self) -> bool {
        self.is_stopping
    }

    /// Makes a result wait until a blob has left the backlog.
    pub(super) fn block(&mut self, result: &QueueEntry, blob: u64) {
        self.set_aside.remove(&result.number);
        if self.items.contains_key(&blob) {
            self.begin_wait(result, WaitReason::ForBlob(blob));
        } else {
            self.gather(result.number);
        }
    }

    /// Gives the origin of a replica until `until` for the upload.
    pub(super) fn postpone(&mut self, entry: &QueueEntry, until: Instant) {
        if let Some(BacklogEntry { replica: Some((_, due)), .. }) =
            self.items.get_mut(&entry.number)
        {
            *due = until;
        }
        self.schedule(entry.number, Self::gather);
    }

    /// Schedules a retry. Returns the count of the entry's own failures, or `None` if this may be
    /// an outage.
    ///
    /// A failure is the entry's own if the caller knows that, if other uploads have succeeded since
    /// the entry's last failure, or if the entry is already set aside.
    pub(super) fn fail(&mut self, entry: &QueueEntry, is_own: bool, now: Instant) -> Option<u32> {
        let item = self.items.get_mut(&entry.number)?;
        let written_before = item.written_at_last_failure.replace(self.written);
        let others_succeed = written_before.is_some_and(|before| before < self.written);
        if !is_own && !others_succeed && item.failures < SET_ASIDE_AFTER {
            self.make_ready(entry.number);
            return None;
        }
        let delay = BACKOFF.delay(item.failures);
        item.failures += 1;
        let failures = item.failures;
        if failures >= SET_ASIDE_AFTER {
            self.set_aside.insert(entry.number);
        }
        self.begin_wait(entry, WaitReason::Until(now + delay));
        Some(failures)
    }

    /// The count of an entry's own failures.
    pub(super) fn failures(&self, entry: &QueueEntry) -> u32 {
        self.items.get(&entry.number).map_or(0, |item| item.failures)
    }

    /// Removes an entry, and releases the results that waited for it.
    pub(super) fn remove(&mut self, entry: &QueueEntry) -> RetainedSpace {
        if !self.is_superseded(entry) {
            self.latest.remove(&key(&entry.instance, entry.kind, entry.digest));
        }
        if entry.kind == EntryKind::Blob {
            self.blobs -= 1;
            self.bytes -= entry.digest.size_bytes();
        }
        self.set_aside.remove(&entry.number);
        let waiters = (entry.number, 0)..=(entry.number, u64::MAX);
        while let Some(&pair @ (_, result)) = self.blocked.range(waiters.clone()).next() {
            self.blocked.remove(&pair);
            // A result that waited for an older one skips the flush delay. Otherwise an action that
            // is written often would never be uploaded.
            let is_successor = entry.kind == EntryKind::Result;
            self.schedule(result, if is_successor { Self::make_ready } else { Self::gather });
        }
        self.items.remove(&entry.number)?.space
    }

    /// Defers a replica until it is due, and passes any other entry to `release`.
    fn schedule(&mut self, number: u64, release: fn(&mut Self, u64)) {
        let item = &self.items[&number];
        match item.replica {
            Some((_, due)) if !self.is_stopping => {
                let entry = item.entry.clone();
                self.begin_wait(&entry, WaitReason::Until(due));
            }
            _ => release(self, number),
        }
    }

    fn gather(&mut self, number: u64) {
        match SizeClass::of(&self.items[&number].entry) {
            SizeClass::Small => self.gathered.push(number),
            SizeClass::Large => self.make_ready(number),
        }
    }

    fn make_ready(&mut self, number: u64) {
        self.ready(SizeClass::of(&self.items[&number].entry)).push_back(number);
    }

    const fn ready(&mut self, class: SizeClass) -> &mut VecDeque<u64> {
        match class {
            SizeClass::Small => &mut self.ready_small,
            SizeClass::Large => &mut self.ready_large,
        }
    }

    /// Makes an entry wait. A superseded result becomes ready instead, so that the uploader
    /// discards it.
    fn begin_wait(&mut self, entry: &QueueEntry, wait_reason: WaitReason) {
        match wait_reason {
            WaitReason::Until(due) => self.deferred.insert((due, entry.number)),
            WaitReason::ForBlob(blob) => self.blocked.insert((blob, entry.number)),
        };
        self.items.entry(entry.number).and_modify(|item| item.wait_reason = Some(wait_reason));
        if self.is_superseded(entry) {
            self.end_wait(entry.number);
        }
    }

    /// Makes an entry ready if it is still deferred or blocked.
    fn end_wait(&mut self, number: u64) {
        let was_waiting = match self.items[&number].wait_reason {
            Some(WaitReason::Until(due)) => self.deferred.remove(&(due, number)),
            Some(WaitReason::ForBlob(blob)) => self.blocked.remove(&(blob, number)),
            None => false,
        };
        if was_waiting {
            self.make_ready(number);
        }
    }
}

#[cfg(test)]
mod tests;
