//! Runs actions in *persistent workers*: tools that stay alive and answer one request after another, by Bazel's protocol.
//!
//! `job` decides whether an action can run so, and which processes may run it. `pool` holds the idle ones, and `process`
//! talks to one by a `protocol`. Whenever anything is odd, the process is killed, what it wrote is discarded, and the
//! action runs as a plain command.

mod arguments;
mod job;
mod pool;
mod process;
mod protocol;

use std::{
    sync::Arc,
    time::{Instant, SystemTime},
};

use async_trait::async_trait;
use bbb_lifecycle::TaskGroup;
use bbb_sandbox::{Exit, Status};
use tokio::time;

pub use self::protocol::{NoResponse, Protocol, WorkResponse};
use self::{
    job::Job,
    pool::{Idle, Pool},
    process::{Answer, WorkerProcess},
};
use crate::{
    cleanup::Cleaner,
    error::Error,
    run::{Ran, Runner, SandboxRunner, killed},
    settings::Settings,
    stage::Prepared,
};

/// Gives actions with marked tools to persistent workers, and all others to a [`SandboxRunner`].
pub struct PersistentRunner {
    pub(crate) plain: SandboxRunner,
    /// `None` if persistent workers are off.
    pool: Option<Arc<Pool>>,
    cleaner: Arc<Cleaner>,
}

/// Why a persistent worker gave no result.
#[derive(Debug, thiserror::Error)]
enum Declined {
    /// The action can still run as a plain command. The reason is for its user.
    #[error("{0}")]
    Because(String),
    /// It cannot.
    #[error(transparent)]
    Failed(#[from] Error),
}

/// Returns that the action runs as a plain command.
fn decline<T>(reason: impl Into<String>) -> Result<T, Declined> {
    Err(Declined::Because(reason.into()))
}

/// An action that a persistent worker has answered, or has not answered within the action's timeout.
struct Served {
    exit: Exit,
    /// For its user.
    account: String,
}

#[async_trait]
impl Runner for PersistentRunner {
    async fn run(&self, mut prepared: Prepared) -> Result<Ran, Error> {
        let has_tools = prepared.loaded.inputs.totals().has_tools;
        let Some(pool) = &self.pool else {
            prepared.persistent_worker =
                has_tools.then(|| "not used: the worker has no --persistent_workers".to_owned());
            return self.plain.run(prepared).await;
        };
        let memory = pool.reserve(prepared.loaded.task.submission.demand.memory_bytes);
        if !has_tools {
            return self.plain.run(prepared).await;
        }
        let confinement = self.plain.confinement(&prepared)?;
        let mount_point = confinement.mount_point.clone();
        let served = async { self.serve(pool, &Job::of(&prepared, confinement).await?).await };
        match served.await {
            Ok((Served { exit, account }, kept)) => {
                // The process now counts as idle, and no longer as the action's.
                drop(memory);
                if let Some(kept) = kept {
                    pool.put(kept);
                }
                prepared.note_persistent_worker(format!("used: {account}"));
                Ok(Ran { has_live_process: true, ..Ran::new(prepared, mount_point, exit) })
            }
            Err(Declined::Because(reason)) => {
                prepared.note_persistent_worker(format!("not used: {reason}"));
                self.plain.run(prepared).await
            }
            Err(Declined::Failed(error)) => Err(error),
        }
    }
}

impl PersistentRunner {
    /// Creates a runner whose idle processes are ended by a task of `tasks`, at the latest when that group stops.
    pub(crate) fn start(
        plain: SandboxRunner,
        settings: &Settings,
        cleaner: Arc<Cleaner>,
        tasks: &TaskGroup,
    ) -> Self {
        let start = || Pool::start(settings.persistent_workers, settings.memory_bytes, tasks);
        Self { plain, pool: (settings.persistent_workers > 0).then(start), cleaner }
    }

    /// Gives the job to an idle process, or else to a new one. A new one is tried with each protocol that it may speak.
    /// Also returns the process if it can take another job.
    async fn serve(&self, pool: &Pool, job: &Job<'_>) -> Result<(Served, Option<Idle>), Declined> {
        let prepared = job.prepared;
        let protocols = pool.protocols(&job.key, job.named_protocol)?;
        let (seat, idle) = pool.take(&job.key)?;
        // A process may keep the folder open.
        prepared.folder.set_reusable(false);
        let deadline = Instant::now().checked_add(prepared.loaded.task.submission.timeout);
        if let Some(mut process) = idle {
            if process.resume(prepared).await.is_ok() {
                let (served, process) = self.ask(process, job, deadline, false).await?;
                return Ok((served, process.map(|process| Idle::new(seat, &job.key, process))));
            }
            process.abandon(prepared).await?;
        }
        let is_trial = protocols.len() > 1;
        let mut reasons = Vec::new();
        for protocol in protocols {
            let process = WorkerProcess::start(&self.plain, &self.cleaner, job, protocol).await?;
            match self.ask(process, job, deadline, is_trial).await {
                Ok((served, process)) => {
                    if !served.exit.timed_out {
                        pool.note_protocol(&job.key, protocol);
                    }
                    return Ok((served, process.map(|process| Idle::new(seat, &job.key, process))));
                }
                Err(Declined::Because(reason)) if is_trial => {
                    reasons.push(format!("with {protocol}, {reason}"));
                }
                Err(declined) => return Err(declined),
            }
        }
        let reason = reasons.join("; ");
        pool.note_failed_trial(&job.key, &reason);
        decline(reason)
    }

    /// Sends the request to a process that has the job's exec root. Also returns the process if it can take another one.
    async fn ask(
        &self,
        mut process: WorkerProcess,
        job: &Job<'_>,
        deadline: Option<Instant>,
        is_trial: bool,
    ) -> Result<(Served, Option<WorkerProcess>), Declined> {
        let folder = &job.prepared.folder;
        let mut monitored =
            self.plain.disk_monitor.begin(folder.path(), Arc::clone(folder.claim()));
        let started = SystemTime::now();
        let limit =
            deadline.map_or(time::Duration::MAX, |at| at.saturating_duration_since(Instant::now()));
        let answer = tokio::select! {
            biased;
            answer = time::timeout(limit, process.call(&job.request, is_trial)) => answer,
            excess = monitored.exceeded() => Ok(Err(excess.to_string())),
        };
        let answer = match (answer, monitored.found_full().await?) {
            (Ok(Ok(answer)), None) => answer,
            (_, Some(excess)) => return process.give_up(job.prepared, excess.to_string()).await,
            (Ok(Err(reason)), None) => return process.give_up(job.prepared, reason).await,
            (Err(_), None) => {
                process.end().await?;
                let exit = Exit { timed_out: true, ..killed(started) };
                return Ok((
                    Served { exit, account: "it did not answer, and was killed".into() },
                    None,
                ));
            }
        };
        let Answer { response, usage, number } = answer;
        let mut account = format!("request {number} of its process");
        let process = process.suspend().await?;
        if process.is_none() {
            account.push_str(", which then exited or kept a file open for writing, and was ended");
        }
        let written = tokio::fs::write(job.prepared.stderr(), response.output).await;
        written.map_err(|error| Error::fault("store the output of a persistent worker", error))?;
        let status = Status::Exited(response.exit_code);
        let exit = Exit { status, timed_out: false, out_of_memory: false, started, usage };
        Ok((Served { exit, account }, process))
    }
}

impl Prepared {
    fn note_persistent_worker(&mut self, text: String) {
        self.notes.push(format!("persistent worker {text}"));
        self.persistent_worker = Some(text);
    }
}
