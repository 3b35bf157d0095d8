//! An index of the operations of one pool that wait for a slot at a worker.
//!
//! A *pool* is the operations with the same platform and demand. The *holder* of a lease is the worker that has it.

use std::collections::{BTreeMap, HashMap};

use super::WorkerId;
use crate::Lease;

/// Leases that were granted ahead of a free slot, ordered by priority.
#[derive(Debug, Default)]
pub(crate) struct Prefetched {
    holders: BTreeMap<(i32, Lease), WorkerId>,
    priorities: HashMap<Lease, i32>,
}

impl Prefetched {
    pub(super) fn insert(&mut self, lease: Lease, priority: i32, holder: WorkerId) {
        self.holders.insert((priority, lease), holder);
        self.priorities.insert(lease, priority);
    }

    /// Returns the holder, if the lease was in the index.
    pub(super) fn remove(&mut self, lease: Lease) -> Option<WorkerId> {
        let priority = self.priorities.remove(&lease)?;
        self.holders.remove(&(priority, lease))
    }

    pub(super) fn len(&self) -> usize {
        self.holders.len()
    }

    /// Each lease with its holder, the most urgent first.
    pub(super) fn iter(&self) -> impl DoubleEndedIterator<Item = (Lease, WorkerId)> {
        self.holders.iter().map(|((_, lease), holder)| (*lease, *holder))
    }

    /// The most and the least urgent priority; nothing if the index is empty.
    pub(super) fn priority_bounds(&self) -> impl Iterator<Item = i32> {
        let ends = [self.holders.first_key_value(), self.holders.last_key_value()];
        ends.into_iter().flatten().map(|((priority, _), _)| *priority)
    }

    /// The holder of each lease that is less urgent than `priority`.
    pub(super) fn holders_below(&self, priority: i32) -> impl Iterator<Item = WorkerId> {
        self.holders.range((priority + 1, Lease(0))..).map(|(_, holder)| *holder)
    }
}
