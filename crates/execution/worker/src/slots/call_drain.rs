//! The first step of a worker's stop: it takes no new job, and waits for those that it has.
//!
//! A call is never repeated, so killing it would fail its job. A step of a CI job also fails
//! without the runner of the earlier steps. So the worker goes on serving the CI jobs that hold
//! runners, then refuses all calls, and waits for those that still run. It takes actions meanwhile,
//! because a call may wait for actions that no other worker can run.

use std::{collections::BTreeSet, time::Duration};

use bbb_scheduler::RunnerState;
use tokio::{
    sync::watch,
    time::{Instant, timeout},
};

/// How long a stopping worker or node waits for calls and jobs, before its drain begins.
pub const MAX_CALL_WAIT: Duration = Duration::from_secs(3600);

/// For this long, calls may arrive that the scheduler has sent before it learned of the stop.
const NOTICE_DELAY: Duration = Duration::from_secs(5);

/// Closes a worker to calls. Clones share their state. The default waits for no job's next step.
#[derive(Clone, Debug, Default)]
pub struct CallDrain {
    max_job_wait: Duration,
    request: watch::Sender<Request>,
    /// `None` until the worker has seen a request.
    awaited: watch::Sender<Option<Awaited>>,
}

/// What a stopping worker waits for.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Awaited {
    /// The calls that it has.
    pub calls: usize,
    /// The saves that it is storing.
    pub saves: usize,
    /// The CI jobs that may send another step.
    pub jobs: usize,
}

/// What the worker loop is asked to do.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Request {
    #[default]
    Serve,
    FinishJobs,
    RefuseCalls,
}

/// The jobs that a worker had when its stop began.
///
/// Later ones do not count, because a scheduler of 0.7.0 goes on sending new jobs until the worker
/// refuses all calls. A busy cluster would keep the worker for the whole hour.
#[derive(Debug)]
pub(super) struct LastJobs {
    keys: BTreeSet<u64>,
    complete_at: Instant,
    /// How many of them the worker waits for.
    pub(super) awaited: usize,
}

impl CallDrain {
    /// A drain that serves the next steps of the worker's CI jobs for up to `max_job_wait`.
    pub fn new(max_job_wait: Duration) -> Self {
        Self { max_job_wait, ..Self::default() }
    }

    /// Waits until no CI job holds a runner, makes the worker return the calls that have not
    /// started, and waits for the others. The caller limits that to [`MAX_CALL_WAIT`].
    ///
    /// Returns whether there was anything to wait for.
    pub async fn finish(&self) -> bool {
        self.request.send_replace(Request::FinishJobs);
        let at_first = self.until(|_| true).await;
        let _ = timeout(self.max_job_wait, self.until(|awaited| awaited.jobs == 0)).await;
        self.request.send_replace(Request::RefuseCalls);
        self.until(|awaited| *awaited == Awaited::default()).await;
        at_first != Awaited::default()
    }

    /// What [`Self::finish`] waits for.
    pub fn awaited(&self) -> Awaited {
        self.awaited.borrow().unwrap_or_default()
    }

    /// Changes while [`Self::finish`] runs.
    pub(super) fn requests(&self) -> watch::Receiver<Request> {
        let mut requests = self.request.subscribe();
        if *requests.borrow() != Request::Serve {
            requests.mark_changed();
        }
        requests
    }

    pub(super) fn set_awaited(&self, awaited: Awaited) {
        self.awaited.send_if_modified(|old| old.replace(awaited) != Some(awaited));
    }

    async fn until(&self, is_met: impl Fn(&Awaited) -> bool) -> Awaited {
        let mut changes = self.awaited.subscribe();
        let met = changes.wait_for(|awaited| awaited.as_ref().is_some_and(&is_met)).await;
        // `self` is a sender, so the channel stays open.
        met.ok().and_then(|awaited| *awaited).unwrap_or_default()
    }
}

impl LastJobs {
    pub(super) fn new(now: Instant) -> Self {
        Self { keys: BTreeSet::new(), complete_at: now + NOTICE_DELAY, awaited: 0 }
    }

    /// Notes jobs that the worker has at the time `now`.
    pub(super) fn note(&mut self, now: Instant, jobs: impl Iterator<Item = u64>) {
        if now < self.complete_at {
            self.keys.extend(jobs.filter(|job| *job != 0));
        }
    }

    /// Waits for no further step.
    pub(super) fn give_up(&mut self, now: Instant) {
        self.keys.clear();
        self.complete_at = now;
    }

    /// Marks the runners that the worker waits for, and counts their jobs.
    pub(super) fn mark(&mut self, runners: &mut [RunnerState]) {
        let mut awaited = BTreeSet::new();
        for runner in runners {
            let awaits_step = runner.is_of_ci
                && (runner.is_busy || runner.is_held)
                && self.keys.contains(&runner.job_key);
            if awaits_step {
                awaited.insert(runner.job_key);
            }
            runner.delays_stop = awaits_step || runner.is_busy && runner.job_key != 0;
        }
        self.awaited = awaited.len();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn held_by(job_key: u64) -> RunnerState {
        RunnerState { job_key, is_held: true, is_of_ci: true, ..RunnerState::default() }
    }

    #[test]
    fn a_stop_waits_for_running_calls_and_for_the_ci_jobs_that_the_worker_had() {
        let now = Instant::now();
        let mut jobs = LastJobs::new(now);
        jobs.note(now, 1..=5);
        jobs.note(now + NOTICE_DELAY, 6..=6);
        let busy = |job| RunnerState { is_busy: true, is_held: false, ..held_by(job) };
        let mut runners = [
            held_by(1),
            busy(2),
            RunnerState { is_of_ci: false, ..busy(3) },
            RunnerState { is_of_ci: false, ..held_by(4) },
            RunnerState { is_held: false, ..held_by(5) },
            held_by(6),
        ];
        let mut awaited = |jobs: &mut LastJobs| {
            jobs.mark(&mut runners);
            let marked = runners.iter().filter(|runner| runner.delays_stop);
            (jobs.awaited, Vec::from_iter(marked.map(|runner| runner.job_key)))
        };
        assert_eq!(awaited(&mut jobs), (2, vec![1, 2, 3]));
        jobs.give_up(now);
        jobs.note(now, 1..=5);
        assert_eq!(awaited(&mut jobs), (0, vec![2, 3]));
    }
}
