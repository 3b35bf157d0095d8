//! REAPI's `Execution` service: admits an action, submits it and streams its state.
//!
//! Operations are named `{instance}/operations/{id}`, or `operations/{id}` for the empty instance.
//! Any node that reaches the scheduler can look up the id. A cache hit is returned as a finished
//! operation that cannot be looked up later. The cache lookup precedes the operation, so the stage
//! `CACHE_CHECK` never appears.
//!
//! An invalid request fails the call. Missing inputs and all later failures, including
//! cancellation, are reported in `ExecuteResponse.status` and never in `Operation.error`, as the
//! specification of `Execute` requires.

mod admission;
mod cache_state;
mod call_build;
mod calls;
mod dependencies;
mod loaded;
mod locality;
pub(crate) mod message;
mod platform_headers;
mod reuse;
mod secret_headers;
mod server;
mod spares;

pub use cache_state::{CacheState, CacheStateSource};
pub use loaded::Reruns;
pub use platform_headers::registry_credentials;
pub use reuse::{Reuse, ReuseBans, ReuseMode};
pub use secret_headers::SentSecrets;
pub use server::ExecutionServer;
pub use spares::SavingCall;

use std::{sync::Arc, time::Duration};

use bbb_access::{Caller, Gate, Rights};
use bbb_build_events::Ingest;
use bbb_digest::Digest;
use bbb_port::{CallGuard, OpenCalls, client};
use bbb_reapi::{
    RequestMetadata,
    proto::{
        longrunning::Operation,
        reapi::{ExecuteRequest, WaitExecutionRequest, execution_server},
    },
};
use bbb_scheduler::{Absence, Dispatch, End, OperationState, Progress, Stage, Watch};
use bbb_tracker::{TrackedExecution, Tracker};
use futures::{StreamExt as _, TryStreamExt as _, future, stream, stream::BoxStream};
use tokio::time;
use tonic::{Request, Response, Status};

use self::{
    admission::{AdmissionOutcome, Completion},
    dependencies::RecentOutputs,
    message::OperationName,
    platform_headers::LoggedHeaders,
};
use crate::{
    caller, request_metadata,
    status::{self, IntoStatus as _},
};

/// The interval at which an unchanged state is resent, so that clients and proxies do not time out.
const KEEP_ALIVE: Duration = Duration::from_secs(30);

/// Settings of the `Execution` service.
#[derive(Clone, Copy, Debug)]
pub struct ExecutionSettings {
    /// The timeout of actions that give none.
    pub action_timeout: Duration,
    /// The longest timeout that an action may ask for.
    pub max_action_timeout: Duration,
    /// Whether workers can exist, on this node or on others.
    pub enabled: bool,
}

/// The `Execution` service for clients. tonic frames its messages.
#[derive(Clone)]
pub struct Execution {
    gate: Gate,
    dispatch: Arc<dyn Dispatch>,
    settings: ExecutionSettings,
    tracker: Tracker,
    /// Lists the calls of `run` as builds.
    builds: Option<Ingest>,
    /// The outputs of each build's latest actions, from which dependencies are inferred.
    recent_outputs: Arc<RecentOutputs>,
    /// The ignored platform headers that have been logged, so that each is logged once.
    logged_headers: Arc<LoggedHeaders>,
    reuse: Option<Arc<Reuse>>,
    cache: Arc<dyn CacheStateSource>,
    running_calls: OpenCalls,
}

type Operations = BoxStream<'static, Result<Operation, Status>>;

impl Execution {
    /// Admits the actions of callers that pass `gate`, and hands them to `dispatch`.
    pub fn new(gate: Gate, dispatch: Arc<dyn Dispatch>, settings: ExecutionSettings) -> Self {
        Self {
            gate,
            dispatch,
            settings,
            tracker: Tracker::default(),
            builds: None,
            recent_outputs: Arc::new(RecentOutputs::new()),
            logged_headers: Arc::default(),
            reuse: None,
            cache: Arc::new(CacheState::default()),
            running_calls: OpenCalls::default(),
        }
    }

    /// Records cache hits and executions.
    #[must_use]
    pub fn with_tracker(self, tracker: Tracker) -> Self {
        Self { tracker, ..self }
    }

    /// Records each call of `run` as a build. It needs [`Self::with_tracker`].
    #[must_use]
    pub fn with_builds(self, builds: Ingest) -> Self {
        Self { builds: Some(builds), ..self }
    }

    /// Enables result reuse after a cache miss; see [`Reuse`].
    #[must_use]
    pub fn with_reuse(self, reuse: Option<Reuse>) -> Self {
        Self { reuse: reuse.map(Arc::new), ..self }
    }

    /// Applies the cluster-wide [`CacheState`], such as the path of the exec root, from `cache` to
    /// each submission.
    #[must_use]
    pub fn with_cache_state(self, cache: Arc<dyn CacheStateSource>) -> Self {
        Self { cache, ..self }
    }

    /// Counts the calls of `run` in `running_calls`, from their start until their clients have the
    /// result.
    #[must_use]
    pub fn with_running_calls(self, running_calls: OpenCalls) -> Self {
        Self { running_calls, ..self }
    }

    /// Converts into a tonic server.
    pub fn into_server(self) -> ExecutionServer {
        ExecutionServer(Arc::new(self))
    }
}

#[tonic::async_trait]
impl execution_server::Execution for Execution {
    type ExecuteStream = Operations;
    type WaitExecutionStream = Operations;

    async fn execute(
        &self,
        request: Request<ExecuteRequest>,
    ) -> Result<Response<Operations>, Status> {
        let (headers, mut extensions, request) = request.into_parts();
        let headers = headers.into_headers();
        let client = client::of(&headers, &extensions);
        let caller = caller::of(&extensions);
        let metadata = extensions.remove::<RequestMetadata>().unwrap_or_default();
        let is_buck2 = request_metadata::is_buck2(&metadata);
        let mut operations = match self.admit(&caller, request, metadata, client, &headers).await? {
            AdmissionOutcome::Finished(operation) => stream::iter([Ok(*operation)]).boxed(),
            AdmissionOutcome::Admitted(submission, pending, completion) => {
                let action = submission.key.action;
                let running_calls = submission.is_call().then(|| self.running_calls.clone());
                let watch = self.dispatch.submit(*submission).await;
                let mut watch = watch.map_err(|error| error.into_status())?;
                let tracked = pending.map(|pending| pending.submitted(&watch.current()));
                let updates = updates(watch, tracked, *completion, running_calls);
                if is_buck2 { withheld(updates, action).await? } else { updates }
            }
        };
        if is_buck2 {
            operations = operations.map_ok(message::with_advice_for_buck2).boxed();
        }
        Ok(Response::new(operations))
    }

    async fn wait_execution(
        &self,
        request: Request<WaitExecutionRequest>,
    ) -> Result<Response<Operations>, Status> {
        let caller = caller::of(request.extensions());
        let name = &request.get_ref().name;
        let mut watch = find(&self.gate, &*self.dispatch, &caller, Rights::READ, name).await?;
        let state = watch.current();
        let call = call_build::resumed(&self.gate, self.builds.as_ref(), &caller, &state).await;
        let completion = Completion { resumed_call: call.map(Box::new), ..Completion::default() };
        Ok(Response::new(updates(watch, None, completion, None)))
    }
}

/// Looks up an operation by name, for a caller that has one of the rights `needed` in its instance.
pub(crate) async fn find(
    gate: &Gate,
    dispatch: &dyn Dispatch,
    caller: &Caller,
    needed: Rights,
    name: &str,
) -> Result<Watch, Status> {
    let unknown = || {
        let shown = &name[..name.floor_char_boundary(200)];
        status::not_found(format!("unknown operation {shown:?}: call Execute again"))
    };
    let name = OperationName::parse(name).ok_or_else(unknown)?;
    gate.authorize(caller, &name.instance, needed).map_err(|error| error.into_status())?;
    let found = dispatch.find(name.id).await.map_err(|error| error.into_status())?;
    let mut watch = found.ok_or_else(unknown)?;
    let state = watch.current();
    // Instances are isolated: an operation of another instance is NOT_FOUND.
    let is_found = state.key.instance == name.instance && is_visible(gate, caller, &state);
    if is_found { Ok(watch) } else { Err(unknown()) }
}

/// Whether `caller` may know of the operation. It names its action, its logs and its outputs, so a
/// private one exists only for its owner and for administrators.
pub(crate) fn is_visible(gate: &Gate, caller: &Caller, state: &OperationState) -> bool {
    let scope = state.key.restrictions.scope.as_deref().unwrap_or_default();
    !bbb_tracker::is_private(state)
        || gate.shows_private(caller, &state.key.instance, (&state.description.identity, scope))
}

/// Streams an operation's current state and its changes until it ends. Dropping the stream tells
/// the scheduler that the client has left: after Ctrl-C, Bazel closes its streams and cancels
/// nothing.
fn updates(
    mut watch: Watch,
    tracked: Option<TrackedExecution>,
    completion: Completion,
    running_calls: Option<OpenCalls>,
) -> Operations {
    watch.on_drop(Absence::Left);
    let initial_state = OperationStream {
        watch,
        tracked,
        completion,
        running_calls,
        running: None,
        next: NextUpdate::Current,
    };
    stream::unfold(initial_state, |mut stream_state| async move {
        let state = match stream_state.next {
            NextUpdate::Current => Some(stream_state.watch.current()),
            NextUpdate::Changed => stream_state.changed().await,
            NextUpdate::End => return None,
        };
        let Some(state) = state else {
            stream_state.next = NextUpdate::End;
            let gone = "the scheduler is gone or has forgotten the operation: call Execute again";
            return Some((Err(status::unavailable(gone)), stream_state));
        };
        if let Some(tracked) = &mut stream_state.tracked {
            tracked.observe(&state);
        }
        if let Stage::Executing { progress: Progress::Running | Progress::Uploading, .. } =
            state.stage
            && let Some(running_calls) = stream_state.running_calls.take()
        {
            stream_state.running = running_calls.register();
        }
        if let Some(outputs) =
            stream_state.completion.outputs.take_if(|_| state.stage.is_completed())
        {
            outputs.record_finished();
        }
        if let Some(call) =
            stream_state.completion.resumed_call.take_if(|_| state.stage.is_completed())
        {
            call.end(&state);
        }
        stream_state.next =
            if state.stage.is_completed() { NextUpdate::End } else { NextUpdate::Changed };
        let operation = stream_state.operation(&state).await;
        Some((Ok(operation), stream_state))
    })
    .boxed()
}

/// Buck2 repeats an `Execute` call that fails before its response has begun, but never one that
/// breaks later. So its response waits for the result, and the build survives the loss of this node
/// (ADR 127).
async fn withheld(updates: Operations, action: Digest) -> Result<Operations, Status> {
    let last = updates.try_fold(Operation::default(), |_, update| future::ok(update)).await?;
    // `buck2 log what-ran` lists only the actions that it has seen executing.
    let executing = message::executing(last.name.clone(), action);
    Ok(stream::iter([Ok(executing), Ok(last)]).boxed())
}

struct OperationStream {
    watch: Watch,
    tracked: Option<TrackedExecution>,
    completion: Completion,
    /// Where a call of `run` is to be counted once it has started.
    running_calls: Option<OpenCalls>,
    running: Option<CallGuard>,
    next: NextUpdate,
}

enum NextUpdate {
    Current,
    Changed,
    End,
}

impl OperationStream {
    /// The next state, or the current one after [`KEEP_ALIVE`].
    async fn changed(&mut self) -> Option<Arc<OperationState>> {
        match time::timeout(KEEP_ALIVE, self.watch.changed()).await {
            Ok(state) => state,
            Err(_) => Some(self.watch.current()),
        }
    }

    async fn operation(&self, state: &OperationState) -> Operation {
        let Stage::Completed { end: End::Decided(response), .. } = &state.stage else {
            return message::operation(state);
        };
        let response = match &self.completion.inlining {
            // Boxed, because each waiting call holds this future.
            Some(inlining) => Box::pin(inlining.fill_response(response.clone())).await,
            None => response.clone(),
        };
        message::with_response(state, response, self.completion.note)
    }
}

#[cfg(test)]
mod tests;
