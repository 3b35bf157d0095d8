//! The core's record of one operation. The transitions between phases are in `transitions.rs`.
//!
//! Points in time of the type `Duration` count from the scheduler's start.

use std::{
    cmp::Reverse,
    sync::Arc,
    time::{Duration, SystemTime},
};

use bytes::Bytes;

use super::{
    QueueId, WorkerId,
    action_queue::ActionQueue,
    fair_queue::{Flow, OperationSeq, SortKey},
    limits::{FINISHED_RETENTION, MAX_QUEUED_FOR, UNWATCHED_GRACE},
    operation_ids::OperationIds,
    timers::Deadline,
};
use crate::{
    ActionKey, ActionKind, AttemptId, Description, DiscardedExecution, Estimate, Execution,
    InlineBlobs, InputPart, Lease, OperationId, OperationState, Progress, QueuePosition,
    RegistryCredentials, Secrets, Stage, Submission, SubmissionKind, Task, history::Action,
};

/// Critical paths shorter than this all get the lowest rank. Above it, each doubling adds only two
/// ranks, so that actions with similar paths keep their order of arrival.
const MIN_RANKED_MS: u32 = 1024;

/// One action from its submission until its result is forgotten.
#[derive(Debug)]
pub(super) struct Operation {
    pub(super) ids: OperationIds,
    pub(super) priority: i32,
    /// The build that it belongs to. Slots are shared fairly between builds.
    pub(super) flow: Arc<Flow>,
    /// The worker's latest status text, such as an image pull, and the lease under which it was
    /// reported.
    pub(super) activity: Option<Box<(Lease, Arc<str>)>>,
    pub(super) queue: QueueId,
    pub(super) phase: Phase,
    pub(super) estimate: Option<Estimate>,
    pub(super) spec: ActionSpec,
    pub(super) arrival: Arrival,
    pub(super) attempts: Attempts,
    pub(super) executions: Executions,
    pub(super) timer: OperationTimer,
}

/// The parts of the [`Submission`] that the scheduler keeps to build each [`Task`].
#[derive(Debug)]
pub(super) struct ActionSpec {
    pub(super) key: Arc<ActionKey>,
    pub(super) kind: SubmissionKind,
    pub(super) mergeable: bool,
    pub(super) timeout: Duration,
    pub(super) description: Arc<Description>,
    pub(super) inputs: Arc<[InputPart]>,
    pub(super) blobs: InlineBlobs,
    pub(super) registry_credentials: Option<Arc<RegistryCredentials>>,
    pub(super) secrets: Secrets,
    /// Whether any result in the action cache will do for all its clients.
    pub(super) accepts_cached: bool,
    /// See [`Submission::avoided_workers`].
    pub(super) avoided_workers: Box<[String]>,
    /// See [`Submission::predecessors`].
    pub(super) predecessors: Box<[ActionKind]>,
    /// Whether a second execution can do no harm.
    pub(super) may_repeat: bool,
    /// Whether the command must not run again once it has ended.
    pub(super) runs_once: bool,
    pub(super) layer_use: crate::LayerUse,
    /// See [`Submission::trust_epoch`].
    pub(super) trust_epoch: u64,
    /// See [`Submission::has_distinct_times`].
    pub(super) has_distinct_times: bool,
}

/// When an operation was queued, which gives its age.
#[derive(Debug)]
pub(super) struct Arrival {
    /// When this scheduler admitted the operation.
    pub(super) admitted_at: Duration,
    /// The age that the operation already had on admission.
    pub(super) waited_before: Duration,
    /// When it was first queued, on any scheduler.
    pub(super) first_queued_at: SystemTime,
}

/// Why and how often an operation has returned from a worker to the queue.
#[derive(Debug, Default)]
pub(super) struct Attempts {
    /// Why each earlier attempt failed.
    pub(super) failures: Vec<String>,
    /// Whether a worker may have run the command already.
    pub(super) is_retry: bool,
    /// The worker of the last failed attempt.
    pub(super) failed_on: Option<Arc<str>>,
    /// How often a worker failed before it started the command, without the cost of an attempt.
    pub(super) refusals: u32,
    /// When the workers that its queue excludes may have it again; `None` if they stay excluded for
    /// as long as another worker exists.
    pub(super) excludes_until: Option<Duration>,
    /// How often a draining worker stopped the command.
    pub(super) drains: u32,
    /// How often it was recalled for a free slot at another worker.
    pub(super) recalls: u8,
    /// How often it was recalled to make way for more urgent work.
    pub(super) displacements: u8,
}

/// The starts of an operation's command; see `executions.rs`.
#[derive(Debug)]
pub(super) struct Executions {
    /// The execution whose outcome counts, once a command has started.
    pub(super) current: Option<Box<Execution>>,
    /// Whether the worker of that execution gives the network to all actions.
    pub(super) has_default_network: bool,
    /// See [`OperationState::discarded_executions`].
    pub(super) discarded: Vec<DiscardedExecution>,
}

/// The times that set an operation's timer, besides the deadline of its phase.
#[derive(Debug, Default)]
pub(super) struct OperationTimer {
    /// When to check whether its task is overdue, or to open it to more workers.
    pub(super) review_at: Option<Duration>,
    pub(super) unwatched_since: Option<Duration>,
    /// Set while all its clients have left: when to check next whether other work needs its slot.
    pub(super) yields_at: Option<Duration>,
    /// The current deadline of its timer.
    pub(super) due: Deadline,
}

#[derive(Debug)]
pub(super) enum Phase {
    /// Waiting for a slot. Its queue position is next published at `position_at`.
    Queued { since: Duration, position_at: Duration },
    /// Out of the queue until a client returns or its share has room; see `abandoned.rs` and
    /// `shares.rs`.
    Parked,
    /// Leased to an attached worker.
    Leased(Leased),
    /// Probably held by a worker that is expected to attach soon, or failed on one whose health
    /// check is in progress.
    Awaiting(Awaiting),
    /// Finished, and retained for late watchers. `bytes` is the size of the result.
    Ended { at: Duration, bytes: usize },
}

/// The operation's side of a lease.
#[derive(Clone, Copy, Debug)]
pub(super) struct Leased {
    pub(super) worker: WorkerId,
    pub(super) lease: Lease,
    pub(super) progress: Progress,
    pub(super) since: SystemTime,
    pub(super) attempt_id: AttemptId,
    pub(super) deadline: Duration,
}

/// The last known state of a task that has no lease.
#[derive(Clone, Debug)]
pub(super) struct Awaiting {
    pub(super) worker: Arc<str>,
    pub(super) until: Duration,
    /// Whether this scheduler granted the task. Only then does its loss count as a failed attempt.
    pub(super) was_leased: bool,
    /// Whether the worker was draining. The loss is then a drain, not a failed attempt.
    pub(super) was_draining: bool,
    pub(super) progress: Progress,
    pub(super) since: SystemTime,
    /// `None` if only the worker knows the id.
    pub(super) attempt_id: Option<AttemptId>,
    /// The result of its failed command, withheld during the worker's health check; see
    /// `health.rs`.
    pub(super) held_failure: Option<Bytes>,
}

impl Operation {
    pub(super) fn action(&self) -> Action<'_> {
        (&self.spec.key.instance, &self.spec.description)
    }

    pub(super) fn mnemonic(&self) -> ActionKind {
        ActionKind::of_mnemonic(&self.spec.key.instance, &self.spec.description)
    }

    /// The operation's sort key among those of its build.
    pub(super) fn sort_key(&self, seq: OperationSeq) -> SortKey {
        SortKey { priority: self.priority, rank: rank(self.estimate), seq }
    }

    pub(super) fn has_held_failure(&self) -> bool {
        matches!(self.phase, Phase::Awaiting(Awaiting { held_failure: Some(_), .. }))
    }

    pub(super) fn has_ended(&self) -> bool {
        matches!(self.phase, Phase::Ended { .. })
    }

    /// The number of the current or next attempt, starting at 1.
    pub(super) fn attempt(&self) -> u32 {
        u32::try_from(self.attempts.failures.len()).unwrap_or(u32::MAX).saturating_add(1)
    }

    /// Time since the operation was first queued, on any scheduler.
    pub(super) fn age(&self, now: Duration) -> Duration {
        now.saturating_sub(self.arrival.admitted_at).saturating_add(self.arrival.waited_before)
    }

    /// When the operation's age reaches [`MAX_QUEUED_FOR`].
    pub(super) fn queue_deadline(&self) -> Duration {
        self.arrival.admitted_at + MAX_QUEUED_FOR.saturating_sub(self.arrival.waited_before)
    }

    /// When the operation's timer must fire next.
    pub(super) fn due_at(&self) -> Duration {
        let at = match &self.phase {
            Phase::Queued { position_at, .. } => (*position_at).min(self.queue_deadline()),
            Phase::Parked => Duration::MAX,
            Phase::Leased(leased) => {
                leased.deadline.min(self.timer.yields_at.unwrap_or(Duration::MAX))
            }
            Phase::Awaiting(awaiting) => awaiting.until,
            Phase::Ended { at, .. } => return *at + FINISHED_RETENTION,
        };
        let at = at.min(self.timer.review_at.unwrap_or(Duration::MAX));
        self.timer.unwatched_since.map_or(at, |since| at.min(since + UNWATCHED_GRACE))
    }

    /// Builds the task to send to a worker.
    pub(super) fn task(&self, queue: &ActionQueue, attempt_id: AttemptId) -> Task {
        Task {
            operation: self.ids.first(),
            submission: Submission {
                key: (*self.spec.key).clone(),
                kind: self.spec.kind.clone(),
                mergeable: self.spec.mergeable,
                requirement: queue.key.requirement.clone(),
                timeout: self.spec.timeout,
                priority: self.priority,
                invocation: Arc::clone(&self.flow.invocation),
                description: Arc::clone(&self.spec.description),
                demand: queue.key.demand,
                inputs: Arc::clone(&self.spec.inputs),
                blobs: self.spec.blobs.clone(),
                registry_credentials: self.spec.registry_credentials.clone(),
                secrets: self.spec.secrets.clone(),
                accepts_cached: self.spec.accepts_cached,
                is_retry: self.attempts.is_retry,
                avoided_workers: self.spec.avoided_workers.to_vec(),
                may_repeat: self.spec.may_repeat,
                runs_once: self.spec.runs_once,
                layer_use: self.spec.layer_use,
                trust_epoch: self.spec.trust_epoch,
                has_distinct_times: self.spec.has_distinct_times,
                predecessors: self.spec.predecessors.to_vec(),
                share: self.flow.share.clone(),
                retry_memory_bytes: queue.key.retry_memory_bytes,
                known: None,
            },
            queued_at: self.arrival.first_queued_at,
            attempt: self.attempt(),
            attempt_id,
        }
    }

    /// Builds the state to publish under `id`.
    pub(super) fn state(&self, id: OperationId, stage: Stage) -> OperationState {
        OperationState {
            id,
            key: Arc::clone(&self.spec.key),
            invocation: Arc::clone(&self.flow.invocation),
            description: Arc::clone(&self.spec.description),
            priority: self.priority,
            queued_at: self.arrival.first_queued_at,
            drains: self.attempts.drains,
            discarded_executions: self.executions.discarded.clone(),
            estimate: self.estimate,
            stage,
        }
    }

    /// The operation's position in its action queue.
    pub(super) fn queue_position(
        &self,
        seq: OperationSeq,
        queue: Option<&ActionQueue>,
    ) -> QueuePosition {
        queue.map_or_else(QueuePosition::default, |queue| QueuePosition {
            ahead: queue.ready.ahead(self.sort_key(seq), &self.flow),
            // The length includes this operation, and a parked one is not in the queue.
            waiting: queue.ready.len() as u64 + u64::from(matches!(self.phase, Phase::Parked)),
            slots: queue.slots,
        })
    }
}

/// See [`SortKey::rank`].
fn rank(estimate: Option<Estimate>) -> Reverse<u8> {
    let path = u64::from(estimate.map_or(0, |estimate| estimate.path_ms));
    let steps = (path * path / u64::from(MIN_RANKED_MS).pow(2)).checked_ilog2();
    Reverse(steps.unwrap_or(0) as u8)
}
