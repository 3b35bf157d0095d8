//! The figures that Bazel reports at the end of a build, for its page and its row in `invocations`.

use serde::Serialize;

/// Bazel's own figures. Those that a version of Bazel does not report are zero or empty.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Metrics {
    /// Actions that analysis created.
    pub actions_created: u64,
    /// Actions executed, including remote cache hits and excluding local ones.
    pub actions_executed: u64,
    /// Hits in Bazel's local action cache.
    pub local_cache_hits: u64,
    /// Misses in Bazel's local action cache.
    pub local_cache_misses: u64,
    /// Processes by where they ran.
    pub runners: Vec<RunnerCount>,
    /// The most frequent kinds of action.
    pub mnemonics: Vec<MnemonicCount>,
    /// Targets analyzed.
    pub targets_configured: u64,
    /// Packages loaded.
    pub packages_loaded: u64,
    /// CPU time of Bazel itself.
    pub cpu_ms: u64,
    /// Elapsed time of the command.
    pub wall_ms: u64,
    /// Length of the analysis phase, which can overlap execution.
    pub analysis_ms: u64,
    /// Length of the execution phase.
    pub execution_ms: u64,
    /// Length of the critical path.
    pub critical_path_ms: u64,
    /// The largest heap after a full garbage collection.
    pub peak_heap_bytes: u64,
}

/// How many processes one runner handled.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct RunnerCount {
    /// The runner, such as `remote cache hit` or `linux-sandbox`.
    pub name: String,
    /// The number of processes.
    pub count: u64,
}

/// How many actions of one kind were executed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct MnemonicCount {
    /// The kind, such as `CppCompile`.
    pub mnemonic: String,
    /// The number of actions.
    pub count: u64,
}
