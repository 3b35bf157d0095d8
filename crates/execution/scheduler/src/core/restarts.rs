//! Keeps operations queued while the only workers that suit them restart or reconnect.
//!
//! A worker that drains is usually about to be restarted, and one whose connection broke soon
//! attaches again. Refusing their operations as unsatisfiable would fail builds.
//!
//! A *pool* is the operations with the same platform and demand.

use std::{collections::VecDeque, time::Duration};

use super::{limits::LOST_POOL_GRACE, pool::PoolName, worker::Worker};
use crate::WorkerOffer;

/// How many detached workers are remembered.
const MAX_REMEMBERED: usize = 64;

/// The workers that detached most recently, each with the time until which it is expected back.
#[derive(Debug, Default)]
pub(super) struct Restarts(VecDeque<(Duration, WorkerOffer)>);

impl Restarts {
    pub(super) fn note_detached(&mut self, now: Duration, worker: &Worker) {
        if worker.offer.slots > 0 {
            self.0.push_front((now + LOST_POOL_GRACE, worker.offer.clone()));
            self.0.truncate(MAX_REMEMBERED);
        }
    }

    pub(super) fn note_attached(&mut self, name: &str) {
        self.0.retain(|(_, offer)| offer.name != name);
    }

    /// Until when a worker that suits the pool is expected back, if one is.
    pub(super) fn expected_until<'a>(
        &self,
        now: Duration,
        pool: &PoolName,
        mut attached: impl Iterator<Item = &'a Worker>,
    ) -> Option<Duration> {
        if attached.any(|worker| is_leaving(worker) && pool.suits(&worker.offer)) {
            return Some(now + LOST_POOL_GRACE);
        }
        let (until, _) = self.0.iter().find(|(_, offer)| pool.suits(offer))?;
        (*until > now).then_some(*until)
    }
}

/// A worker without slots counts as draining from the start, but is not leaving.
const fn is_leaving(worker: &Worker) -> bool {
    worker.draining && worker.offer.slots > 0
}
