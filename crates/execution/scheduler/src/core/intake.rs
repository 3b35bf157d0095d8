//! Handles client requests, which the driver passes on: submit, watch, cancel and forget.
//!
//! Submitting a known id again is idempotent, and identical mergeable actions share one operation.
//!
//! `Seq` identifies an operation inside the core. Clients know it by an `OperationId`, of which a
//! merged operation has several. A submission is *known* if its submitter chose the id.
//! A *pool* is the operations with the same platform and demand; a *flow* is those of one build.

use std::{sync::Arc, time::Duration};

use bbb_sync::OrBug as _;

use super::{
    Core, Full, Now, PoolId,
    estimates::reservation,
    limits::{
        EXTERNAL_RECONNECT_GRACE, MAX_AFTER, MAX_ATTEMPTS, MAX_IDS, MAX_POOLS, MAX_QUEUED_FOR,
        MAX_REASON_LEN, RESUBMIT_GRACE,
    },
    operation::{Awaiting, Operation, Phase},
    operation_ids::OperationIds,
    pool::PoolName,
    queue::{Flow, Seq},
    timers::Deadline,
};
use crate::{
    Absence, ActionKey, End, Estimate, Failure, Known, MAX_INPUT_PARTS, OperationId, PRIORITIES,
    Progress, Submission, is_external,
};

impl Core {
    /// Queues an action, or merges it with an identical one in flight.
    ///
    /// Returns the id to watch: the submission's own id, or `fresh` if it has none. A merged
    /// submission gets the existing operation's id if it has none or the operation has too many
    /// ids.
    ///
    /// Submitting a known id again creates no second operation. An operation from another scheduler
    /// keeps its age and attempts, and waits briefly for the worker that last had it.
    ///
    /// # Errors
    /// [`Full`] if there are too many unfinished operations or pools.
    pub fn submit(
        &mut self,
        now: Now,
        fresh: OperationId,
        mut submission: Submission,
    ) -> Result<OperationId, Full> {
        self.begin_event(now);
        let known = submission.known.as_mut();
        let id = known.as_ref().map_or(fresh, |known| known.id);
        let held_by = known.and_then(|known| known.held_by.take());
        submission.is_retry |= held_by.is_some();
        // A submitter watches the id that it gets back.
        let is_watched = true;
        if let Some(&seq) = self.by_id.get(&id) {
            self.add_submitter(now, seq, id, &submission);
            return Ok(id);
        }
        if submission.may_merge() {
            // The worker that last had the action may already have delivered its result under the
            // id of a merged submission.
            let ended = held_by
                .as_deref()
                .and_then(|worker| self.completed_by_worker(worker, &submission.key));
            if let Some(id) = ended {
                self.watched(now, id);
                return Ok(id);
            }
            if let Some(&seq) = self.mergeable.get(&submission.key) {
                // A submission without an id gets that of the existing operation.
                let own = submission.known.is_some().then_some(id);
                let id = self.add_id(seq, own, is_watched).unwrap_or(id);
                self.add_submitter(now, seq, id, &submission);
                return Ok(id);
            }
        }
        let seq = self.admit(now, id, submission, is_watched)?;
        match held_by {
            // An attached worker would already have reported the task, so only wait for an absent
            // one.
            Some(worker) if !self.worker_names.contains_key(&worker) => {
                let grace =
                    if is_external(&worker) { EXTERNAL_RECONNECT_GRACE } else { RESUBMIT_GRACE };
                let awaiting = Awaiting {
                    worker,
                    until: now.since_start + grace,
                    was_leased: false,
                    was_draining: false,
                    progress: Progress::Fetching,
                    since: now.wall,
                    attempt_id: None,
                    held_failure: None,
                };
                self.wait_for_worker(now, seq, awaiting);
                self.publish(seq);
            }
            _ => {
                if self.discard_for_retry(now, seq, "it was lost while the scheduling node changed")
                {
                    self.enqueue(now, seq);
                }
            }
        }
        Ok(id)
    }

    /// Cancels an unfinished operation for all its watchers.
    pub fn cancel(&mut self, now: Now, id: OperationId, why: &'static str) {
        self.begin_event(now);
        if let Some(&seq) = self.by_id.get(&id) {
            self.end(now, seq, End::Failed(Failure::Cancelled(why.into())));
        }
    }

    /// Forgets this id of an operation once the operation has ended.
    pub fn forget(&mut self, now: Now, id: OperationId) {
        self.begin_event(now);
        let Some(&seq) = self.by_id.get(&id) else { return };
        match self.operations.get_mut(&seq) {
            Some(operation) if !operation.has_ended() => operation.ids.set_forget(id, true),
            _ => self.drop_id(seq, id),
        }
    }

    /// Records that the operation has a watcher under this id.
    pub fn watched(&mut self, now: Now, id: OperationId) {
        self.begin_event(now);
        self.set_absence(now, id, None);
    }

    /// Records that the operation has no watcher left under this id.
    pub fn unwatched(&mut self, now: Now, id: OperationId, absence: Absence) {
        self.begin_event(now);
        self.set_absence(now, id, Some(absence));
    }

    /// Creates an operation. The caller must then enqueue it or make it await a worker.
    pub(super) fn admit(
        &mut self,
        now: Now,
        id: OperationId,
        submission: Submission,
        watched: bool,
    ) -> Result<Seq, Full> {
        let unfinished = self.operations.len() - self.finished.len();
        if unfinished >= self.limits.unfinished {
            return Err(Full(format!(
                "the limit is {} queued and running actions",
                self.limits.unfinished
            )));
        }
        let estimate = self.history.estimate((&submission.key.instance, &submission.description));
        let pool_id = self.pool_for(&submission, estimate)?;
        self.last_seq += 1;
        let seq = Seq(self.last_seq);
        self.entered_share(&submission.share);
        let flow = Flow {
            instance: submission.key.instance.clone(),
            invocation: Arc::clone(&submission.invocation),
            share: submission.share.clone(),
        };
        let flow = self.entered_pool(pool_id, flow);
        let blobs = submission.blobs.for_queue_length(unfinished);
        let submission = Submission { blobs, ..submission };
        let may_merge = submission.may_merge();
        let operation = new_operation(now, id, watched, submission, pool_id, flow, estimate);
        if may_merge {
            self.mergeable.entry(Arc::clone(&operation.key)).or_insert(seq);
        }
        self.operations.insert(seq, Box::new(operation));
        self.by_id.insert(id, seq);
        Ok(seq)
    }

    /// Finds an identical action that `worker` has completed under another operation id.
    fn completed_by_worker(&self, worker: &str, key: &ActionKey) -> Option<OperationId> {
        let (seq, by) = self.decided.get(key)?;
        let operation = self.operations.get(seq).filter(|_| **by == *worker)?;
        Some(operation.ids.first())
    }

    /// The pool of a new operation. At the limit on pools, it does without its estimate.
    fn pool_for(
        &mut self,
        submission: &Submission,
        estimate: Option<Estimate>,
    ) -> Result<PoolId, Full> {
        let mut name = PoolName {
            requirement: self.requirement(submission.requirement.clone(), submission.demand),
            demand: submission.demand,
            retry_memory_bytes: submission.retry_memory_bytes,
            ..PoolName::default()
        };
        if self.pools.len() < MAX_POOLS / 2 {
            name.estimated = reservation(estimate, submission.demand);
            name.wants_lasting = self.wants_lasting(&name, estimate, submission.is_retry);
        }
        self.pool(name)
    }

    /// Adds `own` as a further id of the operation, unless it has too many. Returns the id to use.
    pub(super) fn add_id(
        &mut self,
        seq: Seq,
        own: Option<OperationId>,
        watched: bool,
    ) -> Option<OperationId> {
        let ids = &mut self.operations.get_mut(&seq)?.ids;
        let Some(own) = own.filter(|_| ids.len() < MAX_IDS) else { return Some(ids.first()) };
        ids.add(own, watched);
        self.by_id.insert(own, seq);
        self.publish_as(seq, own);
        Some(own)
    }

    /// Adds a submitter to an operation, which takes the more urgent (lower) of the two priorities.
    fn add_submitter(&mut self, now: Now, seq: Seq, id: OperationId, submission: &Submission) {
        let Some(operation) = self.operations.get(&seq).or_bug() else { return };
        let standing = self.standing(&operation.flow.share);
        let Some(operation) = self.operations.get_mut(&seq).or_bug() else { return };
        let priority = clamped_priority(submission.priority);
        operation.accepts_cached &= submission.accepts_cached;
        operation.ids.set_forget(id, false);
        for discarded in submission.known.iter().flat_map(|known| &known.discarded_runs) {
            operation.add_discarded(discarded.clone());
        }
        let before = operation.turn(seq);
        if priority < before.priority
            && !operation.has_ended()
            && let Some(pool) = self.pools.get_mut(&operation.pool)
        {
            let most_urgent_before = pool.most_urgent();
            operation.priority = priority;
            if let Phase::Queued { .. } = operation.phase {
                pool.queue.remove(before, &operation.flow);
                pool.queue.push(operation.turn(seq), &operation.flow, standing);
            } else if let Phase::Leased(leased) = operation.phase
                && let Some(holder) = pool.prefetched.remove(leased.lease)
            {
                pool.prefetched.insert(leased.lease, priority, holder);
            }
            let pool = operation.pool;
            self.publish(seq);
            self.review_reservations(now, pool);
            self.displace_for(pool, most_urgent_before);
        }
        self.watched(now, id);
    }
}

/// The record of a submitted operation. Its priority, its age and its lists are cut to their limits.
fn new_operation(
    now: Now,
    id: OperationId,
    watched: bool,
    submission: Submission,
    pool: PoolId,
    flow: Arc<Flow>,
    estimate: Option<Estimate>,
) -> Operation {
    let known = submission.known.map_or_else(|| Known::new(id, now.wall), |known| *known);
    let waited_before = now.wall.duration_since(known.queued_at).unwrap_or_default();
    Operation {
        ids: OperationIds::new(id, watched),
        key: Arc::new(submission.key),
        mergeable: submission.mergeable,
        timeout: submission.timeout,
        priority: clamped_priority(submission.priority),
        flow,
        description: submission.description,
        inputs: bounded_inputs(submission.inputs),
        blobs: submission.blobs,
        registry_login: submission.registry_login,
        secrets: submission.secrets,
        activity: None,
        pool,
        queued_at: now.since_start,
        waited_before: waited_before.min(MAX_QUEUED_FOR),
        queued_wall: known.queued_at.min(now.wall),
        phase: Phase::Queued { since: now.since_start, position_at: Duration::ZERO },
        failed_attempts: bounded_attempts(known.attempts),
        accepts_cached: submission.accepts_cached,
        is_retry: submission.is_retry,
        failed_on: None,
        refusals: 0,
        excludes_until: None,
        avoids: submission.avoids.into(),
        estimate,
        after: submission.after.into_iter().take(MAX_AFTER).collect(),
        may_repeat: submission.may_repeat,
        runs_once: submission.runs_once,
        layer_use: submission.layer_use,
        trust_epoch: submission.trust_epoch,
        review_at: None,
        run: known.run.map(Box::new),
        has_default_network: false,
        discarded_runs: known.discarded_runs,
        drains: 0,
        recalls: 0,
        displacements: 0,
        unwatched_since: (!watched).then_some(now.since_start),
        yields_at: None,
        due: Deadline::default(),
    }
}

fn clamped_priority(priority: i32) -> i32 {
    priority.clamp(*PRIORITIES.start(), *PRIORITIES.end())
}

/// Truncates the attempt history from another scheduler, leaving at least one attempt to make.
fn bounded_attempts(mut attempts: Vec<String>) -> Vec<String> {
    attempts.truncate(MAX_ATTEMPTS - 1);
    for attempt in &mut attempts {
        attempt.truncate(attempt.floor_char_boundary(MAX_REASON_LEN));
    }
    attempts
}

fn bounded_inputs(inputs: Arc<[crate::InputPart]>) -> Arc<[crate::InputPart]> {
    match inputs.get(..MAX_INPUT_PARTS) {
        Some(first) if inputs.len() > MAX_INPUT_PARTS => first.into(),
        _ => inputs,
    }
}
