//! The executor that runs tasks on this machine. It takes each task through the stages in order,
//! and sets their deadlines; a [`Stager`] builds the exec root and a [`Runner`] runs the command.

use std::{fmt, io, path::Path, sync::Arc};

use async_trait::async_trait;
use bbb_disk::ExternalEntries;
use bbb_lifecycle::TaskGroup;
use bbb_platform::requirement;
use bbb_reapi::proto::reapi;
use bbb_sandbox_api::{Capabilities, Sandbox};
use bbb_scheduler::{Outcome, Progress, Task};
use bbb_staging::{LayerBudget, StagingChoice};
use prost::Message as _;

use crate::{
    block_groups::spread_subdirectories,
    cleanup::{KEPT, TREES},
    coordinator::Coordinator,
    devices::{DeviceGrant, Devices},
    error::{Error, within},
    executor::{Executor, TaskReporter},
    free_space::DiskSample,
    input_layer,
    kept_roots::KeptRoots,
    linked_inputs,
    load::LoadedAction,
    outcome::FinishContext,
    persistent::{PersistentRunner, PersistentWorkers},
    prepared::PreparedAction,
    reclaim::Reclaimer,
    run::{FinishedCommand, Runner, SandboxRunner},
    sandbox_cache::SandboxCaches,
    sandbox_config::{self, check_input_root},
    settings::Settings,
    stage::{InputStager, Stager},
    times::{Clock, Times},
    usage,
};

/// The part of the store that staged trees may take. The rest is for outputs and new inputs.
const STAGED_PERCENT: u64 = 70;

/// The same if evicted blobs cannot be fetched again. Under half, so that staged trees do not evict
/// the blobs that they are being copied from.
const STAGED_PERCENT_OF_ONLY_STORE: u64 = 45;

/// Runs tasks on this machine: loads the action, has `S` stage it and `R` run it, and stores the
/// outputs.
pub struct LocalExecutor<S = InputStager, R = PersistentRunner> {
    settings: Settings,
    coordinator: Arc<dyn Coordinator>,
    /// What the sandbox can do.
    capabilities: Capabilities,
    reclaimer: Arc<Reclaimer>,
    devices: Devices,
    caches: Option<Arc<SandboxCaches>>,
    stager: S,
    runner: R,
    kept_roots: Option<Arc<KeptRoots>>,
}

impl LocalExecutor {
    /// Creates an executor. Cleanup runs in `tasks`, which must outlive the executor's work.
    ///
    /// # Errors
    /// If the folder cannot be created or read, or the sandbox cannot mount the configured input
    /// root.
    pub fn new(
        settings: Settings,
        coordinator: Arc<dyn Coordinator>,
        sandbox: Arc<dyn Sandbox>,
        tasks: &TaskGroup,
    ) -> io::Result<Self> {
        let capabilities = sandbox.features().capabilities;
        if let Some(point) = &settings.input_root {
            check_input_root(point, capabilities)?;
        }
        let reclaimer = Arc::new(Reclaimer::new(settings.folder.clone()));
        let stager =
            InputStager::start(&settings, Arc::clone(&coordinator), sandbox.features(), tasks)?;
        let sandbox_runner =
            SandboxRunner::start(&settings, sandbox, Arc::clone(&reclaimer), tasks);
        let cleaner = Arc::clone(&stager.cleaner);
        let runner = PersistentRunner::start(
            sandbox_runner,
            &settings,
            Arc::clone(&coordinator),
            cleaner,
            tasks,
        );
        Ok(Self {
            devices: Devices::new(&settings.offered),
            settings,
            coordinator,
            capabilities,
            reclaimer,
            stager,
            runner,
            caches: None,
            kept_roots: None,
        })
    }

    /// Counts the writes of running actions and kept exec roots against the store's limit, which
    /// also caps the size of each file. A task in `tasks` registers the roots kept by an earlier
    /// process.
    #[must_use]
    pub fn with_disk_accounting(
        mut self,
        external_entries: Arc<dyn ExternalEntries>,
        tasks: &TaskGroup,
    ) -> Self {
        self.runner.sandbox_runner.limit_file_size(external_entries.limit_bytes());
        self.stager.store = Some(Arc::clone(&external_entries));
        let kept_roots = self.settings.folder.join(KEPT);
        self.kept_roots = Some(KeptRoots::start(kept_roots, Arc::clone(&external_entries), tasks));
        let Settings { cache_points, folder, .. } = &self.settings;
        self.caches = (!cache_points.is_empty()).then(|| {
            SandboxCaches::start(
                cache_points.clone(),
                folder.clone(),
                Arc::clone(&external_entries),
                tasks,
            )
        });
        self.reclaimer.set_store(external_entries);
        self
    }

    /// The available staging methods.
    pub fn staging_choice(&self) -> &StagingChoice {
        self.stager.staging.choice()
    }

    /// A handle for statistics of the persistent workers.
    pub fn persistent_workers(&self) -> PersistentWorkers {
        self.runner.workers()
    }

    /// Lets actions share staged trees through overlays. Removal runs in `tasks`.
    ///
    /// # Errors
    /// If their folder cannot be created or read.
    pub fn with_tree_cache(
        mut self,
        external_entries: Arc<dyn ExternalEntries>,
        tasks: &TaskGroup,
    ) -> io::Result<Self> {
        let folder = self.settings.folder.join(TREES);
        let percent =
            if self.settings.can_refetch { STAGED_PERCENT } else { STAGED_PERCENT_OF_ONLY_STORE };
        let budget = LayerBudget {
            disk_bytes: external_entries.limit_bytes() / 100 * percent,
            memory_bytes: self.settings.staging_metadata_bytes,
        };
        self.stager.staging.share_layers(folder.clone(), external_entries, budget, tasks)?;
        spread_subdirectories(&folder);
        Ok(self)
    }

    /// Lets actions reuse the inodes of the tools among their inputs, because macOS scans each new
    /// executable file before its first start.
    ///
    /// # Errors
    /// If their folder cannot be created.
    pub fn link_tools(&mut self, external_entries: Arc<dyn ExternalEntries>) -> io::Result<()> {
        // The name is random, because the cleaner may still be removing the folder of an earlier
        // process.
        let folder = self.settings.folder.join(format!("tools-{:x}", bbb_sync::random()));
        self.stager.staging.link_tools(folder, external_entries)
    }

    /// Replaces the stager and the runner by wrappers around them.
    pub fn wrap<S: Stager, R: Runner>(
        self,
        stager: impl FnOnce(InputStager) -> S,
        runner: impl FnOnce(PersistentRunner) -> R,
    ) -> LocalExecutor<S, R> {
        LocalExecutor {
            settings: self.settings,
            coordinator: self.coordinator,
            capabilities: self.capabilities,
            reclaimer: self.reclaimer,
            devices: self.devices,
            caches: self.caches,
            stager: stager(self.stager),
            runner: runner(self.runner),
            kept_roots: self.kept_roots,
        }
    }
}

impl<S: Stager, R: Runner> LocalExecutor<S, R> {
    /// Runs a task unless an earlier attempt has cached its result. Ensures free disk space first,
    /// and frees more for the next attempt if that was not enough.
    async fn attempt(&self, task: Task, report: &TaskReporter) -> Result<Outcome, Error> {
        if let Some(outcome) = self.coordinator.earlier_outcome(&task).await {
            return Ok(outcome);
        }
        let attempt = task.attempt;
        let at_start = self.reclaimer.ensure_space().await?;
        let outcome = self.run_stages(task, report).await;
        if outcome.as_ref().is_err_and(Error::is_out_of_space) {
            self.reclaimer.prepare_retry(at_start, attempt).await?;
        }
        outcome
    }

    async fn load(&self, task: Task) -> Result<LoadedAction, Error> {
        let Settings { fetch_deadline, offered, .. } = &self.settings;
        let stores = self.coordinator.stores(&task);
        let reading = LoadedAction::read(task, stores, offered);
        within("reading the action", *fetch_deadline, reading).await
    }

    /// Loads a task and builds its exec root.
    async fn stage(&self, task: Task, report: &TaskReporter) -> Result<PreparedAction, Error> {
        self.stager.stage(self.load(task).await?, report).await
    }

    /// Runs the command of `first` again in the same slot, without an overlay.
    async fn rerun_without_overlay(
        &self,
        first: FinishedCommand,
        report: &TaskReporter,
    ) -> Result<FinishedCommand, Error> {
        let mut loaded = self.load(first.prepared.loaded.task.clone()).await?;
        loaded.options.plain_staging = true;
        let mut prepared = self.stager.stage(loaded, &report.muted()).await?;
        prepared.notes.push(linked_inputs::REPEATED.to_owned());
        self.run_command(prepared).await
    }

    /// Takes a task through all stages.
    async fn run_stages(&self, task: Task, report: &TaskReporter) -> Result<Outcome, Error> {
        let settings = &self.settings;
        let clock = Clock::start();
        report.progress(Progress::Fetching);
        let mut prepared = self.stage(task, report).await?;
        prepared.loaded.check_secrets()?;
        sandbox_config::check_capabilities(
            &prepared,
            settings.input_root.as_deref(),
            self.capabilities,
        )?;
        let fetched = clock.now();
        report.staged(prepared.staged);
        prepared.devices = self.take_devices(&prepared.loaded).await;
        report.wait_for_slot().await;
        self.reclaimer.ensure_space().await?;
        // The logs of a command that is stopped are read when they are dropped, so their files must
        // outlive them.
        let _folder = Arc::clone(&prepared.folder);
        // Register the logs before reporting Running, because clients may read them immediately.
        let mut live_logs = self
            .coordinator
            .begin_logs(&prepared.loaded.task, [prepared.stdout(), prepared.stderr()]);
        report.progress(Progress::Running);
        let mut finished = self.run_command(prepared).await?;
        if finished.needs_rerun_without_overlay(settings).await? {
            // Dropping the logs tells their readers that this execution was discarded.
            live_logs = None;
            finished = Box::pin(self.rerun_without_overlay(finished, report)).await?;
        }
        finished.check_staging_limits(settings).await?;
        // Release the devices now, so that the next task need not wait for the upload.
        finished.prepared.devices = None;
        self.check_space_after_failure(&finished)
            .inspect_err(|_| finished.prepared.folder.report_command_ended())?;
        let times = Times { fetched, ran: clock.now() };
        report.ran(usage::measurement(&finished.exit));
        let worker = FinishContext {
            settings,
            coordinator: &*self.coordinator,
            kept_roots: self.kept_roots.as_ref(),
        };
        let finishing = finished.finish(worker, self.capabilities, clock, times, live_logs);
        within("storing outputs", settings.upload_deadline, finishing).await
    }

    async fn take_devices(&self, loaded: &LoadedAction) -> Option<Arc<DeviceGrant>> {
        // The claim is computed from the action and not from the task, because a scheduler of 0.2.0
        // does not say which devices are exclusive.
        let claim = self.devices.claim(requirement(loaded.properties().iter(), &loaded.options));
        if claim.is_empty() { None } else { Some(Arc::new(self.devices.take(claim).await)) }
    }

    /// Runs the command, with the folders of `--sandbox_cache` unless its inputs are its whole file
    /// system or it uses Docker.
    async fn run_command(&self, mut prepared: PreparedAction) -> Result<FinishedCommand, Error> {
        let mount_point = sandbox_config::mount_point(
            &prepared,
            self.settings.input_root.as_deref(),
            self.capabilities,
        )?;
        // Containers would leave files of user ids that other actions do not have.
        let gets_caches = mount_point != Path::new("/") && !prepared.loaded.options.uses_docker;
        let caches = self.caches.as_ref().filter(|_| gets_caches);
        if let Some(caches) = caches {
            prepared.cache = Some(caches.open(&prepared.loaded.task).await?);
        }
        let cache = prepared.cache.clone();
        let finished = tokio::select! {
            biased;
            finished = input_layer::run(&self.runner, prepared, &self.settings) => finished,
            Some(overflow) = async { Some(cache.as_ref()?.overflow().await) } => Err(overflow),
        };
        let lacked_space = finished
            .as_ref()
            .map_or_else(Error::is_out_of_space, |finished| finished.disk_excess.is_some());
        if let Some((caches, cache)) = caches.zip(cache).filter(|_| lacked_space) {
            caches.discard(&cache);
        }
        finished
    }

    /// Fails if the command failed while the disk was almost full, because a retry may then
    /// succeed.
    fn check_space_after_failure(&self, finished: &FinishedCommand) -> Result<(), Error> {
        if finished.exit.status.code() != 0
            && finished.disk_excess.is_none()
            && !DiskSample::of(&self.settings.folder)?.shortfall(0).is_zero()
        {
            let reason = "the command failed while the worker's disk was almost full";
            return Err(Error::RanOutOfSpace(reason.to_owned()));
        }
        Ok(())
    }
}

#[async_trait]
impl<S: Stager, R: Runner> Executor for LocalExecutor<S, R> {
    async fn execute(&self, task: Task, report: TaskReporter) -> Outcome {
        let operation = task.operation;
        let action = task.submission.key.action;
        let outcome = self.attempt(task, &report).await.unwrap_or_else(|error| {
            error.into_outcome(|status| {
                let response = reapi::ExecuteResponse {
                    status: Some(status),
                    ..reapi::ExecuteResponse::default()
                };
                Outcome::Decided(response.encode_to_vec().into())
            })
        });
        match &outcome {
            Outcome::Decided(_) => tracing::debug!(%operation, %action, "Task finished"),
            Outcome::Failed(reason) => {
                tracing::warn!(%operation, %action, reason, "Task failed because of a fault on this worker; the scheduler may retry it");
            }
        }
        outcome
    }

    async fn warm(&self, task: Task) {
        let action = task.submission.key.action;
        match self.stage(task, &TaskReporter::to(drop)).await {
            Ok(PreparedAction { staged, .. }) => {
                tracing::info!(%action, bytes = staged.fetched_bytes, "Loaded inputs that many actions have");
            }
            Err(error) => {
                tracing::debug!(%action, %error, "Failed to load inputs ahead of their use");
            }
        }
    }
}

impl<S, R> fmt::Display for LocalExecutor<S, R> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "local({})", self.settings.worker)
    }
}

impl<S, R> fmt::Debug for LocalExecutor<S, R> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LocalExecutor").field("settings", &self.settings).finish_non_exhaustive()
    }
}
