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
        let network = self.network_of_call(&loaded, &grant, &runners).await;
        let network_refusal = network.clone().err();
        loaded.options.network = Some(network.is_ok());
        let mut prepared = self.stager.stage(loaded, report).await?;
        prepared.network = network.unwrap_or(Network::Loopback);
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

    /// The network of a call, or why it gets none. It never gets the host's, on which other callers
    /// would reach its daemons and its port to the cluster.
    async fn network_of_call(
        &self,
        loaded: &LoadedAction,
        grant: &CallGrant,
        runners: &Runners,
    ) -> Result<Network, String> {
        let lacks_network = loaded.task.submission.key.restrictions.no_network;
        if lacks_network && !grant.has_internet {
            Err("the call has neither the permission `internet` nor `network`".into())
        } else if loaded.options.network == Some(false) {
            Err("the call has asked for none".into())
        } else if self.sandbox.features().forbids_network {
            Err("the worker forbids it".into())
        } else if let Some(why) = self.sandbox.bridge_refusal().await {
            Err(why)
        } else if lacks_network {
            runners.prepare_internet(&grant.token).await.map(|()| Network::Internet)
        } else {
            Ok(Network::Bridge)
        }
    }
}
