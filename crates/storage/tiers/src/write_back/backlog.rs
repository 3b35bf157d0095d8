//! Decides which pending write-back is uploaded next. Does no I/O and reads no clock.
//!
//! An entry is in one place at a time: ready, taken by the uploader, deferred after a failure, or blocked by
//! another entry. An entry that keeps failing is also *set aside*: it is still retried, but a stopping node does not
//! wait for it.

use std::{
    collections::{BTreeSet, HashMap, HashSet, VecDeque},
    mem,
    time::{Duration, SystemTime},
};

use bbb_digest::{Digest, InstanceName};
use bbb_sync::Backoff;
use tokio::time::Instant;

use bbb_store::{EntryKind, QueueEntry, RetainedSpace};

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
    /// Entries given up since startup, because they were damaged or incomplete.
    pub dropped: u64,
}

/// All pending entries, by their numbers in the queue.
#[derive(Default)]
pub(super) struct Backlog {
    items: HashMap<u64, Item>,
    /// The latest entry for each blob and action.
    latest: HashMap<(InstanceName, EntryKind, Digest), u64>,
    ready: VecDeque<u64>,
    /// Failed entries, by the time of their next attempt.
    deferred: BTreeSet<(Instant, u64)>,
    /// Pairs of an entry and a result that waits for it.
    blocked: BTreeSet<(u64, u64)>,
    set_aside: HashSet<u64>,
    blobs: usize,
    bytes: u64,
    pub(super) written: u64,
    pub(super) dropped: u64,
}

struct Item {
    entry: QueueEntry,
    space: RetainedSpace,
    /// `None` for an entry from a previous run.
    added: Option<SystemTime>,
    parked: Option<Parked>,
    failures: u32,
    /// The value of `Backlog::written` when this entry last failed.
    written_at_last_failure: Option<u64>,
}

/// Where an entry was last put to wait. It may have left since.
#[derive(Clone, Copy)]
enum Parked {
    Until(Instant),
    ForBlob(u64),
}

impl Backlog {
    pub(super) fn waiting(&self) -> PendingWriteBacks {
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
        let number = self.latest.get(&(instance.clone(), kind, digest))?;
        self.items.get(number).map(|item| &item.entry)
    }

    /// Whether a later result of the same action is pending.
    pub(super) fn is_superseded(&self, entry: &QueueEntry) -> bool {
        self.find(&entry.instance, entry.kind, entry.digest) != Some(entry)
    }

    /// Whether an entry has waited over a restart, or for longer than [`STALE_AFTER`].
    pub(super) fn is_stale(&self, entry: &QueueEntry, now: SystemTime) -> bool {
        self.age(entry, now).is_none()
    }

    /// How long an entry has waited; `None` if it is stale.
    pub(super) fn age(&self, entry: &QueueEntry, now: SystemTime) -> Option<Duration> {
        let added = self.items.get(&entry.number)?.added?;
        Some(now.duration_since(added).unwrap_or_default()).filter(|age| *age <= STALE_AFTER)
    }

    /// Whether every entry is set aside or waits for one that is. True for an empty backlog.
    pub(super) fn is_stalled(&self) -> bool {
        self.set_aside.len() + self.blocked.len() == self.items.len()
    }

    /// Adds an entry. Returns `false` for a blob that is already pending.
    pub(super) fn insert(
        &mut self,
        entry: QueueEntry,
        space: RetainedSpace,
        added: Option<SystemTime>,
    ) -> bool {
        let number = entry.number;
        let key = (entry.instance.clone(), entry.kind, entry.digest);
        if entry.kind == EntryKind::Blob {
            if self.latest.contains_key(&key) {
                return false;
            }
            self.blobs += 1;
            self.bytes += entry.digest.size_bytes();
        }
        match self.latest.insert(key, number) {
            // The older result may be uploading, and must not land last. Otherwise the uploader discards it.
            Some(older) => {
                self.blocked.insert((older, number));
                self.unpark(older);
            }
            None => self.ready.push_back(number),
        }
        let item =
            Item { entry, space, added, parked: None, failures: 0, written_at_last_failure: None };
        self.items.insert(number, item);
        true
    }

    /// Takes the next entry. Hand it back with [`Self::remove`], [`Self::block`] or [`Self::fail`].
    pub(super) fn take(&mut self, now: Instant) -> Option<QueueEntry> {
        while self.next_retry().is_some_and(|due| due <= now) {
            self.ready.extend(self.deferred.pop_first().map(|(_, number)| number));
        }
        let number = self.ready.pop_front()?;
        Some(self.items[&number].entry.clone())
    }

    /// When the next deferred entry is due.
    pub(super) fn next_retry(&self) -> Option<Instant> {
        self.deferred.first().map(|(due, _)| *due)
    }

    /// Makes all deferred entries ready.
    pub(super) fn retry_all(&mut self) {
        self.ready.extend(mem::take(&mut self.deferred).into_iter().map(|(_, number)| number));
    }

    /// Makes a result wait until a blob has left the backlog.
    pub(super) fn block(&mut self, result: &QueueEntry, blob: u64) {
        self.set_aside.remove(&result.number);
        if self.items.contains_key(&blob) {
            self.park(result, Parked::ForBlob(blob));
        } else {
            self.ready.push_front(result.number);
        }
    }

    /// Schedules a retry. Returns the count of the entry's own failures, or `None` if this may be an outage.
    ///
    /// A failure is the entry's own if the caller knows that, if other uploads have succeeded since the entry's
    /// last failure, or if the entry is already set aside.
    pub(super) fn fail(&mut self, entry: &QueueEntry, is_own: bool, now: Instant) -> Option<u32> {
        let item = self.items.get_mut(&entry.number)?;
        let written_before = item.written_at_last_failure.replace(self.written);
        let others_succeed = written_before.is_some_and(|before| before < self.written);
        if !is_own && !others_succeed && item.failures < SET_ASIDE_AFTER {
            self.ready.push_back(entry.number);
            return None;
        }
        let delay = BACKOFF.delay(item.failures);
        item.failures += 1;
        let failures = item.failures;
        if failures >= SET_ASIDE_AFTER {
            self.set_aside.insert(entry.number);
        }
        self.park(entry, Parked::Until(now + delay));
        Some(failures)
    }

    /// The count of an entry's own failures.
    pub(super) fn failures(&self, entry: &QueueEntry) -> u32 {
        self.items.get(&entry.number).map_or(0, |item| item.failures)
    }

    /// Removes an entry, and makes the results that waited for it ready.
    pub(super) fn remove(&mut self, entry: &QueueEntry) -> RetainedSpace {
        if !self.is_superseded(entry) {
            self.latest.remove(&(entry.instance.clone(), entry.kind, entry.digest));
        }
        if entry.kind == EntryKind::Blob {
            self.blobs -= 1;
            self.bytes -= entry.digest.size_bytes();
        }
        self.set_aside.remove(&entry.number);
        let waiters = (entry.number, 0)..=(entry.number, u64::MAX);
        while let Some(&pair @ (_, result)) = self.blocked.range(waiters.clone()).next() {
            self.blocked.remove(&pair);
            self.ready.push_front(result);
        }
        self.items.remove(&entry.number)?.space
    }

    /// Makes an entry wait. A superseded result becomes ready instead, so that the uploader discards it.
    fn park(&mut self, entry: &QueueEntry, parked: Parked) {
        match parked {
            Parked::Until(due) => self.deferred.insert((due, entry.number)),
            Parked::ForBlob(blob) => self.blocked.insert((blob, entry.number)),
        };
        self.items.entry(entry.number).and_modify(|item| item.parked = Some(parked));
        if self.is_superseded(entry) {
            self.unpark(entry.number);
        }
    }

    /// Makes an entry ready if it is still waiting where it was parked.
    fn unpark(&mut self, number: u64) {
        let was_parked = match self.items[&number].parked {
            Some(Parked::Until(due)) => self.deferred.remove(&(due, number)),
            Some(Parked::ForBlob(blob)) => self.blocked.remove(&(blob, number)),
            None => false,
        };
        if was_parked {
            self.ready.push_back(number);
        }
    }
}

#[cfg(test)]
mod tests {
    use bbb_digest::Function;

    use super::*;

    fn add_result(backlog: &mut Backlog, number: u64) -> QueueEntry {
        let digest = Digest::of(Function::Sha256, b"action");
        let entry = QueueEntry {
            number,
            instance: InstanceName::default(),
            kind: EntryKind::Result,
            digest,
        };
        assert!(backlog.insert(entry.clone(), None, Some(SystemTime::UNIX_EPOCH)));
        entry
    }

    #[test]
    fn sets_aside_an_entry_that_fails_alone_but_not_in_an_outage() {
        for (others_written, set_aside) in [(0, 0), (1, 1)] {
            let mut backlog = Backlog::default();
            let mut now = Instant::now();
            add_result(&mut backlog, 0);
            for _ in 0..100 {
                let entry = backlog.take(now).unwrap();
                backlog.fail(&entry, /* is_own */ false, now);
                backlog.written += others_written;
                now += BACKOFF.max;
            }
            assert_eq!(backlog.waiting().set_aside, set_aside);
        }
    }

    #[test]
    fn newer_result_waits_for_the_running_upload_but_not_for_its_retry() {
        let mut backlog = Backlog::default();
        let now = Instant::now();
        add_result(&mut backlog, 0);
        let older = backlog.take(now).unwrap();
        let newer = add_result(&mut backlog, 1);
        assert_eq!(backlog.take(now), None);
        backlog.fail(&older, /* is_own */ true, now);
        assert_eq!(backlog.take(now).as_ref(), Some(&older));
        assert!(backlog.is_superseded(&older));
        backlog.remove(&older);
        assert_eq!(backlog.take(now), Some(newer));
    }

    #[test]
    fn result_becomes_stale_without_a_restart() {
        let mut backlog = Backlog::default();
        let entry = add_result(&mut backlog, 0);
        assert!(!backlog.is_stale(&entry, SystemTime::UNIX_EPOCH + STALE_AFTER / 2));
        assert!(backlog.is_stale(&entry, SystemTime::UNIX_EPOCH + STALE_AFTER * 2));
    }
}
