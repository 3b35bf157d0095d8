//! The basic facts of a build, which head each of its pages. They come from its stored build
//! events, or else from its row in the row index.

use bbb_build_events::{Build, Origin, Outcome};
use bbb_html::format;
use bbb_row_index::ActionTotals;
use bbb_rows::BuildStatus;
use serde::Serialize;

/// The heading of a build, and the key `build` of its JSON pages. The fields mean what the columns
/// of [`InvocationRow`](bbb_rows::InvocationRow) mean.
#[derive(Clone, Debug, Default, Serialize)]
#[expect(missing_docs, reason = "the columns are documented")]
pub struct BuildSummary {
    pub id: String,
    pub status: BuildStatus,
    pub exit_code: Option<i64>,
    pub tool: String,
    pub tool_version: String,
    pub command: String,
    pub pattern: String,
    pub instance: String,
    pub identity: String,
    pub scope: String,
    #[serde(flatten)]
    pub origin: Origin,
    pub start_ms: i64,
    pub duration_ms: u64,
    pub actions: ActionTotals,
    /// What a queued call waits for. Only the scheduler knows that, so it is set afterwards.
    #[serde(skip)]
    pub wait_reason: Option<String>,
}

impl BuildSummary {
    /// The summary of a build whose events are stored.
    pub fn of_events(events: &Build, actions: ActionTotals) -> Self {
        Self {
            id: events.id.clone(),
            status: match events.outcome {
                Outcome::Running => BuildStatus::Running,
                Outcome::Passed => BuildStatus::Passed,
                Outcome::Failed => BuildStatus::Failed,
                Outcome::Cancelled => BuildStatus::Cancelled,
                Outcome::Abandoned => BuildStatus::Disconnected,
            },
            exit_code: events.exit_code.map(i64::from),
            tool: events.tool().to_owned(),
            tool_version: events.version.clone(),
            command: events.command.clone(),
            pattern: events.patterns.join(" "),
            instance: events.instance.clone(),
            identity: events.identity.clone(),
            scope: events.scope.clone(),
            origin: events.origin.clone(),
            start_ms: events.start_ms.try_into().unwrap_or(0),
            duration_ms: events.duration_ms(),
            actions,
            wait_reason: None,
        }
    }

    /// The summary of a build that is known only from its rows.
    pub fn of_index(build: bbb_row_index::Build) -> Self {
        let row = build.row;
        // The row of a running build is as old as its last event.
        let is_running = row.status == BuildStatus::Running;
        let age_us =
            if is_running { bbb_rows::Timestamp::now().micros_since(row.started) } else { 0 };
        Self {
            id: row.invocation,
            status: row.status,
            exit_code: row.exit_code,
            tool: row.tool,
            tool_version: row.tool_version,
            command: row.command,
            pattern: row.pattern,
            instance: row.instance,
            identity: row.identity,
            scope: row.scope,
            origin: Origin {
                user: row.user_name,
                host: row.host,
                repo: row.repo,
                branch: row.branch,
                commit: row.commit_sha,
                role: row.role,
                // A synthesised row is made from action rows, for a client that sent no build
                // events.
                group: if build.synthesised { row.build_id } else { row.build_group },
            },
            start_ms: row.started.0 / 1000,
            duration_ms: row.wall_us.max(age_us) / 1000,
            actions: build.totals,
            wait_reason: None,
        }
    }

    /// `bazel test //...`, or `buck2 1a2b3c4d` if the command is not known.
    pub fn title(&self) -> String {
        let tool = if self.tool.is_empty() { "Build" } else { &self.tool };
        if self.command.is_empty() {
            return format!("{tool} {}", format::short(&self.id));
        }
        // Without the dashes, a call could be taken for `bazel run`.
        let tool = if tool == bbb_rows::CALL_TOOL { "run --" } else { tool };
        format::clip(format!("{tool} {} {}", self.command, self.pattern).trim_end(), 100)
    }

    /// When the build ended, in Unix milliseconds.
    pub fn end_ms(&self) -> i64 {
        self.start_ms.saturating_add_unsigned(self.duration_ms)
    }

    /// Whether the client may have left without waiting for all its actions.
    pub(crate) fn has_ended_early(&self) -> bool {
        matches!(self.status, BuildStatus::Cancelled | BuildStatus::Failed)
    }

    /// The number of actions that the client asked the cluster for.
    pub fn action_count(&self) -> u64 {
        self.actions.hits + self.actions.misses()
    }

    /// The number of its rows in the table `actions`.
    pub fn action_rows(&self) -> u64 {
        self.actions.rows()
    }

    /// The share of its actions that were cached, as a percentage.
    pub fn hit_rate(&self) -> String {
        format::percent(self.actions.hits, self.action_count())
    }
}
