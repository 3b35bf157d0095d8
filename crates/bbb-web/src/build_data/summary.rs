//! What every page says about a build, whichever source it comes from.

use bbb_events::{Build, Origin, Outcome};
use bbb_facts::BuildStatus;
use bbb_html::format;
use bbb_index::ActionTotals;
use serde::Serialize;

/// The heading of a build, and the key `build` of its JSON pages.
#[derive(Clone, Debug, Default, Serialize)]
pub(crate) struct Summary {
    pub(crate) id: String,
    pub(crate) status: BuildStatus,
    pub(crate) exit_code: Option<i64>,
    pub(crate) tool: String,
    pub(crate) tool_version: String,
    pub(crate) command: String,
    pub(crate) pattern: String,
    pub(crate) instance: String,
    #[serde(flatten)]
    pub(crate) origin: Origin,
    pub(crate) start_ms: i64,
    pub(crate) duration_ms: u64,
    pub(crate) actions: ActionTotals,
}

impl Summary {
    pub(crate) fn of_events(events: &Build, actions: ActionTotals) -> Self {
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
            tool: "bazel".to_owned(),
            tool_version: events.version.clone(),
            command: events.command.clone(),
            pattern: events.patterns.join(" "),
            instance: events.instance.clone(),
            origin: events.origin.clone(),
            start_ms: events.start_ms.try_into().unwrap_or(0),
            duration_ms: events.duration_ms(),
            actions,
        }
    }

    pub(crate) fn of_index(build: bbb_index::Build) -> Self {
        let row = build.row;
        Self {
            id: row.invocation,
            status: row.status,
            exit_code: row.exit_code,
            tool: row.tool,
            tool_version: row.tool_version,
            command: row.command,
            pattern: row.pattern,
            instance: row.instance,
            origin: Origin {
                user: row.user_name,
                host: row.host,
                repo: row.repo,
                branch: row.branch,
                commit: row.commit_sha,
                role: row.role,
                group: if build.synthesised { row.build_id } else { row.build_group },
            },
            start_ms: row.started.0 / 1000,
            duration_ms: row.wall_us / 1000,
            actions: build.totals,
        }
    }

    /// `bazel test //...`, or `buck2 1a2b3c4d` if the command is not known.
    pub(crate) fn title(&self) -> String {
        let tool = if self.tool.is_empty() { "Build" } else { &self.tool };
        if self.command.is_empty() {
            return format!("{tool} {}", format::short(&self.id));
        }
        format::clip(format!("{tool} {} {}", self.command, self.pattern).trim_end(), 100)
    }

    pub(crate) fn end_ms(&self) -> i64 {
        self.start_ms.saturating_add_unsigned(self.duration_ms)
    }

    /// The number of actions that the client asked the cluster for.
    pub(crate) fn action_count(&self) -> u64 {
        self.actions.hits + self.actions.misses()
    }

    pub(crate) fn action_rows(&self) -> u64 {
        let totals = &self.actions;
        totals.hits + totals.miss_rows + totals.executed + totals.merged + totals.uploaded
    }

    pub(crate) fn hit_rate(&self) -> String {
        format::percent(self.actions.hits, self.action_count())
    }
}
