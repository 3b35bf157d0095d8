//! Indexes the prefetched tasks of one action queue: those that wait for a slot at their assigned
//! worker. `urgency.rs` uses the index to find the tasks to recall when more urgent work arrives.

use std::collections::{BTreeMap, HashMap};

use super::WorkerId;
use crate::Lease;

/// Leases that were granted ahead of a free slot, ordered by priority.
#[derive(Debug, Default)]
pub(crate) struct Prefetched {
    assigned_workers: BTreeMap<(i32, Lease), WorkerId>,
    priorities: HashMap<Lease, i32>,
}

impl Prefetched {
    pub(super) fn insert(&mut self, lease: Lease, priority: i32, assigned_worker: WorkerId) {
        self.assigned_workers.insert((priority, lease), assigned_worker);
        self.priorities.insert(lease, priority);
    }

    /// Returns the assigned worker, if the lease was in the index.
    pub(super) fn remove(&mut self, lease: Lease) -> Option<WorkerId> {
        let priority = self.priorities.remove(&lease)?;
        self.assigned_workers.remove(&(priority, lease))
    }

    pub(super) fn len(&self) -> usize {
        self.assigned_workers.len()
    }

    /// Each lease with its assigned worker, the most urgent first.
    pub(super) fn iter(&self) -> impl DoubleEndedIterator<Item = (Lease, WorkerId)> {
        self.assigned_workers.iter().map(|((_, lease), assigned_worker)| (*lease, *assigned_worker))
    }

    /// The most and the least urgent priority; nothing if the index is empty.
    pub(super) fn priority_bounds(&self) -> impl Iterator<Item = i32> {
        let ends =
            [self.assigned_workers.first_key_value(), self.assigned_workers.last_key_value()];
        ends.into_iter().flatten().map(|((priority, _), _)| *priority)
    }

    /// The assigned worker of each lease that is less urgent than `priority`.
    pub(super) fn workers_with_less_urgent(&self, priority: i32) -> impl Iterator<Item = WorkerId> {
        self.assigned_workers
            .range((priority + 1, Lease(0))..)
            .map(|(_, assigned_worker)| *assigned_worker)
    }
}
