//! Handles client requests, which the driver passes on: submit, watch, cancel and forget.
//!
//! Submitting a known id again is idempotent, and identical mergeable actions share one operation.

use std::{sync::Arc, time::Duration};

use bbb_sync::OrBug as _;

use super::{
    Core, LimitReached, Now, QueueId,
    action_queue::QueueKey,
    estimates::estimated_demand,
    fair_queue::{Flow, OperationSeq},
    limits::{
        EXTERNAL_RECONNECT_GRACE, MAX_ATTEMPTS, MAX_IDS, MAX_PREDECESSORS, MAX_QUEUED_FOR,
        MAX_QUEUES, MAX_REASON_LEN, RESUBMIT_GRACE,
    },
    operation::{
        ActionSpec, Arrival, Attempts, Awaiting, Executions, Operation, OperationTimer, Phase,
    },
    operation_ids::OperationIds,
};
use crate::{
    Absence, ActionKey, End, Estimate, Failure, KnownOperation, MAX_INPUT_PARTS, OperationId,
    PRIORITIES, Progress, Submission, is_external,
};

impl Core {
    /// Queues an action, or merges it with an identical one in flight.
    ///
    /// Returns the id to watch: the submission's own id, or `fresh_id` if it has none. A merged
    /// submission gets the existing operation's id if it has none or the operation has too many
    /// ids.
    ///
    /// Submitting a known id again creates no second operation. An operation from another scheduler
    /// keeps its age and attempts, and waits briefly for the worker that last had it.
    ///
    /// # Errors
    /// [`LimitReached`] if there are too many unfinished operations or queues.
    pub fn submit(
        &mut self,
        now: Now,
        fresh_id: OperationId,
        mut submission: Submission,
    ) -> Result<OperationId, LimitReached> {
        self.begin_event(now);
        let known = submission.known.as_mut();
        let id = known.as_ref().map_or(fresh_id, |known| known.id);
        let last_worker = known.and_then(|known| known.assigned_worker.take());
        submission.is_retry |= last_worker.is_some();
        // A submitter watches the id that it gets back.
        let is_watched = true;
        if let Some(&seq) = self.by_id.get(&id) {
            self.add_submitter(now, seq, id, &submission);
            return Ok(id);
        }
        if submission.may_merge() {
            // The worker that last had the action may already have delivered its result under the
            // id of a merged submission.
            let ended = last_worker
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
        match last_worker {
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
    ) -> Result<OperationSeq, LimitReached> {
        let unfinished = self.operations.len() - self.finished.len();
        if unfinished >= self.limits.unfinished {
            return Err(LimitReached(format!(
                "the limit is {} queued and running actions",
                self.limits.unfinished
            )));
        }
        let estimate = self.history.estimate((&submission.key.instance, &submission.description));
        let queue_id = self.queue_for(&submission, estimate)?;
        self.last_seq += 1;
        let seq = OperationSeq(self.last_seq);
        self.entered_share(&submission.share);
        let flow = Flow {
            instance: submission.key.instance.clone(),
            invocation: Arc::clone(&submission.invocation),
            share: submission.share.clone(),
        };
        let flow = self.entered_queue(queue_id, flow);
        let blobs = submission.blobs.for_queue_length(unfinished);
        let submission = Submission { blobs, ..submission };
        let may_merge = submission.may_merge();
        let operation = new_operation(now, id, watched, submission, queue_id, flow, estimate);
        if may_merge {
            self.mergeable.entry(Arc::clone(&operation.spec.key)).or_insert(seq);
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

    /// The queue of a new operation. From half the limit on queues, the estimate and the preference
    /// for non-preemptible workers are ignored, because both create further queues.
    fn queue_for(
        &mut self,
        submission: &Submission,
        estimate: Option<Estimate>,
    ) -> Result<QueueId, LimitReached> {
        let mut key = QueueKey {
            requirement: self.requirement(submission.requirement.clone(), submission.demand),
            demand: submission.demand,
            is_for_calls: submission.is_call(),
            retry_memory_bytes: submission.retry_memory_bytes,
            ..QueueKey::default()
        };
        if self.queues.len() < MAX_QUEUES / 2 {
            key.estimated = estimated_demand(estimate, submission.demand);
            key.avoids_preemptible = self.avoids_preemptible(&key, estimate, submission.is_retry);
        }
        self.find_or_create_queue(key)
    }

    /// Adds `own` as a further id of the operation, unless it has too many. Returns the id to use.
    pub(super) fn add_id(
        &mut self,
        seq: OperationSeq,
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
    fn add_submitter(
        &mut self,
        now: Now,
        seq: OperationSeq,
        id: OperationId,
        submission: &Submission,
    ) {
        let Some(operation) = self.operations.get(&seq).or_bug() else { return };
        let usage = self.usage(&operation.flow.share);
        let Some(operation) = self.operations.get_mut(&seq).or_bug() else { return };
        let priority = clamped_priority(submission.priority);
        operation.spec.accepts_cached &= submission.accepts_cached;
        operation.ids.set_forget(id, false);
        for discarded in submission.known.iter().flat_map(|known| &known.discarded_executions) {
            operation.add_discarded(discarded.clone());
        }
        let before = operation.sort_key(seq);
        if priority < before.priority
            && !operation.has_ended()
            && let Some(queue) = self.queues.get_mut(&operation.queue)
        {
            let most_urgent_before = queue.most_urgent();
            operation.priority = priority;
            if let Phase::Queued { .. } = operation.phase {
                queue.ready.remove(before, &operation.flow);
                queue.ready.push(operation.sort_key(seq), &operation.flow, usage);
            } else if let Phase::Leased(leased) = operation.phase
                && let Some(assigned_worker) = queue.prefetched.remove(leased.lease)
            {
                queue.prefetched.insert(leased.lease, priority, assigned_worker);
            }
            let queue = operation.queue;
            self.publish(seq);
            self.review_reservations(now, queue);
            self.recall_less_urgent_for_queue(queue, most_urgent_before);
        }
        self.watched(now, id);
    }
}

/// The record of a submitted operation. Its priority, its age and its lists are cut to their
/// limits.
fn new_operation(
    now: Now,
    id: OperationId,
    watched: bool,
    submission: Submission,
    queue: QueueId,
    flow: Arc<Flow>,
    estimate: Option<Estimate>,
) -> Operation {
    let known = submission.known.map_or_else(|| KnownOperation::new(id, now.wall), |known| *known);
    let waited_before = now.wall.duration_since(known.queued_at).unwrap_or_default();
    Operation {
        ids: OperationIds::new(id, watched),
        priority: clamped_priority(submission.priority),
        flow,
        activity: None,
        queue,
        phase: Phase::Queued { since: now.since_start, position_at: Duration::ZERO },
        estimate,
        spec: ActionSpec {
            key: Arc::new(submission.key),
            kind: submission.kind,
            mergeable: submission.mergeable,
            timeout: submission.timeout,
            description: submission.description,
            inputs: bounded_inputs(submission.inputs),
            blobs: submission.blobs,
            registry_credentials: submission.registry_credentials,
            secrets: submission.secrets,
            accepts_cached: submission.accepts_cached,
            avoided_workers: submission.avoided_workers.into(),
            predecessors: submission.predecessors.into_iter().take(MAX_PREDECESSORS).collect(),
            may_repeat: submission.may_repeat,
            runs_once: submission.runs_once,
            layer_use: submission.layer_use,
            trust_epoch: submission.trust_epoch,
            has_distinct_times: submission.has_distinct_times,
        },
        arrival: Arrival {
            admitted_at: now.since_start,
            waited_before: waited_before.min(MAX_QUEUED_FOR),
            first_queued_at: known.queued_at.min(now.wall),
        },
        attempts: Attempts {
            failures: bounded_attempts(known.attempts),
            is_retry: submission.is_retry,
            ..Attempts::default()
        },
        executions: Executions {
            current: known.execution.map(Box::new),
            has_default_network: false,
            discarded: known.discarded_executions,
        },
        timer: OperationTimer {
            unwatched_since: (!watched).then_some(now.since_start),
            ..OperationTimer::default()
        },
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
