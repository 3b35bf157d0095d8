//! The queued and running actions of the cluster, for pages.

use bbb_digest::InstanceName;
use bbb_facts::Timestamp;
use bbb_reapi::{Action, Channel, Command, LogHost, LogId, LogResource, RequestMetadata};
use bbb_scheduler::{
    AttemptId, Description, Dispatch, Filter, OperationState, Page, Progress, QueuePosition, Stage,
    StageKind,
};
use serde::Serialize;

use crate::request::{bounded, digest_text};

const MAX_POOL_BYTES: usize = 128;
const PAGE_SIZE: usize = 1000;
/// The most pages of each stage that are searched.
const MAX_PAGES: usize = 20;

/// An action that is queued or running.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct LiveAction {
    /// The id of the operation.
    pub operation: String,
    /// The instance name.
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
    /// When it was queued.
    pub queued: Timestamp,
    /// How far it is.
    pub stage: LiveStage,
    /// While it is queued, what it waits for.
    pub waiting: String,
    /// The worker that has it.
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

/// Names an action for people.
pub fn describe(metadata: &RequestMetadata, action: &Action, command: &Command) -> Description {
    Description {
        target: metadata.target.clone(),
        mnemonic: metadata.mnemonic.clone(),
        output: bounded(
            command.outputs.iter().map(|output| &*output.declared).min().unwrap_or_default(),
        ),
        pool: pools(action.properties(command).iter()).next().unwrap_or_default().to_owned(),
    }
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

pub(crate) async fn list(
    dispatch: &dyn Dispatch,
    instance: Option<&InstanceName>,
    invocation: Option<&str>,
    limit: usize,
) -> Vec<LiveAction> {
    let mut found = Vec::new();
    for stage in [StageKind::Executing, StageKind::Queued] {
        let mut after = None;
        for _ in 0..MAX_PAGES {
            let filter = Filter { instance: instance.cloned(), stage: Some(stage) };
            let listing =
                dispatch.list(filter, Page { after, size: PAGE_SIZE }).await.unwrap_or_default();
            found.extend(
                listing
                    .operations
                    .into_iter()
                    .filter(|state| invocation.is_none_or(|wanted| *wanted == *state.invocation)),
            );
            after = listing.next;
            if after.is_none() || found.len() >= limit {
                break;
            }
        }
    }
    found.sort_by_key(|state| (matches!(state.stage, Stage::Queued(_)), state.queued_at));
    found.iter().take(limit).map(|state| live_action(state)).collect()
}

fn live_action(state: &OperationState) -> LiveAction {
    let Description { target, mnemonic, output, pool } = Description::clone(&state.description);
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
        queued: state.queued_at.into(),
        ..LiveAction::default()
    };
    match &state.stage {
        Stage::Queued(QueuePosition { slots: 0, .. }) => {
            live.waiting = "No worker matches its pool and properties".into();
        }
        Stage::Queued(QueuePosition { ahead: 0, .. }) => {
            live.waiting = "Next for a free slot".into();
        }
        Stage::Queued(QueuePosition { ahead, .. }) => {
            live.waiting = format!("Waits for a slot, with about {ahead} ahead");
        }
        Stage::Executing { worker, progress, attempt, attempt_id, .. } => {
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
    live
}
