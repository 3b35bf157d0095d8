//! Finds the main cause of a finished build's duration. The web UI puts it into a sentence.
//!
//! A cause is named only if it accounts for more than half of the elapsed time. Sums over parallel
//! actions prove nothing about elapsed time, so they only choose or rule out a candidate; the time
//! of a cause is the length of a set of intervals.

mod intervals;
#[cfg(test)]
mod simulation;
#[cfg(test)]
mod tests;

use std::collections::HashMap;
use std::ops::Range;

use bbb_build_events::{Profile, Span};
use bbb_rows::{BuildStatus, Outcome, QueueCause};

use self::intervals::Intervals;
use crate::action_set::{Action, ActionSet};
use crate::clocks::Clocks;
use crate::critical_path::CriticalPath;
use crate::step::TimelineStep;
use crate::summary::BuildSummary;

/// A long step is a cause only if it was the only one in progress for at least a tenth of the
/// build.
const MIN_ALONE_DIVISOR: u64 = 10;

/// The category of the spans in which Bazel runs an action, or waits for the cluster to run it.
const ACTION_CATEGORY: &str = "action processing";
const REPOSITORY_CATEGORY: &str = "Fetching repository";
const STARTUP_PHASES: [&str; 2] = ["Launch Blaze", "Initialize command"];
const LOADING_PHASES: [&str; 2] = ["Evaluate target patterns", "Load and analyze dependencies"];
/// Since Bazel 7, actions run while the analysis goes on.
const MERGED_PHASE: &str = "Load, analyze dependencies and build artifacts";

/// Where the time of a build went.
#[derive(Debug)]
pub struct TimeSpent {
    /// The main cause, or [`TimeCause::Spread`] if none stands out.
    pub cause: TimeCause,
    /// The elapsed microseconds that `cause` accounts for.
    pub part_us: u64,
    /// Whether the client's own actions are known, from a profile. If not, only the cluster's are.
    pub has_profile: bool,
}

/// What took the time of a build.
#[derive(Debug)]
pub enum TimeCause {
    /// Starting Bazel and its command.
    Startup,
    /// Fetching external repositories. Has the name of the one that took longest.
    Repositories(String),
    /// Loading and analysis.
    Analysis,
    /// Startup, fetching repositories and analysis together.
    Preparation,
    /// One step. Also has its main delay with the microseconds of that, if it took a third of the
    /// step or more.
    Step(TimelineStep, Option<(Delay, u64)>),
    /// Several long steps at the same time. Has their number and the longest.
    Parallel(usize, TimelineStep),
    /// The critical path. Has the number of its steps and the longest.
    Chain(usize, TimelineStep),
    /// The same delay of many actions.
    Delay(Delay),
    /// Only one action was in progress at a time, for whatever reason. Has the longest step.
    Serial(TimelineStep),
    /// No known action was in progress.
    Idle,
    /// No cause stands out. Has the longest step.
    Spread(TimelineStep),
}

/// What an action spends time on apart from its command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Delay {
    /// Waiting for a worker.
    Queue(QueueCause),
    /// The worker fetches inputs.
    Fetch,
    /// The worker stores outputs.
    Upload,
    /// The client works before and after its requests.
    Client,
}

impl TimeSpent {
    /// `None` while the build or one of its actions runs, and if nothing is known about how the
    /// time passed.
    pub(crate) fn find(
        build: &BuildSummary,
        actions: &ActionSet,
        profile: &Profile,
        analysis_ms: u64,
        critical_path: &CriticalPath,
        clocks: Clocks,
    ) -> Option<Self> {
        let may_still_run =
            matches!(build.status, BuildStatus::Running | BuildStatus::Disconnected);
        if may_still_run || actions.all.iter().any(|action| action.progress.is_some()) {
            return None;
        }
        let is_profile_complete = profile.error.is_none() && !profile.phases.is_empty();
        let finished = FinishedBuild {
            duration_us: build.duration_ms.saturating_mul(1000),
            analysis_us: analysis_ms.saturating_mul(1000),
            actions,
            profile: is_profile_complete.then_some(profile),
            critical_path: if critical_path.is_estimated { &[] } else { &critical_path.steps },
            clocks,
        };
        finished.time_spent()
    }
}

/// What is known about a finished build.
struct FinishedBuild<'a> {
    duration_us: u64,
    /// The length of the analysis by Bazel's metrics; 0 if not known.
    analysis_us: u64,
    actions: &'a ActionSet,
    /// Only a profile that was read to its end.
    profile: Option<&'a Profile>,
    /// Bazel's own critical path, never an estimate.
    critical_path: &'a [TimelineStep],
    clocks: Clocks,
}

/// An action as Bazel's profile has it, or else as the cluster has.
#[derive(Clone, Copy)]
enum Activity<'a> {
    Span(&'a Span),
    Request(&'a Action),
}

/// A cause, and the elapsed microseconds that it accounts for.
type CauseAndTime = (TimeCause, u64);

impl<'a> FinishedBuild<'a> {
    /// `None` if nothing is known about how the time passed.
    fn time_spent(&self) -> Option<TimeSpent> {
        if self.duration_us == 0 {
            return None;
        }
        let activities = self.activities();
        let requests = self.actions.all.iter().map(Activity::Request);
        let busy =
            Intervals::union(activities.iter().copied().chain(requests).map(|it| self.range(it)));
        let idle_us = self.duration_us - busy.length_us();
        let (cause, part_us) = if self.is_over_half(idle_us) {
            let knows_actions = self.profile.is_some() || !activities.is_empty();
            self.cause_before_actions(&busy, idle_us)
                .or(knows_actions.then_some((TimeCause::Idle, idle_us)))?
        } else {
            self.cause_among_actions(&activities)?
        };
        Some(TimeSpent { cause, part_us, has_profile: self.profile.is_some() })
    }

    /// What Bazel did while no action was in progress.
    fn cause_before_actions(&self, busy: &Intervals, idle_us: u64) -> Option<CauseAndTime> {
        let Some(profile) = self.profile else {
            return self.if_over_half(TimeCause::Analysis, self.analysis_us.min(idle_us));
        };
        let range = |span: &Span| self.range(Activity::Span(span));
        let phases = |names: [&'static str; 2]| {
            profile.phases.iter().filter(move |phase| names.contains(&&*phase.name)).map(range)
        };
        let merged = profile.phases.iter().filter(|phase| phase.name == MERGED_PHASE);
        let merged = merged.map(|phase| self.clip_to_build(range(phase).start, self.analysis_us));
        let analysis: Vec<_> = phases(LOADING_PHASES).chain(merged).collect();
        let fetches = || profile.spans.iter().filter(|span| *span.category == *REPOSITORY_CATEGORY);
        let longest_fetch = fetches().max_by_key(|span| span.duration_us);
        let all = phases(STARTUP_PHASES).chain(analysis.clone()).chain(fetches().map(range));
        // Repositories are fetched during the other phases, so they come first.
        let repositories = longest_fetch.map(|span| TimeCause::Repositories(span.name.clone()));
        repositories
            .and_then(|cause| self.if_over_half(cause, busy.uncovered_us(fetches().map(range))))
            .or_else(|| self.if_over_half(TimeCause::Analysis, busy.uncovered_us(analysis)))
            .or_else(|| {
                self.if_over_half(TimeCause::Startup, busy.uncovered_us(phases(STARTUP_PHASES)))
            })
            .or_else(|| self.if_over_half(TimeCause::Preparation, busy.uncovered_us(all)))
    }

    /// The cause for a build that had actions in progress for at least half of its time.
    fn cause_among_actions(&self, activities: &[Activity<'a>]) -> Option<CauseAndTime> {
        let (index, &activity) =
            activities.iter().enumerate().max_by_key(|(_, it)| self.length_us(**it))?;
        let longest = self.step(activity);
        let longest_us = self.length_us(activity);
        let own_delay = self.main_delay_of(&longest);
        let common_delay = self.common_delay();
        // A step that waited behind the build's own actions, as many did, is not the cause of that
        // queue.
        let is_one_of_many = common_delay.is_some()
            && matches!(own_delay, Some((Delay::Queue(QueueCause::OwnActions), _)));
        let others = activities[..index].iter().chain(&activities[index + 1..]);
        if self.is_over_half(longest_us) && !is_one_of_many && self.ran_alone(&[activity], others) {
            return Some((TimeCause::Step(longest, own_delay), longest_us));
        }
        // Parallel actions come first: one of them is always on the critical path, and so would
        // pass for a chain. They are no cause if they are long because of a delay that they share.
        let parallel = self.parallel(activities, &longest).filter(|_| common_delay.is_none());
        let found = parallel.or_else(|| self.chain()).or(common_delay);
        let found = found.or_else(|| self.serial(activities, &longest));
        Some(found.unwrap_or((TimeCause::Spread(longest), longest_us)))
    }

    /// Whether the build had nothing but `activities` in progress for a noticeable time.
    fn ran_alone<'t>(
        &self,
        activities: &[Activity<'_>],
        others: impl Iterator<Item = &'t Activity<'t>>,
    ) -> bool {
        let others = Intervals::union(others.map(|activity| self.range(*activity)));
        let alone_us = others.uncovered_us(activities.iter().map(|activity| self.range(*activity)));
        alone_us >= self.duration_us / MIN_ALONE_DIVISOR
    }

    /// The longest delay of a step and its microseconds, if it took at least a third of the step.
    fn main_delay_of(&self, step: &TimelineStep) -> Option<(Delay, u64)> {
        let action = step.action.as_ref()?;
        if !matches!(action.outcome, Outcome::Executed | Outcome::Hit) {
            return None;
        }
        if action.only_waited() {
            return Some((Delay::Queue(action.queue_cause), action.queue_us.min(step.duration_us)));
        }
        // A step can have several requests, such as the attempts of a test.
        let of_step =
            |other: &&Action| other.target == action.target && other.output == action.output;
        let requested_us = sum(self.actions.all.iter().filter(of_step).map(|other| other.total_us));
        let delays = [
            (Delay::Queue(action.queue_cause), action.queue_us),
            (Delay::Fetch, action.fetch_us),
            (Delay::Upload, action.upload_us),
            (Delay::Client, step.duration_us.saturating_sub(requested_us)),
        ];
        delays.into_iter().max_by_key(|&(_, us)| us).filter(|&(_, us)| us >= step.duration_us / 3)
    }

    /// A critical path that spans two thirds of the build, and more than half of it even without
    /// its queueing, fetching and uploading.
    fn chain(&self) -> Option<CauseAndTime> {
        let steps = self.critical_path;
        let ranges = steps.iter().map(|step| self.clip_to_build(step.start_us, step.duration_us));
        let path_us = Intervals::union(ranges).length_us();
        let actions = steps.iter().filter_map(|step| step.action.as_ref());
        let delays_us = sum(actions.flat_map(|it| [it.queue_us, it.fetch_us, it.upload_us]));
        let is_cause = steps.len() > 1
            && path_us >= self.duration_us / 3 * 2
            && self.is_over_half(path_us.saturating_sub(delays_us));
        let longest = steps.iter().max_by_key(|step| step.duration_us).filter(|_| is_cause)?;
        Some((TimeCause::Chain(steps.len(), longest.clone()), path_us))
    }

    /// A delay that took a third of all requests' time, if for most of the build at least one
    /// request was held up by it.
    fn common_delay(&self) -> Option<CauseAndTime> {
        let executed = || self.actions.all.iter().filter(|it| it.outcome == Outcome::Executed);
        let delays = [Delay::Queue(self.main_queue_cause()), Delay::Fetch, Delay::Upload];
        let sums = delays.map(|delay| {
            (
                delay,
                sum(executed()
                    .map(|action| delay_interval(action, delay))
                    .map(|(_, length_us)| length_us)),
            )
        });
        let (delay, delay_us) = sums.into_iter().max_by_key(|(_, us)| *us)?;
        if delay_us < sum(self.actions.all.iter().map(|action| action.total_us)) / 3 {
            return None;
        }
        let ranges = executed().map(|action| {
            let (start_us, length_us) = delay_interval(action, delay);
            self.clip_to_build(self.clocks.cluster_to_build_us(start_us), length_us)
        });
        self.if_over_half(TimeCause::Delay(delay), Intervals::union(ranges).length_us())
    }

    /// The cause of more than half of all time in the queue, or else the default value.
    fn main_queue_cause(&self) -> QueueCause {
        let mut sums = HashMap::<_, u64>::new();
        for action in &self.actions.all {
            let waited_us = sums.entry(action.queue_cause).or_default();
            *waited_us = waited_us.saturating_add(action.queue_us);
        }
        let total_us = sum(sums.values().copied());
        sums.into_iter()
            .find(|(_, us)| *us > total_us / 2)
            .map(|(cause, _)| cause)
            .unwrap_or_default()
    }

    /// Several activities that each lasted for most of the build.
    fn parallel(
        &self,
        activities: &[Activity<'_>],
        longest: &TimelineStep,
    ) -> Option<CauseAndTime> {
        let (long, short): (Vec<_>, Vec<_>) = activities
            .iter()
            .copied()
            .partition(|activity| self.is_over_half(self.length_us(*activity)));
        let part_us =
            Intervals::union(long.iter().map(|activity| self.range(*activity))).length_us();
        (long.len() > 1 && self.ran_alone(&long, short.iter()))
            .then(|| (TimeCause::Parallel(long.len(), longest.clone()), part_us))
    }

    /// The time in which exactly one activity was in progress, if that is most of the build.
    fn serial(&self, activities: &[Activity<'_>], longest: &TimelineStep) -> Option<CauseAndTime> {
        let ranges = || activities.iter().map(|activity| self.range(*activity));
        self.if_over_half(
            TimeCause::Serial(longest.clone()),
            Intervals::overlaps(ranges()).uncovered_us(ranges()),
        )
    }

    /// The actions of the profile, which include the local ones, or else the cluster's requests.
    fn activities(&self) -> Vec<Activity<'a>> {
        let spans = self.profile.iter().flat_map(|profile| &profile.spans);
        let spans: Vec<_> =
            spans.filter(|span| *span.category == *ACTION_CATEGORY).map(Activity::Span).collect();
        if spans.is_empty() {
            self.actions.all.iter().map(Activity::Request).collect()
        } else {
            spans
        }
    }

    fn step(&self, activity: Activity<'_>) -> TimelineStep {
        match activity {
            Activity::Span(span) => {
                TimelineStep::of_span_with_action(span, self.actions, self.clocks)
            }
            Activity::Request(action) => TimelineStep::of_request(action, self.clocks),
        }
    }

    /// The interval of an activity, in microseconds since the start of the build.
    fn range(&self, activity: Activity<'_>) -> Range<i64> {
        match activity {
            Activity::Span(span) => {
                self.clip_to_build(self.clocks.profile_to_build_us(span.start_us), span.duration_us)
            }
            Activity::Request(action) => self
                .clip_to_build(self.clocks.cluster_to_build_us(action.start_us), action.total_us),
        }
    }

    fn length_us(&self, activity: Activity<'_>) -> u64 {
        let range = self.range(activity);
        range.end.abs_diff(range.start)
    }

    /// The part of an interval that lies within the build.
    fn clip_to_build(&self, start_us: i64, length_us: u64) -> Range<i64> {
        let end_us = i64::try_from(self.duration_us).unwrap_or(i64::MAX);
        start_us.clamp(0, end_us)..start_us.saturating_add_unsigned(length_us).clamp(0, end_us)
    }

    fn is_over_half(&self, part_us: u64) -> bool {
        part_us > self.duration_us / 2
    }

    fn if_over_half(&self, cause: TimeCause, part_us: u64) -> Option<CauseAndTime> {
        self.is_over_half(part_us).then_some((cause, part_us))
    }
}

/// The start and the length of a delay of an executed action.
fn delay_interval(action: &Action, delay: Delay) -> (i64, u64) {
    match delay {
        Delay::Queue(_) => (action.start_us, action.queue_us),
        Delay::Fetch => (action.start_us.saturating_add_unsigned(action.queue_us), action.fetch_us),
        Delay::Upload => {
            (action.end_us().saturating_sub_unsigned(action.upload_us), action.upload_us)
        }
        Delay::Client => (action.start_us, 0),
    }
}

fn sum(times_us: impl Iterator<Item = u64>) -> u64 {
    times_us.fold(0, u64::saturating_add)
}
