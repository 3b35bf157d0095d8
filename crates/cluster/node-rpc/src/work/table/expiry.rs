//! The timers of a node's operation table: they retry submissions, time out lookups, and drop
//! finished or unwatched operations. Each entry has at most one timer.

use std::time::Duration;

use bbb_sync::OrBug as _;

use super::{OperationTable, Seq, TableEffect, entry::EntryState};

/// How long a finished operation is retained. Equal to the scheduler's retention.
const ENDED_RETENTION: Duration = Duration::from_secs(300);

/// How long an operation without local watchers is retained and resubmitted. Equal to the
/// scheduler's grace period for unwatched operations.
const UNWATCHED_RETENTION: Duration = Duration::from_secs(60);

/// Timeout for the lookup of an operation.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(10);

impl OperationTable {
    /// Handles all expired timers.
    pub(in crate::work) fn tick(&mut self, now: Duration) {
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
    pub(in crate::work) fn next_deadline(&self) -> Option<Duration> {
        self.timers.first().map(|&(due, _)| due)
    }

    pub(super) fn update_timer(&mut self, seq: Seq) {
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

    /// Evicts the oldest finished operations that exceed the limits.
    pub(super) fn evict_ended(&mut self) {
        while (self.ended.len() > self.limits.ended || self.ended_bytes > self.limits.ended_bytes)
            && let Some(&(_, seq)) = self.ended.first()
        {
            self.remove(seq);
        }
    }
}
