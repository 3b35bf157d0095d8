//! Runs actions in *persistent workers*: tools that stay alive and answer one request after
//! another, by Bazel's protocol.
//!
//! `action` decides whether an action is eligible, and which processes may run it. `pool` holds the
//! idle processes, and `process` talks to one in a `protocol`. Each process has its own exec
//! `root`. On any irregularity the process is killed, and the action runs as a plain command in the
//! exec root that was staged for it. [`ToolChecks`](crate::ToolChecks) finds tools that silently
//! give wrong results.

mod action;
mod arguments;
mod pool;
mod process;
mod protocol;
mod root;
mod stats;

use std::{sync::Arc, time::SystemTime};

use bbb_dyn_async::dyn_async;
use bbb_lifecycle::TaskGroup;
use bbb_sandbox_api::{Exit, Status};
use tokio::time;

use self::{
    action::PersistentAction,
    pool::{IdleProcess, ProcessPool},
    process::{MeasuredResponse, WorkerProcess},
};
pub use self::{
    pool::PersistentWorkers,
    protocol::{MalformedResponse, Protocol, WorkResponse},
    stats::PersistentStats,
};
use crate::{
    coordinator::{Coordinator, PersistentExecution},
    error::{Error, blocking_io},
    folder::cleanup::Cleaner,
    note::Note,
    run::{CommandRunner, FinishedCommand, SandboxRunner, idle_memory::IdleMemory, killed},
    settings::Settings,
    stage::prepared::PreparedAction,
};

/// Gives actions whose client has marked inputs as tools (`bazel_tool_input`) to persistent
/// workers, and all others to a [`SandboxRunner`].
pub struct PersistentRunner {
    pub(crate) sandbox_runner: SandboxRunner,
    pub(crate) idle_memory: Arc<IdleMemory>,
    /// `None` if persistent workers are off.
    pool: Option<Arc<ProcessPool>>,
    cleaner: Arc<Cleaner>,
    coordinator: Arc<dyn Coordinator>,
}

/// Why a persistent worker gave no result.
#[derive(Debug, thiserror::Error)]
enum Declined {
    /// The action can still run as a plain command. The reason is for its user.
    #[error("{0}")]
    Because(String),
    /// The attempt has failed, so there is no fallback.
    #[error(transparent)]
    Failed(#[from] Error),
}

impl From<bbb_sandbox_api::Error> for Declined {
    fn from(error: bbb_sandbox_api::Error) -> Self {
        Self::Because(bbb_sync::with_causes(&error))
    }
}

/// Returns that the action runs as a plain command.
fn decline<T>(reason: impl Into<String>) -> Result<T, Declined> {
    Err(Declined::Because(reason.into()))
}

/// An action that a persistent worker has answered, or has not answered within the action's
/// timeout.
struct Served {
    exit: Exit,
    /// How the tool has served it.
    note: String,
    warm: PersistentExecution,
}

#[dyn_async]
impl CommandRunner for PersistentRunner {
    async fn run(&self, mut prepared: PreparedAction) -> Result<FinishedCommand, Error> {
        let has_tools = prepared.loaded.inputs.totals().has_tools;
        let memory = self.idle_memory.reserve(prepared.task().submission.demand.memory_bytes);
        let Some(pool) = &self.pool else {
            prepared.persistent_worker =
                has_tools.then(|| "not used: the worker has no --persistent_workers".to_owned());
            return self.sandbox_runner.run(prepared).await;
        };
        if !has_tools {
            return self.sandbox_runner.run(prepared).await;
        }
        let sandbox_config = self.sandbox_runner.sandbox_config(&prepared)?;
        let mount_point = sandbox_config.mount_point.clone();
        let sandbox = self.sandbox_runner.sandbox.features().capabilities;
        let served = async {
            self.serve(pool, &PersistentAction::of(&prepared, sandbox_config, sandbox).await?).await
        };
        match served.await {
            Ok((Served { exit, note, warm }, idle)) => {
                // The process's memory now counts as that of an idle process, not as the action's.
                drop(memory);
                pool.count_action(Some(&warm));
                if let Some(idle) = idle {
                    pool.put(idle);
                }
                prepared.set_persistent_worker_note(format!("used: {note}"));
                Ok(FinishedCommand {
                    warm: Some(warm),
                    ..FinishedCommand::new(prepared, mount_point, exit)
                })
            }
            Err(Declined::Because(reason)) => {
                pool.count_action(None);
                prepared.set_persistent_worker_note(format!("not used: {reason}"));
                self.sandbox_runner.run(prepared).await
            }
            Err(Declined::Failed(error)) => Err(error),
        }
    }
}

impl PersistentRunner {
    /// Creates a runner whose idle processes are ended by a task of `tasks`, at the latest when
    /// that group stops.
    pub(crate) fn start(
        sandbox_runner: SandboxRunner,
        settings: &Settings,
        coordinator: Arc<dyn Coordinator>,
        cleaner: Arc<Cleaner>,
        tasks: &TaskGroup,
    ) -> Self {
        let idle_memory = IdleMemory::new(settings.memory_bytes);
        let start =
            || ProcessPool::start(settings.persistent_workers, Arc::clone(&idle_memory), tasks);
        Self {
            sandbox_runner,
            pool: (settings.persistent_workers > 0).then(start),
            idle_memory,
            cleaner,
            coordinator,
        }
    }

    pub(crate) fn workers(&self) -> PersistentWorkers {
        PersistentWorkers(self.pool.clone())
    }

    /// Gives the action to an idle process, or else to a new one. A new one is tried with each
    /// protocol that it may speak. Also returns the process if it can take another action.
    async fn serve(
        &self,
        pool: &ProcessPool,
        action: &PersistentAction<'_>,
    ) -> Result<(Served, Option<IdleProcess>), Declined> {
        let tool = action.key.tool();
        if self.coordinator.is_tool_banned(&tool, action.prepared.loaded.scope()).await {
            return decline(format!("the tool {tool} is cold: its warm results are not trusted"));
        }
        let protocols = pool.protocols(&action.key, action.named_protocol)?;
        let (permit, idle) = pool.take(&action.key)?;
        let into_idle = |process| IdleProcess::new(permit, &action.key, process);
        if let Some(mut process) = idle {
            let Err(reason) = process.resume(action).await else {
                let (served, process) =
                    self.call_or_kill(process, action, /* is_protocol_trial */ false).await?;
                return Ok((served, process.map(into_idle)));
            };
            tracing::debug!(%reason, "Replacing a persistent worker");
            process.end().await?;
        }
        // The tool's protocol is not known yet, so a failure may only mean a wrong guess.
        let is_protocol_trial = protocols.len() > 1;
        let mut reasons = Vec::new();
        for protocol in protocols {
            let process =
                WorkerProcess::start(&self.sandbox_runner, &self.cleaner, action, protocol).await?;
            match self.call_or_kill(process, action, is_protocol_trial).await {
                Ok((served, process)) => {
                    if !served.exit.timed_out {
                        pool.record_protocol(&action.key, protocol);
                    }
                    return Ok((served, process.map(into_idle)));
                }
                Err(Declined::Because(reason)) if is_protocol_trial => {
                    reasons.push(format!("with {protocol}, {reason}"));
                }
                Err(declined) => return Err(declined),
            }
        }
        let reason = reasons.join("; ");
        pool.record_failed_trial(&action.key, &reason);
        decline(reason)
    }

    /// Sends the request to a process that has the action's inputs. Also returns the process if it
    /// can take another one.
    async fn call_or_kill(
        &self,
        mut process: WorkerProcess,
        action: &PersistentAction<'_>,
        is_protocol_trial: bool,
    ) -> Result<(Served, Option<WorkerProcess>), Declined> {
        match self.run_request(&mut process, action, is_protocol_trial).await {
            Ok(served) if !served.exit.timed_out => Ok((served, Some(process))),
            served => {
                process.end().await?;
                Ok((served?, None))
            }
        }
    }

    /// Sends the request and moves the outputs to the action's exec root, which stays as it was
    /// staged if this declines.
    async fn run_request(
        &self,
        process: &mut WorkerProcess,
        action @ PersistentAction { prepared, .. }: &PersistentAction<'_>,
        is_protocol_trial: bool,
    ) -> Result<Served, Declined> {
        let warm = PersistentExecution {
            tool: action.key.tool(),
            is_reused: process.answered > 0,
            follows_edit: process.changes.edited > 0,
        };
        let monitored =
            self.sandbox_runner.disk_monitor.begin(&prepared.folder, Some(&prepared.inputs));
        let started = SystemTime::now();
        let timeout = prepared.timeout();
        let reply = time::timeout(timeout, process.call(&action.request, is_protocol_trial)).await;
        let has_passed = matches!(&reply, Ok(Ok(it)) if it.response.exit_code == 0);
        if let Some(excess) = monitored.excess_if_disk_was_full(has_passed).await? {
            return decline(excess.to_string());
        }
        let Ok(reply) = reply else {
            let exit = Exit { timed_out: true, ..killed(started) };
            return Ok(Served { exit, note: "it did not answer, and was killed".into(), warm });
        };
        let MeasuredResponse { response, usage, number } = reply.map_err(Declined::Because)?;
        let outputs = process.suspend(action).await?;
        if let Some(path) = outputs.missing.as_ref().filter(|_| response.exit_code == 0) {
            return decline(format!("the tool reported success without the output {path}"));
        }
        let root = prepared.root.clone();
        let stderr = prepared.stderr();
        let store =
            move || std::fs::write(stderr, response.output).and_then(|()| outputs.accept(&root));
        blocking_io("store the outputs of a persistent worker", store).await?;
        let status = Status::Exited(response.exit_code);
        let exit = Exit {
            status,
            timed_out: false,
            out_of_memory: false,
            overlay_effect: None,
            started,
            usage,
        };
        Ok(Served { exit, note: format!("request {number} of its process"), warm })
    }
}

impl PreparedAction {
    fn set_persistent_worker_note(&mut self, text: String) {
        self.notes.push(Note::Circumstance(format!("persistent worker {text}")));
        self.persistent_worker = Some(text);
    }
}
