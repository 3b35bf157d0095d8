//! Decides which bars the Gantt chart of a [`Timeline`](super::Timeline) has, and their colours.
//!
//! Each `add_` method appends named groups of bars, such as one for each worker, to the bottom of
//! the chart.

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashSet};

use bbb_build_events::{Profile, Span};
use bbb_rows::Outcome;

use super::chart::{Bar, Chart, GroupRole};
use super::palette::{self, LegendEntry, Palette};
use crate::action_set::{Action, ActionSet, Progress};
use crate::clocks::Clocks;
use crate::step::TimelineStep;
use crate::totals::{ExecutionTotals, WorkerTotals};

/// A chart under construction, and the sources of its bars.
pub(super) struct ChartBuilder<'a> {
    actions: &'a ActionSet,
    profile: &'a Profile,
    clocks: Clocks,
    palette: Palette,
    chart: Chart,
}

impl<'a> ChartBuilder<'a> {
    /// An empty chart, with colours for the main mnemonics of both sources.
    pub(super) fn new(actions: &'a ActionSet, profile: &'a Profile, clocks: Clocks) -> Self {
        let executions = actions.all.iter().filter(|action| action.outcome.ran());
        let executions = executions.map(|action| (&*action.mnemonic, action.busy_us()));
        let spans = profile.spans.iter().map(|span| (&*span.mnemonic, span.duration_us));
        let palette = Palette::new(executions.chain(spans));
        Self { actions, profile, clocks, palette, chart: Chart::default() }
    }

    pub(super) fn add_phases(&mut self, phases: &[TimelineStep]) {
        let bars = phases.iter().map(|phase| step_bar(phase, palette::BAZEL));
        self.chart.add_group("Phases", GroupRole::Phases, bars.collect());
    }

    pub(super) fn add_critical_path(&mut self, steps: &[TimelineStep]) {
        let bars = steps.iter().map(|step| step_bar(step, palette::CRITICAL_PATH));
        self.chart.add_group("Critical path", GroupRole::Path, bars.collect());
    }

    /// The scheduler does not know when a command began, so these bars begin with their requests.
    pub(super) fn add_unfinished_actions(&mut self) {
        let bars = self.actions.all.iter().filter_map(|action| {
            let colour = match action.progress? {
                Progress::Running => self.palette.colour(&action.mnemonic),
                Progress::Queued | Progress::Preparing => palette::NOT_STARTED,
            };
            Some(step_bar(&TimelineStep::of_request(action, self.clocks), colour))
        });
        self.chart.add_group("In progress", GroupRole::Worker, bars.collect());
    }

    /// Adds a group for the actions that the client ran itself, and then one for each worker.
    ///
    /// Returns the totals of the workers, because the lanes that a worker needs are the slots that
    /// it used.
    pub(super) fn add_workers(&mut self, critical_path: &[TimelineStep]) -> Vec<WorkerTotals> {
        let on_path = critical_path.iter().filter_map(|step| step.action.as_ref());
        let on_path: HashSet<_> = on_path.map(|action| (action.digest, action.start_us)).collect();
        // `None` stands for the client.
        let by_worker = group_by(self.actions.timed_executions(), |action| {
            (action.outcome != Outcome::Uploaded).then_some(&*action.worker)
        });
        let mut workers = Vec::new();
        for (worker, executions) in by_worker {
            let bar = |action: &&Action| {
                self.execution_bar(action, on_path.contains(&(action.digest, action.start_us)))
            };
            let bars = executions.iter().map(bar).collect();
            let lanes = self.chart.add_group(worker.unwrap_or("Client"), GroupRole::Worker, bars);
            if let Some(name) = worker {
                workers.push(WorkerTotals {
                    totals: ExecutionTotals::new(name, &executions),
                    slots: lanes,
                });
            }
        }
        workers
    }

    /// Adds a group for each thread in the profile.
    pub(super) fn add_bazel_threads(&mut self) {
        let mut threads = Vec::from_iter(group_by(&self.profile.spans, |span| span.thread));
        // Bazel starts hundreds of threads, most of them nearly idle, so those with the longest
        // span come first.
        threads.sort_by_cached_key(|(_, spans)| {
            Reverse(spans.iter().map(|span| span.duration_us).max())
        });
        for (id, spans) in threads {
            let name =
                self.profile.threads.get(&id).cloned().unwrap_or_else(|| format!("Thread {id}"));
            let bars = spans.iter().map(|span| self.span_bar(span)).collect();
            self.chart.add_group(&name, GroupRole::Thread, bars);
        }
    }

    /// The chart, and the legend for the colours that occur in it.
    pub(super) fn finish(self) -> (Chart, Vec<LegendEntry>) {
        let is_used = self.chart.used_colours();
        let legend = self.palette.legend().filter(|entry| is_used[usize::from(entry.colour)]);
        (self.chart, legend.collect())
    }

    /// The time in which the action's command ran.
    fn execution_bar(&self, action: &Action, is_on_critical_path: bool) -> Bar {
        let colour =
            if action.failed { palette::FAILED } else { self.palette.colour(&action.mnemonic) };
        Bar {
            start_us: self.clocks.cluster_to_build_us(action.exec_start_us),
            duration_us: action.busy_us(),
            colour: if is_on_critical_path { colour | palette::ON_PATH_BIT } else { colour },
            name: action.title(),
            hash: action.short_hash(),
        }
    }

    fn span_bar(&self, span: &Span) -> Bar {
        let colour = if span.mnemonic.is_empty() {
            palette::BAZEL
        } else {
            self.palette.colour(&span.mnemonic)
        };
        step_bar(&TimelineStep::of_span(span, self.clocks), colour)
    }
}

fn step_bar(step: &TimelineStep, colour: u8) -> Bar {
    Bar {
        start_us: step.start_us,
        duration_us: step.duration_us,
        colour,
        name: step.name.clone(),
        hash: step.action.as_ref().map(Action::short_hash).unwrap_or_default(),
    }
}

fn group_by<T: Copy, K: Ord>(
    items: impl IntoIterator<Item = T>,
    key: impl Fn(T) -> K,
) -> BTreeMap<K, Vec<T>> {
    let mut groups = BTreeMap::<K, Vec<T>>::new();
    for item in items {
        groups.entry(key(item)).or_default().push(item);
    }
    groups
}
