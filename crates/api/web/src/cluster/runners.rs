//! The table of the runners that workers keep for the subcommand `run`.

use bbb_html::{Column, Table, format};
use bbb_scheduler::{RunnerState, Snapshot};
use maud::html;
use serde::Serialize;

use crate::{listings::quiet_link, urls};

/// How many runners are listed.
const MAX_RUNNERS: usize = 200;

/// A runner, for pages and for `/status.json`.
#[derive(Serialize)]
pub struct RunnerSummary {
    /// The worker that keeps it.
    pub worker: String,
    /// The identity of its calls; empty without a policy.
    pub identity: String,
    /// The repository of its calls.
    pub repository: String,
    /// Its image; empty for the worker's own tools.
    pub image: String,
    /// Whether a call runs in it.
    pub busy: bool,
    /// Whether it waits for the next call of its job, and passes to no other.
    pub held: bool,
    /// The memory of its processes.
    pub memory_bytes: u64,
    /// When its latest call began.
    pub called_ms: u64,
    /// The latest build of that call; empty if it has started none.
    pub invocation: String,
}

impl RunnerSummary {
    /// The runners of the cluster: first the busy ones, then those that were used last.
    pub fn all(snapshot: &Snapshot) -> Vec<Self> {
        let mut all = Vec::new();
        for worker in &snapshot.workers {
            let summary = |runner: RunnerState| Self {
                worker: worker.offer.name.clone(),
                identity: runner.identity,
                repository: runner.repository,
                image: runner.image,
                busy: runner.is_busy,
                held: runner.is_held,
                memory_bytes: runner.memory_bytes,
                called_ms: runner.called_ms,
                invocation: runner.invocation,
            };
            all.extend(worker.runners.iter().cloned().map(summary));
        }
        all.sort_by_key(|runner| std::cmp::Reverse((runner.busy, runner.called_ms)));
        all.truncate(MAX_RUNNERS);
        all
    }
}

pub(super) fn table(runners: &[RunnerSummary]) -> Table {
    let columns = [
        Column::main("Repository"),
        Column::text("Worker").wide_only(),
        Column::text("State"),
        Column::text("Latest call").wide_only(),
        Column::text("Build"),
        Column::number("Memory").wide_only(),
    ];
    let mut table = Table::new("Runners", columns);
    for runner in runners {
        let image = runner.image.split('@').next().unwrap_or_default();
        let details = [&*runner.identity, image].into_iter().filter(|it| !it.is_empty());
        let build = html! {
            @if runner.invocation.is_empty() {
                (format::NONE)
            } @else {
                a href=(urls::build(&runner.invocation)) { (format::short(&runner.invocation)) }
            }
        };
        table.row(&[
            &html! { (runner.repository) span.sub { (Vec::from_iter(details).join(", ")) } },
            &quiet_link(&urls::node(&runner.worker), &runner.worker),
            &if runner.busy {
                "Busy"
            } else if runner.held {
                "Held for its job"
            } else {
                "Idle"
            },
            &format::time(runner.called_ms.cast_signed()),
            &build,
            &format::bytes(runner.memory_bytes),
        ]);
    }
    table
}
