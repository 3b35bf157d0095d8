//! Takes a call of the subcommand `run` through the stages. Its inputs go to its runner and are not
//! staged, so a call costs no copy of the files that the runner has.

use std::sync::Arc;

use bbb_disk::ExternalEntries;
use bbb_lifecycle::TaskGroup;
use bbb_reapi::{Invalid, status::Code};
use bbb_sandbox_api::Network;
use bbb_scheduler::{CallGrant, Outcome, Progress, Task};

use super::LocalExecutor;
use crate::{
    KeepExecRoots, Settings,
    error::{Error, RetryCause, within},
    executor::TaskReporter,
    load::LoadedAction,
    outcome::{
        FinishContext,
        times::{Clock, Times},
    },
    run::{
        CommandRunner,
        runners::{Call, ClusterProxy, EndedCall, Pool, ReadyCopies, Runners},
    },
    stage::Stager,
};

impl LocalExecutor {
    /// Serves the subcommand `run`. Runners count against `disk_store`, reach the cluster through
    /// `proxy`, and end when `tasks` stops. Needs a sandbox with namespaces.
    #[must_use]
    pub fn with_runners(
        mut self,
        disk_store: Arc<dyn ExternalEntries>,
        proxy: Arc<dyn ClusterProxy>,
        tasks: &TaskGroup,
    ) -> Self {
        let sandbox_runner = &self.runner.sandbox_runner;
        let runners = Runners {
            settings: sandbox_runner.settings.clone(),
            sandbox: Arc::clone(&self.sandbox),
            coordinator: Arc::clone(&self.coordinator),
            cleaner: Arc::clone(&self.stager.cleaner),
            disk_monitor: sandbox_runner.disk_monitor.clone(),
            store: disk_store,
            proxy,
            tasks: tasks.clone(),
            idle_memory: Arc::clone(&self.runner.idle_memory),
            pool: Arc::new(Pool::new(self.settings.job_hold)),
            ready: ReadyCopies::default(),
            uploads: Arc::default(),
        };
        self.runners = Some(runners.start());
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
        let options = loaded.options.call.clone();
        let options =
            options.ok_or_else(|| Invalid::new("platform", "does not describe a call"))?;
        let tree = loaded.take_inputs()?;
        let network_refusal = self.network_refusal(&loaded).await;
        loaded.options.network = Some(network_refusal.is_none());
        let mut prepared = self.stager.stage(loaded, report).await?;
        prepared.network =
            if network_refusal.is_none() { Network::Bridge } else { Network::Loopback };
        let fetched = clock.now();
        let call = Call {
            runners,
            prepared,
            tree,
            grant,
            options,
            network_refusal,
            report: report.clone(),
        };
        let EndedCall { finished, live_logs } = call.run().await?;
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

    /// Why a call gets no bridge network. It never gets the host's, on which other callers would
    /// reach its daemons and its port to the cluster.
    async fn network_refusal(&self, loaded: &LoadedAction) -> Option<String> {
        if loaded.task.submission.key.restrictions.no_network {
            Some("you lack the permission `network`".into())
        } else if loaded.options.network == Some(false) {
            Some("the call has asked for none".into())
        } else if self.sandbox.features().forbids_network {
            Some("the worker forbids it".into())
        } else {
            self.sandbox.bridge_refusal().await
        }
    }
}
