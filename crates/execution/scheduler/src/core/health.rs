//! Decides when a worker is examined (`examination.rs`), and acts on the verdict.
//!
//! Failures in a row and overdue commands only raise a doubt, because a commit may be broken or a test flaky. After such
//! failures, or a failed probe, the worker is *paused*: it gets no tasks, and its further failures are *held*. If it is
//! *cleared*, their clients get them. If it is *taken out*, they and its running commands run again elsewhere. That is the
//! only way in which a command's own failure is replaced.
//!
//! A worker that is paused or out is *held back*. At most a third of the workers are, and never the last of a pool.

use std::{sync::Arc, time::Duration};

use bbb_digest::Digest;
use bbb_sync::{Backoff, OrBug as _};
use bytes::Bytes;

use super::{
    Core, Now, WorkerId,
    examination::Examination,
    health_record::{Health, Occasion, Out},
    operation::{Awaiting, Leased, Phase},
    pool::PoolName,
    queue::Seq,
};
use crate::{Measurement, Progress, RunState};

/// A task is overdue when it has had its slot this much longer than twice the longest of its kind.
pub(super) const OVERDUE_MARGIN: Duration = Duration::from_secs(2);
/// For this long after a worker was cleared, overdue tasks raise no doubt.
const QUIET_FOR: Duration = Duration::from_secs(30);
/// The longest that a failure is held.
const MAX_HOLD: Duration = Duration::from_mins(2);
/// How long a worker is out before it is examined again, the first and each further time.
const OUT_FOR: Backoff = Backoff::new(Duration::from_secs(30), Duration::from_mins(10));

impl Core {
    /// Takes in a command that has passed on the worker `id`.
    pub(super) fn note_pass(&mut self, id: WorkerId, seq: Seq, run: Measurement) {
        let Some(operation) = self.operations.get(&seq).or_bug() else { return };
        let Some(pool) = self.pools.get(&operation.pool).or_bug() else { return };
        let Some(worker) = self.workers.get_mut(&id).or_bug() else { return };
        if worker.health.mnemonic.is_some_and(|failing| failing == operation.mnemonic()) {
            worker.health.failures = 0;
        }
        if worker.takes_probes() && !worker.health.is_held_back() {
            self.known_good.add(operation, pool, run);
        }
    }

    /// Takes in a command that has failed on the worker `id`. Returns whether its `result` is held.
    pub(super) fn hold_failure(
        &mut self,
        now: Now,
        id: WorkerId,
        seq: Seq,
        result: &Bytes,
    ) -> bool {
        let Some(operation) = self.operations.get(&seq).or_bug() else { return false };
        let Some(worker) = self.workers.get_mut(&id).or_bug() else { return false };
        let Phase::Leased(leased) = operation.phase else { return false };
        self.known_good.remove(operation);
        let is_doubted = worker.health.failed(now, operation.mnemonic()) || worker.health.is_paused;
        let may_repeat = operation.may_repeat;
        let is_held = is_doubted && self.examine(now, id, seq) && self.pause(now, id) && may_repeat;
        if is_held {
            let awaiting = Awaiting {
                worker: self.worker_name(id),
                until: now.since_start + MAX_HOLD,
                was_leased: true,
                was_draining: false,
                progress: leased.progress,
                since: leased.since,
                attempt_id: Some(leased.attempt_id),
                held_failure: Some(result.clone()),
            };
            self.wait_for_worker(now, seq, awaiting);
        }
        is_held
    }

    /// Has the worker of a leased operation examined if its command is overdue, and says when to look again.
    pub(super) fn review_task(&mut self, now: Now, seq: Seq, leased: Leased) {
        let Some(operation) = self.operations.get_mut(&seq).or_bug() else { return };
        let Some(worker) = self.workers.get(&leased.worker).or_bug() else { return };
        let Some(grant) = worker.grants.get(&leased.lease).or_bug() else { return };
        let held = now.since_start.saturating_sub(grant.since);
        let longest = self
            .history
            .longest(operation.action())
            .filter(|_| leased.progress > Progress::Fetching);
        let left = longest.map(|longest| (2 * longest + OVERDUE_MARGIN).saturating_sub(held));
        let is_overdue = left.is_some_and(|left| left.is_zero());
        let pause = left.filter(|_| !is_overdue).unwrap_or((held / 4).max(OVERDUE_MARGIN / 2));
        operation.review_at = Some(now.since_start + pause);
        let has_own_history = operation.estimate.is_some_and(|it| it.is_of_own_target());
        if is_overdue && has_own_history && leased.progress == Progress::Running {
            operation.set_run_state(RunState::Overdue);
        }
        if is_overdue && !worker.health.was_cleared_within(QUIET_FOR, now) {
            self.examine(now, leased.worker, seq);
        }
        self.update_timer(seq);
    }

    /// Does what is due for a worker, and ends a pause or a time out that a pool cannot afford.
    pub(super) fn review_health(&mut self, now: Now, id: WorkerId) {
        let is_held_back = self.workers.get(&id).is_some_and(|worker| worker.health.is_held_back());
        if is_held_back && !self.can_spare(id) {
            return self.clear(now, id);
        }
        let out = self.workers.get_mut(&id).and_then(|worker| worker.health.out.as_mut());
        if let Some((_, occasion)) =
            out.and_then(|out| out.review.take_if(|(at, _)| *at <= now.since_start))
        {
            self.examinations.insert(id, Examination::new(now, occasion));
        }
        if self.examinations.get(&id).is_some_and(|it| it.due_at <= now.since_start) {
            self.on_examination_timer(now, id);
        }
    }

    /// Stops a worker from taking tasks, and takes back those that it has not started. Returns false if it cannot be spared.
    pub(super) fn pause(&mut self, now: Now, id: WorkerId) -> bool {
        if !self.may_hold_back(id) {
            return false;
        }
        let Some(worker) = self.workers.get_mut(&id).or_bug() else { return false };
        worker.health.is_paused = true;
        let reserved = worker.reserved;
        let prefetched = worker
            .prefetched()
            .filter(|(_, grant)| grant.recalled_for.is_none() && grant.operation().is_some());
        for (lease, _) in prefetched.collect::<Vec<_>>() {
            self.recall(id, lease, id);
        }
        if let Some(reserved) = reserved {
            self.end_reservation(now, reserved.pool);
        }
        self.index(id);
        true
    }

    /// Ends all doubt about a worker.
    pub(super) fn clear(&mut self, now: Now, id: WorkerId) {
        self.examinations.remove(&id);
        self.report_held_failures(now, &self.worker_name(id));
        let Some(health) = self.workers.get_mut(&id).map(|it| &mut it.health).or_bug() else {
            return;
        };
        let was_needless = health.is_paused && health.out.is_none();
        *health = Health {
            needless_pauses: health.needless_pauses.saturating_add(was_needless.into()),
            cleared_at: Some(now.since_start),
            ..Health::default()
        };
        self.update_worker_timer(id);
        self.fill(now, id);
    }

    /// Takes out a worker that has failed the probes of `evidence`, and runs its actions elsewhere.
    pub(super) fn take_out(
        &mut self,
        now: Now,
        id: WorkerId,
        trouble: &'static str,
        evidence: &[Digest],
    ) {
        let Some(examination) = self.examinations.remove(&id).or_bug() else { return };
        let Some(worker) = self.workers.get_mut(&id).or_bug() else { return };
        let count = worker.health.out.as_ref().map_or(0, |out| out.count);
        let review = Some((now.since_start + OUT_FOR.delay(count), examination.occasion));
        let out = Some(Out { trouble, count: count.saturating_add(1), review });
        worker.health = Health { out, ..Health::default() };
        let name = Arc::clone(&worker.name);
        let leased: Vec<_> = worker.grants.values().filter_map(|grant| grant.operation()).collect();
        let reason = format!("worker {name} was taken out, because {trouble}");
        for seq in self.held_failures(&name).into_iter().chain(leased) {
            let Some(operation) = self.operations.get_mut(&seq).or_bug() else { continue };
            if operation.may_repeat && evidence.iter().any(|action| *action != operation.key.action)
            {
                operation.discard_run(now, &reason);
                operation.is_retry = true;
                if let Some(leased) = self.detach(now, seq) {
                    self.revoke(now, leased);
                }
                self.enqueue(now, seq);
            }
        }
        self.report_held_failures(now, &name);
        self.update_worker_timer(id);
    }

    /// Gives the held failures of a worker to their clients.
    pub(super) fn report_held_failures(&mut self, now: Now, worker: &Arc<str>) {
        for seq in self.held_failures(worker) {
            self.report_held_failure(now, seq);
        }
    }

    /// Ends an operation with its held failure. Returns false if it has none.
    pub(super) fn report_held_failure(&mut self, now: Now, seq: Seq) -> bool {
        let phase = self.operations.get(&seq).map(|operation| &operation.phase);
        let Some(Phase::Awaiting(Awaiting { worker, held_failure: Some(result), .. })) = phase
        else {
            return false;
        };
        let worker = Arc::clone(worker);
        self.deliver(now, seq, result.clone(), &worker);
        true
    }

    fn held_failures(&self, worker: &Arc<str>) -> Vec<Seq> {
        let mut awaiting = self.awaiting(worker);
        awaiting.retain(|seq| self.operations.get(seq).is_some_and(|it| it.has_held_failure()));
        awaiting
    }

    /// Begins to examine a worker because of the operation `seq`. Returns whether an examination is under way.
    fn examine(&mut self, now: Now, id: WorkerId, seq: Seq) -> bool {
        if self.examinations.contains_key(&id) {
            return true;
        }
        let Some(operation) = self.operations.get(&seq).or_bug() else { return false };
        let Some(pool) = self.pools.get(&operation.pool).or_bug() else { return false };
        let Some(worker) = self.workers.get(&id).or_bug() else { return false };
        if !worker.takes_probes() || worker.health.out.is_some() || !self.may_hold_back(id) {
            return false;
        }
        self.examinations.insert(id, Examination::new(now, Occasion::of(operation, pool)));
        self.update_worker_timer(id);
        true
    }

    fn may_hold_back(&self, id: WorkerId) -> bool {
        let others = self
            .workers
            .iter()
            .filter(|(other, worker)| **other != id && worker.health.is_held_back());
        others.count() < (self.workers.len() / 3).max(1) && self.can_spare(id)
    }

    /// Whether each of the worker's pools that has work has another worker that is not held back.
    fn can_spare(&self, id: WorkerId) -> bool {
        let Some(worker) = self.workers.get(&id) else { return false };
        let pools = worker.pools.iter().filter_map(|pool| self.pools.get(pool));
        pools.filter(|pool| pool.operations > 0).all(|pool| self.has_other_worker(&pool.name, id))
    }

    fn has_other_worker(&self, pool: &PoolName, id: WorkerId) -> bool {
        let pool = pool.for_any_worker();
        let mut others = self.workers.iter().filter(|(other, it)| **other != id && !it.draining);
        others.any(|(_, worker)| !worker.health.is_held_back() && pool.suits(&worker.offer))
    }
}
