//! The properties of a *call*: an action of the subcommand `run`, whose command runs in a *runner*.
//! The calls of one *job* share a runner, which passes little on to the next job.

/// The property that makes an action a call. Its value names the caller's repository.
pub const REPOSITORY: &str = "bbb-run";

/// See [`CallOptions::job`].
pub const JOB: &str = "bbb-run-job";

/// See [`CallOptions::previous_call`].
pub const PREVIOUS_CALL: &str = "bbb-run-previous";

/// See [`CallOptions::is_fresh`].
pub const FRESH: &str = "bbb-run-fresh";

/// See [`CallOptions::is_of_ci`].
pub const KEEPS_EDITS: &str = "bbb-run-keeps-edits";

/// See [`CallOptions::kept_paths`]. Each is on a line.
pub const KEPT_PATHS: &str = "bbb-run-keep";

/// See [`CallOptions::saves`].
pub const SAVE: &str = "bbb-run-save";

/// See [`CallOptions::warm_command`].
pub const WARM: &str = "bbb-run-warm";

/// See [`CallOptions::stdin_log`].
pub const STDIN_LOG: &str = "bbb-run-stdin";

/// The header of `Execute` that names the caller's checkout. Nobody else can guess its value, and
/// the cluster does not store it.
pub const CHECKOUT_HEADER: &str = "x-bbb-checkout";

/// A call requires this pair, which [`RUNNERS`] satisfies.
pub const CALL: (&str, &str) = ("bbb-call", "on");

/// A worker that can keep runners offers this pair.
pub const RUNNERS: (&str, &str) = ("bbb-runners", "on");

/// A worker with [`RUNNERS`] offers this pair too. Only nodes of 0.7.0 require it of a worker.
pub const JOBS: (&str, &str) = ("bbb-jobs", "on");

/// Where a command sees the input root of its call, which is also its home folder.
pub const HOME: &str = "/build";

/// If the input root has this folder, it comes last on the command's `PATH`.
pub const STAND_INS: &str = ".bbb-stand-ins";

/// The port on a runner's loopback interface that leads to the cluster during a call.
pub const CLUSTER_PORT: u16 = 64998;

/// The key of a save, as an entry of `cache save`, begins with this.
pub const SAVE_KEY_PREFIX: &str = "run.";

/// Ends the key of a save that a caller with a scope has made. Under one key, the scope's save
/// would hide a later shared one.
pub const SCOPED_SAVE: &str = ".scoped";

/// A command that reads more of its piped input ends its call.
pub const MAX_STDIN_BYTES: u64 = 64 << 20;

/// What a call asks for.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CallOptions {
    /// Tells the caller's runners apart.
    pub repository: String,
    /// Equal for the calls of one CI job, or outside of CI for those of one checkout.
    pub job: String,
    /// The id of the job's latest call that has started, as far as the client knows.
    pub previous_call: Option<String>,
    /// Whether the call replaces its job's runner with a new one.
    pub is_fresh: bool,
    /// Whether the call is a step of a CI job. It then needs the runner of the job's earlier steps,
    /// and their edits of the sent files stay.
    pub is_of_ci: bool,
    /// The absolute paths that the job takes over from an earlier one, beside what all inherit.
    pub kept_paths: Vec<String>,
    /// Whether what the job passes on is stored for new runners, if the command passes.
    pub saves: bool,
    /// The shell command that warms a spare runner of that save.
    pub warm_command: Option<String>,
    /// The name of the log to which the client writes the command's stdin.
    pub stdin_log: Option<String>,
}

impl CallOptions {
    /// `None` for an ordinary action.
    pub(crate) fn of(properties: &[(String, String)]) -> Option<Self> {
        let find = |wanted| Some(properties.iter().find(|(name, _)| name == wanted)?.1.clone());
        Some(Self {
            repository: find(REPOSITORY)?,
            job: find(JOB).unwrap_or_default(),
            previous_call: find(PREVIOUS_CALL),
            is_fresh: find(FRESH).is_some(),
            is_of_ci: find(KEEPS_EDITS).is_some(),
            kept_paths: find(KEPT_PATHS).unwrap_or_default().lines().map(str::to_owned).collect(),
            saves: find(SAVE).is_some(),
            warm_command: find(WARM),
            stdin_log: find(STDIN_LOG),
        })
    }
}

/// Whether only `run` and the cluster use a property of this name.
pub(crate) fn is_of_calls(name: &str) -> bool {
    [REPOSITORY, JOB, PREVIOUS_CALL, FRESH, KEEPS_EDITS, KEPT_PATHS, STDIN_LOG].contains(&name)
        || [SAVE, WARM, CALL.0, RUNNERS.0, JOBS.0].contains(&name)
}
