//! Divides the slots between identities. A *share* is the operations of one identity, in all pools.
//!
//! Each queue orders the shares by their [`Standing`]. A share with a limit has only that many operations in queues and
//! on workers. Its others are *held*: they are parked, so that they neither block a queue nor make an autoscaler add workers.

use std::{collections::BTreeSet, sync::Arc};

use bbb_sync::OrBug as _;

use super::{
    Core, Now,
    operation::Phase,
    queue::{Seq, Standing, Turn},
};
use crate::Share;

#[derive(Debug, Default)]
pub(super) struct ShareState {
    unfinished: usize,
    /// How many of its tasks are on workers.
    running: u64,
    standing: Standing,
    /// The operations that count against its limit.
    admitted: BTreeSet<Seq>,
    /// May also name operations that are no longer held.
    held: BTreeSet<Turn>,
}

impl Core {
    /// Counts a new operation. A share that had none takes its turn after those that wait.
    pub(super) fn entered_share(&mut self, share: &Share) {
        let standing = Standing { load: 0, served: self.last_served };
        let state = self.shares.entry(Arc::clone(&share.name));
        state.or_insert_with(|| ShareState { standing, ..ShareState::default() }).unfinished += 1;
    }

    /// Counts an operation as finished.
    pub(super) fn left_share(&mut self, share: &Share) {
        let Some(state) = self.shares.get_mut(&share.name).or_bug() else { return };
        state.unfinished -= 1;
        if state.unfinished == 0 {
            self.shares.remove(&share.name);
        }
    }

    pub(super) fn standing(&self, share: &Share) -> Standing {
        self.shares.get(&share.name).map(|state| state.standing).unwrap_or_default()
    }

    /// Counts an operation that went to a worker, or with `has_started` false one that came back.
    pub(super) fn count_for_share(&mut self, seq: Seq, has_started: bool) {
        let Some(operation) = self.operations.get(&seq).or_bug() else { return };
        let share = &operation.flow.share;
        let Some(state) = self.shares.get_mut(&share.name).or_bug() else { return };
        if has_started {
            state.running += 1;
            state.standing.served = self.last_served;
            // An operation that was adopted from a worker has not passed the queue.
            state.admitted.extend((share.max_slots > 0).then_some(seq));
        } else {
            state.running -= 1;
        }
        state.standing.load = (state.running << 20) / u64::from(share.weight.max(1));
        for pool in self.pools.values_mut().filter(|pool| pool.queue.len() > 0) {
            pool.queue.set_standing(&share.name, state.standing);
        }
    }

    /// Whether the limit of its share lets an operation into the queue. Otherwise notes it as held.
    pub(super) fn admit_to_share(&mut self, seq: Seq) -> bool {
        let Some(operation) = self.operations.get(&seq).or_bug() else { return false };
        let share = &operation.flow.share;
        let Some(state) = self.shares.get_mut(&share.name).filter(|_| share.max_slots > 0) else {
            return true;
        };
        if state.admitted.contains(&seq) || state.admitted.len() < share.max_slots as usize {
            state.admitted.insert(seq);
            return true;
        }
        state.held.insert(operation.turn(seq));
        false
    }

    /// Gives the place of an operation that has ended, or whose clients have left, to the held ones of its share.
    pub(super) fn pass_on_place(&mut self, now: Now, seq: Seq, share: &Share) {
        if !self.shares.get_mut(&share.name).is_some_and(|state| state.admitted.remove(&seq)) {
            return;
        }
        while let Some(state) = self.shares.get_mut(&share.name)
            && let Some(next) = state.held.first().copied()
        {
            let waiting =
                self.operations.get(&next.seq).filter(|it| matches!(it.phase, Phase::Parked));
            // Each has the limit that was in force when it was submitted.
            if waiting.is_some_and(|it| state.admitted.len() >= it.flow.share.max_slots as usize) {
                return;
            }
            state.held.remove(&next);
            if waiting.is_some() {
                self.requeue(now, next.seq);
            }
        }
    }
}
