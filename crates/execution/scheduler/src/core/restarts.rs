//! Keeps operations queued while the only workers that suit them restart or reconnect.
//!
//! A worker that drains is usually about to be restarted, and one whose connection broke soon
//! attaches again. Refusing their operations as unsatisfiable would fail builds.

use std::{collections::VecDeque, time::Duration};

use super::{action_queue::QueueKey, limits::LAST_WORKER_GRACE, worker::Worker};
use crate::WorkerOffer;

/// How many detached workers are remembered.
const MAX_REMEMBERED: usize = 64;

/// The workers that detached most recently, each with the time until which it is expected back.
#[derive(Debug, Default)]
pub(super) struct Restarts {
    detached: VecDeque<(Duration, WorkerOffer)>,
}

impl Restarts {
    pub(super) fn record_detached(&mut self, now: Duration, worker: &Worker) {
        if worker.offer.slots > 0 {
            self.detached.push_front((now + LAST_WORKER_GRACE, worker.offer.clone()));
            self.detached.truncate(MAX_REMEMBERED);
        }
    }

    pub(super) fn record_attached(&mut self, name: &str) {
        self.detached.retain(|(_, offer)| offer.name != name);
    }

    /// Until when a worker that suits the queue is expected back, if one is.
    pub(super) fn expected_until<'a>(
        &self,
        now: Duration,
        queue: &QueueKey,
        mut attached: impl Iterator<Item = &'a Worker>,
    ) -> Option<Duration> {
        if attached.any(|worker| is_leaving(worker) && queue.suits(&worker.offer)) {
            return Some(now + LAST_WORKER_GRACE);
        }
        let (until, _) = self.detached.iter().find(|(_, offer)| queue.suits(offer))?;
        (*until > now).then_some(*until)
    }
}

/// A worker without slots counts as draining from the start, but is not leaving.
const fn is_leaving(worker: &Worker) -> bool {
    worker.draining && worker.offer.slots > 0
}
