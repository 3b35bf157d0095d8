//! The settings of [`crate::LocalExecutor`] and its stages, with their defaults. The node fills
//! them from its flags.

use std::{path::PathBuf, sync::Arc, time::Duration};

use bbb_inventory::ToolRecorder;
use bbb_sandbox_api::Limits;
use bbb_scheduler::Platform;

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
    /// Whether small outputs share calls to a remote CAS. `upload_concurrency` then limits only the
    /// large ones, as it does with a bucket index.
    pub batches_uploads: bool,
    /// Outputs up to this total size are stored without first asking whether the store has them.
    pub unasked_upload_bytes: u64,
    /// A tree is copied for each action if that takes no longer than for this many small files.
    pub copied_files: u64,
    /// The most inputs that an action other than a test gets in a plain folder. The rest, such as a
    /// toolchain, is shared through an overlay. With 0, all actions are staged like compilers.
    pub plain_bytes: u64,
    /// The memory limit for the metadata of staged trees.
    pub staging_metadata_bytes: u64,
    /// Whether the worker can fetch an evicted blob again.
    pub can_refetch: bool,
    /// Whether inputs may be read-only hard links, instead of copies, where there are neither
    /// overlays nor reflinks.
    pub hard_link_inputs: bool,
    /// How many emptied folders are pooled for reuse. Requires namespaces.
    pub spare_folders: usize,
    /// Resource limits per action. The memory and CPUs that an action requests are limits too,
    /// where cgroups can enforce them.
    pub limits: Limits,
    /// Whether all actions see the host's network; else those with the platform property
    /// `network=on`.
    pub network: bool,
    /// Whether the actions that get the network by that default have ports of their own.
    pub is_bridged: bool,
    /// The mount point of the input root for actions without the platform property
    /// `InputRootAbsolutePath`. Requires namespaces.
    pub input_root: Option<PathBuf>,
    /// Where commands see folders that outlive them. Requires namespaces and
    /// [`LocalExecutor::with_disk_accounting`](crate::LocalExecutor::with_disk_accounting).
    pub cache_points: Vec<PathBuf>,
    /// The platform properties that the worker offers.
    pub offered: Platform,
    /// Records the tools of the actions that name no image.
    pub tools: Option<Arc<ToolRecorder>>,
    /// The image of actions that name none, as the worker offers it.
    pub default_image: Option<String>,
    /// How many persistent workers may run; 0 for none.
    pub persistent_workers: usize,
    /// The memory that the worker offers. Idle persistent workers and runners get what running
    /// actions have not reserved of it.
    pub memory_bytes: u64,
    /// How long after a call its runner passes to no other job.
    pub job_hold: Duration,
    /// How long saves may descend from one cold start. Others than their writer use them for twice
    /// as long.
    pub save_renewal: Duration,
    /// Which exec roots are kept for debugging.
    pub keep: KeepExecRoots,
    /// How long fetching and staging may take.
    pub fetch_deadline: Duration,
    /// How long hashing and storing of outputs may take.
    pub upload_deadline: Duration,
}

/// Which exec roots are kept for debugging.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeepExecRoots {
    /// No exec root is kept.
    None,
    /// Those of commands that failed or timed out.
    Failed,
    /// Every exec root is kept.
    All,
}

/// The default fetch and upload deadline: ten times what the largest actions need on a slow
/// network.
const DEADLINE: Duration = Duration::from_secs(30 * 60);

/// Long enough for the steps that a CI job runs on its own machine between two calls.
const JOB_HOLD: Duration = Duration::from_secs(5 * 60);

const SAVE_RENEWAL: Duration = Duration::from_hours(7 * 24);

/// An overlay costs about as much: the kernel creates ten files to mount it, and its layers more.
const COPIED_FILES: u64 = 32;

/// With 64 slots, the copies take 16 GiB.
const PLAIN_BYTES: u64 = 256 << 20;

/// Enough for 25 trees of 10,000 files.
const STAGING_METADATA_BYTES: u64 = 64 << 20;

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
            batches_uploads: false,
            unasked_upload_bytes: 0,
            copied_files: COPIED_FILES,
            plain_bytes: PLAIN_BYTES,
            staging_metadata_bytes: STAGING_METADATA_BYTES,
            can_refetch: false,
            hard_link_inputs: false,
            spare_folders: SPARE_FOLDERS,
            limits: Limits { processes: Some(PROCESSES), ..Limits::default() },
            network: false,
            is_bridged: false,
            input_root: None,
            cache_points: Vec::new(),
            offered: Platform::default(),
            tools: None,
            default_image: None,
            persistent_workers: 0,
            memory_bytes: u64::MAX,
            job_hold: JOB_HOLD,
            save_renewal: SAVE_RENEWAL,
            keep: KeepExecRoots::None,
            fetch_deadline: DEADLINE,
            upload_deadline: DEADLINE,
        }
    }
}

impl KeepExecRoots {
    /// Whether to keep the exec root of an action with this outcome.
    pub(crate) fn keeps(self, has_succeeded: bool) -> bool {
        match self {
            Self::None => false,
            Self::Failed => !has_succeeded,
            Self::All => true,
        }
    }
}
