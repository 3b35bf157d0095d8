//! Follows each `Execute` request to the end of its operation, and records one row for it, and one
//! for each discarded attempt.
//!
//! The response stream reports the states. If the client leaves, the execution is *detached* and
//! its operation is polled instead, because a watch would keep the scheduler from cancelling it.
//! `WaitExecution` therefore records no row, on any node.

mod detached;
mod finish;
mod outcome;
mod phases;
mod resumed;

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::{Arc, Mutex};

use bbb_build_events::{CallStart, Ingest, RecordedCall, Redaction, Redactor};
use bbb_digest::Digest;
use bbb_reapi::{Action, Command};
use bbb_rows::{ActionRow, MissReason, NotReused, Outcome, Timestamp};
use bbb_scheduler::{
    ActionKey, Description, DiscardedExecution, OperationId, OperationState, Stage, Submission,
};
use bbb_store::Totals;
use bbb_sync::lock;
use bbb_telemetry::Client;
use tokio::time::Instant;

use self::outcome::OperationOutcome;
use self::phases::ObservedPhases;
pub use self::resumed::ResumedCall;
use crate::action_rows::ActionRows;
use crate::comparison::ActionFieldHashes;
use crate::history::MissCause;
use crate::observer::CacheObserver;
use crate::queue_cause::{ActionCounts, QueueObserver};
use crate::request::ActionRequest;
use crate::result;
use crate::reuse::ReusableResult;
use crate::shape::{hash, shape};

/// The name of the file that follows the output of a call in its events. It is the call's
/// `Command`, whose variables tell pages what to mask. No page may show it.
pub const CALL_COMMAND: &str = "command";

/// What `Execute` has learned about an action that it is about to submit.
#[derive(Clone, Copy, Debug)]
pub struct AdmittedAction<'a> {
    /// The parsed `Action` message.
    pub action: &'a Action,
    /// The parsed `Command` message that the action names.
    pub command: &'a Command,
    /// The result of [`describe`](crate::describe).
    pub description: &'a Description,
    /// The size of its input tree.
    pub inputs: Totals,
    /// Whether the request skipped the cache.
    pub skip_cache_lookup: bool,
    /// The result that reuse would have given for this submission, to be compared with the executed
    /// result; or why there is none.
    pub reusable: Result<(&'a Submission, &'a ReusableResult), NotReused>,
}

/// An execution that is not submitted yet. Nothing is recorded if this is dropped.
#[must_use]
pub struct PendingExecution {
    executions: Arc<Executions>,
    execution: Box<Execution>,
    command: Digest,
    call: Option<Box<(Ingest, CallStart)>>,
}

/// A submitted execution. If this is dropped before the end, the tracker follows the operation by
/// itself.
pub struct TrackedExecution {
    executions: Arc<Executions>,
    id: RequestId,
    execution: Option<Box<Execution>>,
}

pub(crate) struct Executions {
    rows: Arc<ActionRows>,
    observer: Arc<dyn CacheObserver>,
    /// For the messages of failures, which quote the action.
    redaction: Arc<Redaction>,
    unfinished: Mutex<UnfinishedExecutions>,
}

/// Identifies an `Execute` request across reconnects.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct RequestId {
    operation: OperationId,
    invocation_hash: u64,
}

#[derive(Default)]
struct UnfinishedExecutions {
    all: ExecutionCounts,
    /// By the hash of the invocation id. Has only invocations with unfinished executions.
    by_invocation: HashMap<u64, ExecutionCounts>,
    /// The operations that a request at this node has created.
    created: HashSet<OperationId>,
    /// Executions without a client, and when each was last seen.
    detached: BTreeMap<RequestId, (Instant, Box<Execution>)>,
    /// Where the next round of polls continues; `None` to begin with the first.
    last_polled: Option<RequestId>,
}

#[derive(Default)]
struct ExecutionCounts {
    started: u64,
    ended: u64,
}

struct Execution {
    key: ActionKey,
    row: ActionRow,
    client: Client,
    /// Hashes of the action's parts, which show what a later version changes. `None` for an action
    /// that is marked `do_not_cache`.
    hashes: Option<ActionFieldHashes>,
    cause: MissCause,
    queue: QueueObserver,
    /// The executions that had ended when this one started.
    ended_before: ActionCounts,
    /// Whether this request created its operation, rather than joining one.
    created_operation: bool,
    /// Whether the scheduler runs the action under the id of another node's operation.
    merged_by_scheduler: bool,
    phases: ObservedPhases,
    /// When the client left this node.
    detached_at: Option<Timestamp>,
    /// The executions that had overlapped with it by then. Later ones did not make it wait.
    overlapped_until_detached: ActionCounts,
    discarded_executions: Vec<DiscardedExecution>,
    reusable: Option<Box<(Submission, ReusableResult)>>,
    /// The build that a call of `run` is, and the digest of its command.
    call: Option<Box<(RecordedCall, Digest)>>,
}

impl PendingExecution {
    /// Also lists the execution as a build, once it is submitted. Secrets are removed from the
    /// words of the call's command, which has the variables of `command`.
    pub fn record_as_call(&mut self, ingest: Ingest, mut call: CallStart, command: &Command) {
        let variables = command.environment.iter().map(|(name, value)| (&**name, &**value));
        let redactor = Redactor::with_environment(&self.executions.redaction, variables);
        call.command = redactor.command(&call.command);
        self.call = Some(Box::new((ingest, call)));
    }

    /// Starts to follow the operation whose first state this is.
    pub fn submitted(self, state: &OperationState) -> TrackedExecution {
        let Self { executions, mut execution, command, call } = self;
        execution.call = call.map(|call| Box::new((call.0.record_call(call.1), command)));
        let id =
            RequestId { operation: state.id, invocation_hash: hash(&execution.row.invocation) };
        let mut unfinished = lock(&executions.unfinished);
        if let Some((_, detached)) = unfinished.detached.remove(&id) {
            // The client repeats `Execute` after a broken connection.
            execution = detached;
            execution.detached_at = None;
        } else {
            let own = unfinished.by_invocation.entry(id.invocation_hash).or_default();
            own.started += 1;
            execution.ended_before = ActionCounts { own: own.ended, all: unfinished.all.ended };
            unfinished.all.started += 1;
            // The creator of an operation that has ended may have left `created` already. A request
            // that arrived after the operation was queued must not be taken for its creator.
            let joined_late =
                state.stage.is_completed() && Timestamp::from(state.queued_at) < execution.row.ts;
            execution.created_operation = *state.invocation == execution.row.invocation
                && !joined_late
                && unfinished.created.insert(state.id);
        }
        drop(unfinished);
        execution.observe(state);
        TrackedExecution { executions, id, execution: Some(execution) }
    }
}

impl TrackedExecution {
    /// Takes note of a state, and records the row if it is the last.
    pub fn observe(&mut self, state: &OperationState) {
        let Some(execution) = &mut self.execution else { return };
        execution.observe(state);
        if let Stage::Completed { end, .. } = &state.stage
            && let Some(execution) = self.execution.take()
        {
            self.executions.finish(
                self.id,
                *execution,
                Timestamp::now(),
                OperationOutcome::of(end),
            );
        }
    }
}

impl Drop for TrackedExecution {
    fn drop(&mut self) {
        if let Some(mut execution) = self.execution.take() {
            execution.detached_at = Some(Timestamp::now());
            execution.overlapped_until_detached =
                lock(&self.executions.unfinished).overlapping(self.id, &execution);
            self.executions.detach(self.id, execution);
        }
    }
}

impl Executions {
    pub(crate) fn new(
        rows: Arc<ActionRows>,
        observer: Arc<dyn CacheObserver>,
        redaction: Arc<Redaction>,
    ) -> Self {
        Self { rows, observer, redaction, unfinished: Mutex::default() }
    }

    pub(crate) fn admit(
        self: &Arc<Self>,
        request: ActionRequest,
        admitted: AdmittedAction<'_>,
    ) -> PendingExecution {
        let AdmittedAction { action, command, description, inputs, skip_cache_lookup, reusable } =
            admitted;
        let (key, mut row, client) = request.into_row(Outcome::Executed);
        let mut paths: Vec<_> = command.outputs.iter().map(|output| &*output.declared).collect();
        paths.sort_unstable();
        row.shape = shape(&row, paths.into_iter());
        row.output.clone_from(&description.output);
        row.pool.clone_from(&description.pool);
        command.source_file().unwrap_or_default().clone_into(&mut row.source);
        row.timeout_us = action.timeout.map_or(0, |timeout| timeout.as_micros() as u64);
        row.not_reused = reusable.err().unwrap_or_default();
        row.input_files = inputs.files;
        row.input_bytes = inputs.bytes;
        let hashes = (!action.do_not_cache).then(|| ActionFieldHashes::of(action, command));
        let cause = match hashes {
            Some(_) => self.rows.cause(&key, &row, hashes, !skip_cache_lookup),
            None => MissReason::NotCacheable.into(),
        };
        if cause.reason == MissReason::Skipped {
            self.rows.queue_replaced_result(&key);
        }
        row.miss_reason = cause.reason;
        let execution = Execution {
            key,
            row,
            client,
            hashes,
            cause,
            queue: QueueObserver::default(),
            ended_before: ActionCounts::default(),
            created_operation: false,
            merged_by_scheduler: false,
            phases: ObservedPhases::default(),
            detached_at: None,
            overlapped_until_detached: ActionCounts::default(),
            discarded_executions: Vec::new(),
            call: None,
            reusable: reusable.ok().map(|(submission, reusable)| {
                // A recheck loads the action anew, so this copy needs neither secrets nor blobs.
                let submission = Submission {
                    secrets: Default::default(),
                    blobs: Default::default(),
                    ..submission.clone()
                };
                Box::new((submission, reusable.clone()))
            }),
        };
        PendingExecution {
            executions: Arc::clone(self),
            execution: Box::new(execution),
            command: action.command,
            call: None,
        }
    }
}

impl UnfinishedExecutions {
    /// Ends an execution, and counts the others that overlapped with it.
    fn remove(&mut self, id: RequestId, execution: &Execution) -> ActionCounts {
        if execution.created_operation {
            self.created.remove(&id.operation);
        }
        let overlapping = self.overlapping(id, execution);
        let own = self.by_invocation.entry(id.invocation_hash).or_default();
        own.ended += 1;
        self.all.ended += 1;
        if own.ended == own.started {
            self.by_invocation.remove(&id.invocation_hash);
        }
        overlapping
    }

    /// All that have started, less those that had ended before `execution` started, less itself.
    fn overlapping(&self, id: RequestId, execution: &Execution) -> ActionCounts {
        let before = execution.ended_before;
        let own_started = self.by_invocation.get(&id.invocation_hash).map_or(0, |own| own.started);
        ActionCounts {
            own: own_started.saturating_sub(before.own + 1),
            all: self.all.started - before.all - 1,
        }
    }
}

impl Execution {
    fn observe(&mut self, state: &OperationState) {
        let now = Timestamp::now();
        // Without its client, an operation is not in the queue.
        if self.detached_at.is_none() || !matches!(state.stage, Stage::Queued(_)) {
            self.queue.observe(now, &state.stage, state.drains);
        }
        self.discarded_executions.clone_from(&state.discarded_executions);
        if let Some(estimate) = state.estimate.filter(|_| self.row.estimate_basis.is_empty()) {
            result::fill_estimate(&mut self.row, estimate);
        }
        self.phases.observe(now, &state.stage, self.detached_at.is_none());
        if let Stage::Executing { worker, attempt, attempt_id, .. } = &state.stage {
            self.row.attempts = (*attempt).into();
            (**worker).clone_into(&mut self.row.worker);
            if let Some(attempt_id) = attempt_id {
                self.merged_by_scheduler = !attempt_id.belongs_to(state.id);
            }
        }
        let is_own = self.created_operation
            && !self.merged_by_scheduler
            && *state.invocation == self.row.invocation;
        self.row.outcome = if is_own { Outcome::Executed } else { Outcome::Merged };
    }
}
