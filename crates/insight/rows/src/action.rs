//! The schema of the tables `actions` (one row for each request) and `conflicts` (nondeterministic
//! outputs). `bbb-tracker` fills both, and `bbb-rechecks` adds conflicts. The doc comments are also
//! the manual's text.
//!
//! A fingerprint is a hash of 53 bits, so that JSON readers keep it exact; 0 means not known.

use crate::column::Timestamp;
use crate::declare::{table, text_enum};

/// The `status` of a cancelled execution.
pub const CANCELLED: u64 = 1;

table! {
    /// One cache lookup, uploaded result or execution. An action that is looked up in vain and then
    /// runs has two rows: `miss`, and `executed`, `merged` or `uploaded`. A cache hit for a
    /// command of a Bazel repository rule has no row. A call has the tool `run`, and a second row
    /// without an outcome if `run` has failed after its command.
    ActionRow = "actions" {
        /// When the request ended. It began `total_us` earlier.
        ts,
        /// The id of the invocation; empty if the client sent none.
        invocation: String,
        /// The id that the client gives to related invocations.
        build_id: String,
        /// The name of the client.
        tool: String,
        /// The version of the client.
        tool_version: String,
        /// The label of the target, if the client sent it.
        target: String,
        /// The kind of action, such as `CppCompile`, if the client sent it.
        mnemonic: String,
        /// The id of the target's configuration.
        config: String,
        /// The first output path. It names the action when there is no target.
        output: String,
        /// A fingerprint of instance, target, mnemonic and output paths without their
        /// configuration. 0 for `miss`.
        shape: u64,
        /// The digest function in lower case, such as `sha256`.
        digest_function: String,
        /// The digest of the action, as `hash/size`. For a private action, only the first 16 digits
        /// are real, and the size is 1.
        action: String,
        /// How the request was answered.
        outcome: Outcome,
        /// Why an action that ran was not cached, judged by what the recording node had seen.
        /// `misses` has the final reason.
        miss_reason: MissReason,
        /// The digest of the earlier action that `miss_reason` refers to, if that is another one.
        previous: String,
        /// A fingerprint of the paths and digests of the outputs.
        outputs_hash: u64,
        /// The exit code; null without a result.
        exit_code: Option<i64>,
        /// The gRPC status code of the execution: 0 is OK, 1 cancelled, 4 timed out.
        status: u64,
        /// The digest of the standard output.
        stdout: String,
        /// The digest of the standard error.
        stderr: String,
        /// The worker that ran the action.
        worker: String,
        /// The pool that the action asked for; empty for the default pool.
        pool: String,
        /// How often a worker started the action, without runs that a drain stopped.
        attempts: u64,
        /// What the action waited for.
        queue_cause: QueueCause,
        /// Time spent waiting for a worker and a slot.
        queue_us: u64,
        /// Time spent fetching and staging inputs.
        fetch_us: u64,
        /// Time that the command ran. For `executed`, this is the slot time.
        exec_us: u64,
        /// Time spent storing outputs.
        upload_us: u64,
        /// Time from the request to the answer.
        total_us: u64,
        /// For `hit` and `merged`, how long the command ran for the result that was reused.
        saved_us: u64,
        /// The timeout that the action asked for.
        timeout_us: u64,
        /// User and system CPU time of the command.
        cpu_us: u64,
        /// Peak memory of the command's largest process.
        max_rss_bytes: u64,
        /// The number of input files.
        input_files: u64,
        /// The size of all input files.
        input_bytes: u64,
        /// The number of output files and directories.
        output_files: u64,
        /// The size of the output files, without those inside output directories.
        output_bytes: u64,
        /// The size of the standard output.
        stdout_bytes: u64,
        /// The size of the standard error.
        stderr_bytes: u64,
        /// For `executed`, when the command started, by the worker's clock.
        exec_started: Timestamp,
        /// The one source file that the command compiles, if the action ran on this cluster and its
        /// arguments name the file.
        source: String,
        /// For a failed execution, the cause that the cluster told the client, such as that no
        /// worker matches; secrets are removed.
        message: String,
        /// The verified identity of the client; empty without `--policy`.
        identity: String,
        /// The scope that the client's credential set; empty for none.
        scope: String,
        /// For `hit`, the verified identity that uploaded the result or had it executed.
        writer: String,
        /// For `hit`, the scope of that identity.
        writer_scope: String,
        /// For `hit`, the node that ran the action or accepted the upload.
        writer_node: String,
        /// For `hit`, the invocation that made the result.
        writer_invocation: String,
        /// For an execution, the runs from which the scheduler estimated it: `action`, `target` or
        /// `mnemonic`; empty for none.
        estimate_basis: String,
        /// The run time that the scheduler expected.
        estimated_us: u64,
        /// The run time of the longest known chain of actions that begins with this one. A longer
        /// one starts sooner.
        estimated_path_us: u64,
        /// The peak of memory that the scheduler expected.
        estimated_memory_bytes: u64,
        /// With `--reuse`, set if an earlier run of the command had read nothing that differs in
        /// this action.
        reuse: Reuse,
        /// The digest of that run's action, as `hash/size`.
        reused_from: String,
        /// The first 20 inputs that differ from those of that run, one on each line.
        unread_changes: String,
        /// For each line of `unread_changes`, a short hash of what the input has become.
        unread_versions: String,
        /// With `--reuse`, why no earlier run suited the action.
        not_reused: NotReused,
        /// For a failed execution, how its command ran, such as in which image; one fact on each
        /// line.
        circumstances: String,
        /// For the `miss_reason` `tools`, one of the files, settings or image tags that changed.
        changed_tool: String,
    }
}

impl ActionRow {
    /// When the request began.
    pub fn started(&self) -> Timestamp {
        Timestamp(self.ts.0.saturating_sub_unsigned(self.total_us))
    }

    /// With `--reuse`: sentences that name the earlier action whose result could be reused and the
    /// inputs that changed since, or say why there is none. `None` if the row says nothing about
    /// reuse.
    pub fn reuse_sentence(&self) -> Option<String> {
        let original = &self.reused_from;
        let start = match self.reuse {
            Reuse::Unknown if self.not_reused == NotReused::Unknown => return None,
            Reuse::Unknown => {
                return Some(format!("No result could be reused. {}", self.not_reused.doc()));
            }
            Reuse::Served => format!("The result of the action {original} was reused."),
            Reuse::Same => {
                format!("Reuse would have given the same result, from the action {original}.")
            }
            Reuse::Differed => {
                format!("Reuse would have given another result, from the action {original}.")
            }
        };
        let changes: Vec<_> = self.unread_changes.lines().collect();
        Some(match changes[..] {
            [] => format!("{start} That run read nothing that has changed."),
            _ => {
                format!("{start} That run read none of the changed inputs: {}.", changes.join(", "))
            }
        })
    }

    /// Whether the execution was cancelled, in the queue or later. It does not count as a run.
    pub fn cancelled(&self) -> bool {
        self.status == CANCELLED
    }

    /// Whether the execution or the command failed.
    pub fn failed(&self) -> bool {
        self.status != 0 || self.exit_code.is_some_and(|code| code != 0)
    }
}

/// The number of cache misses among some rows, from the count of `miss` rows and the count of rows
/// that [ran](Outcome::ran).
///
/// Most clients cause both rows for one miss. Some execute without a lookup, and some never upload.
/// Subtract the [reuses](Reuse::Served) from `miss_rows`, because each follows a lookup in vain.
pub fn misses(miss_rows: u64, ran_rows: u64) -> u64 {
    miss_rows.max(ran_rows)
}

text_enum! {
    /// How a request for an action was answered.
    Outcome {
        /// The action cache had the result.
        Hit = "hit",
        /// A lookup found no result.
        Miss = "miss",
        /// The action was queued for a worker of this cluster. `status` says if it was cancelled.
        Executed = "executed",
        /// The request joined an equal action that was already queued or running.
        Merged = "merged",
        /// The client ran the action and uploaded its result.
        Uploaded = "uploaded",
    }
}

impl Outcome {
    /// Whether the client waited for the action to run, here or on its own machine. These rows have
    /// a miss reason.
    pub fn ran(self) -> bool {
        matches!(self, Self::Executed | Self::Merged | Self::Uploaded)
    }
}

text_enum! {
    /// Why no earlier run of its command suited an action.
    NotReused {
        /// The action has `reuse=off`, `do_not_cache`, Docker or secrets, or its client skipped the
        /// cache.
        NotWanted = "not_wanted",
        /// No run with the same command, environment and platform properties is recorded.
        NoRecord = "no_record",
        /// The latest recorded run had the network, a device, a counted resource, an image that is
        /// named by a tag, or an output behind a symlink.
        NotHermetic = "not_hermetic",
        /// Each recorded run of the command has looked at an input that differs.
        ReadsChanged = "reads_changed",
        /// The command looks at all its sources, so most of its runs are not recorded.
        ReadsAll = "reads_all",
        /// An earlier run suits the action, but its result is missing from the client's cache.
        ResultGone = "result_gone",
        /// An earlier run suits the action, but no attached worker has the programs that it ran
        /// with. Only 0.7.0 and earlier record this.
        OtherTools = "other_tools",
        /// Reuse has given a wrong result for this command, or the list of such commands cannot be
        /// read.
        Stopped = "stopped",
        /// The recorded reads have expired, or could not be fetched in time.
        Unavailable = "unavailable",
    }
}

text_enum! {
    /// What became of an earlier result that suits an action.
    Reuse {
        /// The client got it, as a `hit`.
        Served = "served",
        /// The action ran, and gave the same outputs. For a test, only passing or failing is
        /// compared.
        Same = "same",
        /// The action ran, and gave other outputs. The table `rechecks` says why.
        Differed = "differed",
    }
}

text_enum! {
    /// Why an action was not served from the cache.
    MissReason {
        /// No earlier action with this target and these outputs was found.
        New = "new",
        /// An input file changed.
        Input = "input",
        /// The arguments, working directory, timeout or salt changed.
        Command = "command",
        /// An environment variable changed.
        Env = "env",
        /// A platform property changed.
        Platform = "platform",
        /// The target was built in another configuration.
        Config = "config",
        /// The result was cached before, and was evicted, expired or distrusted.
        Evicted = "evicted",
        /// The result is cached, but one of its outputs is gone.
        Incomplete = "incomplete",
        /// The action is marked `do_not_cache`.
        NotCacheable = "not_cacheable",
        /// The client asked to skip the cache.
        Skipped = "skipped",
        /// The same action failed before, and failures are not cached.
        FailedBefore = "failed_before",
        /// The same action was still running for another request.
        Concurrent = "concurrent",
        /// The cached result was made with tools or an image that the workers no longer have.
        Tools = "tools",
    }
}

text_enum! {
    /// What an action waited for in the queue. `Unknown` if it did not wait noticeably.
    QueueCause {
        /// No worker matched its pool and properties.
        NoWorker = "no_worker",
        /// The slots were busy, mostly with actions of the same invocation.
        OwnActions = "own_actions",
        /// The slots were busy, mostly with actions of other invocations.
        OtherActions = "other_actions",
        /// An earlier attempt was lost.
        Retry = "retry",
        /// A draining worker stopped the command, and it ran again.
        Drain = "drain",
        /// The cluster had no scheduler for a while.
        SchedulerMoved = "scheduler_moved",
    }
}

table! {
    /// Two successful runs of one action that gave different outputs.
    ConflictRow = "conflicts" {
        /// When the second result arrived.
        ts,
        /// The invocation of the second run.
        invocation: String,
        /// The label of the target.
        target: String,
        /// The kind of action.
        mnemonic: String,
        /// The digest function in lower case.
        digest_function: String,
        /// The digest of the action, as `hash/size`.
        action: String,
        /// The worker of the first run.
        first_worker: String,
        /// The worker of the second run.
        second_worker: String,
        /// The number of outputs that differ.
        differing: u64,
        /// The paths of the first 20 of them, one on each line. The path of a `Tree` ends in `/`.
        paths: String,
        /// Their digests in the first result, line by line; an empty line for an absent output or a
        /// symlink.
        first_digests: String,
        /// Their digests in the second result, likewise.
        second_digests: String,
    }
}
