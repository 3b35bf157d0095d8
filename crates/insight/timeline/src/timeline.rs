//! Lays out a build in time: Bazel's phases, the critical path, the workers' slots, Bazel's threads.

mod chart;
mod palette;

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashSet};

use bbb_build_events::{Profile, Span};
use bbb_rows::{BuildStatus, Outcome};
use bytes::Bytes;
use serde::Serialize;

use self::chart::{Bar, Chart};
pub use self::palette::Colour;
use self::palette::{BAZEL, CRITICAL, FAILED, ON_PATH, Palette, QUEUED};
use super::action_set::{Action, ActionSet, Progress};
use super::critical_path;
use super::summary::Summary;
use super::time_spent::{Evidence, TimeSpent};

/// The category of the spans in which Bazel runs an action, or waits for the cluster to run it.
pub(crate) const ACTION_CATEGORY: &str = "action processing";
/// Actions that lie this far outside of their build show that the client's clock differs.
const MAX_UNCORRECTED_SKEW_US: u64 = 250_000;

/// Everything that the timing page shows. Times are microseconds since the start of the build.
#[derive(Default)]
pub struct Timeline {
    /// The chart for `timeline.js`, compressed with gzip.
    pub columns: Bytes,
    /// The number of bars in the chart.
    pub bars: usize,
    /// The colours in use, and their meanings.
    pub legend: Vec<Colour>,
    /// Bazel's phases.
    pub phases: Vec<Step>,
    /// The chain of steps that determined the duration.
    pub critical_path: Vec<Step>,
    /// Whether that chain is inferred, for lack of a profile.
    pub critical_path_estimated: bool,
    /// The work of each worker, by name.
    pub workers: Vec<WorkerUsage>,
    /// The work of each mnemonic, the longest first.
    pub mnemonics: Vec<Usage>,
    /// Where the time went, if the build has ended and that is known.
    pub time_spent: Option<TimeSpent>,
    /// What the chart lacks or has corrected, in sentences.
    pub notes: Vec<String>,
}

/// A phase, or a step of the critical path.
#[derive(Clone, Debug, Serialize)]
pub struct Step {
    /// Its name.
    pub name: String,
    /// When it began.
    pub start_us: i64,
    /// How long it took.
    pub duration_us: u64,
    /// The action that it stands for, if that is known.
    pub action: Option<Action>,
}

/// The work of one worker or mnemonic.
#[derive(Serialize)]
pub struct Usage {
    /// The worker or mnemonic.
    pub name: String,
    /// The number of actions that ran.
    pub actions: u64,
    /// Their total run time.
    pub exec_us: u64,
}

/// The work of one worker.
#[derive(Serialize)]
pub struct WorkerUsage {
    /// Its totals.
    #[serde(flatten)]
    pub usage: Usage,
    /// The most actions of this build that ran at a time.
    pub slots: usize,
}

/// Where the two sources have the start of the build.
#[derive(Clone, Copy)]
pub(crate) struct Origins {
    pub(crate) cluster_us: i64,
    pub(crate) profile_us: i64,
}

impl Timeline {
    /// Lays out a build. `analysis_ms` is from Bazel's metrics, or 0. Fails only if the chart cannot be compressed.
    pub fn new(
        build: &Summary,
        actions: &ActionSet,
        profile: &Profile,
        analysis_ms: u64,
    ) -> std::io::Result<Self> {
        let mut timeline = Self::default();
        let origins = timeline.align(build, actions, profile);
        timeline.phases = profile.phases.iter().map(|span| origins.step(span)).collect();
        timeline.find_critical_path(actions, profile, origins);
        let has_ended = !matches!(build.status, BuildStatus::Running | BuildStatus::Disconnected);
        if has_ended && actions.all.iter().all(|action| action.progress.is_none()) {
            let evidence = Evidence {
                duration_us: build.duration_ms.saturating_mul(1000),
                analysis_us: analysis_ms.saturating_mul(1000),
                actions,
                profile: Some(profile).filter(|it| it.error.is_none() && !it.phases.is_empty()),
                critical_path: &timeline.critical_path[..profile.critical_path.len()],
                origins,
            };
            timeline.time_spent = evidence.time_spent();
        }

        let requests = actions.all.iter().filter(|action| action.outcome.ran());
        let requests = requests.map(|action| (&*action.mnemonic, action.busy_us()));
        let spans = profile.spans.iter().map(|span| (&*span.mnemonic, span.duration_us));
        let palette = Palette::new(requests.chain(spans));
        let mut chart = Chart::default();
        chart.add("Phases", "phases", timeline.phases.iter().map(|step| step.bar(BAZEL)).collect());
        let path = timeline.critical_path.iter().map(|step| step.bar(CRITICAL));
        chart.add("Critical path", "path", path.collect());
        add_unfinished(&mut chart, actions, origins, &palette);
        timeline.add_workers(&mut chart, actions, origins, &palette);
        add_threads(&mut chart, profile, origins, &palette);
        let kinds = chart.kinds();
        timeline.legend = palette.legend().filter(|it| kinds[usize::from(it.kind)]).collect();

        if let Some(error) = &profile.error {
            timeline.notes.push(format!("The profile was read only in part: {error}."));
        }
        let omitted = profile.omitted_spans + chart.omitted_bars;
        if omitted > 0 {
            timeline.notes.push(format!("The chart is too large: {omitted} bars are left out."));
        }
        Ok(Self { bars: chart.len(), columns: chart.encode()?.into(), ..timeline })
    }

    /// About the memory that the timeline takes.
    pub fn memory_bytes(&self) -> usize {
        // Names take about as much as the rows that hold them.
        let rows = size_of_val(&*self.critical_path)
            + size_of_val(&*self.phases)
            + size_of_val(&*self.mnemonics);
        self.columns.len() + 2 * rows
    }

    fn align(&mut self, build: &Summary, actions: &ActionSet, profile: &Profile) -> Origins {
        let start_us = build.start_ms.saturating_mul(1000);
        let end_us = build.end_ms().saturating_mul(1000);
        let first_us = actions.all.iter().map(|action| action.start_us).min().unwrap_or(start_us);
        // The client does not wait for an action that it has cancelled.
        let awaited =
            actions.all.iter().rfind(|action| !action.cancelled() && action.progress.is_none());
        let last_us = awaited.map_or(start_us, Action::end_us);
        // The smallest shift after which all requests lie within the build.
        let mut skew_us =
            last_us.saturating_sub(end_us).max(0).min(first_us.saturating_sub(start_us));
        let end_is_known =
            !matches!(build.status, BuildStatus::Disconnected | BuildStatus::Cancelled);
        if skew_us.unsigned_abs() > MAX_UNCORRECTED_SKEW_US && (end_is_known || skew_us < 0) {
            let shift = bbb_html::format::micros(skew_us.unsigned_abs());
            self.notes.push(format!(
                "The client's clock differs from the cluster's; actions are shifted by {shift}."
            ));
        } else {
            skew_us = 0;
        }
        let profile_us = match profile.start_ms {
            Some(start_ms) => start_us.saturating_sub_unsigned(start_ms.saturating_mul(1000)),
            None => profile.phases.first().map_or(0, |launch| launch.start_us.min(0)),
        };
        Origins { cluster_us: start_us.saturating_add(skew_us), profile_us }
    }

    fn find_critical_path(&mut self, actions: &ActionSet, profile: &Profile, origins: Origins) {
        self.critical_path_estimated = profile.critical_path.is_empty();
        self.critical_path = if self.critical_path_estimated {
            let path = critical_path::estimate(actions);
            path.into_iter().map(|action| origins.request_step(action)).collect()
        } else {
            profile.critical_path.iter().map(|span| origins.linked_step(span, actions)).collect()
        };
    }

    fn add_workers(
        &mut self,
        chart: &mut Chart,
        actions: &ActionSet,
        origins: Origins,
        palette: &Palette,
    ) {
        let ran =
            || actions.all.iter().filter(|action| action.outcome.ran() && action.busy_us() > 0);
        let by_mnemonic = group_by(ran().filter(|action| !action.mnemonic.is_empty()), |action| {
            &*action.mnemonic
        });
        self.mnemonics =
            by_mnemonic.iter().map(|(name, actions)| Usage::of(name, actions)).collect();
        self.mnemonics.sort_by_key(|usage| Reverse(usage.exec_us));
        let on_path = self.critical_path.iter().filter_map(|step| step.action.as_ref());
        let on_path: HashSet<_> = on_path.map(|action| (action.digest, action.start_us)).collect();
        let kind = |action: &Action| {
            let colour = if action.failed { FAILED } else { palette.kind(&action.mnemonic) };
            if on_path.contains(&(action.digest, action.start_us)) {
                colour | ON_PATH
            } else {
                colour
            }
        };
        let by_worker = group_by(ran(), |action| {
            (action.outcome != Outcome::Uploaded).then_some(&*action.worker)
        });
        for (worker, actions) in by_worker {
            let bars = actions.iter().map(|action| Bar {
                start_us: action.exec_start_us.saturating_sub(origins.cluster_us),
                duration_us: action.busy_us(),
                kind: kind(action),
                name: action.title(),
                hash: action.short_hash(),
            });
            let slots = chart.add(worker.unwrap_or("Client"), "worker", bars.collect());
            self.workers
                .extend(worker.map(|name| WorkerUsage { usage: Usage::of(name, &actions), slots }));
        }
    }
}

impl Origins {
    fn step(self, span: &Span) -> Step {
        let start_us = span.start_us.saturating_sub(self.profile_us);
        Step { name: span.name.clone(), start_us, duration_us: span.duration_us, action: None }
    }

    /// The step of a span, with the action that it waited for.
    pub(crate) fn linked_step(self, span: &Span, actions: &ActionSet) -> Step {
        let step = self.step(span);
        let start_us = step.start_us.saturating_add(self.cluster_us);
        Step { action: critical_path::action_of(span, start_us, actions).cloned(), ..step }
    }

    pub(crate) fn request_step(self, action: &Action) -> Step {
        Step {
            name: action.title(),
            start_us: action.start_us.saturating_sub(self.cluster_us),
            duration_us: action.total_us,
            action: Some(action.clone()),
        }
    }
}

impl Step {
    fn bar(&self, kind: u8) -> Bar {
        let hash = self.action.as_ref().map(Action::short_hash).unwrap_or_default();
        Bar {
            start_us: self.start_us,
            duration_us: self.duration_us,
            kind,
            name: self.name.clone(),
            hash,
        }
    }
}

impl Usage {
    fn of(name: &str, actions: &[&Action]) -> Self {
        let exec_us = actions.iter().map(|action| action.busy_us()).fold(0, u64::saturating_add);
        Self { name: name.to_owned(), actions: actions.len() as u64, exec_us }
    }
}

/// The scheduler does not know when a command began, so these bars begin with their requests.
fn add_unfinished(chart: &mut Chart, actions: &ActionSet, origins: Origins, palette: &Palette) {
    let bars = actions.all.iter().filter_map(|action| {
        let is_running = action.progress? == Progress::Running;
        let kind = if is_running { palette.kind(&action.mnemonic) } else { QUEUED };
        Some(origins.request_step(action).bar(kind))
    });
    chart.add("In progress", "worker", bars.collect());
}

fn add_threads(chart: &mut Chart, profile: &Profile, origins: Origins, palette: &Palette) {
    let kind =
        |span: &Span| if span.mnemonic.is_empty() { BAZEL } else { palette.kind(&span.mnemonic) };
    let mut threads = Vec::from_iter(group_by(&profile.spans, |span| span.thread));
    // Bazel starts hundreds of threads, most of them nearly idle.
    threads
        .sort_by_cached_key(|(_, spans)| Reverse(spans.iter().map(|span| span.duration_us).max()));
    for (thread, spans) in threads {
        let name =
            profile.threads.get(&thread).cloned().unwrap_or_else(|| format!("Thread {thread}"));
        chart.add(
            &name,
            "thread",
            spans.iter().map(|span| origins.step(span).bar(kind(span))).collect(),
        );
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
