//! The time at which this node last shared a scheduler with another one.

use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

use bbb_sync::lock;
use tokio::time::Instant;

/// A follower records each message of the leader, and the leader each message of a follower. So a
/// node that only takes itself for the leader has no contact. Clones share their state.
#[derive(Clone, Debug)]
pub(crate) struct SchedulerContact(Arc<Mutex<Instant>>);

impl SchedulerContact {
    pub(super) fn new() -> Self {
        Self(Arc::new(Mutex::new(Instant::now())))
    }

    pub(crate) fn record(&self) {
        *lock(&self.0) = Instant::now();
    }

    pub(crate) fn silence(&self) -> Duration {
        lock(&self.0).elapsed()
    }
}
