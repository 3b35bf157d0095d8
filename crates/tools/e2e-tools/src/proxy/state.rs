//! State shared by the proxy's connections: active faults, random generator and counters.

use std::{
    collections::BTreeMap,
    fmt::Write as _,
    sync::{Mutex, MutexGuard, PoisonError},
};

use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};
use tokio::time::Instant;

use super::{
    faults::{Faults, Treatment},
    operation::S3Operation,
};

#[derive(Debug)]
pub(super) struct ProxyState(Mutex<FaultsAndCounts>);

#[derive(Debug)]
struct FaultsAndCounts {
    faults: Faults,
    /// When `faults` was set.
    since: Instant,
    rng: StdRng,
    counts: BTreeMap<&'static str, u64>,
}

impl FaultsAndCounts {
    /// The active faults, cleared first if they have expired.
    fn faults(&mut self) -> &Faults {
        if self.faults.duration.is_some_and(|duration| self.since.elapsed() >= duration) {
            self.faults = Faults::default();
        }
        &self.faults
    }
}

impl ProxyState {
    pub(super) fn new(seed: u64) -> Self {
        Self(Mutex::new(FaultsAndCounts {
            faults: Faults::default(),
            since: Instant::now(),
            rng: StdRng::seed_from_u64(seed),
            counts: BTreeMap::new(),
        }))
    }

    fn locked(&self) -> MutexGuard<'_, FaultsAndCounts> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn faults(&self) -> Faults {
        self.locked().faults().clone()
    }

    pub(super) fn set_faults(&self, faults: Faults) {
        let mut locked = self.locked();
        locked.faults = faults;
        locked.since = Instant::now();
    }

    pub(super) fn outage(&self) -> bool {
        self.locked().faults().outage
    }

    /// Randomly decides what happens to a request.
    pub(super) fn treatment(&self, kind: S3Operation) -> Treatment {
        let mut locked = self.locked();
        let roll = locked.rng.random_range(0.0..100.0);
        locked.faults().treatment(kind, roll)
    }

    /// A random number in `0..end`. `end` must not be 0.
    pub(super) fn random_below(&self, end: u64) -> u64 {
        self.locked().rng.random_range(0..end)
    }

    pub(super) fn count(&self, name: &'static str, more: u64) {
        *self.locked().counts.entry(name).or_default() += more;
    }

    /// The counters as `name value` lines. Request counters appear even when 0.
    pub(super) fn counts(&self) -> String {
        let locked = self.locked();
        let mut all: BTreeMap<_, _> =
            S3Operation::ALL.into_iter().map(|kind| (kind.name(), 0)).collect();
        all.extend(locked.counts.iter().map(|(name, count)| (*name, *count)));
        let mut text = String::new();
        for (name, count) in all {
            // Writing to a string cannot fail.
            let _infallible = writeln!(text, "{name} {count}");
        }
        text
    }

    pub(super) fn reset_counts(&self) {
        self.locked().counts.clear();
    }
}
