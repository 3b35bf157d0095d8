//! Tracks how much of a worker's [counted resources](bbb_platform::counted), such as GPUs, its
//! tasks have claimed.
//!
//! A claim counts for as long as its lease, also while the task has no slot. So no worker has a
//! task that waits for a GPU which another worker has free.

use std::collections::BTreeMap;

use bbb_platform::counted::{Amounts, Inventory};

use crate::{Lease, Platform};

#[derive(Debug, Default)]
pub(super) struct Claims {
    inventory: Inventory,
    /// The claims that are not empty.
    by_lease: BTreeMap<Lease, Amounts>,
    /// The claim of the operation for which the worker was last reserved.
    reserved: Amounts,
}

impl Claims {
    pub(super) fn new(offered: &Platform) -> Self {
        let inventory = Inventory::of(offered.iter());
        Self { inventory, by_lease: BTreeMap::new(), reserved: Amounts::new() }
    }

    /// Whether enough is free for a task with `requirement`. With `reserved_since`, the worker is
    /// reserved for a large operation, and the tasks from that lease on must also leave enough for
    /// it.
    pub(super) fn admits(&self, requirement: &Platform, reserved_since: Option<Lease>) -> bool {
        let claim = self.inventory.claim(requirement.iter());
        self.inventory.fits(&claim, self.by_lease.values())
            && reserved_since.is_none_or(|since| {
                let later = self.by_lease.range(since..).map(|(_, claim)| claim);
                self.inventory.fits(&claim, later.chain([&self.reserved]))
            })
    }

    pub(super) fn add(&mut self, lease: Lease, requirement: &Platform) {
        let claim = self.inventory.claim(requirement.iter());
        if !claim.is_empty() {
            self.by_lease.insert(lease, claim);
        }
    }

    pub(super) fn remove(&mut self, lease: Lease) {
        self.by_lease.remove(&lease);
    }

    pub(super) fn reserve(&mut self, requirement: &Platform) {
        self.reserved = self.inventory.claim(requirement.iter());
    }

    /// How many tasks with `requirement` fit at once. `None` if they claim nothing.
    pub(super) fn capacity_for(&self, requirement: &Platform) -> Option<u64> {
        self.inventory.capacity_for(&self.inventory.claim(requirement.iter()))
    }
}
