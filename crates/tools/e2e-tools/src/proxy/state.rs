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
    kind::Kind,
};

#[derive(Debug)]
pub(super) struct State(Mutex<Shared>);

#[derive(Debug)]
struct Shared {
    faults: Faults,
    since: Instant,
    rng: StdRng,
    counts: BTreeMap<&'static str, u64>,
}

impl Shared {
    /// The active faults, cleared first if they have expired.
    fn faults(&mut self) -> &Faults {
        if self.faults.lasting.is_some_and(|lasting| self.since.elapsed() >= lasting) {
            self.faults = Faults::default();
        }
        &self.faults
    }
}

impl State {
    pub(super) fn new(seed: u64) -> Self {
        Self(Mutex::new(Shared {
            faults: Faults::default(),
            since: Instant::now(),
            rng: StdRng::seed_from_u64(seed),
            counts: BTreeMap::new(),
        }))
    }

    fn shared(&self) -> MutexGuard<'_, Shared> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn faults(&self) -> Faults {
        self.shared().faults().clone()
    }

    pub(super) fn set_faults(&self, faults: Faults) {
        let mut shared = self.shared();
        shared.faults = faults;
        shared.since = Instant::now();
    }

    pub(super) fn outage(&self) -> bool {
        self.shared().faults().outage
    }

    /// Randomly decides what happens to a request.
    pub(super) fn fate(&self, kind: Kind) -> Treatment {
        let mut shared = self.shared();
        let roll = shared.rng.random_range(0.0..100.0);
        shared.faults().fate(kind, roll)
    }

    /// A random number in `0..end`. `end` must not be 0.
    pub(super) fn below(&self, end: u64) -> u64 {
        self.shared().rng.random_range(0..end)
    }

    pub(super) fn count(&self, name: &'static str, more: u64) {
        *self.shared().counts.entry(name).or_default() += more;
    }

    /// The counters as `name value` lines. Request counters appear even when 0.
    pub(super) fn counts(&self) -> String {
        let shared = self.shared();
        let mut all: BTreeMap<_, _> = Kind::ALL.into_iter().map(|kind| (kind.name(), 0)).collect();
        all.extend(shared.counts.iter().map(|(name, count)| (*name, *count)));
        let mut text = String::new();
        for (name, count) in all {
            // Writing to a string cannot fail.
            let _infallible = writeln!(text, "{name} {count}");
        }
        text
    }

    pub(super) fn reset_counts(&self) {
        self.shared().counts.clear();
    }
}
