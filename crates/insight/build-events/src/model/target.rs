//! The targets, tests and failed actions of the `Build` that the web UI shows.

use serde::Serialize;

use super::file::File;

/// A top-level target in one configuration.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Target {
    /// The Bazel label, such as `//lib:cart`.
    pub label: String,
    /// The aspect, if this entry describes one applied to the target.
    pub aspect: String,
    /// A key of [`Build::configurations`](crate::Build::configurations). Empty while pending.
    pub configuration: String,
    /// The rule, such as `cc_test`.
    pub kind: String,
    /// Whether it was built. A test that was built can still fail: see [`Test`].
    pub status: TargetStatus,
    /// Why it failed or was skipped.
    pub failure: String,
    /// The rule's tags.
    pub tags: Vec<String>,
    /// The outputs, for [`Build::files`](crate::Build::files).
    pub outputs: Vec<OutputGroup>,
}

/// Whether a target was built.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum TargetStatus {
    /// Analyzed, without a result so far.
    #[default]
    Pending,
    /// All requested outputs were built.
    Built,
    /// The target or a dependency failed.
    Failed,
    /// Not built: it is incompatible, or the build ended first.
    Skipped,
}

/// A named group of a target's outputs.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct OutputGroup {
    /// The name, such as `default`.
    pub name: String,
    /// Keys of [`Build::file_sets`](crate::Build::file_sets).
    #[serde(skip)]
    pub file_sets: Vec<String>,
}

/// An action that failed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct FailedAction {
    /// The target that owns the action.
    pub label: String,
    /// The id of its configuration.
    pub configuration: String,
    /// The kind, such as `CppCompile`.
    pub mnemonic: String,
    /// The path of the first output.
    pub primary_output: String,
    /// The exit code of the action's command.
    pub exit_code: i32,
    /// Bazel's description of the failure.
    pub failure: String,
    /// The command and its arguments.
    pub command: Vec<String>,
    /// Standard output, unless empty.
    pub stdout: Option<File>,
    /// Standard error, unless empty.
    pub stderr: Option<File>,
}

/// A test target in one configuration.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Test {
    /// The Bazel label, such as `//lib:cart`.
    pub label: String,
    /// The id of its configuration.
    pub configuration: String,
    /// The verdict over all runs, shards and attempts.
    pub status: TestStatus,
    /// The sum over all attempts.
    pub duration_ms: u64,
    /// The time limit of one attempt, or 0 if unknown.
    pub timeout_ms: u64,
    /// The number of runs seen (`--runs_per_test`).
    pub runs: u32,
    /// The number of shards seen.
    pub shards: u32,
    /// The attempts. Once there is a verdict they are sorted by run, shard and attempt.
    pub attempts: Vec<TestAttempt>,
}

/// One execution of one shard of a test.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct TestAttempt {
    /// The run, from 1.
    pub run: u32,
    /// The shard, from 1.
    pub shard: u32,
    /// The attempt, from 1.
    pub attempt: u32,
    /// How this attempt ended.
    pub status: TestStatus,
    /// Bazel's remarks on the result.
    pub details: String,
    /// When it started. For a cached result this can precede the build.
    pub start_ms: u64,
    /// How long it ran.
    pub duration_ms: u64,
    /// Whether the result came from Bazel's local cache.
    pub cached_locally: bool,
    /// Whether the result came from the remote cache.
    pub cached_remotely: bool,
    /// How it ran, such as `remote`.
    pub strategy: String,
    /// The host name of the machine that ran it.
    pub host: String,
    /// `test.log`, `test.xml` and undeclared outputs.
    pub files: Vec<File>,
}

impl TestAttempt {
    /// The test's output.
    pub fn log(&self) -> Option<&File> {
        self.files.iter().find(|file| file.name == "test.log")
    }

    /// The test's report, for [`TestReport::read`](crate::TestReport::read).
    pub fn xml(&self) -> Option<&File> {
        self.files.iter().find(|file| file.name == "test.xml")
    }
}

/// The result of a test or of one attempt.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum TestStatus {
    /// No verdict so far.
    #[default]
    Pending,
    /// Passed at the first attempt.
    Passed,
    /// Failed, then passed.
    Flaky,
    /// Exceeded its time limit.
    Timeout,
    /// Ran and failed.
    Failed,
    /// Skipped, or the build ended first.
    Incomplete,
    /// Remote execution failed.
    RemoteFailure,
    /// Could not be built.
    FailedToBuild,
}

impl TestStatus {
    /// Whether this result fails the build.
    pub fn is_failure(self) -> bool {
        matches!(self, Self::Timeout | Self::Failed | Self::RemoteFailure | Self::FailedToBuild)
    }
}
