//! The life of the calls of the subcommand `run`: their places, and the rule that each starts at
//! most once. `jobs.rs` keeps the calls of a job with its runner.
//!
//! A call takes neither a slot nor reserved resources, because it may wait for actions that need
//! them. Each worker has [`max_calls`](crate::WorkerOffer::max_calls) places for calls instead, so
//! a call also reaches its runner on a worker whose slots are full. A few more places are reserved
//! for callers without a running call, so that one caller cannot keep all others waiting.
//!
//! A call that is published as queued has not started. Accepting nodes rely on that after a
//! failover.

use bbb_sync::OrBug as _;

use super::{
    Core, Effect, Now, WorkerId,
    fair_queue::OperationSeq,
    operation::{Operation, Phase},
    worker::{FULL_LOAD, Worker},
};
use crate::{CallGrant, End, Failure, Lease, Progress, ToWorker};

/// The queued calls that a stopping scheduler gives back to their clients.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum TurnAway {
    /// Those that no node would submit to the next scheduler.
    Orphaned,
    /// All of them, and later ones too, because no scheduler follows.
    All,
}

impl Core {
    /// Leases no further calls, and ends queued ones with [`Failure::NotStarted`], so that their
    /// clients can send them again. Returns whether a call is leased and has not started.
    pub fn stop_calls(&mut self, now: Now, which: TurnAway) -> bool {
        self.begin_event(now);
        self.turns_away = self.turns_away.max(Some(which));
        let is_meant = |operation: &Operation| {
            operation.spec.kind.grant().is_some()
                && matches!(operation.phase, Phase::Queued { .. } | Phase::Parked)
                && (which == TurnAway::All || operation.attempts.may_lack_submitter)
        };
        let meant = self.operations.iter().filter(|(_, operation)| is_meant(operation));
        for seq in Vec::from_iter(meant.map(|(seq, _)| *seq)) {
            self.end(now, seq, End::Failed(Failure::NotStarted));
        }
        self.operations.values().any(|operation| {
            operation.spec.kind.grant().is_some()
                && matches!(operation.phase, Phase::Leased(it) if it.progress == Progress::Fetching)
        })
    }

    pub(super) fn is_call(&self, seq: OperationSeq) -> bool {
        self.grant_of(seq).is_some()
    }

    /// `None` for an action, and for a call that has ended.
    pub(super) fn grant_of(&self, seq: OperationSeq) -> Option<&CallGrant> {
        Some(self.operations.get(&seq)?.spec.kind.grant()?)
    }

    /// Ends a call whose command may have started.
    pub(super) fn end_call(&mut self, now: Now, seq: OperationSeq, reason: &str) {
        self.end(now, seq, End::Failed(Failure::lost_call(reason)));
    }

    /// Ends an operation that is about to be queued, if it is a call that must not be. Returns
    /// whether it has.
    pub(super) fn end_unless_queueable(&mut self, now: Now, seq: OperationSeq) -> bool {
        let Some(operation) = self.operations.get(&seq).or_bug() else { return false };
        let may_have_started = operation.attempts.is_retry;
        if !self.is_call(seq) || !may_have_started && self.turns_away != Some(TurnAway::All) {
            return false;
        }
        // The operation has left its phase, and `end` needs one to leave.
        self.count_parked(seq);
        if may_have_started {
            self.end_call(now, seq, "it may have started before its worker or the leader was lost");
        } else {
            self.end(now, seq, End::Failed(Failure::NotStarted));
        }
        true
    }

    /// Handles a worker that takes no further calls. It starts none whose lease is later than
    /// `last_received`, and may be gone before it can return them.
    pub(super) fn close_to_calls(&mut self, now: Now, id: WorkerId, last_received: Lease) {
        let Some(worker) = self.workers.get_mut(&id).or_bug() else { return };
        worker.refuses_calls = true;
        let last_started = last_received.max(worker.last_adopted);
        let later = worker.calls.keys().filter(|lease| **lease > last_started);
        for seq in Vec::from_iter(later.filter_map(|lease| worker.operation_of(*lease))) {
            let phase = self.operations.get(&seq).map(|operation| &operation.phase);
            if matches!(phase, Some(Phase::Leased(leased)) if leased.progress == Progress::Fetching)
                && let Some(leased) = self.leave_phase(now, seq)
            {
                self.revoke(now, leased);
                self.enqueue(now, seq);
            }
        }
        self.review_waiting_calls(now, Some(id));
    }

    /// Grants calls while a worker has a place for them.
    pub(super) fn place_calls(&mut self, now: Now) {
        while self.turns_away.is_none()
            && let Some((seq, job_worker)) = self.next_call()
        {
            // The job's runner may have become idle while the call was queued.
            if job_worker.is_none() && self.wait_for_job_runner(now, seq) {
                continue;
            }
            let worker = job_worker.or_else(|| self.worker_for_call(seq));
            let Some(worker) = worker.or_bug() else { return };
            let Some((lease, task)) = self.grant(now, seq, worker).or_bug() else { return };
            self.add_grant(now, worker, lease, seq, Progress::Fetching);
            self.effects.push(Effect::Send(worker, ToWorker::Run(lease, Box::new(task))));
            self.publish(seq);
        }
    }

    /// The next call that has a place, with its worker if it waits for its job's runner.
    ///
    /// The order is by priority, then by fair share. Among a caller's calls, those of jobs that
    /// have begun go first, so that a burst of jobs does not hold a runner for each of them.
    fn next_call(&self) -> Option<(OperationSeq, Option<WorkerId>)> {
        let heads = self.call_queues.iter().filter_map(|id| {
            let seq = self.queues.get(id).or_bug()?.ready.head()?.seq;
            self.workers_with_place(seq).next().map(|_| (seq, None))
        });
        let waiting = self.jobs.calls_at_workers().filter(|(seq, id)| {
            let worker = self.workers.get(id);
            worker.is_some_and(|worker| worker.takes_call(self.may_use_reserve(*seq)))
        });
        heads.chain(waiting.map(|(seq, id)| (seq, Some(id)))).min_by_key(|(seq, job_worker)| {
            let operation = self.operations.get(seq);
            let turn = operation.map(|it| (it.priority, self.usage(&it.flow.share)));
            (turn, job_worker.is_none(), *seq)
        })
    }

    /// Prefers a regular worker, because a job fails when its worker is taken away. Then prefers
    /// one with an idle runner that the call can take over, and then the least busy one. A reserved
    /// place comes last.
    fn worker_for_call(&self, seq: OperationSeq) -> Option<WorkerId> {
        let grant = self.grant_of(seq).or_bug()?;
        let rank = |(id, worker): &(WorkerId, &Worker)| {
            let is_cold = !worker.has_free_runner(grant.runner_key);
            let busy = worker.calls.len() as u64 * FULL_LOAD / u64::from(worker.offer.max_calls());
            let held = worker.runners.iter().filter(|it| it.is_held && !it.is_busy).count();
            let needs_reserve = !worker.takes_call(/* may_use_reserve */ false);
            (needs_reserve, worker.offer.is_preemptible, is_cold, busy, held, worker.load(*id))
        };
        self.workers_with_place(seq).min_by_key(rank).map(|(id, _)| id)
    }

    /// The workers that can take the call now, although they have no runner of its job.
    fn workers_with_place(&self, seq: OperationSeq) -> impl Iterator<Item = (WorkerId, &Worker)> {
        let may_use_reserve = self.may_use_reserve(seq);
        self.workers_for(seq).filter(move |(_, worker)| {
            !worker.is_finishing_jobs && worker.takes_call(may_use_reserve)
        })
    }

    /// The workers that serve the operation's queue.
    pub(super) fn workers_for(
        &self,
        seq: OperationSeq,
    ) -> impl Iterator<Item = (WorkerId, &Worker)> {
        let queue = self.operations.get(&seq).map(|operation| operation.queue);
        let all = self.workers.iter().map(|(id, worker)| (*id, worker));
        all.filter(move |(_, worker)| queue.is_some_and(|queue| worker.queues.contains(&queue)))
    }

    /// Whether the caller has no call on any worker.
    fn may_use_reserve(&self, seq: OperationSeq) -> bool {
        self.operations.get(&seq).is_some_and(|it| self.usage(&it.flow.share).load == 0)
    }
}

impl Worker {
    /// Whether an idle runner with this key is left for a further call.
    ///
    /// Reports lag behind the leases, so a call without a busy runner counts against the idle ones.
    /// Otherwise a burst of calls would all come for the same runner.
    fn has_free_runner(&self, key: u64) -> bool {
        let runners = self.runners.iter().filter(|runner| runner.key == key);
        let busy = runners.clone().filter(|runner| runner.is_busy).count();
        let free = runners.filter(|runner| !runner.is_busy && !runner.is_held);
        let calls = self.calls.values().filter(|call| call.runner_key == key).count();
        free.count() > calls.saturating_sub(busy)
    }
}
