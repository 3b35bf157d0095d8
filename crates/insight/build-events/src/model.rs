//! [`Build`]: everything that the build events say about one invocation, as the web UI shows it.
//!
//! The JSON form of these types is public: keys are only ever added. Points in time are
//! milliseconds since the Unix epoch, on the client's clock. All text comes from the client and is
//! already redacted. Text that the client did not send is empty.

mod counts;
mod file;
mod log;
mod metrics;
mod target;

use std::collections::{BTreeMap, HashMap, HashSet};

use serde::Serialize;

pub use self::{
    counts::{Counts, Totals},
    file::{File, FileSet},
    log::Log,
    metrics::{Metrics, MnemonicCount, RunnerCount},
    target::{FailedAction, OutputGroup, Target, TargetStatus, Test, TestAttempt, TestStatus},
};

/// How the replacement of a secret starts. It is `<redacted>`, or `<redacted:9f3c1a2b>` with a
/// fingerprint that shows whether an environment variable differs between builds.
pub const REDACTED: &str = "<redacted";

/// The limit of common file systems.
const MAX_FILE_NAME_BYTES: usize = 255;

/// Whether the words after the options of a Bazel command are stored. Those of other commands are
/// target patterns, which an event of their own has, or the arguments of a program, which may be
/// secret.
pub fn takes_arguments(command: &str) -> bool {
    ["query", "cquery", "aquery", "mod", "info"].contains(&command)
}

/// One invocation of a build tool, running or ended.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub struct Build {
    /// The invocation id.
    pub id: String,
    /// Whether it is a call of the subcommand `run`. Its `command` and `patterns` are then a
    /// program and its arguments.
    pub is_call: bool,
    /// Bazel's `--build_request_id`, or the id of the call that has started the build.
    pub build_id: String,
    /// `--remote_instance_name`, or else `--bes_instance_name`.
    pub instance: String,
    /// The verified identity that sent the events; empty without a policy.
    pub identity: String,
    /// The scope of its credential; empty for none.
    pub scope: String,
    /// Whether the build runs, or how it ended.
    pub outcome: Outcome,
    /// Whether the last event has arrived, or the stream fell silent after the result. Metrics and
    /// the profile arrive after the result.
    pub complete: bool,
    /// The sequence number of the latest event.
    pub last_event: u64,
    /// The tool's exit code.
    pub exit_code: Option<i32>,
    /// The name of the exit code, such as `BUILD_FAILURE`.
    pub exit_name: String,
    /// The tool's summary of the failure. Bazel 4 sends none.
    pub failure: String,
    /// When the build started.
    pub start_ms: u64,
    /// When the build finished.
    pub finish_ms: Option<u64>,
    /// The time of the latest event.
    pub updated_ms: u64,
    /// The version of the build tool.
    pub version: String,
    /// The command, such as `test`.
    pub command: String,
    /// The target patterns of the command, such as `//...`.
    pub patterns: Vec<String>,
    /// The words after the options of a command that [takes arguments](takes_arguments), such as a
    /// query's expression.
    pub arguments: Vec<String>,
    /// The workspace directory on the client.
    pub workspace: String,
    /// Who built which sources.
    pub origin: Origin,
    /// `--build_metadata`.
    pub metadata: BTreeMap<String, String>,
    /// The output of `--workspace_status_command`.
    pub workspace_status: BTreeMap<String, String>,
    /// The options typed on the command line, each as one argument.
    pub explicit_options: Vec<String>,
    /// The options in effect, with rc files and `--config` expanded, without `--client_env`.
    pub options: Vec<BuildOption>,
    /// The client's environment. Most values are [redacted](crate::REDACTED).
    pub environment: BTreeMap<String, String>,
    /// The configurations, by id.
    pub configurations: BTreeMap<String, Configuration>,
    /// Failures outside of actions, such as loading and analysis errors.
    pub problems: Vec<Problem>,
    /// The failed actions, in order of arrival.
    pub failed_actions: Vec<FailedAction>,
    /// The top-level targets, in order of arrival.
    pub targets: Vec<Target>,
    /// The tests that the command is to run, also those that it did not build.
    pub tests: Vec<Test>,
    /// The tool's own figures.
    pub metrics: Option<Metrics>,
    /// The tool's logs, among them the [profile](Self::profile).
    pub tool_logs: Vec<File>,
    /// What this model lacks.
    pub omitted: Omitted,
    /// For [`Self::target_counts`] and [`Self::test_counts`].
    #[serde(skip)]
    pub totals: Totals,
    /// The stdout and stderr of a call. Only its caller and administrators may see them, so they
    /// are not among [`Self::all_files`].
    #[serde(skip)]
    pub call_output: Vec<File>,
    /// The console output.
    #[serde(skip)]
    pub log: Log,
    /// The sets that [`OutputGroup`]s refer to, by id. Read them through [`Self::files`].
    #[serde(skip)]
    pub file_sets: HashMap<String, FileSet>,
}

impl Build {
    /// The name of the client.
    pub fn tool(&self) -> &'static str {
        if self.is_call { bbb_rows::CALL_TOOL } else { "bazel" }
    }

    /// The time from the start to the finish, or else to the latest event.
    pub fn duration_ms(&self) -> u64 {
        self.finish_ms.unwrap_or(self.updated_ms).saturating_sub(self.start_ms)
    }

    /// The last part of [`Self::workspace`], which checkouts of one project usually share.
    pub fn workspace_folder(&self) -> &str {
        let name = self.workspace.rsplit(['/', '\\']).find(|name| !name.is_empty()).unwrap_or("");
        &name[..name.floor_char_boundary(MAX_FILE_NAME_BYTES)]
    }

    /// The last value of the option `name`, given without dashes.
    pub fn option(&self, name: &str) -> Option<&str> {
        self.options.iter().rfind(|option| option.name == name).map(|option| option.value.as_str())
    }

    /// Bazel's trace profile, for [`Profile::read`](crate::Profile::read).
    pub fn profile(&self) -> Option<&File> {
        // `--profile` chooses any name. The other logs are inline or have other endings.
        const ENDINGS: [&str; 4] = [".profile.gz", ".profile", ".json.gz", ".json"];
        let chosen = self.option("profile").and_then(|path| path.rsplit('/').next());
        self.tool_logs.iter().filter(|file| !file.uri.is_empty()).find(|file| {
            chosen == Some(&file.name) || ENDINGS.iter().any(|end| file.name.ends_with(end))
        })
    }

    /// The files of `groups`, lazily. A set that several groups share is visited once.
    pub fn files<'a>(
        &'a self,
        groups: impl IntoIterator<Item = &'a OutputGroup>,
    ) -> impl Iterator<Item = &'a File> {
        let mut roots = groups.into_iter().flat_map(|group| &group.file_sets);
        let mut pending = Vec::new();
        let mut seen = HashSet::new();
        let sets = std::iter::from_fn(move || {
            loop {
                let id: &String = pending.pop().or_else(|| roots.next())?;
                if let Some(set) = self.file_sets.get(id).filter(|_| seen.insert(id)) {
                    pending.extend(set.file_sets.iter().rev());
                    return Some(set);
                }
            }
        });
        sets.flat_map(|set| &set.files)
    }

    /// The files that explain the build: failed actions' output, tool logs and test outputs.
    pub fn diagnostic_files(&self) -> impl Iterator<Item = &File> {
        let actions = self.failed_actions.iter();
        let attempts = self.tests.iter().flat_map(|test| &test.attempts);
        actions
            .flat_map(|action| action.stdout.iter().chain(&action.stderr))
            .chain(&self.tool_logs)
            .chain(attempts.flat_map(|attempt| &attempt.files))
    }

    /// Every file that the build names, in no particular order.
    pub fn all_files(&self) -> impl Iterator<Item = &File> {
        self.diagnostic_files().chain(self.file_sets.values().flat_map(|set| &set.files))
    }
}

/// Whether a build runs, or how it ended.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Outcome {
    /// Events are still arriving.
    #[default]
    Running,
    /// The exit code is 0.
    Passed,
    /// The build or a test failed.
    Failed,
    /// The user interrupted the build.
    Cancelled,
    /// The events stopped before the result: the client was killed or lost its connection.
    Abandoned,
}

/// Who built which sources, from build metadata, workspace status and CI variables, in that order.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Origin {
    /// The user's name.
    pub user: String,
    /// The client's host name.
    pub host: String,
    /// The repository, usually as `https://HOST/PATH`.
    pub repo: String,
    /// The branch, without a prefix such as `refs/heads/`.
    pub branch: String,
    /// The commit hash, as the client gave it.
    pub commit: String,
    /// `CI` for continuous integration.
    pub role: String,
    /// What the invocations of one CI job have in common, usually its URL.
    pub group: String,
}

/// One option in effect.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct BuildOption {
    /// The name, without dashes.
    pub name: String,
    /// The value after redaction; empty for an option without one.
    pub value: String,
    /// Where the option was set, such as an rc file. Bazel 4 does not say.
    pub source: String,
    /// Whether this is a startup option.
    pub startup: bool,
}

/// A build configuration.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Configuration {
    /// The name of its output directory, such as `k8-fastbuild`.
    pub mnemonic: String,
    /// The target CPU, such as `k8`.
    pub cpu: String,
    /// Whether it builds tools.
    pub is_tool: bool,
}

/// A failure outside of actions.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Problem {
    /// The label or pattern concerned, if any.
    pub label: String,
    /// Bazel's abort reason in lower case, such as `analysis_failure`.
    pub reason: String,
    /// Bazel's description. Often only the log has one.
    pub message: String,
}

/// What a [`Build`] lacks. All counts are zero for most builds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Omitted {
    /// Events that are not in the store, because they still wait on some node's disk.
    pub missing_events: u64,
    /// Events that could not be parsed.
    pub malformed_events: u64,
    /// Events that were shortened or left out for a size limit. Failures are left out last.
    pub oversize_events: u64,
}

impl Omitted {
    /// Whether anything is lacking.
    pub fn any(&self) -> bool {
        *self != Self::default()
    }
}
