//! What the last recorded use of an entry allows. Pure.
//!
//! With E for `--expire_after`, a blob dies 3E/2 after its last recorded use, and a record after E, as in format 1. To
//! *promise* a blob is to report it as present; it must then stay readable for E/2.
//!
//! A blob younger than 3E/4 outlives that promise even if this use is never recorded, so the record can wait for a batch.
//! For an older blob the use must be in the bucket before the answer. The remaining E/4 is for the error of clocks.
//!
//! A limit by size works the same way. The manifest names a time of last use and a later time at which older entries
//! die. Until then their uses are recorded at once, and by then every promise from before that manifest has run out.

use std::time::Duration;

use super::{entry::Entry, manifest::Manifest};
use crate::lifetime::{Policy, Stage};

/// A use is recorded only if the last one is older than this, or than E/4.
const PRECISION: Duration = Duration::from_secs(3600);

/// The longest promise in a bucket with a size limit. Bazel's `--experimental_remote_cache_ttl` has this default.
pub const PROMISE_WITH_LIMIT: Duration = Duration::from_secs(3 * 3600);

/// How old a node's view of the index may be when it promises a blob.
pub(super) const VIEW_TTL: Duration = Duration::from_secs(5 * 60);

/// The time from an eviction to the deletion. It outlasts the write of a use that began just before.
const EVICTION_MARGIN_S: u32 = 5 * 60;

/// What a use of an entry has to do.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Age {
    /// Nothing.
    Fresh,
    /// Record the use with the next batch.
    Due,
    /// Record the use before a promise.
    Urgent,
    /// The entry counts as missing.
    Dead,
    /// The entry counts as missing, and a sweep drops it.
    Deletable,
}

/// The rules of expiry at one moment.
#[derive(Clone, Copy, Debug)]
pub(super) struct Ages {
    /// Unix seconds by the server's clock.
    pub(super) now: u32,
    policy: Policy,
    evicted_before: u32,
    evicted_at: u32,
}

impl Ages {
    pub(super) const fn new(now: u32, policy: Policy, manifest: &Manifest) -> Self {
        Self {
            now,
            policy,
            evicted_before: manifest.evicted_before,
            evicted_at: manifest.evicted_at,
        }
    }

    pub(super) fn of(&self, entry: &Entry) -> Age {
        self.by_expiry(entry).max(self.by_size(entry))
    }

    /// Whether an earlier eviction by size still has entries that cannot be dropped.
    pub(super) const fn is_evicting(&self) -> bool {
        self.now < self.evicted_at.saturating_add(EVICTION_MARGIN_S)
    }

    /// When entries die whose eviction is published now.
    pub(super) fn next_eviction(&self) -> u32 {
        let promise = (self.policy.longest() / 2).min(PROMISE_WITH_LIMIT);
        // One `VIEW_TTL` for nodes to learn of it, and one for publishing it.
        self.now + (promise + 2 * VIEW_TTL).as_secs() as u32
    }

    fn by_expiry(&self, entry: &Entry) -> Age {
        let age = Duration::from_secs(self.now.saturating_sub(entry.used).into());
        let expire_after = self.policy.own();
        match self.policy.stage(entry.kind, age) {
            Stage::Deletable => Age::Deletable,
            Stage::Dead => Age::Dead,
            _ if age < (expire_after / 4).min(PRECISION) => Age::Fresh,
            _ if age < expire_after * 3 / 4 => Age::Due,
            _ => Age::Urgent,
        }
    }

    const fn by_size(&self, entry: &Entry) -> Age {
        if entry.used >= self.evicted_before {
            Age::Fresh
        } else if self.now < self.evicted_at {
            Age::Urgent
        } else if self.is_evicting() {
            Age::Dead
        } else {
            Age::Deletable
        }
    }
}
