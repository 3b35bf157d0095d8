//! The tables `invocations`, `targets` and `tests`, which `bbb-build-events` fills from a client's
//! build events. The doc comments are also the manual's text.

use crate::column::Timestamp;
use crate::declare::{table, text_enum};

table! {
    /// One finished run of a build tool. Join `actions` and `transfers` on `invocation` for its
    /// work in the cluster.
    InvocationRow = "invocations" {
        /// When the invocation ended.
        ts,
        /// The id of the invocation.
        invocation: String,
        /// The id that the client gives to related invocations. For a call of `run` and the builds
        /// of its command, it is the id of the call.
        build_id: String,
        /// The CI job that the invocation belongs to (`BUILD_URL`), or the job of a call.
        build_group: String,
        /// Who ran it.
        user_name: String,
        /// The machine that it ran on.
        host: String,
        /// The repository.
        repo: String,
        /// The branch.
        branch: String,
        /// The commit.
        commit_sha: String,
        /// The role from the build metadata, such as `CI`.
        role: String,
        /// The name of the client; `run` for a call.
        tool: String,
        /// The version of the client.
        tool_version: String,
        /// The command, such as `build` or `test`, or the program of a call.
        command: String,
        /// The target patterns or the arguments of a call, separated by spaces.
        pattern: String,
        /// The options after redaction, one on each line.
        flags: String,
        /// How it ended.
        status: BuildStatus,
        /// The exit code of the client; null if it sent none.
        exit_code: Option<i64>,
        /// When it began.
        started: Timestamp,
        /// Time from start to end.
        wall_us: u64,
        /// CPU time of the client.
        cpu_us: u64,
        /// Time of the loading and analysis phases.
        analysis_us: u64,
        /// Time of the execution phase.
        execution_us: u64,
        /// The length of the critical path.
        critical_path_us: u64,
        /// The number of top-level targets.
        targets: u64,
        /// How many of them failed.
        targets_failed: u64,
        /// The number of test targets.
        tests: u64,
        /// How many of them failed.
        tests_failed: u64,
        /// How many of them passed only when repeated.
        tests_flaky: u64,
        /// The number of actions, as counted by the client.
        actions: u64,
        /// Hits in the remote action cache, as counted by the client.
        remote_hits: u64,
        /// Hits in the client's own caches.
        local_hits: u64,
        /// Actions that ran remotely, as counted by the client.
        remote_runs: u64,
        /// Actions that ran on the client's machine.
        local_runs: u64,
        /// Whether events were left out because of a limit.
        truncated: bool,
        /// How many of `tests_failed` could not be built.
        tests_failed_to_build: u64,
        /// How many of `tests` have no result, because they are incompatible or the build ended
        /// first.
        tests_skipped: u64,
        /// The verified identity of the client; empty without `--policy`. `user_name` is only what
        /// the client claims.
        identity: String,
        /// The scope that the client's credential set; empty for none.
        scope: String,
        /// The name of the client's workspace folder, without its path. It tells projects apart
        /// that name no repository.
        workspace_folder: String,
    }
}

impl InvocationRow {
    /// Whether both this build's workspace folder and `folder` are known, and differ.
    pub fn is_outside_of(&self, folder: &str) -> bool {
        let own = &self.workspace_folder;
        !own.is_empty() && !folder.is_empty() && own != folder
    }

    /// Whether this build names no repository, and has another workspace folder than `folder`.
    /// Nothing then relates it to a build in `folder` that names no repository either.
    pub fn may_be_another_project(&self, folder: &str) -> bool {
        self.repo.is_empty() && self.is_outside_of(folder)
    }
}

text_enum! {
    /// The state of an invocation.
    BuildStatus {
        /// It has not ended.
        Running = "running",
        /// It succeeded.
        Passed = "passed",
        /// The build or a test failed.
        Failed = "failed",
        /// It was interrupted.
        Cancelled = "cancelled",
        /// The client stopped sending events before the end.
        Disconnected = "disconnected",
        /// The cache lost a file, and Bazel repeated the build. Stored rows say `failed`, with the
        /// exit code 39.
        Retried = "retried",
    }
}

table! {
    /// One top-level target of an invocation.
    TargetRow = "targets" {
        /// When the invocation ended.
        ts,
        /// The id of the invocation.
        invocation: String,
        /// The label of the target.
        target: String,
        /// The kind of rule.
        kind: String,
        /// The id of the configuration.
        config: String,
        /// How it ended.
        status: TargetStatus,
        /// Its tags, separated by commas.
        tags: String,
        /// The number of output files.
        output_files: u64,
        /// Their size.
        output_bytes: u64,
    }
}

text_enum! {
    /// How the build of a target ended.
    TargetStatus {
        /// It was built.
        Built = "built",
        /// It failed to build.
        Failed = "failed",
        /// It was skipped, or the build ended first.
        Skipped = "skipped",
    }
}

table! {
    /// One attempt of one shard of one run of a test, or a test that could not be built.
    TestRow = "tests" {
        /// When the result was reported.
        ts,
        /// The id of the invocation.
        invocation: String,
        /// The label of the test.
        target: String,
        /// The id of the configuration.
        config: String,
        /// The number of the run, from 1.
        run: u64,
        /// The number of the shard, from 1.
        shard: u64,
        /// The number of the attempt, from 1.
        attempt: u64,
        /// How it ended.
        status: TestStatus,
        /// When it began.
        started: Timestamp,
        /// How long it ran.
        duration_us: u64,
        /// How long it was allowed to run.
        timeout_us: u64,
        /// Whether the result came from a local or remote cache.
        cached: bool,
        /// How the client ran it, such as `remote`.
        strategy: String,
        /// The repository.
        repo: String,
        /// The branch.
        branch: String,
        /// The commit.
        commit_sha: String,
        /// A fingerprint of the test's inputs; 0 if not known.
        inputs_hash: u64,
        /// The digest function of `log` and `xml`, in lower case.
        digest_function: String,
        /// The digest of `test.log`, as `hash/size`.
        log: String,
        /// The digest of `test.xml`, as `hash/size`.
        xml: String,
        /// When the invocation began. It tells apart runs that were given the same id.
        build_started: Timestamp,
    }
}

text_enum! {
    /// How a test ended.
    TestStatus {
        /// It passed.
        Passed = "passed",
        /// It passed only when repeated.
        Flaky = "flaky",
        /// It ran out of time.
        Timeout = "timeout",
        /// It failed.
        Failed = "failed",
        /// It did not finish.
        Incomplete = "incomplete",
        /// Remote execution failed.
        RemoteFailure = "remote_failure",
        /// It could not be built.
        FailedToBuild = "failed_to_build",
    }
}
