//! Keeps the calls of a job with its runner, which has the files of the job's earlier steps.
//!
//! A call whose job has an idle runner is parked until that runner's worker has a place, so it
//! blocks no other call. Each runner has at most one such call, which bounds the cost of placing.
//!
//! A call is also parked for a few seconds if the worker with its runner may be about to attach:
//! after that worker's connection broke, and after a failover.
//!
//! A stopping worker first *finishes its jobs*: it gets the next steps of the CI jobs that have
//! runners there, and no other call. It announces that by [`RunnerState::delays_stop`], which a
//! scheduler of 0.7.0 ignores, and it still runs any call that it gets. So no lease has to be taken
//! back until the worker refuses all calls.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use bbb_platform::run::RUNNERS;
use bbb_sync::OrBug as _;

use super::{
    Core, Now, WorkerId,
    fair_queue::OperationSeq,
    limits::{MAX_EXPECTED_JOBS, RESUBMIT_GRACE},
    timers::{Deadline, TimerOwner},
    worker::Worker,
};
use crate::RunnerState;

/// A worker that is this much older than the scheduler has had an earlier one.
const OLDER_BY_MS: i128 = 1000;

/// The worker that a call waits for, and its job. `None` is a worker that has not attached.
type Wait = (Option<WorkerId>, u64);

/// The calls that wait for the runners of their jobs.
#[derive(Debug, Default)]
pub(super) struct Jobs {
    waiting: BTreeSet<(Wait, OperationSeq)>,
    waits: BTreeMap<OperationSeq, Wait>,
    /// The jobs whose workers have lost their connections, each with the end of its grace period.
    expected: BTreeMap<u64, Duration>,
    /// Until when any job's worker may still be moving over from the previous scheduler.
    all_expected_until: Duration,
    due: Deadline,
}

impl Jobs {
    /// How many calls wait.
    pub(super) fn len(&self) -> usize {
        self.waits.len()
    }

    pub(super) fn is_waiting(&self, seq: OperationSeq) -> bool {
        self.waits.contains_key(&seq)
    }

    /// Forgets the wait of an operation that leaves the phase `Parked`, if it has one.
    pub(super) fn end_wait(&mut self, seq: OperationSeq) {
        if let Some(wait) = self.waits.remove(&seq) {
            self.waiting.remove(&(wait, seq));
        }
    }

    /// The calls that wait for a place at an attached worker.
    pub(super) fn calls_at_workers(&self) -> impl Iterator<Item = (OperationSeq, WorkerId)> {
        self.waiting.iter().rev().map_while(|((worker, _), seq)| Some((*seq, (*worker)?)))
    }

    /// The calls that wait for `worker` and whose jobs have keys from `first` to `last`, each with
    /// its job. Those of one job are in the order of their arrival.
    fn calls(
        &self,
        worker: Option<WorkerId>,
        (first, last): (u64, u64),
    ) -> impl Iterator<Item = (u64, OperationSeq)> {
        let range = ((worker, first), OperationSeq(0))..=((worker, last), OperationSeq(u64::MAX));
        self.waiting.range(range).map(|((_, job), seq)| (*job, *seq))
    }

    fn is_expected(&self, now: Now, job: u64) -> bool {
        let until = self.expected.get(&job).copied().unwrap_or_default();
        now.since_start < until.max(self.all_expected_until)
    }
}

impl Core {
    /// Parks a queued call if its job has a runner for it, or may have one at a worker that is
    /// about to attach. Returns whether it has.
    pub(super) fn wait_for_job_runner(&mut self, now: Now, seq: OperationSeq) -> bool {
        let job = self.grant_of(seq).map_or(0, |grant| grant.job_key);
        if job == 0 {
            return false;
        }
        let with_runner = self.workers_for(seq).filter(|(id, worker)| {
            let spare = worker.spare_runners(job);
            spare > 0 && spare > self.jobs.calls(Some(*id), (job, job)).count()
        });
        let best = with_runner.max_by_key(|(_, worker)| {
            worker
                .runners_of(job)
                .map(|runner| (!runner.is_busy, runner.job_calls, runner.called_ms))
                .max()
        });
        let worker = best.map(|(id, _)| id);
        if worker.is_none() && !self.jobs.is_expected(now, job) {
            return false;
        }
        self.leave_phase(now, seq);
        self.count_parked(seq);
        self.jobs.waiting.insert(((worker, job), seq));
        self.jobs.waits.insert(seq, (worker, job));
        self.update_timer(seq);
        true
    }

    /// Handles a worker's report of its runners.
    pub(super) fn handle_runners(&mut self, now: Now, id: WorkerId, runners: Vec<RunnerState>) {
        let Some(worker) = self.workers.get_mut(&id).or_bug() else { return };
        let mut found = BTreeSet::new();
        for job in runners.iter().map(|runner| runner.job_key) {
            self.jobs.expected.remove(&job);
            found.extend(self.jobs.calls(None, (job, job)).map(|(_, seq)| seq));
        }
        worker.is_finishing_jobs |= runners.iter().any(|runner| runner.delays_stop);
        worker.runners = runners;
        self.requeue_waiting(now, found);
        self.review_waiting_calls(now, Some(id));
    }

    /// Queues the calls again for which this worker has no runner any more. With `None`, that is
    /// all calls that wait for workers to attach.
    pub(super) fn review_waiting_calls(&mut self, now: Now, id: Option<WorkerId>) {
        let worker = id.and_then(|id| self.workers.get(&id));
        let mut spare = BTreeMap::new();
        let mut surplus = BTreeSet::new();
        for (job, seq) in self.jobs.calls(id, (0, u64::MAX)) {
            let spare = spare
                .entry(job)
                .or_insert_with(|| worker.map_or(0, |worker| worker.spare_runners(job)));
            match spare.checked_sub(1) {
                Some(left) => *spare = left,
                None => surplus.extend([seq]),
            }
        }
        self.requeue_waiting(now, surplus);
    }

    /// Makes the jobs of a disconnected worker wait for it.
    pub(super) fn expect_jobs_of(&mut self, worker: &Worker, until: Duration) {
        if !worker.serves_calls() {
            return;
        }
        let of_calls = worker.calls.values().map(|call| call.job_key);
        let jobs = worker.runners.iter().map(|runner| runner.job_key).chain(of_calls);
        let room = MAX_EXPECTED_JOBS.saturating_sub(self.jobs.expected.len());
        let before = self.jobs.expected.len();
        self.jobs.expected.extend(jobs.filter(|job| *job != 0).take(room).map(|job| (job, until)));
        if self.jobs.expected.len() > before {
            self.update_jobs_timer();
        }
    }

    /// Makes all jobs wait briefly for their workers, if this new worker shows that the scheduler
    /// has taken over from another.
    pub(super) fn expect_jobs_after_failover(&mut self, now: Now, worker: &Worker) {
        if now.since_start < RESUBMIT_GRACE
            && worker.started_ms.is_some_and(|started_ms| started_ms < -OLDER_BY_MS)
            && worker.offer.platform.contains(RUNNERS)
        {
            self.jobs.all_expected_until = RESUBMIT_GRACE;
            self.update_jobs_timer();
        }
    }

    pub(super) fn on_jobs_timer(&mut self, now: Now) {
        self.jobs.expected.retain(|_, until| *until > now.since_start);
        if self.jobs.all_expected_until <= now.since_start {
            self.jobs.all_expected_until = Duration::ZERO;
        }
        self.update_jobs_timer();
        self.review_waiting_calls(now, None);
    }

    fn update_jobs_timer(&mut self) {
        let for_all = Some(self.jobs.all_expected_until).filter(|until| !until.is_zero());
        let at = self.jobs.expected.values().copied().chain(for_all).min();
        self.timers.set(TimerOwner::Jobs, &mut self.jobs.due, at);
    }

    fn requeue_waiting(&mut self, now: Now, calls: BTreeSet<OperationSeq>) {
        for seq in calls {
            // Queueing one call may have placed another.
            if self.jobs.is_waiting(seq) {
                self.requeue(now, seq);
            }
        }
    }
}

impl Worker {
    /// The runners of the job that its next call may get.
    fn runners_of(&self, job: u64) -> impl Iterator<Item = &RunnerState> {
        let of_job = self.runners.iter().filter(move |runner| runner.job_key == job);
        of_job.filter(|runner| runner.is_of_ci || !self.is_finishing_jobs)
    }

    /// How many runners of the job are left for further calls.
    ///
    /// This counts the job's leases instead of its busy runners, because reports lag behind. A
    /// runner whose call was cancelled is idle by the time the job's next call arrives.
    fn spare_runners(&self, job: u64) -> usize {
        let runners = if self.serves_calls() { self.runners_of(job).count() } else { 0 };
        if runners == 0 {
            return 0;
        }
        runners.saturating_sub(self.calls.values().filter(|call| call.job_key == job).count())
    }
}
