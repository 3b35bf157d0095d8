//! Frees the capacity of operations whose clients have left, as after Ctrl-C.
//!
//! A client that only lost its connection looks the same, so the operation is not cancelled at
//! once. It is *parked*: it stays out of the queue, and returns to its old position when a client
//! watches it again. A task that has a slot keeps it until other work waits for its worker, and at
//! least for [`CLIENT_LEFT_GRACE`]. Parking is not an attempt.

use std::sync::Arc;

use bbb_sync::OrBug as _;

use super::{
    Core, Now,
    fair_queue::OperationSeq,
    limits::{CLIENT_LEFT_GRACE, YIELD_CHECK_EVERY},
    operation::{Leased, Phase},
};
use crate::{Absence, OperationId, Progress};

impl Core {
    /// Whether an operation is out of the queue because its clients have left.
    pub fn is_abandoned(&self, id: OperationId) -> bool {
        let operation = self.by_id.get(&id).and_then(|seq| self.operations.get(seq));
        operation.is_some_and(|it| matches!(it.phase, Phase::Parked) && it.ids.have_left())
    }

    /// Records why an id has no watcher, or with `None` that it has one, and parks or resumes the
    /// operation.
    pub(super) fn set_absence(&mut self, now: Now, id: OperationId, absence: Option<Absence>) {
        let Some(&seq) = self.by_id.get(&id) else { return };
        let Some(operation) = self.operations.get_mut(&seq).or_bug() else { return };
        operation.ids.set_absence(id, absence);
        let since = operation.timer.unwatched_since.unwrap_or(now.since_start);
        operation.timer.unwatched_since = (!operation.ids.are_watched()).then_some(since);
        operation.attempts.may_lack_submitter |= absence.is_some();
        let have_left = operation.ids.have_left();
        let yields_at = operation.timer.yields_at.unwrap_or(now.since_start + CLIENT_LEFT_GRACE);
        operation.timer.yields_at = have_left.then_some(yields_at);
        // A prefetched task waits at its worker for a slot, so parking it loses no work.
        let is_prefetched = |leased: Leased| {
            self.workers
                .get(&leased.worker)
                .is_some_and(|worker| worker.is_prefetched(leased.lease))
        };
        match operation.phase {
            Phase::Queued { .. } if have_left => self.park(now, seq),
            Phase::Leased(leased) if have_left && is_prefetched(leased) => self.park(now, seq),
            Phase::Parked if have_left && self.jobs.is_waiting(seq) => self.park(now, seq),
            Phase::Parked if !have_left => self.requeue(now, seq),
            _ => self.update_timer(seq),
        }
    }

    /// Parks a task whose clients have left if other work waits for its worker. A task that stores
    /// its outputs finishes.
    pub(super) fn yield_slot_if_needed(&mut self, now: Now, seq: OperationSeq, leased: Leased) {
        let Some(worker) = self.workers.get(&leased.worker).or_bug() else { return };
        if leased.progress < Progress::Uploading
            && !worker.calls.contains_key(&leased.lease)
            && self.queues_of(worker).any(|queue| queue.most_urgent().is_some())
        {
            return self.park(now, seq);
        }
        let Some(operation) = self.operations.get_mut(&seq).or_bug() else { return };
        operation.timer.yields_at = Some(now.since_start + YIELD_CHECK_EVERY);
        self.update_timer(seq);
    }

    /// Parks an operation that has left its previous phase.
    pub(super) fn enter_parked(&mut self, now: Now, seq: OperationSeq) {
        self.count_parked(seq);
        let Some(operation) = self.operations.get(&seq).or_bug() else { return };
        let flow = Arc::clone(&operation.flow);
        self.update_timer(seq);
        self.publish(seq);
        self.admit_throttled(now, seq, &flow.share);
    }

    /// Sets the phase `Parked`. [`Core::leave_phase`] undoes this.
    pub(super) fn count_parked(&mut self, seq: OperationSeq) {
        let Some(operation) = self.operations.get_mut(&seq).or_bug() else { return };
        let Some(queue) = self.queues.get_mut(&operation.queue).or_bug() else { return };
        operation.phase = Phase::Parked;
        queue.parked += 1;
        self.parked += 1;
    }

    /// Takes an operation out of the queue, or from its worker.
    fn park(&mut self, now: Now, seq: OperationSeq) {
        let leased = self.leave_phase(now, seq);
        if let Some(leased) = leased {
            self.revoke(now, leased);
            if let Some(operation) = self.operations.get_mut(&seq).or_bug() {
                operation.attempts.is_retry |= leased.progress > Progress::Fetching;
                operation
                    .discard_execution(now, "its client had left, and other work needed the slot");
            }
        }
        self.enter_parked(now, seq);
    }
}
