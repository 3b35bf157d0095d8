//! Encodes the scheduler's domain types as the messages of `work.proto`. Released names differ from
//! ours in places: `Run` is an execution, `PoolState` an action queue, and `Saying` an item of the
//! stream between an accepting node and the scheduler.

use std::time::{Duration, SystemTime};

use bbb_digest::Digest;
use bbb_reapi::function_code;
use bbb_scheduler::{
    Absence, AttemptId, Demand, Description, End, Failure, FromWorker, HeldTask, HeldTaskState,
    InputPart, KnownOperation, LayerUse, Listing, OperationId, OperationState, Outcome, Platform,
    Progress, QueuePosition, QueueState, Restrictions, Snapshot, Stage, StageKind, Submission,
    Task, ToWorker, WorkerOffer, WorkerState,
};
use bytes::Bytes;

use crate::{FoundOperation, FromScheduler, ToScheduler, calls, proto};

/// The `lease` field of a message that concerns no lease. Leases start at 1.
const NO_LEASE: u64 = 0;

/// Encodes an operation id as 16 big-endian bytes.
pub fn id(id: OperationId) -> Bytes {
    Bytes::copy_from_slice(&id.0.to_be_bytes())
}

/// Encodes a digest with its function.
pub fn digest(digest: Digest) -> proto::Digest {
    proto::Digest {
        function: function_code(digest.function()) as i32,
        hash: Bytes::copy_from_slice(digest.hash()),
        size_bytes: digest.size_bytes(),
    }
}

pub(crate) fn attempt(attempt: AttemptId) -> Bytes {
    Bytes::copy_from_slice(&attempt.0.to_be_bytes())
}

/// A domain type that is encoded as the message `M`.
pub trait Write<M> {
    /// Encodes the value. Returns `None` for a heartbeat, which is sent as a message without items.
    fn write(self) -> Option<M>;
}

/// The approximate encoded size of an outcome.
pub fn outcome_bytes(outcome: &Outcome) -> usize {
    match outcome {
        Outcome::Decided(response) => response.len(),
        Outcome::Failed(why) => why.len(),
    }
}

pub(crate) fn time_us(time: SystemTime) -> u64 {
    let since = time.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    us(since)
}

fn us(duration: Duration) -> u64 {
    u64::try_from(duration.as_micros()).unwrap_or(u64::MAX)
}

pub(crate) fn ms(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

fn properties(platform: &Platform) -> Vec<proto::Property> {
    let property = |(name, value): (&str, &str)| proto::Property {
        name: name.to_owned(),
        value: value.to_owned(),
    };
    platform.iter().map(property).collect()
}

/// `None` stands for the default restrictions.
fn restrictions(restrictions: &Restrictions) -> Option<proto::Restrictions> {
    let &Restrictions { ref scope, shares, no_network, may_run_containers } = restrictions;
    let scope = scope.as_deref().unwrap_or_default().to_owned();
    (*restrictions != Restrictions::default()).then_some(proto::Restrictions {
        scope,
        shares,
        no_network,
        may_run_containers,
    })
}

impl From<&Description> for proto::Description {
    fn from(description: &Description) -> Self {
        let Description { target, mnemonic, output, pool, source, identity } = description.clone();
        Self { target, mnemonic, output, pool, source, identity }
    }
}

impl From<Demand> for proto::Demand {
    fn from(demand: Demand) -> Self {
        let Demand { millicpus, memory_bytes } = demand;
        Self { millicpus, memory_bytes }
    }
}

/// Leaves out the secret's value.
impl std::fmt::Debug for proto::Secret {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.name)
    }
}

impl From<&Submission> for proto::Submission {
    fn from(submission: &Submission) -> Self {
        let part = |part: &InputPart| proto::InputPart { key: part.key, bytes: part.bytes };
        let mut message = Self {
            instance_name: submission.key.instance.to_string(),
            action: Some(digest(submission.key.action)),
            restrictions: restrictions(&submission.key.restrictions),
            mergeable: submission.mergeable,
            requirement: properties(&submission.requirement),
            trust_epoch: submission.trust_epoch,
            has_distinct_times: submission.has_distinct_times,
            timeout_ms: ms(submission.timeout),
            priority: submission.priority,
            invocation: submission.invocation.to_string(),
            description: Some((&*submission.description).into()),
            demand: Some(submission.demand.into()),
            inputs: submission.inputs.iter().map(part).collect(),
            blobs: submission.blobs.all().to_vec(),
            registry_login: submission.registry_credentials.as_deref().map(|credentials| {
                proto::ClientLogin {
                    username: credentials.username.clone(),
                    password: credentials.password.clone(),
                }
            }),
            secrets: (submission.secrets.expose().iter().cloned())
                .map(|(name, value)| proto::Secret { name, value })
                .collect(),
            accepts_cached: submission.accepts_cached,
            is_retry: submission.is_retry,
            avoids: submission.avoided_workers.clone(),
            may_repeat: submission.may_repeat,
            runs_once: submission.runs_once,
            layer_use: i32::from(match submission.layer_use {
                LayerUse::Auto => proto::LayerUse::Auto,
                LayerUse::OnlyIfLazy => proto::LayerUse::OnlyIfLazy,
                LayerUse::Never => proto::LayerUse::Never,
                LayerUse::Always => proto::LayerUse::Always,
            }),
            after: submission.predecessors.iter().map(|kind| kind.0).collect(),
            share: Some((&submission.share).into()),
            retry_memory_bytes: submission.retry_memory_bytes,
            known: submission.known.as_deref().map(Into::into),
            call: None,
        };
        calls::put_kind(&submission.kind, &mut message);
        message
    }
}

impl From<&KnownOperation> for proto::Known {
    fn from(known: &KnownOperation) -> Self {
        Self {
            id: id(known.id),
            queued_at_us: time_us(known.queued_at),
            held_by: known.assigned_worker.as_deref().unwrap_or_default().to_owned(),
            attempts: known.attempts.clone(),
            run: known.execution.as_ref().map(Into::into),
            discarded_runs: known.discarded_executions.iter().map(Into::into).collect(),
        }
    }
}

impl From<&OperationState> for proto::OperationState {
    fn from(state: &OperationState) -> Self {
        use proto::operation_state::Stage as Wire;
        let stage = match &state.stage {
            Stage::Queued(QueuePosition { ahead, waiting, slots }) => {
                Wire::Queued(proto::Queued { ahead: *ahead, waiting: *waiting, slots: *slots })
            }
            Stage::Executing { worker, progress, attempt, since, attempt_id, activity } => {
                Wire::Executing(proto::Executing {
                    worker: worker.to_string(),
                    progress: proto::Progress::from(*progress).into(),
                    activity: activity.as_deref().unwrap_or_default().to_owned(),
                    attempt: *attempt,
                    since_us: time_us(*since),
                    attempt_id: attempt_id.map(self::attempt).unwrap_or_default(),
                })
            }
            Stage::Completed { at, end } => {
                Wire::Completed(proto::Completed { at_us: time_us(*at), end: Some(end.into()) })
            }
        };
        Self {
            id: id(state.id),
            instance_name: state.key.instance.to_string(),
            action: Some(digest(state.key.action)),
            restrictions: restrictions(&state.key.restrictions),
            invocation: state.invocation.to_string(),
            description: Some((&*state.description).into()),
            priority: state.priority,
            queued_at_us: time_us(state.queued_at),
            drains: state.drains,
            discarded_runs: state.discarded_executions.iter().map(Into::into).collect(),
            estimate: state.estimate.map(Into::into),
            stage: Some(stage),
        }
    }
}

impl From<&End> for proto::completed::End {
    fn from(end: &End) -> Self {
        match end {
            End::Decided(response) => Self::Decided(response.clone()),
            End::Failed(Failure::Unsatisfiable(what)) => Self::Unsatisfiable(what.to_string()),
            End::Failed(Failure::Attempts(history)) => {
                Self::Attempts(proto::Story { attempts: history.0.clone() })
            }
            End::Failed(Failure::Cancelled(why)) => Self::Cancelled(why.to_string()),
            End::Failed(Failure::Starved(waited)) => Self::StarvedMs(ms(*waited)),
            End::Failed(Failure::NotStarted) => Self::IsNotStarted(true),
        }
    }
}

impl From<Progress> for proto::Progress {
    fn from(progress: Progress) -> Self {
        match progress {
            Progress::Fetching => Self::Fetching,
            Progress::Running => Self::Running,
            Progress::Uploading => Self::Uploading,
        }
    }
}

impl Write<proto::NodeSaying> for ToScheduler {
    fn write(self) -> Option<proto::NodeSaying> {
        use proto::node_saying::Saying;
        let has_left = matches!(self, Self::Unwatch(_, Absence::Left));
        let saying = match self {
            Self::Alive => return None,
            Self::Submit(submission) => Saying::Submit((&*submission).into()),
            Self::Watch(operation) => Saying::Watch(id(operation)),
            Self::Unwatch(operation, _) => Saying::Unwatch(id(operation)),
            Self::Cancel(operation) => Saying::Cancel(id(operation)),
            Self::Forget(operation) => Saying::Forget(id(operation)),
        };
        Some(proto::NodeSaying { saying: Some(saying), has_left })
    }
}

impl Write<proto::SchedulerSaying> for FromScheduler {
    fn write(self) -> Option<proto::SchedulerSaying> {
        use proto::scheduler_saying::Saying;
        let (operation, saying) = match self {
            Self::Resigned => (OperationId(0), Saying::HasResigned(true)),
            Self::Alive => return None,
            Self::State(operation, state) => (operation, Saying::State((&*state).into())),
            Self::Unknown(operation) => (operation, Saying::Unknown(proto::Unknown {})),
            Self::Refused(operation, why) => (operation, Saying::Refused(why)),
        };
        Some(proto::SchedulerSaying { id: id(operation), saying: Some(saying) })
    }
}

impl From<Task> for proto::Task {
    fn from(task: Task) -> Self {
        Self {
            operation: id(task.operation),
            submission: Some((&task.submission).into()),
            queued_at_us: time_us(task.queued_at),
            attempt: task.attempt,
            attempt_id: attempt(task.attempt_id),
        }
    }
}

impl From<WorkerOffer> for proto::Offer {
    fn from(offer: WorkerOffer) -> Self {
        Self {
            platform: properties(&offer.platform),
            name: offer.name,
            slots: offer.slots,
            prefetch: offer.prefetch,
            capacity: Some(offer.capacity.into()),
            uptime_ms: offer.uptime.map(ms),
            is_draining: offer.is_draining,
            tools: offer.tools,
            sandbox_flags: offer.sandbox_flags,
            max_slots: offer.max_slots,
            is_isolated: offer.is_isolated,
            is_preemptible: offer.is_preemptible,
            can_warm: offer.can_warm,
            gives_network: offer.gives_network,
            process_id: offer.process_id,
            version: offer.version,
        }
    }
}

impl From<HeldTask> for proto::HeldTask {
    fn from(held_task: HeldTask) -> Self {
        use proto::held_task::State;
        let state = match held_task.state {
            HeldTaskState::Held(progress) => State::Held(proto::Progress::from(progress).into()),
            HeldTaskState::Ended(outcome) => State::Ended(outcome.into()),
        };
        Self { task: Some(held_task.task.into()), state: Some(state) }
    }
}

impl From<Outcome> for proto::Outcome {
    fn from(outcome: Outcome) -> Self {
        let outcome = match outcome {
            Outcome::Decided(response) => proto::outcome::Outcome::Decided(response),
            Outcome::Failed(why) => proto::outcome::Outcome::Failed(why),
        };
        Self { outcome: Some(outcome) }
    }
}

impl Write<proto::Report> for FromWorker {
    fn write(self) -> Option<proto::Report> {
        use proto::report::Report;
        let (lease, report) = match self {
            Self::Alive => return None,
            Self::Activity(lease, text) => (lease.0, Report::Activity(text.to_string())),
            Self::AwaitsImage(lease, is_waiting) => (lease.0, Report::AwaitsImage(is_waiting)),
            Self::Findings(findings) => (NO_LEASE, Report::Findings(findings.into())),
            Self::Runners(runners) => (NO_LEASE, Report::Runners(runners.into())),
            Self::RefusesCalls(last_received) => {
                (NO_LEASE, Report::RefusesCallsAfter(last_received.0))
            }
            Self::Slots(slots) => (NO_LEASE, Report::Slots(slots)),
            Self::Ran(lease, measurement) => (lease.0, Report::Measurement(measurement.into())),
            Self::Progress(lease, progress) => {
                (lease.0, Report::Progress(proto::Progress::from(progress).into()))
            }
            Self::Staged(lease, staged) => {
                let needed_bytes = staged.needed_bytes;
                let fetched_bytes = staged.fetched_bytes;
                (lease.0, Report::Staged(proto::Staged { needed_bytes, fetched_bytes }))
            }
            Self::Done(lease, outcome) => (lease.0, Report::Done(outcome.into())),
            Self::Returned(lease) => (lease.0, Report::Returned(proto::Returned {})),
            Self::Probed(lease, result) => (lease.0, Report::Probed(result.into())),
            Self::Draining => (NO_LEASE, Report::Draining(proto::Draining { cannot_store: false })),
            Self::CannotStore => {
                (NO_LEASE, Report::Draining(proto::Draining { cannot_store: true }))
            }
        };
        Some(proto::Report { lease, report: Some(report) })
    }
}

impl Write<proto::Order> for ToWorker {
    fn write(self) -> Option<proto::Order> {
        use proto::order::Order;
        let (lease, order) = match self {
            Self::Alive => return None,
            Self::Run(lease, task) => (lease.0, Order::Run((*task).into())),
            Self::Keep(lease, operation) => (lease.0, Order::Keep(id(operation))),
            Self::Abandon(operation) => (NO_LEASE, Order::Abandon(id(operation))),
            Self::Recall(lease) => (lease.0, Order::Recall(proto::Recall {})),
            Self::Revoke(lease) => (lease.0, Order::Revoke(proto::Revoke {})),
            Self::Probe(lease, task) => (lease.0, Order::Probe((*task).into())),
            Self::Warm(task) => (NO_LEASE, Order::Warm((*task).into())),
        };
        Some(proto::Order { lease, order: Some(order) })
    }
}

impl From<Option<FoundOperation>> for proto::FindResponse {
    fn from(found: Option<FoundOperation>) -> Self {
        let Some(FoundOperation { state, submission }) = found else { return Self::default() };
        Self { state: Some((&*state).into()), submission: submission.as_deref().map(Into::into) }
    }
}

impl From<Option<StageKind>> for proto::StageKind {
    fn from(stage: Option<StageKind>) -> Self {
        match stage {
            None => Self::Any,
            Some(StageKind::Queued) => Self::Queued,
            Some(StageKind::Executing) => Self::Executing,
            Some(StageKind::Completed) => Self::Completed,
        }
    }
}

impl From<Listing> for proto::ListResponse {
    fn from(listing: Listing) -> Self {
        Self {
            operations: listing.operations.iter().map(|state| (&**state).into()).collect(),
            next: listing.next.map(id).unwrap_or_default(),
        }
    }
}

impl From<Snapshot> for proto::SnapshotResponse {
    fn from(snapshot: Snapshot) -> Self {
        Self {
            queued: snapshot.queued as u64,
            executing: snapshot.executing as u64,
            completed: snapshot.completed as u64,
            workers: snapshot.workers.into_iter().map(Into::into).collect(),
            pools: snapshot.queues.into_iter().map(Into::into).collect(),
            granted: snapshot.granted,
            waited_us: us(snapshot.waited),
        }
    }
}

impl From<WorkerState> for proto::WorkerState {
    fn from(worker: WorkerState) -> Self {
        let WorkerState {
            offer,
            busy,
            draining,
            quarantine_reason: trouble,
            findings,
            calls,
            runners,
        } = worker;
        let runners = Some(runners.into());
        let findings = Some(findings.into());
        Self {
            offer: Some(offer.into()),
            busy,
            is_draining: draining,
            trouble,
            findings,
            calls,
            runners,
        }
    }
}

impl From<QueueState> for proto::PoolState {
    fn from(queue: QueueState) -> Self {
        Self {
            requirement: properties(&queue.requirement),
            demand: Some(queue.demand.into()),
            queued: queue.queued as u64,
            executing: queue.executing as u64,
            without_slot: queue.without_slot as u64,
            oldest_wait_us: us(queue.oldest_wait),
            slots: queue.slots,
            wanted_slots: queue.wanted_slots,
            is_asleep: queue.is_asleep,
            is_for_calls: queue.is_for_calls,
        }
    }
}
