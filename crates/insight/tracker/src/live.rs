//! Lists the queued and running ("live") actions of the cluster for the web UI, by asking the
//! scheduler. Also derives the description and the log names of an action, which `Execute` uses
//! too.

use bbb_digest::InstanceName;
use bbb_reapi::{Action, Channel, Command, LogHost, LogId, LogResource};
use bbb_rows::Timestamp;
use bbb_scheduler::{
    AttemptId, Description, Dispatch, OperationFilter, OperationState, Page, Progress,
    QueuePosition, Stage, StageKind,
};
use serde::Serialize;

use crate::request::{ActionRequest, bounded, digest_text};

const MAX_POOL_BYTES: usize = 128;
/// The `source` in the description of a private action. No path has this byte, and schedulers of
/// all releases pass the field on.
pub const PRIVATE_SOURCE: &str = "\0private";
/// The same for a call of `run`.
const CALL_SOURCE: &str = "\0private call";
const PAGE_SIZE: usize = 1000;
/// The most pages of each stage that are searched.
const MAX_PAGES: usize = 20;
/// The listings that have the live actions.
pub(crate) const LIVE: &[Option<StageKind>] =
    &[Some(StageKind::Executing), Some(StageKind::Queued)];

/// An action that is queued or running. A private one has a stand-in for its digest, and neither an
/// operation nor logs.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct LiveAction {
    /// The id of the operation.
    pub operation: String,
    /// The REAPI instance name; empty for the default instance.
    pub instance: String,
    /// The digest function in lower case.
    pub digest_function: String,
    /// The digest of the action, as `hash/size`.
    pub action: String,
    /// The invocation that asked for it first.
    pub invocation: String,
    /// The label of the target, if the client sent it.
    pub target: String,
    /// The kind of action, if the client sent it.
    pub mnemonic: String,
    /// The first output path.
    pub output: String,
    /// The pool that it asks for; empty for the default pool.
    pub pool: String,
    /// The one source file that it compiles, if that is known.
    pub source: String,
    /// When it was queued.
    pub queued: Timestamp,
    /// Whether it is queued, fetching, running or uploading.
    pub stage: LiveStage,
    /// While it is queued, what it waits for.
    pub waiting: String,
    /// While it is fetching, what else it waits for, such as the pull of its image.
    pub activity: String,
    /// Whether it is queued and no worker matches it.
    #[serde(skip)]
    pub has_no_worker: bool,
    /// Whether it is a call of `run`, whose id is `invocation`.
    #[serde(skip)]
    pub is_call: bool,
    /// The verified identity that has submitted it; empty without a policy.
    #[serde(skip)]
    pub identity: String,
    /// The name of the worker that has it; empty while it is queued.
    pub worker: String,
    /// The number of the attempt, from 1; 0 while it is queued.
    pub attempt: u32,
    /// The resource name of its standard output, once the command runs.
    pub stdout: String,
    /// The resource name of its standard error, likewise.
    pub stderr: String,
}

/// How far a [`LiveAction`] is.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum LiveStage {
    /// It waits for a worker.
    #[default]
    Queued,
    /// A worker fetches its inputs, or has them and waits for a slot.
    Fetching,
    /// The command runs.
    Running,
    /// The worker stores the outputs.
    Uploading,
}

/// The result of [`search_live`].
#[derive(Clone, Debug, Default)]
pub struct LiveActions {
    /// Running before queued ones, older before newer ones.
    pub actions: Vec<LiveAction>,
    /// Whether these are all. They are not if a limit was reached or the scheduler did not answer.
    pub complete: bool,
}

/// The labels by which the scheduler and the web UI show an action.
pub fn describe(request: &ActionRequest, action: &Action, command: &Command) -> Description {
    let metadata = &request.metadata;
    let source = if request.is_call() {
        Some(CALL_SOURCE)
    } else if request.is_private {
        Some(PRIVATE_SOURCE)
    } else {
        command.source_file()
    };
    Description {
        identity: request.identity.clone(),
        target: metadata.target.clone(),
        mnemonic: metadata.mnemonic.clone(),
        output: bounded(
            command.outputs.iter().map(|output| &*output.declared).min().unwrap_or_default(),
        ),
        pool: pools(action.properties(command).iter()).next().unwrap_or_default().to_owned(),
        source: source.unwrap_or_default().to_owned(),
    }
}

/// Whether the operation is a call of `run`, or an action of a command that has secrets.
pub fn is_private(state: &OperationState) -> bool {
    state.description.source.starts_with(PRIVATE_SOURCE)
}

/// Whether the operation is a call of `run`.
pub fn is_call(state: &OperationState) -> bool {
    state.description.source == CALL_SOURCE
}

/// The pools that platform properties name, without the default pool.
pub fn pools<'a>(
    properties: impl Iterator<Item = (&'a str, &'a str)>,
) -> impl Iterator<Item = &'a str> {
    let named = properties.filter(|(name, value)| {
        name.eq_ignore_ascii_case("pool") && !value.eq_ignore_ascii_case("default")
    });
    named.map(|(_, pool)| &pool[..pool.floor_char_boundary(MAX_POOL_BYTES)])
}

/// The resource names of an attempt's stdout and stderr. The worker derives the same names.
pub fn log_names(instance: &InstanceName, worker: &str, attempt: AttemptId) -> [String; 2] {
    let host = LogHost::of_node(worker);
    [Channel::Stdout, Channel::Stderr].map(|channel| {
        let id = LogId { host, number: attempt.0, channel };
        LogResource { instance: instance.clone(), id }.to_string()
    })
}

/// Up to `limit` unfinished actions of the whole cluster that `wanted` accepts.
pub async fn search_live(
    dispatch: &dyn Dispatch,
    wanted: impl Fn(&OperationState) -> bool,
    limit: usize,
) -> LiveActions {
    search(dispatch, LIVE, None, wanted, limit).await
}

/// Like [`search_live`], for the actions that no worker has ever started. These include those whose
/// clients have left, which only the longer listing of all operations has.
pub async fn search_unstarted(
    dispatch: &dyn Dispatch,
    wanted: impl Fn(&OperationState) -> bool,
    limit: usize,
) -> LiveActions {
    let wanted = |state: &OperationState| {
        matches!(state.stage, Stage::Queued(_))
            && state.discarded_executions.is_empty()
            && wanted(state)
    };
    search(dispatch, &[None], None, wanted, limit).await
}

pub(crate) async fn search(
    dispatch: &dyn Dispatch,
    stages: &[Option<StageKind>],
    instance: Option<&InstanceName>,
    wanted: impl Fn(&OperationState) -> bool,
    limit: usize,
) -> LiveActions {
    let mut found = Vec::new();
    let mut complete = true;
    for &stage in stages {
        let mut after = None;
        for _ in 0..MAX_PAGES {
            let filter = OperationFilter { instance: instance.cloned(), stage };
            let listing = dispatch.list(filter, Page { after, size: PAGE_SIZE }).await;
            complete &= listing.is_ok();
            let listing = listing.unwrap_or_default();
            found.extend(listing.operations.into_iter().filter(|state| wanted(state)));
            after = listing.next;
            if after.is_none() || found.len() >= limit {
                break;
            }
        }
        complete &= after.is_none();
    }
    found.sort_by_key(|state| (matches!(state.stage, Stage::Queued(_)), state.queued_at));
    LiveActions {
        actions: found.iter().take(limit).map(|state| live_action(state)).collect(),
        complete: complete && found.len() <= limit,
    }
}

fn live_action(state: &OperationState) -> LiveAction {
    let Description { target, mnemonic, output, pool, source, identity } =
        Description::clone(&state.description);
    let mut live = LiveAction {
        operation: state.id.to_string(),
        instance: state.key.instance.as_str().to_owned(),
        digest_function: state.key.action.function().name().to_owned(),
        action: digest_text(state.key.action),
        invocation: state.invocation.to_string(),
        target,
        mnemonic,
        output,
        pool,
        source,
        identity,
        is_call: is_call(state),
        queued: state.queued_at.into(),
        ..LiveAction::default()
    };
    match &state.stage {
        // A scheduler counts the operation itself as waiting, so 0 means that no scheduler has it,
        // as during a failover.
        Stage::Queued(QueuePosition { waiting: 0, .. }) => {
            live.waiting = "Waits for the scheduler".into();
        }
        Stage::Queued(QueuePosition { slots: 0, .. }) => {
            live.has_no_worker = true;
            live.waiting = "No worker matches its pool and properties".into();
        }
        Stage::Queued(_) if live.is_call => {
            live.waiting = "Waits for a place at a worker".into();
        }
        Stage::Queued(QueuePosition { ahead: 0, .. }) => {
            live.waiting = "Next for a free slot".into();
        }
        Stage::Queued(QueuePosition { ahead, .. }) => {
            live.waiting = format!("Waits for a slot, with about {ahead} ahead");
        }
        Stage::Executing { worker, progress, attempt, attempt_id, activity, .. } => {
            live.activity = activity.as_deref().unwrap_or_default().to_owned();
            live.worker = worker.to_string();
            live.attempt = *attempt;
            live.stage = match progress {
                Progress::Fetching => LiveStage::Fetching,
                Progress::Running => LiveStage::Running,
                Progress::Uploading => LiveStage::Uploading,
            };
            if let Some(attempt_id) = attempt_id.filter(|_| *progress >= Progress::Running) {
                [live.stdout, live.stderr] = log_names(&state.key.instance, worker, attempt_id);
            }
        }
        Stage::Completed { .. } => {}
    }
    if state.drains > 0 && !live.waiting.is_empty() {
        live.waiting.push_str("; it runs again because its worker was drained");
    }
    if is_private(state) {
        live.action = bbb_rows::stand_in(&live.action);
        // The names of its logs follow from the id of the operation.
        for text in [&mut live.operation, &mut live.stdout, &mut live.stderr, &mut live.source] {
            text.clear();
        }
    }
    live
}
