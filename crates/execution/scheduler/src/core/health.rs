//! Detects broken workers and quarantines them: decides when a worker gets a health check
//! (`health_check.rs`), and acts on the verdict.
//!
//! Consecutive failures and overdue commands only make a worker suspect, because a commit may be
//! broken or a test flaky. After such failures, or a failed probe, the worker is paused: it gets no
//! tasks, and its failed results are held back from clients. If the check clears the worker, the
//! clients get those results. If it quarantines the worker, the failed and the running commands are
//! retried elsewhere. That is the only way in which a command's own failure is replaced.
//!
//! At most a third of the workers are suspended (paused or quarantined), and never the last worker
//! of an action queue.

use std::{sync::Arc, time::Duration};

use bbb_digest::Digest;
use bbb_sync::{Backoff, OrBug as _};
use bytes::Bytes;

use super::{
    Core, Now, WorkerId,
    action_queue::QueueKey,
    fair_queue::OperationSeq,
    health_check::HealthCheck,
    health_record::{Health, Quarantine, Trigger},
    operation::{Awaiting, Leased, Phase},
};
use crate::{ExecutionState, Measurement, Progress};

/// A task is overdue when it has had its slot this much longer than twice the longest of its kind.
pub(super) const OVERDUE_MARGIN: Duration = Duration::from_secs(2);
/// For this long after a worker was cleared of suspicion, overdue tasks start no health check.
const QUIET_FOR: Duration = Duration::from_secs(30);
/// The longest that a failure is held.
const MAX_HOLD: Duration = Duration::from_mins(2);
/// How long a quarantine lasts before the next health check. It grows with each failed check.
const QUARANTINE_BACKOFF: Backoff = Backoff::new(Duration::from_secs(30), Duration::from_mins(10));

impl Core {
    /// Records a command that has passed on the worker `id`.
    pub(super) fn record_pass(&mut self, id: WorkerId, seq: OperationSeq, measured: Measurement) {
        let Some(operation) = self.operations.get(&seq).or_bug() else { return };
        let Some(queue) = self.queues.get(&operation.queue).or_bug() else { return };
        let Some(worker) = self.workers.get_mut(&id).or_bug() else { return };
        if worker.health.mnemonic.is_some_and(|failing| failing == operation.mnemonic()) {
            worker.health.failures = 0;
        }
        if worker.takes_probes() && !worker.health.is_suspended() {
            self.known_good.add(operation, queue, measured);
        }
    }

    /// Records a command that has failed on the worker `id`. Returns whether its `result` is held.
    pub(super) fn hold_failure(
        &mut self,
        now: Now,
        id: WorkerId,
        seq: OperationSeq,
        result: &Bytes,
    ) -> bool {
        let Some(operation) = self.operations.get(&seq).or_bug() else { return false };
        let Some(worker) = self.workers.get_mut(&id).or_bug() else { return false };
        let Phase::Leased(leased) = operation.phase else { return false };
        self.known_good.remove(operation);
        let is_suspect = worker.health.failed(now, operation.mnemonic()) || worker.health.is_paused;
        let may_repeat = operation.spec.may_repeat;
        let is_held = is_suspect
            && self.start_health_check(now, id, seq)
            && self.pause(now, id)
            && may_repeat;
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

    /// Starts a health check of the worker if the operation's command is overdue, and schedules the
    /// next review.
    pub(super) fn review_task(&mut self, now: Now, seq: OperationSeq, leased: Leased) {
        let Some(operation) = self.operations.get_mut(&seq).or_bug() else { return };
        let Some(worker) = self.workers.get(&leased.worker).or_bug() else { return };
        let Some(grant) = worker.grants.get(&leased.lease).or_bug() else { return };
        let slot_time = now.since_start.saturating_sub(grant.since);
        let longest = self
            .history
            .longest(operation.action())
            .filter(|_| leased.progress > Progress::Fetching);
        let left = longest.map(|longest| (2 * longest + OVERDUE_MARGIN).saturating_sub(slot_time));
        let is_overdue = left.is_some_and(|left| left.is_zero());
        let delay = left.filter(|_| !is_overdue).unwrap_or((slot_time / 4).max(OVERDUE_MARGIN / 2));
        operation.timer.review_at = Some(now.since_start + delay);
        let has_own_history = operation.estimate.is_some_and(|it| it.is_of_own_target());
        if is_overdue && has_own_history && leased.progress == Progress::Running {
            operation.set_execution_state(ExecutionState::Overdue);
        }
        if is_overdue && !worker.health.was_cleared_within(QUIET_FOR, now) {
            self.start_health_check(now, leased.worker, seq);
        }
        self.update_timer(seq);
    }

    /// Advances a worker's health check or quarantine when its timer fires. Ends a suspension that
    /// would leave an action queue without workers.
    pub(super) fn review_health(&mut self, now: Now, id: WorkerId) {
        let is_suspended = self.workers.get(&id).is_some_and(|worker| worker.health.is_suspended());
        if is_suspended && !self.can_spare(id) {
            return self.clear_suspicion(now, id);
        }
        let quarantine =
            self.workers.get_mut(&id).and_then(|worker| worker.health.quarantine.as_mut());
        if let Some((_, trigger)) = quarantine
            .and_then(|quarantine| quarantine.review.take_if(|(at, _)| *at <= now.since_start))
        {
            self.health_checks.insert(id, HealthCheck::new(now, trigger));
        }
        if self.health_checks.get(&id).is_some_and(|it| it.due_at <= now.since_start) {
            self.on_health_check_timer(now, id);
        }
    }

    /// Stops a worker from taking tasks, and takes back those that it has not started. Returns
    /// false if it cannot be spared.
    pub(super) fn pause(&mut self, now: Now, id: WorkerId) -> bool {
        if !self.may_suspend(id) {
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
            self.end_reservation(now, reserved.queue);
        }
        self.reindex_worker(id);
        true
    }

    /// Declares a worker healthy: delivers its held failures and gives it tasks again.
    pub(super) fn clear_suspicion(&mut self, now: Now, id: WorkerId) {
        self.health_checks.remove(&id);
        self.report_held_failures(now, &self.worker_name(id));
        let Some(health) = self.workers.get_mut(&id).map(|it| &mut it.health).or_bug() else {
            return;
        };
        let was_needless = health.is_paused && health.quarantine.is_none();
        *health = Health {
            needless_pauses: health.needless_pauses.saturating_add(was_needless.into()),
            cleared_at: Some(now.since_start),
            ..Health::default()
        };
        self.update_worker_timer(id);
        self.fill_worker(now, id);
    }

    /// Quarantines a worker that has failed the probes of `evidence`, and runs its actions
    /// elsewhere.
    pub(super) fn quarantine(
        &mut self,
        now: Now,
        id: WorkerId,
        trouble: &'static str,
        evidence: &[Digest],
    ) {
        let Some(check) = self.health_checks.remove(&id).or_bug() else { return };
        let Some(worker) = self.workers.get_mut(&id).or_bug() else { return };
        let count = worker.health.quarantine.as_ref().map_or(0, |quarantine| quarantine.count);
        let review = Some((now.since_start + QUARANTINE_BACKOFF.delay(count), check.trigger));
        let quarantine = Some(Quarantine { trouble, count: count.saturating_add(1), review });
        worker.health = Health { quarantine, ..Health::default() };
        let name = Arc::clone(&worker.name);
        let leased: Vec<_> = worker.grants.values().filter_map(|grant| grant.operation()).collect();
        let reason = format!("worker {name} was taken out, because {trouble}");
        for seq in self.held_failures(&name).into_iter().chain(leased) {
            let Some(operation) = self.operations.get(&seq).or_bug() else { continue };
            // An action is no evidence for its own retry: it may simply be flaky.
            if operation.spec.may_repeat
                && evidence.iter().any(|action| *action != operation.spec.key.action)
            {
                self.take_back(now, seq, &reason);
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
    pub(super) fn report_held_failure(&mut self, now: Now, seq: OperationSeq) -> bool {
        let phase = self.operations.get(&seq).map(|operation| &operation.phase);
        let Some(Phase::Awaiting(Awaiting { worker, held_failure: Some(result), .. })) = phase
        else {
            return false;
        };
        let worker = Arc::clone(worker);
        self.deliver(now, seq, result.clone(), &worker);
        true
    }

    fn held_failures(&self, worker: &Arc<str>) -> Vec<OperationSeq> {
        let mut awaiting = self.awaiting(worker);
        awaiting.retain(|seq| self.operations.get(seq).is_some_and(|it| it.has_held_failure()));
        awaiting
    }

    /// Starts a worker's health check because of the operation `seq`. Returns whether a health
    /// check is under way.
    fn start_health_check(&mut self, now: Now, id: WorkerId, seq: OperationSeq) -> bool {
        if self.health_checks.contains_key(&id) {
            return true;
        }
        let Some(operation) = self.operations.get(&seq).or_bug() else { return false };
        let Some(queue) = self.queues.get(&operation.queue).or_bug() else { return false };
        let Some(worker) = self.workers.get(&id).or_bug() else { return false };
        if !worker.takes_probes() || worker.health.quarantine.is_some() || !self.may_suspend(id) {
            return false;
        }
        self.health_checks.insert(id, HealthCheck::new(now, Trigger::of(operation, queue)));
        self.update_worker_timer(id);
        true
    }

    fn may_suspend(&self, id: WorkerId) -> bool {
        let others = self
            .workers
            .iter()
            .filter(|(other, worker)| **other != id && worker.health.is_suspended());
        others.count() < (self.workers.len() / 3).max(1) && self.can_spare(id)
    }

    /// Whether each of the worker's queues that has work has another worker that is not suspended.
    fn can_spare(&self, id: WorkerId) -> bool {
        let Some(worker) = self.workers.get(&id) else { return false };
        let queues = worker.queues.iter().filter_map(|queue| self.queues.get(queue));
        queues
            .filter(|queue| queue.operations > 0)
            .all(|queue| self.has_other_worker(&queue.key, id))
    }

    /// Whether a worker besides `id` takes the operations of `queue`.
    pub(super) fn has_other_worker(&self, queue: &QueueKey, id: WorkerId) -> bool {
        let queue = queue.for_any_worker();
        let mut others = self.workers.iter().filter(|(other, it)| **other != id && !it.draining);
        others.any(|(_, worker)| !worker.health.is_suspended() && queue.suits(&worker.offer))
    }
}
