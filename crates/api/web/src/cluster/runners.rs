//! The table of the runners that workers keep for the subcommand `run`.

use bbb_html::{Column, Table, format};
use bbb_scheduler::{RunnerState, Snapshot};
use maud::html;
use serde::Serialize;

use crate::{
    listings::{build_link, filter_link, quiet_link},
    urls,
};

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
    /// Whether its worker is stopping, and waits for its call or for its job's next step.
    pub delays_stop: bool,
    /// The memory of its processes.
    pub memory_bytes: u64,
    /// The size of its folder after a call; 0 until that is measured.
    pub disk_bytes: u64,
    /// When its latest call began.
    pub called_ms: u64,
    /// The latest build that this call has started, or else the call itself.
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
                delays_stop: runner.delays_stop,
                memory_bytes: runner.memory_bytes,
                disk_bytes: runner.disk_bytes,
                called_ms: runner.called_ms,
                invocation: runner.invocation,
            };
            all.extend(worker.runners.iter().cloned().map(summary));
        }
        all.sort_by_key(|runner| std::cmp::Reverse((runner.busy, runner.called_ms)));
        all.truncate(MAX_RUNNERS);
        all
    }

    /// Whether it is busy, held or idle, in words.
    pub fn state(&self) -> &'static str {
        match self {
            Self { busy: true, delays_stop: true, .. } => "Busy, delays its worker's stop",
            Self { busy: true, .. } => "Busy",
            Self { delays_stop: true, .. } => "Held, delays its worker's stop",
            Self { held: true, .. } => "Held for its job",
            _ => "Idle",
        }
    }
}

pub(super) fn table(runners: &[RunnerSummary]) -> Table {
    let columns = [
        Column::main("Repository"),
        Column::text("Owner"),
        Column::text("Worker"),
        Column::text("State"),
        Column::text("Latest call"),
        Column::text("Build"),
        Column::number("Memory"),
        Column::number("Disk"),
    ];
    let mut table = Table::new("Runners", columns);
    for runner in runners {
        let image = runner.image.split('@').next().unwrap_or_default();
        let size =
            |bytes, is_known| if is_known { format::bytes(bytes) } else { format::NONE.into() };
        table.row(&[
            &html! { (runner.repository) span.sub { (image) } },
            &filter_link("identity", &runner.identity),
            &quiet_link(&urls::node(&runner.worker), &runner.worker),
            &runner.state(),
            &format::time(runner.called_ms.cast_signed()),
            &build_link(&runner.invocation),
            &size(runner.memory_bytes, runner.memory_bytes > 0 || !runner.busy),
            &size(runner.disk_bytes, runner.disk_bytes > 0),
        ]);
    }
    table
}
