//! [`Tracker`], the entry point for the gRPC services and the web UI, and its background tasks.

use std::sync::Arc;
use std::time::{Duration, Instant};

use bbb_build_events::Redaction;
use bbb_digest::{Digest, InstanceName};
use bbb_lifecycle::{Stop, TaskGroup};
use bbb_reapi::RequestMetadata;
use bbb_rows::{Recorder, Timestamp};
use bbb_scheduler::{ActionKey, Dispatch, OperationState, Submission};
use bbb_store::{ActionResult, Instances};
use bbb_telemetry::{Client, Telemetry};

use crate::action_rows::{ActionRows, PendingUpload};
use crate::anonymous::{AnonymousInvocations, host_of_recc};
use crate::execution::{AdmittedAction, Executions, PendingExecution};
use crate::late_failure;
use crate::live::{self, LiveAction};
use crate::observer::CacheObserver;
use crate::request::ActionRequest;
use crate::reuse::ReusableResult;
use crate::transfers::{MeteredInvocation, Transfer, TransferMeter, Transfers};

const TICK: Duration = Duration::from_secs(1);
/// How long a stopping node waits for the scheduler's last answers.
const LAST_POLL_WITHIN: Duration = Duration::from_millis(200);

/// Records what clients do. Clones share their state. The default records nothing and knows no
/// scheduler.
#[derive(Clone, Default)]
pub struct Tracker {
    recording: Option<Arc<TrackerState>>,
}

struct TrackerState {
    dispatch: Arc<dyn Dispatch>,
    rows: Arc<ActionRows>,
    executions: Arc<Executions>,
    transfers: Transfers,
    anonymous: AnonymousInvocations,
    observer: Arc<dyn CacheObserver>,
}

impl Tracker {
    /// A tracker that remembers recent actions in about `memory_bytes`. It reports to `telemetry`
    /// even if `recorder` is off. Call [`Tracker::spawn`] next.
    pub fn new(
        recorder: Recorder,
        telemetry: Arc<Telemetry>,
        dispatch: Arc<dyn Dispatch>,
        redaction: Arc<Redaction>,
        memory_bytes: usize,
        observer: Arc<dyn CacheObserver>,
    ) -> Self {
        let rows = Arc::new(ActionRows::new(recorder, telemetry, memory_bytes));
        let executions = Executions::new(Arc::clone(&rows), Arc::clone(&observer), redaction);
        let recording = TrackerState {
            dispatch,
            executions: Arc::new(executions),
            rows,
            transfers: Transfers::default(),
            anonymous: AnonymousInvocations::default(),
            observer,
        };
        Self { recording: Some(Arc::new(recording)) }
    }

    /// Starts the background tasks. Stop `tasks` after the services, and before the scheduler and
    /// the row writer.
    pub fn spawn(&self, instances: Arc<Instances>, tasks: &TaskGroup) {
        let Some(recording) = &self.recording else { return };
        let rows = Arc::clone(&recording.rows);
        let stores = Arc::clone(&instances);
        // Reads the cached results that executions are about to replace, to notice if the new
        // ones differ.
        tasks.spawn_until_stop("earlier results", async move {
            rows.read_replaced_results(&stores).await;
        });
        tasks.spawn("tracker", Arc::clone(recording).run(instances, tasks.stop()));
    }

    /// Whether anything is recorded or reported.
    pub fn is_on(&self) -> bool {
        self.recording.is_some()
    }

    /// A request that arrives now. If it is recorded and names no build, it gets an invocation id
    /// that ends in `-auto`.
    pub fn request(
        &self,
        instance: InstanceName,
        action: Digest,
        mut metadata: RequestMetadata,
        client: Client,
    ) -> ActionRequest {
        if let Some(recording) = &self.recording {
            recording.anonymous.complete(instance.as_str(), &mut metadata, &client, Instant::now());
        }
        ActionRequest {
            key: ActionKey::new(instance, action),
            metadata,
            is_private: client.has_secrets,
            client,
            arrived: Timestamp::now(),
            identity: String::new(),
        }
    }

    /// Records a cache hit, or a miss if there is no result.
    pub fn looked_up(&self, request: ActionRequest, result: Option<&ActionResult>) {
        let Some(recording) = &self.recording else { return };
        match result {
            Some(result) => {
                // The row of a recheck has the digests of the action and its outputs.
                if recording.rows.recorder.is_on() && !request.is_private {
                    recording.observer.cache_hit(&request.key, &request.metadata, result);
                }
                recording.rows.hit(request, result, None);
            }
            None => recording.rows.miss(request),
        }
    }

    /// Records that a client gets the result of another action, instead of an execution of
    /// `submission`.
    pub fn reused(
        &self,
        request: ActionRequest,
        submission: &Submission,
        reusable: &ReusableResult,
    ) {
        let Some(recording) = &self.recording else { return };
        recording.observer.reuse_served(submission, reusable);
        recording.rows.hit(request, &reusable.result, Some(reusable));
    }

    /// Notes that a cached result was not served because an output is missing.
    pub fn found_incomplete(&self, instance: InstanceName, action: Digest) {
        if let Some(mut history) = self.recording.as_ref().and_then(|it| it.rows.history()) {
            history.found_incomplete(&ActionKey::new(instance, action));
        }
    }

    /// Notes that a cached result was not served because `tool` has changed on the workers.
    pub fn found_changed_tool(&self, instance: InstanceName, action: Digest, tool: Arc<str>) {
        if let Some(mut history) =
            self.recording.as_ref().and_then(|recording| recording.rows.history())
        {
            history.found_changed_tool(&ActionKey::new(instance, action), tool);
        }
    }

    /// Prepares the row of a result that a client uploads.
    pub fn upload(&self, request: ActionRequest, result: &ActionResult) -> Option<PendingUpload> {
        Some(self.recording.as_ref()?.rows.upload(request, result))
    }

    /// Prepares the row of an execution.
    pub fn execute(
        &self,
        request: ActionRequest,
        admitted: AdmittedAction<'_>,
    ) -> Option<PendingExecution> {
        Some(self.recording.as_ref()?.executions.admit(request, admitted))
    }

    /// Takes note that a client has cancelled its own operation. If that is a call whose command
    /// has already passed, `run` has failed afterwards, and so has the call's build.
    pub fn cancelled_by_owner(&self, state: &OperationState) {
        if let Some(recording) = &self.recording
            && let Some(row) = late_failure::row(state)
        {
            recording.rows.recorder.record(row);
        }
    }

    /// The invocations for which an action has run since the last call.
    pub fn take_active_invocations(&self) -> Vec<String> {
        let active = self.recording.iter().map(|recording| &recording.rows.active);
        active.flat_map(|ids| std::mem::take(&mut *bbb_sync::lock(ids))).collect()
    }

    /// A counter for the blobs that one call transfers. `client` is called only for the compiler
    /// wrapper recc, whose invocation id is derived from the client's address.
    pub fn meter(
        &self,
        metadata: RequestMetadata,
        client: impl FnOnce() -> Client,
    ) -> TransferMeter<'_> {
        TransferMeter(self.recording.as_ref().map(|recording| {
            let invocation = if host_of_recc(&metadata).is_some() {
                MeteredInvocation::Recc(&recording.anonymous, Box::new((metadata, client())))
            } else {
                MeteredInvocation::Named(metadata.invocation)
            };
            (&recording.transfers, invocation)
        }))
    }

    /// How many blobs clients have read, written or asked about since the start, and their size in
    /// bytes.
    pub fn transferred(&self, transfer: Transfer) -> (u64, u64) {
        self.recording.as_ref().map_or((0, 0), |recording| recording.transfers.total(transfer))
    }

    /// Up to `limit` actions of the whole cluster: running before queued ones, older before newer
    /// ones. With more than a thousand in a stage they are a sample. Empty while no scheduler
    /// answers.
    pub async fn live(
        &self,
        instance: Option<&InstanceName>,
        invocation: Option<&str>,
        limit: usize,
    ) -> Vec<LiveAction> {
        let Some(recording) = &self.recording else { return Vec::new() };
        let wanted = |state: &OperationState| invocation.is_none_or(|id| *id == *state.invocation);
        live::search(&*recording.dispatch, live::LIVE, instance, wanted, limit).await.actions
    }
}

impl TrackerState {
    /// Records the rows that no client call completes: transfer sums, executions whose clients have
    /// left, and rows that wait for their miss reason.
    async fn run(self: Arc<Self>, instances: Arc<Instances>, stop: Stop) {
        let dispatch = &*self.dispatch;
        while stop.until_requested(tokio::time::sleep(TICK)).await.is_some() {
            self.transfers.tick(&self.rows.recorder, /* is_last */ false);
            stop.until_requested(self.executions.poll_detached(dispatch)).await;
            self.rows.explain_waiting_rows(&instances, &stop).await;
        }
        self.transfers.tick(&self.rows.recorder, /* is_last */ true);
        let _ =
            tokio::time::timeout(LAST_POLL_WITHIN, self.executions.poll_detached(dispatch)).await;
        self.executions.abandon_detached();
        self.rows.explain_waiting_rows(&instances, &stop).await;
    }
}
