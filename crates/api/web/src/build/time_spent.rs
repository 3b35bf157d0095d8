//! The headline that says where a build's time went, on its Overview and Timing tabs.
//! `bbb-timeline` finds the dominant cause, and this file words it. For a running build, `progress`
//! supplies the headlines.

use bbb_html::{Tone, Url, format};
use bbb_rows::{Outcome, QueueCause};
use bbb_timeline::{Action, Delay, TimeCause, TimeSpent, Timeline, TimelineStep};
use tokio::time::timeout;

use super::invocation::Invocation;
use super::{attachment, labels, progress, timeline_loader};
use crate::headline::{Headline, Sentence};
use crate::live;
use crate::request::PageRequest;

/// The overview computes a timeline only up to these sizes. The timing page has the answer for
/// larger ones.
const MAX_OVERVIEW_ROWS: u64 = 20_000;
const MAX_OVERVIEW_PROFILE_BYTES: u64 = 1 << 20;
/// A shorter delay is no reason for a warning.
const NOTABLE_DELAY_US: u64 = 10_000_000;

/// The headlines for the overview.
pub(super) async fn headlines(request: &PageRequest, build: &Invocation) -> Vec<Headline> {
    let unfinished = progress::read(&request.site, build).await;
    if build.is_running() || !unfinished.actions.is_empty() {
        return progress::headlines(request, build, &unfinished).await;
    }
    let profile_bytes = build.events.profile().and_then(attachment::size_bytes).unwrap_or(0);
    if build.summary.action_rows() > MAX_OVERVIEW_ROWS || profile_bytes > MAX_OVERVIEW_PROFILE_BYTES
    {
        return of_metrics(build).into_iter().collect();
    }
    match timeout(
        live::MAX_WAIT,
        timeline_loader::load(&request.site, &request.visitor, build, &[]),
    )
    .await
    {
        Ok(Ok(timeline)) => of_timeline(request, build, &timeline).into_iter().collect(),
        _ => of_metrics(build).into_iter().collect(),
    }
}

/// The headline about a build that has ended.
pub(super) fn of_timeline(
    request: &PageRequest,
    build: &Invocation,
    timeline: &Timeline,
) -> Option<Headline> {
    let spent = timeline.time_spent.as_ref()?;
    // Without Bazel's profile, an action whose row is missing would look like idle time. No
    // headline is better than a wrong one.
    if !spent.has_profile && lacks_rows(build, request.site.build_memos.max_rows) {
        return None;
    }
    let (kind, text) = describe(spent, build.summary.duration_ms.saturating_mul(1000));
    let is_delayed = matches!(spent.cause, TimeCause::Delay(_) | TimeCause::Step(_, Some(_)));
    let tone =
        if is_delayed && spent.part_us >= NOTABLE_DELAY_US { Tone::Warn } else { Tone::Info };
    Some(Headline { kind, tone, text, url: Some(evidence_url(request, build, &spent.cause)) })
}

/// The fallback without a timeline: the critical path from Bazel's build metrics.
fn of_metrics(build: &Invocation) -> Option<Headline> {
    let path_us = build.events.metrics.as_ref()?.critical_path_ms.saturating_mul(1000);
    let share = format::micros_of(path_us, build.summary.duration_ms.saturating_mul(1000));
    let text = Sentence::new(format!("The longest chain of dependent actions took {share}."));
    let headline = Headline::new("time_critical_path", Tone::Info, text);
    (path_us > 0).then(|| headline.link(build.url("timing")))
}

/// Whether the build has more rows than are loaded, or Bazel counts more remote executions than
/// were recorded.
fn lacks_rows(build: &Invocation, max_rows: u64) -> bool {
    let runners = build.events.metrics.iter().flat_map(|metrics| &metrics.runners);
    let remote = runners.filter(|runner| runner.name == "remote").map(|runner| runner.count).max();
    let totals = &build.summary.actions;
    build.summary.action_rows() > max_rows || remote > Some(totals.executed + totals.merged)
}

fn evidence_url(request: &PageRequest, build: &Invocation, cause: &TimeCause) -> Url {
    let sorted = |order| build.url("actions").with("sort", order);
    match cause {
        TimeCause::Step(TimelineStep { action: Some(action), .. }, _)
            if action.outcome != Outcome::Miss =>
        {
            if request.is_restricted() {
                build.url("actions").with("q", action.short_hash())
            } else {
                labels::action_url(build.id(), action)
            }
        }
        TimeCause::Delay(Delay::Queue(_)) => sorted("queue"),
        TimeCause::Delay(Delay::Fetch) => sorted("fetch"),
        TimeCause::Delay(Delay::Upload) => sorted("upload"),
        _ => build.url("timing"),
    }
}

/// The kind of the headline, and its sentence.
fn describe(spent: &TimeSpent, duration_us: u64) -> (&'static str, Sentence) {
    let share = format::micros_of(spent.part_us, duration_us);
    let went_to = |what: &str| Sentence::new(format!("{share} went to {what}"));
    let during = |what: &str| Sentence::new(format!("For {share}, {what}"));
    let with_longest = |start: Sentence, step: &TimelineStep| {
        let time = format::micros(step.duration_us);
        name_step(start.words("; the longest, "), step).words(format!(", {}.", took(step, &time)))
    };
    let scope = if spent.has_profile { "" } else { " in the cluster" };
    match &spent.cause {
        TimeCause::Startup => {
            ("time_startup", went_to("starting Bazel, before it loaded any target."))
        }
        TimeCause::Repositories(longest) => {
            let start = went_to("fetching external repositories; the slowest was ");
            ("time_repositories", start.name(longest).words("."))
        }
        TimeCause::Analysis => ("time_analysis", went_to("loading and analysis.")),
        TimeCause::Preparation => {
            ("time_preparation", went_to("starting Bazel, loading and analysis."))
        }
        TimeCause::Step(step, delay) => {
            ("time_step", name_step(went_to(""), step).words(explain_step(step, *delay)).words("."))
        }
        TimeCause::Parallel(count, longest) => (
            "time_parallel",
            with_longest(went_to(&format!("{count} long actions side by side")), longest),
        ),
        TimeCause::Chain(count, longest) => {
            let chain = format!(
                "a chain of {} actions that each need the one before",
                format::count(*count as u64)
            );
            ("time_chain", with_longest(went_to(&chain), longest))
        }
        TimeCause::Delay(delay) => {
            let (kind, what) = explain_delay(*delay);
            (kind, during(&what))
        }
        TimeCause::Serial(longest) => (
            "time_serial",
            with_longest(
                during(&format!("only one action at a time was in progress{scope}")),
                longest,
            ),
        ),
        TimeCause::Idle if spent.has_profile => {
            ("time_idle", during("Bazel's profile shows no action in progress."))
        }
        TimeCause::Idle => {
            ("time_idle", during("no action of this build was in progress in the cluster."))
        }
        TimeCause::Spread(longest) => {
            let start = Sentence::new(format!("No single action{scope} dominates; the longest, "));
            let end = if spent.part_us > duration_us / 2 {
                format!(", {}, beside other actions.", took(longest, &share))
            } else {
                let [part, whole] = [spent.part_us, duration_us].map(format::micros);
                format!(", {}.", took(longest, &format!("{part} of {whole}")))
            };
            ("time_spread", name_step(start, longest).words(end))
        }
    }
}

/// Says that a step lasted for `time`.
fn took(step: &TimelineStep, time: &str) -> String {
    if only_waited(step) {
        format!("waited {time} in the queue until it was cancelled")
    } else {
        format!("took {time}")
    }
}

fn only_waited(step: &TimelineStep) -> bool {
    step.action.as_ref().is_some_and(Action::only_waited)
}

fn explain_step(step: &TimelineStep, delay: Option<(Delay, u64)>) -> String {
    let Some((delay, delay_us)) = delay else {
        return match step.action.as_ref().map(|action| action.outcome) {
            Some(Outcome::Uploaded) => ", which ran on the client",
            Some(Outcome::Merged) => {
                ", which waited for an equal action that was already in progress"
            }
            _ => "",
        }
        .to_owned();
    };
    let time = format::micros(delay_us);
    match delay {
        Delay::Queue(QueueCause::Retry | QueueCause::Drain) => {
            format!(", which had to start again after {time}")
        }
        Delay::Queue(cause) if only_waited(step) => {
            format!(", which waited {time} in the queue{}, and was then cancelled", because(cause))
        }
        Delay::Queue(cause) => format!(", which waited {time} for a worker{}", because(cause)),
        Delay::Fetch => format!(", whose worker fetched inputs for {time}"),
        Delay::Upload => format!(", whose worker stored outputs for {time}"),
        Delay::Client => format!(
            ", where the client spent {time} before and after the request, as for transfers"
        ),
    }
}

fn explain_delay(delay: Delay) -> (&'static str, String) {
    match delay {
        Delay::Queue(QueueCause::Retry | QueueCause::Drain) => {
            ("time_queue", "actions waited, or ran in attempts that had to be repeated.".to_owned())
        }
        Delay::Queue(cause) => {
            ("time_queue", format!("actions waited for a worker{}.", because(cause)))
        }
        Delay::Fetch => ("time_fetch", "workers were fetching inputs.".to_owned()),
        Delay::Upload => ("time_upload", "workers were storing outputs.".to_owned()),
        Delay::Client => ("time_client", "the client was busy.".to_owned()),
    }
}

fn because(cause: QueueCause) -> &'static str {
    match cause {
        QueueCause::NoWorker => " because no worker had the requested platform",
        QueueCause::OwnActions => " because this build's own actions filled the slots",
        QueueCause::OtherActions => " because other builds filled most slots",
        QueueCause::SchedulerMoved => " because the cluster had no scheduler",
        QueueCause::Retry | QueueCause::Drain | QueueCause::Unknown => "",
    }
}

fn name_step(sentence: Sentence, step: &TimelineStep) -> Sentence {
    match &step.action {
        Some(action) => labels::name_action(sentence, action),
        None => sentence.name(format::clip(&step.name, labels::MAX_NAME_CHARS)),
    }
}

#[cfg(test)]
mod tests {
    use bbb_rows::ActionRow;
    use bbb_timeline::ActionConverter;

    use super::*;

    const MINUTE_US: u64 = 60_000_000;

    fn step(output: &str, source: &str) -> TimelineStep {
        let row = ActionRow {
            target: "//app:link".into(),
            output: output.into(),
            source: source.into(),
            digest_function: "sha256".into(),
            action: format!("{}/1", "a".repeat(64)),
            ..ActionRow::default()
        };
        let action = ActionConverter::new(1).convert(row);
        TimelineStep { name: "Linking".into(), start_us: 0, duration_us: MINUTE_US, action }
    }

    fn sentence(cause: TimeCause, minutes: u64, has_profile: bool) -> String {
        let spent = TimeSpent { cause, part_us: minutes * MINUTE_US, has_profile };
        describe(&spent, 11 * MINUTE_US).1.to_string()
    }

    #[test]
    fn names_the_step_and_what_it_waited_for() {
        let delay = Some((Delay::Queue(QueueCause::OtherActions), 8 * MINUTE_US));
        assert_eq!(
            sentence(TimeCause::Step(step("bin/link.exe", ""), delay), 9, true),
            "9 of 11 minutes went to //app:link, which waited 8 min 00 s for a worker because other builds filled most slots."
        );
    }

    #[test]
    fn an_action_that_was_cancelled_in_the_queue_only_waited() {
        let mut step = step("bin/link.exe", "");
        let action = step.action.as_mut().unwrap();
        (action.status, action.queue_us) = (bbb_rows::CANCELLED, MINUTE_US);
        let delay = Some((Delay::Queue(QueueCause::OtherActions), MINUTE_US));
        for cause in [
            TimeCause::Step(step.clone(), delay),
            TimeCause::Parallel(2, step.clone()),
            TimeCause::Spread(step),
        ] {
            let text = sentence(cause, 1, true);
            assert!(text.contains("waited 1 min 00 s") && text.contains("in the queue"), "{text}");
        }
    }

    #[test]
    fn speaks_only_of_the_cluster_without_a_profile() {
        assert_eq!(
            sentence(TimeCause::Spread(step("bin/main.pic.d", "app/main.c")), 1, false),
            "No single action in the cluster dominates; the longest, main.c of //app:link, took 1 min 00 s of 11 min 00 s."
        );
    }
}
