//! A circuit breaker, so that calls do not keep waiting for an unresponsive server.
//!
//! A failure opens the circuit and the server is skipped for a while. Then one trial call is
//! allowed. Success closes the circuit; failure reopens it for longer.

use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

use tokio::time::Instant;

use crate::{Backoff, lock};

/// How long the circuit stays open after a failure. Consecutive failures lengthen the time.
const OPEN_DURATION: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(10));

/// The breaker of one server.
#[derive(Debug, Default)]
pub struct Breaker(Mutex<BreakerState>);

#[derive(Debug, Default)]
struct BreakerState {
    /// Incremented whenever the circuit opens or closes. Results of calls from earlier epochs are
    /// ignored.
    epoch: u64,
    /// `None` while the circuit is closed. Once this time has passed, a trial is allowed.
    open_until: Option<Instant>,
    failures: u32,
    /// Whether a trial call is in flight.
    trial_in_flight: bool,
}

/// Permission for one call. Dropping it without reporting a result counts as neither success nor
/// failure.
#[derive(Debug)]
pub struct Permit {
    breaker: Arc<Breaker>,
    epoch: u64,
    is_trial: bool,
}

impl Breaker {
    /// Returns a permit, or `None` while the circuit is open or a trial is in flight.
    pub fn enter(self: &Arc<Self>, now: Instant) -> Option<Permit> {
        let mut state = lock(&self.0);
        let is_trial = match state.open_until {
            None => false,
            Some(until) if now < until || state.trial_in_flight => return None,
            Some(_) => true,
        };
        state.trial_in_flight = is_trial;
        Some(Permit { breaker: Arc::clone(self), epoch: state.epoch, is_trial })
    }

    /// Returns a permit for a long-running call. It never becomes the trial, which would block
    /// other calls until it ends. `None` while the circuit is open and no trial is due.
    pub fn enter_long_running(self: &Arc<Self>, now: Instant) -> Option<Permit> {
        let state = lock(&self.0);
        let allows_calls = state.open_until.is_none_or(|until| now >= until);
        let epoch = state.epoch;
        allows_calls.then(|| Permit { breaker: Arc::clone(self), epoch, is_trial: false })
    }

    /// Returns a permit even if the circuit is open.
    pub fn enter_anyway(self: &Arc<Self>) -> Permit {
        Permit { breaker: Arc::clone(self), epoch: lock(&self.0).epoch, is_trial: false }
    }
}

impl Permit {
    /// Records a response, which may be an error status.
    pub fn answered(&self) {
        let mut state = lock(&self.breaker.0);
        if state.epoch == self.epoch && state.open_until.is_some() {
            *state = BreakerState { epoch: state.epoch + 1, ..BreakerState::default() };
        }
    }

    /// Records a connection failure or timeout. Concurrent failures count once.
    pub fn failed(&self, now: Instant) {
        let mut state = lock(&self.breaker.0);
        if state.epoch == self.epoch {
            let failures = state.failures.saturating_add(1);
            let epoch = state.epoch + 1;
            let open_until = Some(now + OPEN_DURATION.delay(state.failures));
            *state = BreakerState { epoch, open_until, failures, trial_in_flight: false };
        }
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        let mut state = lock(&self.breaker.0);
        if self.is_trial && state.epoch == self.epoch {
            state.trial_in_flight = false;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn allows_one_trial_call_after_the_pause() {
        let breaker = Arc::new(Breaker::default());
        let start = Instant::now();
        let at = |ms| start + Duration::from_millis(ms);
        let permits: Vec<Permit> = (0..3).map(|_| breaker.enter(start).unwrap()).collect();
        // Concurrent failures count once.
        permits.iter().for_each(|permit| permit.failed(start));
        assert!(breaker.enter(at(999)).is_none());
        let trial = breaker.enter(at(1000)).unwrap();
        assert!(breaker.enter(at(1000)).is_none(), "a second trial");
        drop(trial);
        let trial = breaker.enter(at(1000)).unwrap();
        // The second failure doubles the pause to 2 s.
        trial.failed(at(1500));
        assert!(breaker.enter(at(3499)).is_none());
        // A late result from an earlier epoch is ignored.
        permits[0].answered();
        assert!(breaker.enter(at(3499)).is_none());
        breaker.enter(at(3500)).unwrap().answered();
        assert!(breaker.enter(at(3500)).is_some() && breaker.enter(at(3500)).is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn long_running_call_does_not_block_the_trial() {
        let breaker = Arc::new(Breaker::default());
        let start = Instant::now();
        let before_failure = breaker.enter_long_running(start).unwrap();
        before_failure.failed(start);
        assert!(breaker.enter_long_running(start + OPEN_DURATION.first / 2).is_none());
        let slow = breaker.enter_long_running(start + OPEN_DURATION.first).unwrap();
        let trial = breaker.enter(start + OPEN_DURATION.first).unwrap();
        assert!(breaker.enter_long_running(start + OPEN_DURATION.first).is_some());
        trial.answered();
        slow.failed(start + OPEN_DURATION.first);
        assert!(breaker.enter(start + OPEN_DURATION.first).is_some(), "a stale failure is ignored");
    }

    #[tokio::test(start_paused = true)]
    async fn pause_is_bounded_and_a_successful_forced_call_ends_it() {
        let breaker = Arc::new(Breaker::default());
        let start = Instant::now();
        for _ in 0..20 {
            breaker.enter_anyway().failed(start);
        }
        assert!(breaker.enter(start + OPEN_DURATION.max - Duration::from_millis(1)).is_none());
        breaker.enter_anyway().answered();
        assert!(breaker.enter(start).is_some());
    }
}
