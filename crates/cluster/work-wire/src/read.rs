//! Decodes and validates the messages of `work.proto` into the scheduler's domain types. The
//! messages keep their released names: a `Saying` is an item of the stream between an accepting
//! node and the scheduler, an `Order` goes to a worker, and a `Report` comes from one.

use std::{
    sync::Arc,
    time::{Duration, SystemTime},
};

use bbb_digest::Digest;
use bbb_reapi::function_from_code;
use bbb_scheduler::{
    Absence, ActionKey, ActionKind, AttemptHistory, AttemptId, Demand, Description, End, Failure,
    FromWorker, HeldTask, HeldTaskState, InlineBlobs, InputPart, KnownOperation, LayerUse, Lease,
    Listing, MAX_INPUT_PARTS, OperationId, OperationState, Outcome, Platform, Progress,
    QueuePosition, QueueState, RegistryCredentials, Restrictions, Snapshot, Stage, StageKind,
    Staged, Submission, Task, ToWorker, WorkerOffer, WorkerState,
};

use crate::{FoundOperation, FromScheduler, ToScheduler, calls, proto};

/// A malformed message. Names the missing or invalid field.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the message has a missing or invalid {0}")]
pub struct Malformed(pub &'static str);

/// A domain type that is decoded from the message `M`.
pub trait Read<M>: Sized {
    /// Validates the message.
    ///
    /// # Errors
    /// If it is malformed.
    fn read(message: M) -> Result<Self, Malformed>;
}

/// See [`Read::read`].
///
/// # Errors
/// If the message is malformed.
pub fn read<T: Read<M>, M>(message: M) -> Result<T, Malformed> {
    T::read(message)
}

fn read_all<T: Read<M>, M>(messages: Vec<M>) -> Result<Vec<T>, Malformed> {
    messages.into_iter().map(read).collect()
}

/// Decodes a required field.
///
/// # Errors
/// If it is absent or malformed.
pub fn required<T: Read<M>, M>(name: &'static str, message: Option<M>) -> Result<T, Malformed> {
    read(message.ok_or(Malformed(name))?)
}

/// Returns `None` for an invalid digest.
pub fn read_digest(message: &proto::Digest) -> Option<Digest> {
    let function = function_from_code(message.function)?;
    Digest::from_raw(function, &message.hash, message.size_bytes).ok()
}

pub(crate) fn time(us: u64) -> Result<SystemTime, Malformed> {
    SystemTime::UNIX_EPOCH.checked_add(Duration::from_micros(us)).ok_or(Malformed("time"))
}

fn count(number: u64) -> usize {
    usize::try_from(number).unwrap_or(usize::MAX)
}

fn platform(properties: impl IntoIterator<Item = proto::Property>) -> Platform {
    properties.into_iter().map(|property| (property.name, property.value)).collect()
}

fn key(
    instance_name: &str,
    action: Option<&proto::Digest>,
    restrictions: Option<proto::Restrictions>,
) -> Result<ActionKey, Malformed> {
    let instance = instance_name.parse().map_err(|_| Malformed("instance"))?;
    let action: Option<Digest> = action.and_then(read_digest);
    let proto::Restrictions { scope, shares, no_network, may_run_containers } =
        restrictions.unwrap_or_default();
    let scope = (!scope.is_empty()).then(|| scope.into());
    let restrictions = Restrictions { scope, shares, no_network, may_run_containers };
    Ok(ActionKey { instance, action: action.ok_or(Malformed("digest"))?, restrictions })
}

impl Read<bytes::Bytes> for OperationId {
    fn read(message: bytes::Bytes) -> Result<Self, Malformed> {
        let bytes = <[u8; 16]>::try_from(&*message).map_err(|_| Malformed("operation's name"))?;
        Ok(Self(u128::from_be_bytes(bytes)))
    }
}

impl Read<bytes::Bytes> for AttemptId {
    fn read(message: bytes::Bytes) -> Result<Self, Malformed> {
        let bytes = <[u8; 16]>::try_from(&*message).map_err(|_| Malformed("attempt's name"))?;
        Ok(Self(u128::from_be_bytes(bytes)))
    }
}

impl Read<proto::Description> for Description {
    fn read(message: proto::Description) -> Result<Self, Malformed> {
        let proto::Description { target, mnemonic, output, pool, source, identity } = message;
        Ok(Self { target, mnemonic, output, pool, source, identity })
    }
}

impl Read<proto::Demand> for Demand {
    fn read(message: proto::Demand) -> Result<Self, Malformed> {
        let proto::Demand { millicpus, memory_bytes } = message;
        Ok(Self { millicpus, memory_bytes })
    }
}

impl Read<proto::Submission> for Submission {
    fn read(mut message: proto::Submission) -> Result<Self, Malformed> {
        let kind = calls::take_kind(&mut message);
        let part = |part: proto::InputPart| InputPart { key: part.key, bytes: part.bytes };
        Ok(Self {
            key: key(&message.instance_name, message.action.as_ref(), message.restrictions)?,
            kind,
            mergeable: message.mergeable,
            requirement: platform(message.requirement),
            trust_epoch: message.trust_epoch,
            has_distinct_times: message.has_distinct_times,
            timeout: Duration::from_millis(message.timeout_ms),
            priority: message.priority,
            invocation: message.invocation.into(),
            description: Description::read(message.description.unwrap_or_default())?.into(),
            demand: read(message.demand.unwrap_or_default())?,
            inputs: message.inputs.into_iter().take(MAX_INPUT_PARTS).map(part).collect(),
            blobs: InlineBlobs::new(&message.blobs),
            registry_credentials: message.registry_login.map(
                |proto::ClientLogin { username, password }| {
                    Arc::new(RegistryCredentials { username, password })
                },
            ),
            secrets: message.secrets.into_iter().map(|it| (it.name, it.value)).collect(),
            accepts_cached: message.accepts_cached,
            is_retry: message.is_retry,
            avoided_workers: message.avoids,
            may_repeat: message.may_repeat,
            runs_once: message.runs_once,
            layer_use: match proto::LayerUse::try_from(message.layer_use).unwrap_or_default() {
                proto::LayerUse::Auto => LayerUse::Auto,
                proto::LayerUse::OnlyIfLazy => LayerUse::OnlyIfLazy,
                proto::LayerUse::Never => LayerUse::Never,
                proto::LayerUse::Always => LayerUse::Always,
            },
            predecessors: message.after.into_iter().map(ActionKind).collect(),
            share: message.share.map(Into::into).unwrap_or_default(),
            retry_memory_bytes: message.retry_memory_bytes,
            known: message.known.map(read).transpose()?.map(Box::new),
        })
    }
}

impl Read<proto::Known> for KnownOperation {
    fn read(message: proto::Known) -> Result<Self, Malformed> {
        Ok(Self {
            id: read(message.id)?,
            queued_at: time(message.queued_at_us)?,
            assigned_worker: Some(message.held_by).filter(|name| !name.is_empty()).map(Arc::from),
            attempts: message.attempts,
            execution: message.run.map(read).transpose()?,
            discarded_executions: read(message.discarded_runs)?,
        })
    }
}

impl Read<i32> for Progress {
    fn read(message: i32) -> Result<Self, Malformed> {
        match proto::Progress::try_from(message) {
            Ok(proto::Progress::Fetching) => Ok(Self::Fetching),
            Ok(proto::Progress::Running) => Ok(Self::Running),
            Ok(proto::Progress::Uploading) => Ok(Self::Uploading),
            Err(_) => Err(Malformed("progress")),
        }
    }
}

impl Read<proto::OperationState> for Arc<OperationState> {
    fn read(message: proto::OperationState) -> Result<Self, Malformed> {
        use proto::operation_state::Stage as Wire;
        let stage = match message.stage.ok_or(Malformed("stage"))? {
            Wire::Queued(proto::Queued { ahead, waiting, slots }) => {
                Stage::Queued(QueuePosition { ahead, waiting, slots })
            }
            Wire::Executing(executing) => Stage::Executing {
                worker: executing.worker.into(),
                progress: read(executing.progress)?,
                activity: Some(executing.activity).filter(|text| !text.is_empty()).map(Arc::from),
                attempt: executing.attempt,
                since: time(executing.since_us)?,
                attempt_id: if executing.attempt_id.is_empty() {
                    None
                } else {
                    Some(read(executing.attempt_id)?)
                },
            },
            Wire::Completed(proto::Completed { at_us, end }) => {
                Stage::Completed { at: time(at_us)?, end: required("end", end)? }
            }
        };
        Ok(Self::new(OperationState {
            id: read(message.id)?,
            key: Arc::new(key(
                &message.instance_name,
                message.action.as_ref(),
                message.restrictions,
            )?),
            invocation: message.invocation.into(),
            description: Description::read(message.description.unwrap_or_default())?.into(),
            priority: message.priority,
            queued_at: time(message.queued_at_us)?,
            drains: message.drains,
            discarded_executions: read(message.discarded_runs)?,
            estimate: message.estimate.map(Into::into),
            stage,
        }))
    }
}

impl Read<proto::completed::End> for End {
    fn read(message: proto::completed::End) -> Result<Self, Malformed> {
        use proto::completed::End as Wire;
        let failure = match message {
            Wire::Decided(response) => return Ok(Self::Decided(response)),
            Wire::Unsatisfiable(what) => Failure::Unsatisfiable(what.into()),
            Wire::Attempts(history) => Failure::Attempts(AttemptHistory(history.attempts)),
            Wire::Cancelled(why) => Failure::Cancelled(why.into()),
            Wire::IsNotStarted(_) => Failure::NotStarted,
            Wire::StarvedMs(waited) => Failure::Starved(Duration::from_millis(waited)),
        };
        Ok(Self::Failed(failure))
    }
}

impl Read<proto::NodeSaying> for ToScheduler {
    fn read(message: proto::NodeSaying) -> Result<Self, Malformed> {
        use proto::node_saying::Saying;
        Ok(match message.saying.ok_or(Malformed("saying"))? {
            Saying::Submit(submission) => Self::Submit(Box::new(read(submission)?)),
            Saying::Watch(id) => Self::Watch(read(id)?),
            Saying::Unwatch(id) if message.has_left => Self::Unwatch(read(id)?, Absence::Left),
            Saying::Unwatch(id) => Self::Unwatch(read(id)?, Absence::MayReturn),
            Saying::Cancel(id) => Self::Cancel(read(id)?),
            Saying::Forget(id) => Self::Forget(read(id)?),
        })
    }
}

impl Read<proto::SchedulerSaying> for FromScheduler {
    fn read(message: proto::SchedulerSaying) -> Result<Self, Malformed> {
        use proto::scheduler_saying::Saying;
        let id = read(message.id);
        Ok(match message.saying.ok_or(Malformed("saying"))? {
            Saying::State(state) => Self::State(id?, read(state)?),
            Saying::Unknown(proto::Unknown {}) => Self::Unknown(id?),
            Saying::Refused(why) => Self::Refused(id?, why),
            Saying::HasResigned(_) => Self::Resigned,
        })
    }
}

impl Read<proto::Task> for Task {
    fn read(message: proto::Task) -> Result<Self, Malformed> {
        Ok(Self {
            operation: read(message.operation)?,
            submission: required("submission", message.submission)?,
            queued_at: time(message.queued_at_us)?,
            attempt: message.attempt,
            attempt_id: read(message.attempt_id)?,
        })
    }
}

impl Read<proto::Offer> for WorkerOffer {
    fn read(message: proto::Offer) -> Result<Self, Malformed> {
        Ok(Self {
            name: message.name,
            slots: message.slots,
            platform: platform(message.platform),
            prefetch: message.prefetch,
            capacity: read(message.capacity.unwrap_or_default())?,
            uptime: message.uptime_ms.map(Duration::from_millis),
            is_draining: message.is_draining,
            tools: message.tools,
            sandbox_flags: message.sandbox_flags,
            max_slots: message.max_slots,
            is_isolated: message.is_isolated,
            is_preemptible: message.is_preemptible,
            can_warm: message.can_warm,
            gives_network: message.gives_network,
            process_id: message.process_id,
            version: message.version,
        })
    }
}

impl Read<proto::HeldTask> for HeldTask {
    fn read(message: proto::HeldTask) -> Result<Self, Malformed> {
        use proto::held_task::State;
        let state = match message.state.ok_or(Malformed("state"))? {
            State::Held(progress) => HeldTaskState::Held(read(progress)?),
            State::Ended(outcome) => HeldTaskState::Ended(read(outcome)?),
        };
        Ok(Self { task: required("task", message.task)?, state })
    }
}

impl Read<proto::Outcome> for Outcome {
    fn read(message: proto::Outcome) -> Result<Self, Malformed> {
        match message.outcome.ok_or(Malformed("outcome"))? {
            proto::outcome::Outcome::Decided(response) => Ok(Self::Decided(response)),
            proto::outcome::Outcome::Failed(why) => Ok(Self::Failed(why)),
        }
    }
}

impl Read<proto::Report> for FromWorker {
    fn read(message: proto::Report) -> Result<Self, Malformed> {
        use proto::report::Report;
        let lease = Lease(message.lease);
        Ok(match message.report.ok_or(Malformed("report"))? {
            Report::Progress(progress) => Self::Progress(lease, read(progress)?),
            Report::Activity(text) => Self::Activity(lease, text.into()),
            Report::AwaitsImage(is_waiting) => Self::AwaitsImage(lease, is_waiting),
            Report::Findings(findings) => Self::Findings(findings.into()),
            Report::Runners(runners) => Self::Runners(runners.into()),
            Report::RefusesCallsAfter(last_received) => Self::RefusesCalls(Lease(last_received)),
            Report::Slots(slots) => Self::Slots(slots),
            Report::Measurement(measurement) => Self::Ran(lease, measurement.into()),
            Report::Staged(proto::Staged { needed_bytes, fetched_bytes }) => {
                Self::Staged(lease, Staged { needed_bytes, fetched_bytes })
            }
            Report::Done(outcome) => Self::Done(lease, read(outcome)?),
            Report::Returned(proto::Returned {}) => Self::Returned(lease),
            Report::Draining(proto::Draining { cannot_store: false }) => Self::Draining,
            Report::Draining(proto::Draining { cannot_store: true }) => Self::CannotStore,
            Report::Probed(result) => Self::Probed(lease, result.into()),
        })
    }
}

impl Read<proto::Order> for ToWorker {
    fn read(message: proto::Order) -> Result<Self, Malformed> {
        use proto::order::Order;
        let lease = Lease(message.lease);
        Ok(match message.order.ok_or(Malformed("order"))? {
            Order::Run(task) => Self::Run(lease, Box::new(read(task)?)),
            Order::Keep(id) => Self::Keep(lease, read(id)?),
            Order::Abandon(id) => Self::Abandon(read(id)?),
            Order::Recall(proto::Recall {}) => Self::Recall(lease),
            Order::Revoke(proto::Revoke {}) => Self::Revoke(lease),
            Order::Probe(task) => Self::Probe(lease, Box::new(read(task)?)),
            Order::Warm(task) => Self::Warm(Box::new(read(task)?)),
        })
    }
}

impl Read<proto::FindResponse> for Option<FoundOperation> {
    fn read(message: proto::FindResponse) -> Result<Self, Malformed> {
        let Some(state) = message.state else { return Ok(None) };
        let submission = message.submission.map(read).transpose()?.map(Box::new);
        Ok(Some(FoundOperation { state: read(state)?, submission }))
    }
}

impl Read<i32> for Option<StageKind> {
    fn read(message: i32) -> Result<Self, Malformed> {
        match proto::StageKind::try_from(message) {
            Ok(proto::StageKind::Any) => Ok(None),
            Ok(proto::StageKind::Queued) => Ok(Some(StageKind::Queued)),
            Ok(proto::StageKind::Executing) => Ok(Some(StageKind::Executing)),
            Ok(proto::StageKind::Completed) => Ok(Some(StageKind::Completed)),
            Err(_) => Err(Malformed("stage")),
        }
    }
}

/// Empty bytes decode to `None`.
impl Read<bytes::Bytes> for Option<OperationId> {
    fn read(message: bytes::Bytes) -> Result<Self, Malformed> {
        (!message.is_empty()).then(|| read(message)).transpose()
    }
}

impl Read<proto::DoneResponse> for bool {
    fn read(message: proto::DoneResponse) -> Result<Self, Malformed> {
        Ok(message.is_known)
    }
}

impl Read<proto::ListResponse> for Listing {
    fn read(message: proto::ListResponse) -> Result<Self, Malformed> {
        Ok(Self { operations: read_all(message.operations)?, next: read(message.next)? })
    }
}

impl Read<proto::SnapshotResponse> for Snapshot {
    fn read(message: proto::SnapshotResponse) -> Result<Self, Malformed> {
        Ok(Self {
            queued: count(message.queued),
            executing: count(message.executing),
            completed: count(message.completed),
            workers: read_all(message.workers)?,
            queues: read_all(message.pools)?,
            granted: message.granted,
            waited: Duration::from_micros(message.waited_us),
            // The message does not carry `retries`.
            ..Self::default()
        })
    }
}

impl Read<proto::WorkerState> for WorkerState {
    fn read(message: proto::WorkerState) -> Result<Self, Malformed> {
        let proto::WorkerState { offer, busy, is_draining, trouble, findings, calls, runners } =
            message;
        let findings = findings.unwrap_or_default().into();
        Ok(Self {
            offer: required("offer", offer)?,
            busy,
            draining: is_draining,
            quarantine_reason: trouble,
            findings,
            calls,
            runners: runners.unwrap_or_default().into(),
        })
    }
}

impl Read<proto::PoolState> for QueueState {
    fn read(message: proto::PoolState) -> Result<Self, Malformed> {
        Ok(Self {
            requirement: platform(message.requirement),
            demand: read(message.demand.unwrap_or_default())?,
            queued: count(message.queued),
            executing: count(message.executing),
            without_slot: count(message.without_slot),
            oldest_wait: Duration::from_micros(message.oldest_wait_us),
            slots: message.slots,
            wanted_slots: message.wanted_slots,
            is_asleep: message.is_asleep,
            is_for_calls: message.is_for_calls,
        })
    }
}
