use std::{
    fmt, io,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use async_trait::async_trait;
use bbb_digest::InstanceName;
use bbb_disk::ExternalEntries;
use bbb_lifecycle::TaskGroup;
use bbb_logs::{ActionLogs, LocalLogs};
use bbb_reapi::proto::reapi;
use bbb_sandbox::{Limits, Mode, Sandbox};
use bbb_scheduler::{Outcome, Progress, Task, steering::INPUT_ROOT};
use bbb_store::{Instances, LocalFiles};
use prost::Message as _;

use crate::{
    Executor, Report,
    bases::Bases,
    cleanup::{Cleaner, KEPT, TREES},
    earlier_result,
    error::Error,
    fetch::LoadedAction,
    free_space::DiskSample,
    kept::KeptRoots,
    reclaim::Reclaimer,
    renewal::Part,
    replicas::Replicas,
    run::SandboxPolicy,
    scratch::Watch,
    stage::{Prepared, Staging},
    staging_method::StagingChoice,
    times::{Clock, Times},
};

/// How a worker runs actions.
#[derive(Clone, Debug)]
pub struct Settings {
    /// The worker's name, as results show it.
    pub worker: String,
    /// The absolute path of a folder for this worker alone. Everything in it except `kept` is
    /// removed at startup. It must be one of the sandbox's folders and should be on the store's
    /// file system.
    pub folder: PathBuf,
    /// Concurrent downloads per action.
    pub download_concurrency: usize,
    /// Concurrent writes of outputs per action.
    pub upload_concurrency: usize,
    /// Small trees with up to this many files are copied instead of mounted as an overlay.
    pub copied_files: usize,
    /// The minimum node count for a staged tree to be shared with other actions.
    pub shared_nodes: u64,
    /// The memory limit for the metadata of staged trees.
    pub staged_bytes: u64,
    /// Whether inputs may be read-only hard links, instead of copies, where there are neither overlays nor reflinks.
    pub hard_link_inputs: bool,
    /// How many emptied folders are pooled for reuse. Requires namespaces.
    pub spare_folders: usize,
    /// Resource limits per action. The memory and CPUs that an action requests are limits too,
    /// where cgroups can enforce them.
    pub limits: Limits,
    /// Whether all actions see the host's network; else those with the platform property `network=on`.
    pub network: bool,
    /// The mount point of the input root for actions without the platform property
    /// `InputRootAbsolutePath`. Requires namespaces.
    pub input_root: Option<PathBuf>,
    /// Which exec roots are kept for debugging.
    pub keep: Keep,
    /// How long fetching and staging may take.
    pub fetch_deadline: Duration,
    /// How long hashing and storing of outputs may take.
    pub upload_deadline: Duration,
}

/// Which exec roots are kept for debugging.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Keep {
    /// None.
    None,
    /// Those of commands that failed or timed out.
    Failed,
    /// All.
    All,
}

/// The default fetch and upload deadline: ten times what the largest actions need on a slow
/// network.
const DEADLINE: Duration = Duration::from_secs(30 * 60);

/// The kernel usually creates more files than this to mount an overlay.
const COPIED_FILES: usize = 8;

/// Staging a smaller tree costs about as much as looking for a base.
const SHARED_NODES: u64 = 64;

/// Enough for 50 trees of 10,000 files.
const STAGED_BYTES: u64 = 64 << 20;

/// Roughly the number of concurrent actions on most machines.
const SPARE_FOLDERS: usize = 64;

/// The limit on processes and threads per action: several times what the largest tests start, but
/// safe for the machine.
const PROCESSES: u32 = 4096;

impl Settings {
    /// The default settings.
    pub fn new(worker: impl Into<String>, folder: impl Into<PathBuf>) -> Self {
        Self {
            worker: worker.into(),
            folder: folder.into(),
            download_concurrency: 10,
            upload_concurrency: 10,
            copied_files: COPIED_FILES,
            shared_nodes: SHARED_NODES,
            staged_bytes: STAGED_BYTES,
            hard_link_inputs: false,
            spare_folders: SPARE_FOLDERS,
            limits: Limits { processes: Some(PROCESSES), ..Limits::default() },
            network: false,
            input_root: None,
            keep: Keep::None,
            fetch_deadline: DEADLINE,
            upload_deadline: DEADLINE,
        }
    }
}

/// Runs tasks on this machine, in a sandbox.
pub struct Local {
    settings: Settings,
    instances: Arc<Instances>,
    sandbox: Arc<dyn Sandbox>,
    staging_choice: StagingChoice,
    cleaner: Cleaner,
    reclaimer: Arc<Reclaimer>,
    watch: Watch,
    kept: Option<Arc<KeptRoots>>,
    links: Option<LinksOf>,
    bases: Option<Arc<Bases>>,
    replicas: Option<Arc<Replicas>>,
    /// Serves the stdout and stderr of running commands.
    logs: Option<Arc<LocalLogs>>,
}

/// Returns the local blob files of an instance.
type LinksOf = Box<dyn Fn(&InstanceName) -> Arc<dyn LocalFiles> + Send + Sync>;

impl Local {
    /// Creates an executor. Cleanup runs in `tasks`, which must outlive the executor's work.
    ///
    /// # Errors
    /// If the folder cannot be created or read, or the sandbox cannot mount the configured input
    /// root.
    pub fn new(
        settings: Settings,
        instances: Arc<Instances>,
        sandbox: Arc<dyn Sandbox>,
        tasks: &TaskGroup,
    ) -> io::Result<Self> {
        if let Some(point) = &settings.input_root {
            check_input_root(point, sandbox.probe().mode)?;
        }
        let spare = match sandbox.probe().mode {
            // Reuse is safe because an action can only reach the parts mounted for it.
            Mode::Namespaces => settings.spare_folders,
            Mode::None | Mode::Auto => 0,
        };
        let cleaner = Cleaner::start(settings.folder.clone(), spare, tasks)?;
        let reclaimer = Arc::new(Reclaimer::new(settings.folder.clone()));
        let watch = Watch::start(settings.folder.clone(), Arc::clone(&reclaimer), tasks);
        let staging_choice =
            StagingChoice::find(&settings.folder, sandbox.probe(), settings.hard_link_inputs);
        Ok(Self {
            settings,
            instances,
            sandbox,
            staging_choice,
            cleaner,
            reclaimer,
            watch,
            kept: None,
            links: None,
            bases: None,
            replicas: None,
            logs: None,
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
        let file_bytes = external_entries.limit_bytes();
        let limit = &mut self.settings.limits.file_bytes;
        *limit = Some(limit.map_or(file_bytes, |bytes| bytes.min(file_bytes)));
        let kept = self.settings.folder.join(KEPT);
        self.kept = Some(KeptRoots::start(kept, Arc::clone(&external_entries), tasks));
        self.reclaimer.set_store(external_entries);
        self
    }

    /// The available staging methods.
    pub fn staging_choice(&self) -> &StagingChoice {
        &self.staging_choice
    }

    /// Stages inputs as links to files of a store where no action can change these. The worker's folder has to be on the store's file system.
    #[must_use]
    pub fn with_linked_inputs(
        mut self,
        links: impl Fn(&InstanceName) -> Arc<dyn LocalFiles> + Send + Sync + 'static,
    ) -> Self {
        self.links = Some(Box::new(links));
        self
    }

    /// Caches staged trees in the store's folder as shared overlay bases. Requires
    /// [`Self::with_linked_inputs`]. Removal runs in `tasks`.
    ///
    /// # Errors
    /// If their folder cannot be created or read.
    pub fn with_tree_cache(
        mut self,
        external_entries: Arc<dyn ExternalEntries>,
        tasks: &TaskGroup,
    ) -> io::Result<Self> {
        let folder = self.settings.folder.join(TREES);
        let min_nodes = self.settings.shared_nodes;
        let memory_bytes = self.settings.staged_bytes;
        self.replicas = Some(Replicas::new(&self.settings.folder, Arc::clone(&external_entries)));
        self.bases = Some(Bases::start(folder, external_entries, min_nodes, memory_bytes, tasks)?);
        Ok(self)
    }

    /// Enables live streaming of stdout and stderr.
    #[must_use]
    pub fn with_live_logs(mut self, logs: Arc<LocalLogs>) -> Self {
        self.logs = Some(logs);
        self
    }

    /// Registers a command's stdout and stderr as live logs.
    fn show(&self, prepared: &Prepared) -> Option<ActionLogs> {
        let task = &prepared.loaded.task;
        let folder = &prepared.folder;
        let stdout = folder.part(Part::Stdout);
        let stderr = folder.part(Part::Stderr);
        let instance = &task.submission.key.instance;
        Some(self.logs.as_ref()?.begin(instance, task.attempt_id.0, stdout, stderr))
    }

    /// Runs a task unless an earlier run has cached its result. Needs disk space, and frees more for the next attempt if it
    /// was not enough.
    async fn attempt(&self, task: Task, report: &Report) -> Result<Outcome, Error> {
        if let Some(outcome) = earlier_result::look_up(&self.instances, &task).await {
            return Ok(outcome);
        }
        let attempt = task.attempt;
        let at_start = self.reclaimer.ensure_space().await?;
        let outcome = self.stages(task, report).await;
        if outcome.as_ref().is_err_and(Error::is_out_of_space) {
            self.reclaimer.prepare_retry(at_start, attempt).await?;
        }
        outcome
    }

    /// Takes a task through all stages.
    async fn stages(&self, task: Task, report: &Report) -> Result<Outcome, Error> {
        let settings = &self.settings;
        let clock = Clock::start();
        let mode = self.sandbox.probe().mode;
        report.progress(Progress::Fetching);
        let prepared = within("fetching inputs", settings.fetch_deadline, async {
            let stores = self.instances.get(&task.submission.key.instance);
            let links = self.links.as_ref().map(|links| links(&task.submission.key.instance));
            let folder_name = format!("{}-{}", task.operation, task.attempt);
            let loaded = LoadedAction::read(task, stores).await?;
            let folder = Arc::new(self.cleaner.folder(&folder_name, report).await?);
            let staging = Staging {
                staging_choice: &self.staging_choice,
                copied_files: settings.copied_files,
                concurrency: settings.download_concurrency,
                links: links.as_deref(),
                bases: self.bases.as_ref(),
                replicas: self.replicas.as_ref(),
                store: self.reclaimer.store(),
            };
            Prepared::stage(loaded, folder, staging).await
        })
        .await?;
        let fetched = clock.now();
        report.staged(prepared.staged);
        report.wait_for_slot().await;
        self.reclaimer.ensure_space().await?;
        // Register the logs before reporting Running, because clients may read them immediately.
        let shown = self.show(&prepared);
        report.progress(Progress::Running);
        let policy = SandboxPolicy {
            limits: settings.limits,
            network: settings.network,
            input_root: settings.input_root.as_deref(),
        };
        let ran = prepared.run(&*self.sandbox, policy, &self.watch).await?;
        if ran.exit.status.code() != 0
            && ran.excess.is_none()
            && !DiskSample::of(&settings.folder)?.shortfall(0).is_zero()
        {
            let reason = "the command failed while the worker's disk was almost full";
            return Err(Error::RanOutOfSpace(reason.to_owned()));
        }
        let times = Times { fetched, ran: clock.now() };
        report.progress(Progress::Uploading);
        let settled = ran.settle(settings, mode, clock, times, shown, self.kept.as_ref());
        within("storing outputs", settings.upload_deadline, settled).await
    }
}

/// Rejects a default input root that would fail every action using it.
fn check_input_root(point: &Path, mode: Mode) -> io::Result<()> {
    let refused = |reason: &str| {
        let message = format!("{INPUT_ROOT}={}: {reason}", point.display());
        Err(io::Error::new(io::ErrorKind::InvalidInput, message))
    };
    match mode {
        Mode::None => refused("needs namespaces, which this sandbox does not use"),
        _ if !bbb_sandbox::is_mount_point(point) => {
            refused("an input root cannot be mounted there")
        }
        _ => Ok(()),
    }
}

async fn within<T>(
    phase: &'static str,
    limit: Duration,
    work: impl Future<Output = Result<T, Error>>,
) -> Result<T, Error> {
    match tokio::time::timeout(limit, work).await {
        Ok(done) => done,
        Err(_) => Err(Error::Late { phase, limit }),
    }
}

#[async_trait]
impl Executor for Local {
    async fn execute(&self, task: Task, report: Report) -> Outcome {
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
}

impl fmt::Display for Local {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "local({})", self.settings.worker)
    }
}

impl fmt::Debug for Local {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Local").field("settings", &self.settings).finish_non_exhaustive()
    }
}
