//! The operations that this node accepted or watches, as a state machine: it takes events and the
//! time, and returns effects. `accepting.rs` drives it.
//!
//! An accepted operation is resubmitted to each new scheduler until it ends or stays unwatched.
//! Messages are derived from an entry's state at send time, so they do not pile up. [`TableLimits`]
//! bounds the table's size.
//!
//! The table has no clock, channel or await, and does not know which node is the scheduler.
//!
//! This file takes the requests of clients and keeps the indexes. `stream` exchanges messages with
//! the scheduler, `lookup` finds operations that other nodes have accepted, and `expiry` removes
//! entries.

mod entry;
mod expiry;
mod limits;
mod lookup;
mod stream;

use std::{
    collections::{BTreeMap, BTreeSet, HashMap, VecDeque},
    sync::Arc,
    time::{Duration, SystemTime},
};

use bbb_scheduler::{
    Absence, ActionKey, OperationId, OperationState, QueuePosition, Stage, Submission,
};
use bbb_sync::OrBug as _;
use entry::{EntryState, TableEntry};
pub use limits::TableLimits;

/// An instruction to the driver. Effects must be applied in order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum TableEffect {
    /// Publish an operation's state to its watchers.
    Publish(Arc<OperationState>),
    /// The operation is not known any more, or was not found.
    Forget(OperationId),
    /// The lookup timed out, so it is unknown whether the operation exists.
    LookupTimedOut(OperationId),
    /// Ask the accepting node, because the scheduler does not know the operation and this node
    /// cannot resubmit it.
    LookUpAtPeer(OperationId),
}

/// A limit that was reached, and what it counts. The request had no effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct LimitReached(pub(super) usize, pub(super) &'static str);

/// An entry's sequence number, in order of insertion.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Seq(u64);

/// The number of operations in a node's table.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct OperationCounts {
    /// Unfinished operations.
    pub unfinished: usize,
    /// Retained finished operations.
    pub ended: usize,
}

/// All operations that this node knows.
#[derive(Debug, Default)]
pub(super) struct OperationTable {
    limits: TableLimits,
    entries: BTreeMap<Seq, TableEntry>,
    by_id: HashMap<OperationId, Seq>,
    /// Unfinished operations that identical submissions merge with.
    mergeable: HashMap<Arc<ActionKey>, Seq>,
    /// Retained finished operations, ordered by when this node learned of their end.
    ended: BTreeSet<(Duration, Seq)>,
    /// The total size of their results.
    ended_bytes: usize,
    /// How many entries are being looked up.
    lookups: usize,
    /// Each entry's next deadline, earliest first.
    timers: BTreeSet<(Duration, Seq)>,
    /// Entries that may have a message for the scheduler, without duplicates.
    outbox: VecDeque<Seq>,
    /// When the current stream to the scheduler was opened; `None` while there is none.
    connected_at: Option<Duration>,
    effects: Vec<TableEffect>,
    last_seq: u64,
}

impl OperationTable {
    pub(super) fn new(limits: TableLimits) -> Self {
        Self { limits, ..Self::default() }
    }

    /// Accepts an action under the new `id`, or merges it with an identical one accepted here.
    /// Returns the id to watch.
    pub(super) fn accept(
        &mut self,
        wall: SystemTime,
        id: OperationId,
        submission: Submission,
    ) -> Result<OperationId, LimitReached> {
        if submission.may_merge()
            && let Some(&seq) = self.mergeable.get(&submission.key)
            && let Some(entry) = self.entries.get_mut(&seq)
        {
            entry.merge(&submission);
            let id = entry.id;
            self.touch(seq);
            return Ok(id);
        }
        self.check_unfinished()?;
        let key = Arc::new(submission.key.clone());
        let state = OperationState {
            id,
            key: Arc::clone(&key),
            invocation: Arc::clone(&submission.invocation),
            description: Arc::clone(&submission.description),
            priority: submission.priority,
            queued_at: wall,
            drains: 0,
            discarded_executions: Vec::new(),
            estimate: None,
            stage: Stage::Queued(QueuePosition::default()),
        };
        let state = Arc::new(state);
        let is_mergeable = submission.may_merge();
        // A submission carries its small blobs. A long queue drops them to bound its memory.
        let blobs = submission.blobs.for_queue_length(self.unfinished());
        let resubmission = Some(Box::new(Submission { blobs, ..submission }));
        let seq = self.insert(id, EntryState::Open { state: Arc::clone(&state), resubmission });
        if is_mergeable {
            self.mergeable.insert(key, seq);
        }
        self.effects.push(TableEffect::Publish(state));
        Ok(id)
    }

    /// Records that the last local watcher has left. `absence` says whether its client may return.
    pub(super) fn unwatched(&mut self, now: Duration, id: OperationId, absence: Absence) {
        self.change(id, |entry| {
            entry.unwatched_at = Some(now);
            entry.absence = absence;
        });
    }

    /// Requests cancellation. Returns whether the operation is known.
    pub(super) fn cancel(&mut self, id: OperationId) -> bool {
        if let Some(&seq) = self.by_id.get(&id)
            && let Some(key) = self.entry(id).and_then(TableEntry::key)
        {
            // New submissions must not merge with a cancelled operation.
            self.stop_merging(&key, seq);
        }
        self.change(id, |entry| entry.is_cancelled = true)
    }

    /// Requests that the operation be forgotten once it has ended. Returns whether it is known.
    pub(super) fn forget(&mut self, id: OperationId) -> bool {
        self.change(id, |entry| entry.is_forgotten = true)
    }

    /// Takes the effects produced since the last call.
    pub(super) fn take_effects(&mut self) -> Vec<TableEffect> {
        std::mem::take(&mut self.effects)
    }

    pub(super) fn counts(&self) -> OperationCounts {
        OperationCounts { unfinished: self.unfinished(), ended: self.ended.len() }
    }

    fn check_unfinished(&self) -> Result<(), LimitReached> {
        let limit = self.limits.unfinished;
        if self.unfinished() < limit {
            Ok(())
        } else {
            Err(LimitReached(limit, "unfinished operations"))
        }
    }

    fn unfinished(&self) -> usize {
        self.entries.len() - self.ended.len() - self.lookups
    }

    fn entry(&self, id: OperationId) -> Option<&TableEntry> {
        self.entries.get(self.by_id.get(&id)?)
    }

    fn insert(&mut self, id: OperationId, entry_state: EntryState) -> Seq {
        self.last_seq += 1;
        let seq = Seq(self.last_seq);
        self.entries.insert(seq, TableEntry::new(id, entry_state));
        self.by_id.insert(id, seq);
        self.touch(seq);
        seq
    }

    /// Applies `change` to an entry. Returns whether the entry exists.
    fn change(&mut self, id: OperationId, change: impl FnOnce(&mut TableEntry)) -> bool {
        let Some(&seq) = self.by_id.get(&id) else { return false };
        let Some(entry) = self.entries.get_mut(&seq).or_bug() else { return false };
        change(entry);
        self.touch(seq);
        true
    }

    /// Updates the timer of a changed entry and queues the entry for sending.
    fn touch(&mut self, seq: Seq) {
        self.update_timer(seq);
        let Some(entry) = self.entries.get_mut(&seq).or_bug() else { return };
        if self.connected_at.is_some() && !entry.is_in_outbox && entry.retry_at.is_none() {
            entry.is_in_outbox = true;
            self.outbox.push_back(seq);
        }
    }

    fn remove(&mut self, seq: Seq) {
        let Some(entry) = self.entries.remove(&seq).or_bug() else { return };
        self.by_id.remove(&entry.id);
        if let Some(due) = entry.due {
            self.timers.remove(&(due, seq));
        }
        match &entry.entry_state {
            EntryState::LookingUp { .. } => self.lookups -= 1,
            EntryState::Open { state, .. } => self.stop_merging(&Arc::clone(&state.key), seq),
            EntryState::Ended { at, bytes, .. } => {
                self.ended.remove(&(*at, seq));
                self.ended_bytes -= bytes;
            }
        }
        self.effects.push(TableEffect::Forget(entry.id));
    }

    fn stop_merging(&mut self, key: &Arc<ActionKey>, seq: Seq) {
        if self.mergeable.get(key) == Some(&seq) {
            self.mergeable.remove(key);
        }
    }
}

#[cfg(test)]
mod tests;
