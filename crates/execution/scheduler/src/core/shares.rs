//! Fair sharing of slots between identities, each of which has a [`Share`] across all action
//! queues.
//!
//! Each queue orders the shares by their [`ShareUsage`]. A share with a slot limit has only that
//! many operations in queues and on workers. Its other operations are throttled: they are parked,
//! so that they neither block a queue nor make an autoscaler add workers.

use std::{collections::BTreeSet, sync::Arc};

use bbb_sync::OrBug as _;

use super::{
    Core, Now,
    fair_queue::{OperationSeq, ShareUsage, SortKey},
    operation::Phase,
};
use crate::Share;

#[derive(Debug, Default)]
pub(super) struct ShareState {
    unfinished: usize,
    /// How many of its tasks are on workers.
    running: u64,
    usage: ShareUsage,
    /// The operations that count against its limit.
    admitted: BTreeSet<OperationSeq>,
    /// The operations that wait for the limit. May contain stale entries.
    throttled: BTreeSet<SortKey>,
}

impl Core {
    /// Counts a new operation. A share that had none takes its turn after those that wait.
    pub(super) fn entered_share(&mut self, share: &Share) {
        let usage = ShareUsage { load: 0, served: self.last_served };
        let state = self.shares.entry(Arc::clone(&share.name));
        state.or_insert_with(|| ShareState { usage, ..ShareState::default() }).unfinished += 1;
    }

    /// Counts an operation as finished.
    pub(super) fn left_share(&mut self, share: &Share) {
        let Some(state) = self.shares.get_mut(&share.name).or_bug() else { return };
        state.unfinished -= 1;
        if state.unfinished == 0 {
            self.shares.remove(&share.name);
        }
    }

    pub(super) fn usage(&self, share: &Share) -> ShareUsage {
        self.shares.get(&share.name).map(|state| state.usage).unwrap_or_default()
    }

    /// Counts an operation that went to a worker, or with `has_started` false one that came back.
    pub(super) fn count_for_share(&mut self, seq: OperationSeq, has_started: bool) {
        let Some(operation) = self.operations.get(&seq).or_bug() else { return };
        let share = &operation.flow.share;
        let Some(state) = self.shares.get_mut(&share.name).or_bug() else { return };
        if has_started {
            state.running += 1;
            state.usage.served = self.last_served;
            // An operation that was adopted from a worker has not passed the queue.
            state.admitted.extend((share.max_slots > 0).then_some(seq));
        } else {
            state.running -= 1;
        }
        state.usage.load = (state.running << 20) / u64::from(share.weight.max(1));
        for queue in self.queues.values_mut().filter(|queue| queue.ready.len() > 0) {
            queue.ready.set_usage(&share.name, state.usage);
        }
    }

    /// Whether the limit of its share lets an operation into the queue. Otherwise records it as
    /// throttled.
    pub(super) fn admit_to_share(&mut self, seq: OperationSeq) -> bool {
        let Some(operation) = self.operations.get(&seq).or_bug() else { return false };
        let share = &operation.flow.share;
        let Some(state) = self.shares.get_mut(&share.name).filter(|_| share.max_slots > 0) else {
            return true;
        };
        if state.admitted.contains(&seq) || state.admitted.len() < share.max_slots as usize {
            state.admitted.insert(seq);
            return true;
        }
        state.throttled.insert(operation.sort_key(seq));
        false
    }

    /// Gives the place of an operation that has ended, or whose clients have left, to the throttled
    /// operations of its share.
    pub(super) fn admit_throttled(&mut self, now: Now, seq: OperationSeq, share: &Share) {
        if !self.shares.get_mut(&share.name).is_some_and(|state| state.admitted.remove(&seq)) {
            return;
        }
        while let Some(state) = self.shares.get_mut(&share.name)
            && let Some(next) = state.throttled.first().copied()
        {
            let waiting =
                self.operations.get(&next.seq).filter(|it| matches!(it.phase, Phase::Parked));
            // Each operation has the limit that was in force when it was submitted.
            if waiting.is_some_and(|it| state.admitted.len() >= it.flow.share.max_slots as usize) {
                return;
            }
            state.throttled.remove(&next);
            if waiting.is_some() {
                self.requeue(now, next.seq);
            }
        }
    }
}
