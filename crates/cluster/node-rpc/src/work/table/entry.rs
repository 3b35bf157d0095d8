//! One operation in this node's [`OperationTable`](super::OperationTable).
//!
//! An entry records what clients want and what the scheduler was sent, and derives the next message
//! from the difference.

use std::{mem, sync::Arc, time::Duration};

use bbb_scheduler::{
    Absence, ActionKey, End, Execution, ExecutionState, KnownOperation, OperationId,
    OperationState, Progress, Stage, Submission, is_external,
};

use crate::work::ToScheduler;

/// Maximum length of the attempt history. The scheduler fails an operation before it has that many
/// attempts.
const MAX_FAILED_ATTEMPTS: usize = 8;

/// One operation.
#[derive(Debug)]
pub(super) struct TableEntry {
    pub(super) id: OperationId,
    pub(super) entry_state: EntryState,
    /// When the last local watcher left; `None` while there is one.
    pub(super) unwatched_at: Option<Duration>,
    /// Whether the client of the last local watcher may return, or has left for good.
    pub(super) absence: Absence,
    /// Whether a client asked to cancel the operation.
    pub(super) is_cancelled: bool,
    /// Whether a client asked to forget the operation once it has ended.
    pub(super) is_forgotten: bool,
    /// When to retry the submission or lookup. Nothing is sent before then.
    pub(super) retry_at: Option<Duration>,
    /// How often in a row the scheduler has refused the operation or not known it. It sets the
    /// backoff.
    pub(super) retries: u32,
    /// The entry's current timer.
    pub(super) due: Option<Duration>,
    /// Whether the entry is in the table's outbox.
    pub(super) is_in_outbox: bool,
    sent: SentMessages,
    /// Whether any scheduler was sent the submission.
    was_submitted: bool,
    /// The failed attempts, inferred from state updates.
    failed_attempts: Vec<String>,
    /// The last worker and its attempt number.
    last_attempt_by: Option<(Arc<str>, u32)>,
}

/// What is known of an operation.
#[derive(Debug)]
pub(super) enum EntryState {
    /// A lookup is in progress.
    LookingUp {
        /// When the lookup started.
        since: Duration,
    },
    /// The operation is unfinished.
    Open {
        /// The last known state.
        state: Arc<OperationState>,
        /// The data needed to resubmit; `None` if only another node has it.
        resubmission: Option<Box<Submission>>,
    },
    /// The operation has ended.
    Ended {
        /// The final state.
        state: Arc<OperationState>,
        /// When the final state was received.
        at: Duration,
        /// The size of the result.
        bytes: usize,
    },
}

/// What was sent to the current scheduler about an operation.
#[derive(Clone, Copy, Debug, Default)]
struct SentMessages {
    interest: Interest,
    cancelled: bool,
    forgotten: bool,
    /// Whether the operation is a call that this scheduler got or last showed as not started.
    is_unstarted_call: bool,
    /// Whether this node may have missed a state, because it has not watched all the time.
    was_unwatched: bool,
}

/// The watch state last sent to the scheduler.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Interest {
    /// Nothing was sent about the operation yet.
    #[default]
    Unsent,
    Watched,
    Unwatched(Absence),
}

impl TableEntry {
    pub(super) fn new(id: OperationId, entry_state: EntryState) -> Self {
        Self {
            id,
            entry_state,
            unwatched_at: None,
            absence: Absence::default(),
            is_cancelled: false,
            is_forgotten: false,
            retry_at: None,
            retries: 0,
            due: None,
            is_in_outbox: false,
            sent: SentMessages::default(),
            failed_attempts: Vec::new(),
            last_attempt_by: None,
            was_submitted: false,
        }
    }

    /// The action key, if the operation is known and unfinished.
    pub(super) fn key(&self) -> Option<Arc<ActionKey>> {
        match &self.entry_state {
            EntryState::Open { state, .. } => Some(Arc::clone(&state.key)),
            _ => None,
        }
    }

    pub(super) fn is_ended(&self) -> bool {
        matches!(self.entry_state, EntryState::Ended { .. })
    }

    pub(super) fn can_resubmit(&self) -> bool {
        matches!(self.entry_state, EntryState::Open { resubmission: Some(_), .. })
    }

    /// Whether the entry can be removed: the operation has ended and `Forget` was sent.
    pub(super) fn is_removable(&self) -> bool {
        self.is_ended() && self.is_forgotten && self.sent.forgotten
    }

    /// Merges an identical submission. The operation becomes watched and takes the more urgent
    /// priority and the stricter rule about cached results.
    pub(super) fn merge(&mut self, other: &Submission) {
        self.unwatched_at = None;
        if let EntryState::Open { resubmission: Some(resubmission), .. } = &mut self.entry_state
            && (other.priority < resubmission.priority
                || resubmission.accepts_cached && !other.accepts_cached)
        {
            resubmission.priority = resubmission.priority.min(other.priority);
            resubmission.accepts_cached &= other.accepts_cached;
            // Resubmit to pass on the change.
            self.sent.interest = Interest::Unsent;
        }
    }

    /// Forgets what was sent to the scheduler, so that it is sent again.
    pub(super) fn reset_sent(&mut self) {
        self.sent = SentMessages::default();
        self.retry_at = None;
    }

    /// Whether the operation is a call that has not started, as far as the scheduler has said.
    pub(super) const fn is_unstarted_call(&self) -> bool {
        self.sent.is_unstarted_call && !self.sent.was_unwatched
    }

    /// Records that the scheduler will not lease the operation. A call that has not started can
    /// then go to the next scheduler like a new one.
    pub(super) fn given_back(&mut self) {
        if self.is_unstarted_call() {
            self.was_submitted = false;
            self.last_attempt_by = None;
        }
    }

    /// Stores the submission from the accepting node, so that this node can resubmit it. The table
    /// has `unfinished` other operations, which decides whether the inline blobs are kept.
    pub(super) fn adopt(&mut self, submission: Option<Box<Submission>>, unfinished: usize) {
        if let EntryState::Open { resubmission, .. } = &mut self.entry_state {
            *resubmission = submission.map(|submission| {
                let blobs = submission.blobs.for_queue_length(unfinished);
                Box::new(Submission { blobs, ..*submission })
            });
            self.reset_sent();
        }
    }

    /// Records a state update. Returns the size of the result if the operation has ended.
    pub(super) fn record_state(
        &mut self,
        now: Duration,
        state: Arc<OperationState>,
    ) -> Option<usize> {
        self.retries = 0;
        self.sent.is_unstarted_call = matches!(state.stage, Stage::Queued(_))
            && matches!(&self.entry_state, EntryState::Open { resubmission: Some(it), .. } if it.is_call());
        match &state.stage {
            Stage::Completed { end, .. } => {
                let bytes = match end {
                    End::Decided(response) => response.len(),
                    End::Failed(_) => 0,
                };
                self.entry_state = EntryState::Ended { state, at: now, bytes };
                return Some(bytes);
            }
            Stage::Executing { worker, attempt, .. } => {
                if let Some((before, last_attempt)) = &self.last_attempt_by
                    && last_attempt < attempt
                    && self.failed_attempts.len() < MAX_FAILED_ATTEMPTS
                {
                    self.failed_attempts.push(format!("worker {before} did not finish it"));
                }
                self.last_attempt_by = Some((Arc::clone(worker), *attempt));
            }
            Stage::Queued(_) => {}
        }
        match &mut self.entry_state {
            EntryState::Open { state: before, .. } => *before = state,
            _ => self.entry_state = EntryState::Open { state, resubmission: None },
        }
        None
    }

    /// Returns the next message for the scheduler and marks it as sent.
    pub(super) fn take_message(&mut self, is_member: impl Fn(&str) -> bool) -> Option<ToScheduler> {
        if self.retry_at.is_some() {
            return None;
        }
        let id = self.id;
        let is_watched = self.unwatched_at.is_none();
        let message = match (&self.entry_state, self.sent.interest) {
            (EntryState::Ended { .. }, _) => None,
            (EntryState::Open { state, resubmission: Some(resubmission) }, Interest::Unsent) => {
                let known = Some(Box::new(self.resume_state(state, is_member)));
                // An earlier scheduler may have started a call without this node's knowledge.
                let may_have_run =
                    mem::replace(&mut self.was_submitted, true) && resubmission.is_call();
                let is_retry =
                    resubmission.is_retry || self.last_attempt_by.is_some() || may_have_run;
                self.sent.is_unstarted_call = resubmission.is_call() && !is_retry;
                let submission = Submission { is_retry, known, ..Submission::clone(resubmission) };
                Some((ToScheduler::Submit(Box::new(submission)), Interest::Watched))
            }
            (_, Interest::Unsent) => Some((ToScheduler::Watch(id), Interest::Watched)),
            // A client watches again, or `absence` has changed. Only the `Unwatch` of an active
            // watch can report the latter, so watch now; the next call sends the `Unwatch`.
            (_, Interest::Unwatched(sent)) if is_watched || sent != self.absence => {
                Some((ToScheduler::Watch(id), Interest::Watched))
            }
            (_, Interest::Watched) if !is_watched => {
                Some((ToScheduler::Unwatch(id, self.absence), Interest::Unwatched(self.absence)))
            }
            _ => None,
        };
        if let Some((message, interest)) = message {
            self.sent.interest = interest;
            self.sent.was_unwatched |= interest != Interest::Watched;
            return Some(message);
        }
        if self.is_cancelled && !self.sent.cancelled && !self.is_ended() {
            self.sent.cancelled = true;
            return Some(ToScheduler::Cancel(id));
        }
        if self.is_forgotten && !self.sent.forgotten {
            self.sent.forgotten = true;
            return Some(ToScheduler::Forget(id));
        }
        None
    }

    /// What a new scheduler needs to continue the operation. A member that has left the cluster is
    /// not named, so that the scheduler does not wait for it.
    fn resume_state(
        &self,
        state: &OperationState,
        is_member: impl Fn(&str) -> bool,
    ) -> KnownOperation {
        let assigned_worker = match &state.stage {
            Stage::Executing { worker, .. } if is_member(worker) || is_external(worker) => {
                Some(Arc::clone(worker))
            }
            _ => None,
        };
        KnownOperation {
            id: self.id,
            queued_at: state.queued_at,
            assigned_worker,
            attempts: self.failed_attempts.clone(),
            execution: current_execution(&state.stage),
            discarded_executions: state.discarded_executions.clone(),
        }
    }
}

/// The execution in progress; `None` if no command has started in this attempt.
fn current_execution(stage: &Stage) -> Option<Execution> {
    let Stage::Executing { worker, progress, since, attempt_id, .. } = stage else { return None };
    let state = match progress {
        Progress::Fetching => return None,
        Progress::Running => ExecutionState::Running,
        Progress::Uploading => ExecutionState::Ended,
    };
    Some(Execution {
        worker: Arc::clone(worker),
        attempt_id: (*attempt_id)?,
        started: *since,
        state,
    })
}
