//! How a node's operation table talks to the scheduler: it picks the next message to send, applies
//! state updates and refusals, and sends everything again after a reconnect or failover.

use std::{sync::Arc, time::Duration};

use bbb_scheduler::{OperationId, OperationState};
use bbb_sync::{Backoff, OrBug as _};

use super::{
    OperationTable, Seq, TableEffect,
    entry::{EntryState, TableEntry},
};
use crate::work::{FromScheduler, ToScheduler};

/// Backoff after the scheduler refuses an operation.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(500), Duration::from_secs(10));

impl OperationTable {
    /// Handles a new stream to a scheduler by queueing all entries for sending.
    pub(in crate::work) fn connected(&mut self, now: Duration) {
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
    pub(in crate::work) fn disconnected(&mut self) {
        self.connected_at = None;
        for seq in std::mem::take(&mut self.outbox) {
            if let Some(entry) = self.entries.get_mut(&seq) {
                entry.is_in_outbox = false;
            }
        }
    }

    /// Whether a call would fail at the next scheduler unless the current one says that it has
    /// resigned.
    pub(in crate::work) fn has_unstarted_calls(&self) -> bool {
        self.entries.values().any(TableEntry::is_unstarted_call)
    }

    /// Whether [`Self::next_message`] may return a message.
    pub(in crate::work) fn has_pending_messages(&self) -> bool {
        !self.outbox.is_empty()
    }

    /// The next message for the scheduler. `is_member` says whether a worker's node is in the
    /// cluster.
    pub(in crate::work) fn next_message(
        &mut self,
        is_member: impl Fn(&str) -> bool,
    ) -> Option<ToScheduler> {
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
    pub(in crate::work) fn on_message(&mut self, now: Duration, message: FromScheduler) {
        match message {
            FromScheduler::Alive => {}
            FromScheduler::State(id, state) => self.update_state(now, id, &state),
            FromScheduler::Unknown(id) => self.on_unknown_operation(now, id),
            FromScheduler::Refused(id, why) => {
                tracing::debug!(%id, why, "Scheduler refused an operation; retrying with backoff");
                self.change(id, TableEntry::given_back);
                self.retry_later(now, id);
            }
            FromScheduler::Resigned => self.entries.values_mut().for_each(TableEntry::given_back),
        }
    }

    /// Records and publishes a state update.
    pub(super) fn update_state(
        &mut self,
        now: Duration,
        id: OperationId,
        state: &Arc<OperationState>,
    ) {
        let Some(&seq) = self.by_id.get(&id) else { return };
        let Some(entry) = self.entries.get_mut(&seq).or_bug() else { return };
        if entry.is_ended() {
            return;
        }
        // The scheduler merges equal actions into one operation, whose state has only one of their
        // ids.
        let renamed = || Arc::new(OperationState { id, ..OperationState::clone(state) });
        let state = if state.id == id { Arc::clone(state) } else { renamed() };
        if matches!(entry.entry_state, EntryState::LookingUp { .. }) {
            self.lookups -= 1;
        }
        let ended_with = entry.record_state(now, Arc::clone(&state));
        if let Some(result_bytes) = ended_with {
            self.ended.insert((now, seq));
            self.ended_bytes += result_bytes;
            self.stop_merging(&state.key, seq);
        }
        self.effects.push(TableEffect::Publish(state));
        self.update_timer(seq);
        if self.entries.get(&seq).is_some_and(TableEntry::is_removable) {
            self.remove(seq);
        }
        self.evict_ended();
    }

    /// The scheduler does not know an operation.
    fn on_unknown_operation(&mut self, now: Duration, id: OperationId) {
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
        self.update_timer(seq);
    }
}
