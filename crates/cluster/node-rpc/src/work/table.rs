//! The operations that this node accepted or watches, as a state machine: it takes events and the
//! time, and returns effects. `accepting.rs` drives it.
//!
//! An accepted operation is resubmitted to each new scheduler until it ends or stays unwatched.
//! Messages are derived from an entry's state at send time, so they do not pile up. [`TableLimits`]
//! bounds the table's size.
//!
//! The table has no clock, channel or await, and does not know which node is the scheduler.
//!
//! A *lookup* finds an operation that is not in the table: at the scheduler, or else at the node that accepted it.

mod entry;
mod limits;

use std::{
    collections::{BTreeMap, BTreeSet, HashMap, VecDeque},
    sync::Arc,
    time::{Duration, SystemTime},
};

use bbb_scheduler::{
    Absence, ActionKey, OperationId, OperationState, QueuePosition, Stage, Submission,
};
use bbb_sync::{Backoff, OrBug as _};
use entry::{EntryState, TableEntry};
pub use limits::TableLimits;

use super::{FoundOperation, FromScheduler, ToScheduler};

/// How long a finished operation is retained. Equal to the scheduler's retention.
const ENDED_RETENTION: Duration = Duration::from_secs(300);

/// How long an operation without local watchers is retained and resubmitted. Equal to the
/// scheduler's grace period for unwatched operations.
const UNWATCHED_RETENTION: Duration = Duration::from_secs(60);

/// Backoff after the scheduler refuses an operation.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(500), Duration::from_secs(10));

/// How long a new scheduler may take to learn of all operations. Failed lookups are retried until
/// then.
pub(super) const RECOVERY_TIME: Duration = Duration::from_secs(5);

/// Replaces [`RECOVERY_TIME`] if the accepting node is gone or has lost the operation. Only a
/// worker can report it then, and workers reattach at once.
const WORKER_RECOVERY_TIME: Duration = Duration::from_secs(1);

/// The interval between lookups while a new scheduler settles.
const LOOKUP_RETRY_INTERVAL: Duration = Duration::from_millis(250);

/// Timeout for the lookup of an operation.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(10);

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
#[derive(Debug)]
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
        Self {
            limits,
            entries: BTreeMap::new(),
            by_id: HashMap::new(),
            mergeable: HashMap::new(),
            ended: BTreeSet::new(),
            ended_bytes: 0,
            lookups: 0,
            timers: BTreeSet::new(),
            outbox: VecDeque::new(),
            connected_at: None,
            effects: Vec::new(),
            last_seq: 0,
        }
    }

    /// Accepts an action under the new `id`, or merges it with an identical one accepted here.
    /// Returns the id to watch.
    pub(super) fn accept(
        &mut self,
        wall: SystemTime,
        id: OperationId,
        submission: Submission,
    ) -> Result<OperationId, LimitReached> {
        if submission.mergeable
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
            discarded_runs: Vec::new(),
            estimate: None,
            stage: Stage::Queued(QueuePosition::default()),
        };
        let state = Arc::new(state);
        let is_mergeable = submission.mergeable;
        // A submission carries its small blobs. A long queue drops them to bound its memory.
        let blobs = submission.blobs.for_queue_length(self.unfinished());
        let stored = Some(Box::new(Submission { blobs, ..submission }));
        let seq = self.insert(id, EntryState::Open { state: Arc::clone(&state), stored });
        if is_mergeable {
            self.mergeable.insert(key, seq);
        }
        self.effects.push(TableEffect::Publish(state));
        Ok(id)
    }

    /// Marks an operation as watched. An unknown one is looked up, and later published or
    /// forgotten.
    pub(super) fn start_lookup(
        &mut self,
        now: Duration,
        id: OperationId,
    ) -> Result<(), LimitReached> {
        if let Some(&seq) = self.by_id.get(&id)
            && let Some(entry) = self.entries.get_mut(&seq)
        {
            entry.unwatched_at = None;
            self.touch(seq);
            return Ok(());
        }
        if self.lookups >= self.limits.lookups {
            return Err(LimitReached(self.limits.lookups, "concurrent operation lookups"));
        }
        self.check_unfinished()?;
        self.lookups += 1;
        self.insert(id, EntryState::LookingUp { since: now });
        Ok(())
    }

    /// Answers another node's lookup, if the operation has ended or its submission is stored here.
    pub(super) fn found(&self, id: OperationId) -> Option<FoundOperation> {
        let entry = self.entry(id)?;
        match &entry.entry_state {
            EntryState::Open { state, stored: Some(stored) } => {
                Some(FoundOperation { state: Arc::clone(state), submission: Some(stored.clone()) })
            }
            EntryState::Ended { state, .. } => {
                Some(FoundOperation { state: Arc::clone(state), submission: None })
            }
            _ => None,
        }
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
            self.unmerge(&key, seq);
        }
        self.change(id, |entry| entry.is_cancelled = true)
    }

    /// Requests that the operation be forgotten once it has ended. Returns whether it is known.
    pub(super) fn forget(&mut self, id: OperationId) -> bool {
        self.change(id, |entry| entry.is_forgotten = true)
    }

    /// Handles a new stream to a scheduler by queueing all entries for sending.
    pub(super) fn connected(&mut self, now: Duration) {
        self.disconnected();
        self.connected_at = Some(now);
        let all: Vec<Seq> = self.entries.keys().copied().collect();
        for seq in all {
            if let Some(entry) = self.entries.get_mut(&seq) {
                entry.reset_sent();
            }
            self.touch(seq);
        }
    }

    /// The stream has broken.
    pub(super) fn disconnected(&mut self) {
        self.connected_at = None;
        for seq in std::mem::take(&mut self.outbox) {
            if let Some(entry) = self.entries.get_mut(&seq) {
                entry.is_in_outbox = false;
            }
        }
    }

    /// Whether [`Self::next_message`] may return a message.
    pub(super) fn has_pending_messages(&self) -> bool {
        !self.outbox.is_empty()
    }

    /// The next message for the scheduler. `is_member` says whether a worker's node is in the
    /// cluster.
    pub(super) fn next_message(&mut self, is_member: impl Fn(&str) -> bool) -> Option<ToScheduler> {
        while let Some(&seq) = self.outbox.front() {
            // An entry stays at the front until it has no further message.
            let message =
                self.entries.get_mut(&seq).and_then(|entry| entry.take_message(&is_member));
            if message.is_some() {
                return message;
            }
            self.outbox.pop_front();
            if let Some(entry) = self.entries.get_mut(&seq) {
                entry.is_in_outbox = false;
                if entry.is_removable() {
                    self.remove(seq);
                }
            }
        }
        None
    }

    /// Handles a message from the scheduler.
    pub(super) fn on_message(&mut self, now: Duration, message: FromScheduler) {
        match message {
            FromScheduler::Alive => {}
            FromScheduler::State(id, state) => self.update_state(now, id, &state),
            FromScheduler::Unknown(id) => self.unknown(now, id),
            FromScheduler::Refused(id, why) => {
                tracing::debug!(%id, why, "Scheduler refused an operation; retrying with backoff");
                self.retry_later(now, id);
            }
        }
    }

    /// Handles the accepting node's response to a lookup. `found` is `None` if that node does not
    /// know the operation or is unreachable. `may_resubmit` says whether it may still submit the
    /// operation itself.
    pub(super) fn on_peer_lookup(
        &mut self,
        now: Duration,
        id: OperationId,
        found: Option<FoundOperation>,
        may_resubmit: bool,
    ) {
        let recovery_time = if may_resubmit { RECOVERY_TIME } else { WORKER_RECOVERY_TIME };
        let Some(&seq) = self.by_id.get(&id) else { return };
        let Some(entry) = self.entries.get_mut(&seq).or_bug() else { return };
        if entry.is_ended() {
            return;
        }
        let found =
            found.filter(|found| found.state.stage.is_completed() || found.submission.is_some());
        match found {
            Some(FoundOperation { state, submission }) => {
                self.update_state(now, id, &state);
                // The submission lets this node resubmit the operation. As in `accept`, the number
                // of other operations decides whether its blobs are kept.
                let others = self.unfinished().saturating_sub(1);
                if let Some(entry) = self.entries.get_mut(&seq) {
                    entry.adopt(submission, others);
                    self.touch(seq);
                }
            }
            // A new scheduler may still learn of the operation from another node or a worker.
            None if self.connected_at.is_none_or(|at| now < at + recovery_time) => {
                entry.reset_sent();
                entry.retry_at = Some(now + LOOKUP_RETRY_INTERVAL);
                self.set_due(seq);
            }
            None => self.remove(seq),
        }
    }

    /// Handles all expired timers.
    pub(super) fn tick(&mut self, now: Duration) {
        while let Some(&(due, seq)) = self.timers.first()
            && due <= now
        {
            let Some(entry) = self.entries.get_mut(&seq).or_bug() else {
                self.timers.pop_first();
                continue;
            };
            if entry.retry_at.is_some_and(|at| at <= now) {
                entry.retry_at = None;
                self.touch(seq);
            } else {
                if matches!(entry.entry_state, EntryState::LookingUp { .. }) {
                    self.effects.push(TableEffect::LookupTimedOut(entry.id));
                }
                self.remove(seq);
            }
        }
    }

    /// When [`Self::tick`] has something to do.
    pub(super) fn next_deadline(&self) -> Option<Duration> {
        self.timers.first().map(|&(due, _)| due)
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
        self.set_due(seq);
        let Some(entry) = self.entries.get_mut(&seq).or_bug() else { return };
        if self.connected_at.is_some() && !entry.is_in_outbox && entry.retry_at.is_none() {
            entry.is_in_outbox = true;
            self.outbox.push_back(seq);
        }
    }

    fn set_due(&mut self, seq: Seq) {
        let Some(entry) = self.entries.get_mut(&seq).or_bug() else { return };
        let due = match entry.entry_state {
            EntryState::Ended { at, .. } => Some(at + ENDED_RETENTION),
            EntryState::LookingUp { since } => {
                let timeout_at = since + LOOKUP_TIMEOUT;
                Some(entry.retry_at.map_or(timeout_at, |at| at.min(timeout_at)))
            }
            EntryState::Open { .. } => {
                let expires = entry.unwatched_at.map(|at| at + UNWATCHED_RETENTION);
                entry.retry_at.into_iter().chain(expires).min()
            }
        };
        let before = std::mem::replace(&mut entry.due, due);
        if before != due {
            before.map(|before| self.timers.remove(&(before, seq)));
            due.map(|due| self.timers.insert((due, seq)));
        }
    }

    /// Records and publishes a state update.
    fn update_state(&mut self, now: Duration, id: OperationId, state: &Arc<OperationState>) {
        let Some(&seq) = self.by_id.get(&id) else { return };
        let Some(entry) = self.entries.get_mut(&seq).or_bug() else { return };
        if entry.is_ended() {
            return;
        }
        // The scheduler merges equal actions into one operation, whose state has only one of their ids.
        let renamed = || Arc::new(OperationState { id, ..OperationState::clone(state) });
        let state = if state.id == id { Arc::clone(state) } else { renamed() };
        if matches!(entry.entry_state, EntryState::LookingUp { .. }) {
            self.lookups -= 1;
        }
        let ended_with = entry.record_state(now, Arc::clone(&state));
        if let Some(result_bytes) = ended_with {
            self.ended.insert((now, seq));
            self.ended_bytes += result_bytes;
            self.unmerge(&state.key, seq);
        }
        self.effects.push(TableEffect::Publish(state));
        self.set_due(seq);
        if self.entries.get(&seq).is_some_and(TableEntry::is_removable) {
            self.remove(seq);
        }
        self.evict_ended();
    }

    /// The scheduler does not know an operation.
    fn unknown(&mut self, now: Duration, id: OperationId) {
        match self.entry(id) {
            Some(entry) if entry.is_ended() => {}
            Some(entry) if entry.can_resubmit() => self.retry_later(now, id),
            Some(_) => self.effects.push(TableEffect::LookUpAtPeer(id)),
            None => {}
        }
    }

    /// Schedules a resubmission with exponential backoff.
    fn retry_later(&mut self, now: Duration, id: OperationId) {
        let Some(&seq) = self.by_id.get(&id) else { return };
        let Some(entry) = self.entries.get_mut(&seq).or_bug() else { return };
        entry.reset_sent();
        entry.retry_at = Some(now + BACKOFF.delay(entry.retries));
        entry.retries += 1;
        self.set_due(seq);
    }

    /// Evicts the oldest finished operations that exceed the limits.
    fn evict_ended(&mut self) {
        while (self.ended.len() > self.limits.ended || self.ended_bytes > self.limits.ended_bytes)
            && let Some(&(_, seq)) = self.ended.first()
        {
            self.remove(seq);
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
            EntryState::Open { state, .. } => self.unmerge(&Arc::clone(&state.key), seq),
            EntryState::Ended { at, bytes, .. } => {
                self.ended.remove(&(*at, seq));
                self.ended_bytes -= bytes;
            }
        }
        self.effects.push(TableEffect::Forget(entry.id));
    }

    fn unmerge(&mut self, key: &Arc<ActionKey>, seq: Seq) {
        if self.mergeable.get(key) == Some(&seq) {
            self.mergeable.remove(key);
        }
    }
}

#[cfg(test)]
mod tests;
