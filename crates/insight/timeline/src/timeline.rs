//! Computes what the timing page shows about one build: a Gantt chart, and the tables below it.
//!
//! There are two sources, and either may be empty: the actions that the cluster recorded, and
//! Bazel's profile (`--profile`). This file only assembles the result; each part is computed in a
//! module of its own.

mod chart;
mod drawing;
mod palette;

use bbb_build_events::Profile;
use bbb_html::format;
use bytes::Bytes;

use self::drawing::ChartBuilder;
pub use self::palette::LegendEntry;
use crate::action_set::ActionSet;
use crate::clocks::Clocks;
use crate::critical_path::CriticalPath;
use crate::step::TimelineStep;
use crate::summary::BuildSummary;
use crate::time_spent::TimeSpent;
use crate::totals::{ExecutionTotals, WorkerTotals};

/// The content of a build's timing page. Times are microseconds since the start of the build.
pub struct Timeline {
    /// The bars of the chart, encoded for the browser's `timeline.js` and compressed with gzip.
    pub chart_gzip: Bytes,
    /// The number of bars in the chart. With 0, there is no chart to show.
    pub bar_count: usize,
    /// The colours that occur in the chart, and their meanings.
    pub legend: Vec<LegendEntry>,
    /// Bazel's phases, such as loading and analysis. Empty without a profile.
    pub phases: Vec<TimelineStep>,
    /// The chain of steps that determined the build's duration.
    pub critical_path: CriticalPath,
    /// What each worker ran, ordered by the worker's name.
    pub workers: Vec<WorkerTotals>,
    /// What ran of each mnemonic, the longest run time first.
    pub mnemonics: Vec<ExecutionTotals>,
    /// The main cause of the build's duration. `None` while the build runs, or if too little is
    /// known.
    pub time_spent: Option<TimeSpent>,
    /// Sentences that tell the reader what the chart lacks or has corrected.
    pub notes: Vec<String>,
}

impl Timeline {
    /// Computes the timeline of `build`. For a build without a profile, pass `Profile::default()`.
    ///
    /// `analysis_ms` is the length of the analysis phase by Bazel's metrics, or 0 if that is not
    /// known. Fails only if the chart cannot be compressed.
    pub fn new(
        build: &BuildSummary,
        actions: &ActionSet,
        profile: &Profile,
        analysis_ms: u64,
    ) -> std::io::Result<Self> {
        let clocks = Clocks::align(build, actions, profile);
        let phases: Vec<_> =
            profile.phases.iter().map(|span| TimelineStep::of_span(span, clocks)).collect();
        // The cluster keeps an operation for a minute after its client has left. That time is not
        // the build's.
        let end_us = build.end_ms().saturating_mul(1000).saturating_add(clocks.skew_us);
        let cut = build.has_ended_early().then(|| actions.until(end_us)).flatten();
        let awaited = cut.as_ref().unwrap_or(actions);
        let critical_path = CriticalPath::find(awaited, profile, clocks);
        let time_spent =
            TimeSpent::find(build, awaited, profile, analysis_ms, &critical_path, clocks);

        // The sections of the chart, from top to bottom.
        let mut drawing = ChartBuilder::new(actions, profile, clocks);
        drawing.add_phases(&phases);
        drawing.add_critical_path(&critical_path.steps);
        drawing.add_unfinished_actions();
        let workers = drawing.add_workers(&critical_path.steps);
        drawing.add_bazel_threads();
        let (chart, legend) = drawing.finish();

        Ok(Self {
            chart_gzip: chart.encode()?.into(),
            bar_count: chart.bar_count(),
            legend,
            phases,
            critical_path,
            workers,
            mnemonics: ExecutionTotals::by_mnemonic(actions),
            time_spent,
            notes: notes(clocks, profile, chart.omitted_bars),
        })
    }

    /// An estimate of the memory that the timeline takes, for the cache in which the pages hold it.
    pub fn memory_bytes(&self) -> usize {
        let list_bytes = size_of_val(&*self.critical_path.steps)
            + size_of_val(&*self.phases)
            + size_of_val(&*self.mnemonics);
        // The names in these lists take about as much again.
        self.chart_gzip.len() + 2 * list_bytes
    }
}

/// The sentences of [`Timeline::notes`]. `omitted_bars` are the bars that did not fit into the
/// chart.
fn notes(clocks: Clocks, profile: &Profile, omitted_bars: u64) -> Vec<String> {
    let mut notes = Vec::new();
    if clocks.skew_us != 0 {
        let shift = format::micros(clocks.skew_us.unsigned_abs());
        notes.push(format!(
            "The client's clock differs from the cluster's; actions are shifted by {shift}."
        ));
    }
    if let Some(error) = &profile.error {
        notes.push(format!("The profile was read only in part: {error}."));
    }
    let omitted = profile.omitted_spans + omitted_bars;
    if omitted > 0 {
        notes.push(format!("The chart is too large: {omitted} bars are left out."));
    }
    notes
}
