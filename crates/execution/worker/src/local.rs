//! The executor that runs tasks on this machine. `run_stages` takes each task through the stages,
//! and the value of each stage contains that of the one before:
//!
//! 1. Load the action from the CAS ([`LoadedAction`]).
//! 2. Have a [`Stager`] build the exec root ([`PreparedAction`]).
//! 3. Wait for a slot, and have a [`CommandRunner`] run the command ([`FinishedCommand`]).
//! 4. Store the outputs and the result ([`Outcome`]).

pub(crate) mod calls;

use std::{fmt, io, path::Path, sync::Arc};

use bbb_disk::ExternalEntries;
use bbb_dyn_async::dyn_async;
use bbb_lifecycle::TaskGroup;
use bbb_sandbox_api::{Capabilities, Network, Sandbox};
use bbb_scheduler::{Outcome, Progress, RunnerState, Task};
use bbb_staging::{LayerBudget, StagingChoice};

use crate::{
    coordinator::Coordinator,
    error::{Error, RetryCause, within},
    executor::{Executor, TaskReporter},
    folder::{
        block_groups::spread_over_block_groups,
        cleanup::{KEPT_ROOTS_FOLDER, STAGED_TREES_FOLDER},
        reclaim::Reclaimer,
    },
    load::LoadedAction,
    note::Note,
    outcome::{
        FinishContext,
        kept_roots::KeptRoots,
        times::{Clock, Times},
        usage,
    },
    run::{
        CommandRunner, FinishedCommand, SandboxRunner,
        devices::{DeviceGrant, Devices},
        input_layer,
        persistent::{PersistentRunner, PersistentWorkers},
        sandbox_cache::SandboxCaches,
        sandbox_config::{self, check_input_root},
    },
    settings::Settings,
    stage::{InputStager, Stager, prepared::PreparedAction},
};

/// The part of the disk store that staged input trees may take. The rest is for outputs and new
/// inputs.
const STAGED_PERCENT: u64 = 70;

/// Replaces [`STAGED_PERCENT`] if the disk has the only copy of each blob, as without a bucket.
/// Under half, so that staged trees do not evict the blobs that they are being copied from.
const STAGED_PERCENT_OF_ONLY_STORE: u64 = 45;

/// Runs tasks on this machine: loads the action, has `S` stage it and `R` run it, and stores the
/// outputs.
pub struct LocalExecutor<S = InputStager, R = PersistentRunner> {
    settings: Settings,
    coordinator: Arc<dyn Coordinator>,
    sandbox: Arc<dyn Sandbox>,
    /// What the sandbox can do.
    capabilities: Capabilities,
    /// Evicts from the disk store when the file system runs low on space.
    reclaimer: Arc<Reclaimer>,
    /// The devices, such as GPUs, that tasks take turns to use.
    devices: Devices,
    /// The folders of `--sandbox_cache`, in which tools keep files from one action to the next.
    caches: Option<Arc<SandboxCaches>>,
    stager: S,
    runner: R,
    /// The exec roots of finished actions that are kept for debugging.
    kept_roots: Option<Arc<KeptRoots>>,
    /// The runners of the subcommand `run`.
    runners: Option<Arc<dyn calls::CallRunner>>,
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
            SandboxRunner::start(&settings, Arc::clone(&sandbox), Arc::clone(&reclaimer), tasks);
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
            sandbox,
            settings,
            coordinator,
            capabilities,
            reclaimer,
            stager,
            runner,
            caches: None,
            kept_roots: None,
            runners: None,
        })
    }

    /// Makes the files that actions write count against the disk store's size limit.
    ///
    /// Also enables kept exec roots and `--sandbox_cache`, because both rely on the disk store to
    /// evict their folders. Their background work runs in `tasks`.
    #[must_use]
    pub fn with_disk_accounting(
        mut self,
        disk_store: Arc<dyn ExternalEntries>,
        tasks: &TaskGroup,
    ) -> Self {
        self.runner.sandbox_runner.limit_streams(disk_store.limit_bytes());
        self.stager.store = Some(Arc::clone(&disk_store));
        let kept_roots = self.settings.folder.join(KEPT_ROOTS_FOLDER);
        self.kept_roots = Some(KeptRoots::start(kept_roots, Arc::clone(&disk_store), tasks));
        let Settings { cache_points, folder, .. } = &self.settings;
        self.caches = (!cache_points.is_empty()).then(|| {
            SandboxCaches::start(
                cache_points.clone(),
                folder.clone(),
                Arc::clone(&disk_store),
                tasks,
            )
        });
        self.reclaimer.set_store(disk_store);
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

    /// Keeps staged input trees, so that later actions can have their files. Evicted
    /// trees are removed in `tasks`.
    ///
    /// # Errors
    /// If the folder for the trees cannot be created or read.
    pub fn with_tree_cache(
        mut self,
        disk_store: Arc<dyn ExternalEntries>,
        tasks: &TaskGroup,
    ) -> io::Result<Self> {
        let folder = self.settings.folder.join(STAGED_TREES_FOLDER);
        let percent =
            if self.settings.can_refetch { STAGED_PERCENT } else { STAGED_PERCENT_OF_ONLY_STORE };
        let budget = LayerBudget {
            disk_bytes: disk_store.limit_bytes() / 100 * percent,
            memory_bytes: self.settings.staging_metadata_bytes,
        };
        self.stager.staging.share_layers(folder.clone(), disk_store, budget, tasks)?;
        spread_over_block_groups(&folder);
        Ok(self)
    }

    /// Stages executable inputs as hard links to files that are kept between actions. macOS scans
    /// each new executable file before its first start, so a fresh copy would delay every action.
    ///
    /// # Errors
    /// If the folder for those files cannot be created.
    pub fn link_tools(&mut self, disk_store: Arc<dyn ExternalEntries>) -> io::Result<()> {
        // The name is random, because the cleaner may still be removing the folder of an earlier
        // process.
        let folder = self.settings.folder.join(format!("tools-{:x}", bbb_sync::random()));
        self.stager.staging.link_tools(folder, disk_store)
    }

    /// Replaces the stager and the runner by wrappers around them, which add features such as
    /// container images.
    pub fn wrap<S: Stager, R: CommandRunner>(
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
            sandbox: self.sandbox,
            caches: self.caches,
            stager: stager(self.stager),
            runner: runner(self.runner),
            kept_roots: self.kept_roots,
            runners: self.runners,
        }
    }
}

impl<S: Stager, R: CommandRunner> LocalExecutor<S, R> {
    /// Runs a task unless an earlier attempt has cached its result. Ensures free disk space first,
    /// and frees more for the next attempt if that was not enough.
    async fn attempt(&self, task: Task, report: &TaskReporter) -> Result<Outcome, Error> {
        if let Some(outcome) = self.coordinator.earlier_outcome(&task).await {
            return Ok(outcome);
        }
        let attempt = task.attempt;
        let space_at_start = self.reclaimer.ensure_space().await?;
        let outcome = if let Some(grant) = task.submission.kind.grant().cloned() {
            Box::pin(self.run_call(task, grant, report)).await
        } else {
            self.run_stages(task, report).await
        };
        if outcome.as_ref().is_err_and(Error::is_out_of_space) {
            self.reclaimer.prepare_retry(space_at_start, attempt).await?;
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
        note: String,
        report: &TaskReporter,
    ) -> Result<FinishedCommand, Error> {
        let mut loaded = self.load(first.prepared.task().clone()).await?;
        let (network, devices) = (first.prepared.network, first.prepared.devices.clone());
        drop(first);
        loaded.options.plain_staging = true;
        let mut prepared = self.stager.stage(loaded, &report.muted()).await?;
        (prepared.network, prepared.devices) = (network, devices);
        prepared.notes.push(Note::Circumstance(note));
        self.run_command(prepared).await
    }

    /// Takes a task through all stages.
    async fn run_stages(&self, task: Task, report: &TaskReporter) -> Result<Outcome, Error> {
        let settings = &self.settings;
        let clock = Clock::start();
        report.progress(Progress::Fetching);
        let mut prepared = self.stage(task, report).await?;
        prepared.loaded.check_secrets()?;
        sandbox_config::check_capabilities(&prepared, settings, self.capabilities)?;
        prepared.network = self.network(&prepared.loaded).await?;
        let fetched = clock.now();
        report.staged(prepared.staged);
        prepared.devices = self.take_devices(&prepared.loaded).await;
        report.wait_for_slot().await;
        self.reclaimer.ensure_space().await?;
        // If the task is cancelled, dropping `live_logs` reads the rest of stdout and stderr from
        // the action's folder. This reference keeps the folder until then.
        let _folder = Arc::clone(&prepared.folder);
        // Register the logs before reporting Running, because clients may read them immediately.
        let mut live_logs =
            self.coordinator.begin_logs(prepared.task(), [prepared.stdout(), prepared.stderr()]);
        report.progress(Progress::Running);
        let mut finished = self.run_command(prepared).await?;
        if let Some(note) = finished.reason_to_rerun()? {
            // Dropping the logs tells their readers that this execution was discarded.
            live_logs = None;
            finished = Box::pin(self.rerun_without_overlay(finished, note, report)).await?;
        }
        finished.note_staging_of_failure();
        // The next task need not wait for the upload to get the devices.
        finished.prepared.devices = None;
        let times = Times { fetched, ran: clock.now() };
        report.ran(usage::measurement(&finished.exit));
        let context = FinishContext {
            settings,
            coordinator: &*self.coordinator,
            kept_roots: self.kept_roots.as_ref(),
            store_bytes: self.reclaimer.store().map(|store| store.limit_bytes()),
        };
        let finishing = finished.finish(context, self.capabilities, clock, times, live_logs);
        within("storing outputs", settings.upload_deadline, finishing).await
    }

    /// Waits for the devices that the action needs for itself. `None` if it needs none.
    async fn take_devices(&self, loaded: &LoadedAction) -> Option<Arc<DeviceGrant>> {
        let claim = self.devices.claim(loaded.task.submission.requirement.iter());
        if claim.is_empty() { None } else { Some(Arc::new(self.devices.take(claim).await)) }
    }

    /// Chooses the command's network. The host's never stands in for a bridge: a test whose own
    /// server is broken could pass against another one there.
    async fn network(&self, loaded: &LoadedAction) -> Result<Network, Error> {
        let network = sandbox_config::network(loaded, &self.settings, self.sandbox.features())?;
        // Docker has a sandbox of its own, whose bridge its stager has checked.
        if network == Network::Bridge
            && !loaded.options.uses_docker
            && let Some(why) = self.sandbox.bridge_refusal().await
        {
            let why = format!("worker cannot give the action a bridge network: {why}");
            return Err(Error::Retry(RetryCause::WorkerSettings, why));
        }
        Ok(network)
    }

    /// Runs the command with the folders of `--sandbox_cache` mounted, and stops it if they outgrow
    /// the disk store.
    async fn run_command(&self, mut prepared: PreparedAction) -> Result<FinishedCommand, Error> {
        let mount_point =
            sandbox_config::mount_point(&prepared, &self.settings, self.capabilities)?;
        // An action whose input root is mounted at `/` brings its own file system, and gets no
        // caches. Nor does one that uses Docker: containers write as other users, so later actions
        // could not change their files.
        let gets_caches = mount_point != Path::new("/") && !prepared.loaded.options.uses_docker;
        let caches = self.caches.as_ref().filter(|_| gets_caches);
        if let Some(caches) = caches {
            prepared.cache = Some(
                caches
                    .open(&prepared.loaded, prepared.image.as_ref().map(|it| it.manifest))
                    .await?,
            );
        }
        prepared.inputs.set_in_use(true);
        prepared.begin_tool_use(&self.settings).await?;
        let cache = prepared.cache.clone();
        let finished = tokio::select! {
            biased;
            finished = input_layer::run(&self.runner, prepared, &self.settings) => finished,
            Some(overflow) = async { Some(cache.as_ref()?.overflow().await) } => Err(overflow),
        };
        // A write that failed for lack of space may have left a truncated file in the cache folder,
        // so no later action may get that folder.
        let lacked_space = finished
            .as_ref()
            .map_or_else(Error::is_out_of_space, |it| it.wrote_too_much || it.met_full_disk);
        if let Some((caches, cache)) = caches.zip(cache).filter(|_| lacked_space) {
            caches.discard(&cache);
        }
        let mut finished = finished?;
        finished.made_with = Some(finished.prepared.made_with().await);
        Ok(finished)
    }
}

#[dyn_async]
impl<S: Stager, R: CommandRunner> Executor for LocalExecutor<S, R> {
    async fn execute(&self, task: Task, report: TaskReporter) -> Outcome {
        let operation = task.operation;
        let action = task.submission.key.action;
        // An error of the action becomes the client's response (`Decided`). A fault of this worker
        // becomes `Failed`.
        let outcome = self.attempt(task, &report).await.unwrap_or_else(Error::into_outcome);
        match &outcome {
            Outcome::Decided(_) => tracing::debug!(%operation, %action, "Task finished"),
            Outcome::Failed(reason) if outcome.fault().is_none() => {
                tracing::info!(%operation, %action, reason, "Task failed because of what its action needs; the scheduler may retry it");
            }
            Outcome::Failed(reason) => {
                tracing::warn!(
                    id = "worker_fault", %operation, %action, reason,
                    "Task failed because of a fault on this worker; the scheduler may retry it. If this repeats, fix or stop this worker"
                );
            }
        }
        outcome
    }

    fn runners(&self) -> Vec<RunnerState> {
        self.runners.as_ref().map(|runners| runners.states()).unwrap_or_default()
    }

    fn unfinished_saves(&self) -> usize {
        self.runners.as_ref().map_or(0, |runners| runners.unfinished_saves())
    }

    /// Stages the task and drops the exec root, which leaves its inputs in the local caches.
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
