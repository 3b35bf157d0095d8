//! Takes a call of the subcommand `run` through the stages. Its inputs go to its runner and are not
//! staged, so a call costs no copy of the files that the runner has.

use std::sync::Arc;

use bbb_dyn_async::dyn_async;
use bbb_reapi::status::Code;
use bbb_sandbox_api::{Network, Sandbox};
use bbb_scheduler::{CallGrant, Outcome, Progress, RunnerState, Task};
use bbb_store::Subtree;

use super::LocalExecutor;
use crate::{
    Coordinator, KeepExecRoots, LiveLogs, Settings,
    error::{Error, RetryCause, within},
    executor::TaskReporter,
    folder::{cleanup::Cleaner, scratch::DiskMonitor},
    load::LoadedAction,
    outcome::{
        FinishContext,
        times::{Clock, Times},
    },
    run::{CommandRunner, FinishedCommand, idle_memory::IdleMemory},
    stage::{Stager, prepared::PreparedAction},
};

/// Runs the commands of calls in runners.
#[dyn_async]
pub trait CallRunner: Send + Sync + 'static {
    /// The network of a call, or why it gets none.
    async fn network(&self, loaded: &LoadedAction, grant: &CallGrant) -> Result<Network, String>;

    /// Runs the command, and copies its outputs to the exec root of the call. Dropping the future
    /// interrupts the command.
    async fn run(self: Arc<Self>, call: StagedCall) -> Result<EndedCall, Error>;

    /// See [`Executor::runners`](crate::Executor::runners).
    fn states(&self) -> Vec<RunnerState>;

    /// See [`Executor::unfinished_saves`](crate::Executor::unfinished_saves).
    fn unfinished_saves(&self) -> usize;
}

/// What runners share with the actions of their worker.
pub struct WorkerParts {
    /// Those of the worker.
    pub settings: Settings,
    /// Starts sandboxes.
    pub sandbox: Arc<dyn Sandbox>,
    /// Has the stores and the logs.
    pub coordinator: Arc<dyn Coordinator>,
    /// Makes and removes folders.
    pub cleaner: Arc<Cleaner>,
    /// Bounds what a command writes.
    pub disk_monitor: DiskMonitor,
    /// Bounds the memory of idle processes.
    pub idle_memory: Arc<IdleMemory>,
}

/// A call that is ready for its runner.
pub struct StagedCall {
    /// Has the image, the logs and an exec root for the outputs, but no inputs.
    pub prepared: PreparedAction,
    /// The files that the caller has sent.
    pub tree: Arc<Subtree>,
    /// The caller's permission.
    pub grant: Arc<CallGrant>,
    /// Why the command has no network, if it has none.
    pub network_refusal: Option<String>,
    /// Takes the call's progress.
    pub report: TaskReporter,
}

/// A call whose command has ended.
pub struct EndedCall {
    /// How it has ended.
    pub finished: FinishedCommand,
    /// Its stdout and stderr, which the last stage ends.
    pub live_logs: Option<Box<dyn LiveLogs>>,
}

impl LocalExecutor {
    /// Serves the subcommand `run` with the runners that `start` returns.
    #[must_use]
    pub fn with_runners(mut self, start: impl FnOnce(WorkerParts) -> Arc<dyn CallRunner>) -> Self {
        let sandbox_runner = &self.runner.sandbox_runner;
        self.runners = Some(start(WorkerParts {
            settings: sandbox_runner.settings.clone(),
            sandbox: Arc::clone(&self.sandbox),
            coordinator: Arc::clone(&self.coordinator),
            cleaner: Arc::clone(&self.stager.cleaner),
            disk_monitor: sandbox_runner.disk_monitor.clone(),
            idle_memory: Arc::clone(&self.runner.idle_memory),
        }));
        self
    }
}

impl<S: Stager, R: CommandRunner> LocalExecutor<S, R> {
    pub(super) async fn run_call(
        &self,
        task: Task,
        grant: Arc<CallGrant>,
        report: &TaskReporter,
    ) -> Result<Outcome, Error> {
        if task.submission.is_retry {
            let why = "a worker was lost or has failed with this call, which is not repeated";
            return Err(Error::Refused(Code::FailedPrecondition, why.into()));
        }
        let runners = self.runners.clone();
        let runners = runners.ok_or_else(|| {
            Error::Retry(RetryCause::WorkerSettings, "worker has no runners".into())
        })?;
        let clock = Clock::start();
        report.progress(Progress::Fetching);
        let mut loaded = self.load(task).await?;
        let tree = loaded.take_inputs()?;
        let network = runners.network(&loaded, &grant).await;
        let network_refusal = network.clone().err();
        loaded.options.network = Some(network.is_ok());
        let mut prepared = self.stager.stage(loaded, report).await?;
        prepared.network = network.unwrap_or(Network::Loopback);
        prepared.begin_tool_use(&self.settings).await?;
        let fetched = clock.now();
        let call = StagedCall { prepared, tree, grant, network_refusal, report: report.clone() };
        let EndedCall { finished, live_logs } = runners.run(call).await?;
        let times = Times { fetched, ran: clock.now() };
        // No measurement, because one call says nothing about the next, or about the worker.
        report.progress(Progress::Uploading);
        // The call's own folder holds only its output streams, which are not worth keeping.
        let settings = Settings { keep: KeepExecRoots::None, ..Settings::clone(&self.settings) };
        let context = FinishContext {
            settings: &settings,
            coordinator: &*self.coordinator,
            kept_roots: None,
            store_bytes: self.reclaimer.store().map(|store| store.limit_bytes()),
        };
        let finishing = finished.finish(context, self.capabilities, clock, times, live_logs);
        within("storing outputs", self.settings.upload_deadline, finishing).await
    }
}
