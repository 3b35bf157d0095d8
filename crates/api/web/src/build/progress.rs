//! Describes a running build for its overview and timing page: how far it is, and which of its
//! actions are queued or running now. The scheduler supplies those actions.

use std::sync::LazyLock;

use bbb_build_events::{Log, Test, TestStatus};
use bbb_html::{Column, Table, Tone, ansi, format};
use bbb_rows::{ActionRow, BuildStatus, CANCELLED, Outcome, Timestamp};
use bbb_scheduler::OperationState;
use bbb_timeline::{Action, ActionConverter, Progress};
use bbb_tracker::{LiveAction, LiveActions, LiveStage, search_unstarted};
use regex::Regex;
use tokio::time::timeout;

use super::{
    invocation::Invocation,
    labels::{self, StatusLabel},
    similar,
};
use crate::{
    headline::{Headline, Sentence},
    listings::first_non_empty,
    live,
    request::PageRequest,
    site::Site,
};

/// The rows of the table on the overview.
const LISTED_ACTIONS: usize = 8;
/// How much of the end of the log is searched for Bazel's progress counter, such as `[12 / 34]`.
const SEARCHED_LOG_BYTES: usize = 16 << 10;
/// A client without events may wait for one action this long after its last recorded request.
const MAX_SILENCE_MS: u64 = 6 * 3_600_000;
/// This long after a build's end, the actions that its client has left behind have their rows.
const ABANDONED_FOR_MS: u64 = 3 * 60_000;

/// The build's queued and running actions. An action that another build asked for first is not
/// among them.
pub(super) async fn read(site: &Site, build: &Invocation) -> LiveActions {
    search(site, build, live::MAX_SEARCHED_ACTIONS).await
}

/// The first few queued and running actions, for the overview.
pub(super) async fn first_actions(site: &Site, build: &Invocation) -> Vec<LiveAction> {
    search(site, build, LISTED_ACTIONS).await.actions
}

/// The queued and running executions of the build's tests.
pub(super) async fn of_tests(site: &Site, build: &Invocation) -> Vec<LiveAction> {
    let mut actions = read(site, build).await.actions;
    actions.retain(|action| bbb_tracker::is_test(&action.mnemonic));
    actions
}

/// The status of a test. Bazel reports nothing of a test before its first result, so the cluster's
/// `executions` say whether it runs.
pub(super) fn test_label(test: &Test, executions: &[LiveAction]) -> StatusLabel {
    let own = executions
        .iter()
        .filter(|it| test.status == TestStatus::Pending && it.target == test.label);
    match own
        .min_by_key(|it| (it.stage == LiveStage::Queued, it.stage == LiveStage::Fetching))
        .map(live::stage)
    {
        Some((tone, text)) => StatusLabel { tone, text },
        None => labels::test(test.status),
    }
}

/// The actions that a cancelled build has left in the queue, as they will be recorded. That takes a
/// minute, in which the cluster waits for their client.
pub(super) async fn abandoned(site: &Site, build: &Invocation) -> Vec<Action> {
    if build.summary.status != BuildStatus::Cancelled || !has_open_lookups(build, ABANDONED_FOR_MS)
    {
        return Vec::new();
    }
    let is_own = |state: &OperationState| build.has_submitted(state);
    let found = search_unstarted(&*site.dispatch, is_own, live::MAX_SEARCHED_ACTIONS);
    let queued = timeout(live::MAX_WAIT, found).await.unwrap_or_default().actions;
    let cancel = |action| Action { progress: None, status: CANCELLED, ..action };
    as_actions(&queued).into_iter().map(cancel).collect()
}

/// Whether the build has more cache misses than executions, so that some of those actions may still
/// be queued or running, and was active within `recent_ms`.
fn has_open_lookups(build: &Invocation, recent_ms: u64) -> bool {
    let totals = &build.summary.actions;
    totals.misses() > totals.runs() + totals.cancelled
        && (Timestamp::now().0 / 1000).abs_diff(build.summary.end_ms()) < recent_ms
}

async fn search(site: &Site, build: &Invocation, limit: usize) -> LiveActions {
    // A build without events never reports its end, so recent activity has to show that it may
    // still run.
    let may_have_live_actions = build.is_running()
        || !build.has_events() && (build.live || has_open_lookups(build, MAX_SILENCE_MS));
    if !may_have_live_actions {
        return LiveActions::default();
    }
    live::search(site, |state| build.has_submitted(state), limit).await
}

/// Converts live actions to [`Action`]s that end now, so that lists and the timeline can show both
/// kinds.
pub(super) fn as_actions(unfinished: &[LiveAction]) -> Vec<Action> {
    let now = Timestamp::now();
    let mut converter = ActionConverter::new(unfinished.len() as u64);
    let convert = |live: &LiveAction| {
        let age_us = now.micros_since(live.queued);
        let progress = match live.stage {
            LiveStage::Queued => Progress::Queued,
            LiveStage::Fetching => Progress::Preparing,
            LiveStage::Running | LiveStage::Uploading => Progress::Running,
        };
        let row = ActionRow {
            ts: now,
            instance: live.instance.clone(),
            digest_function: live.digest_function.clone(),
            action: live.action.clone(),
            target: live.target.clone(),
            mnemonic: live.mnemonic.clone(),
            output: live.output.clone(),
            source: live.source.clone(),
            worker: live.worker.clone(),
            outcome: Outcome::Executed,
            queue_us: if progress == Progress::Queued { age_us } else { 0 },
            total_us: age_us,
            ..ActionRow::default()
        };
        Some(Action { progress: Some(progress), ..converter.convert(row)? })
    };
    unfinished.iter().filter_map(convert).collect()
}

/// What the build waits for, how far it is, and how long it may take.
pub(super) async fn headlines(
    request: &PageRequest,
    build: &Invocation,
    unfinished: &LiveActions,
) -> Vec<Headline> {
    let waiting = waiting(unfinished).map(|(tone, text)| {
        let list = build.url("actions").with("outcome", "unfinished");
        Headline { kind: "waiting", tone, text, url: unfinished.actions.first().map(|_| list) }
    });
    [waiting, progress_headline(build), similar::headline(request, build).await]
        .into_iter()
        .flatten()
        .collect()
}

/// A sentence about the action that the build has waited for longest, or that no worker can run.
fn waiting(unfinished: &LiveActions) -> Option<(Tone, Sentence)> {
    let all = &unfinished.actions;
    let unmatched = all.iter().filter(|action| action.has_no_worker);
    let Some(oldest) = unmatched.clone().next().or(all.first()) else {
        let text = "The cluster has no action from this build now. \
                    The client works by itself, or waits for an action that another build started.";
        return unfinished.complete.then(|| (Tone::Running, Sentence::new(text)));
    };
    let action = as_actions(std::slice::from_ref(oldest)).pop()?;
    let named = |start: &str| labels::name_action(Sentence::new(start), &action);
    let age = live::age(oldest);
    // `complete` is false if the scheduler's list may lack some of the build's actions.
    let at_least = if unfinished.complete { "" } else { "at least " };
    if oldest.has_no_worker {
        let count = format::plural(unmatched.count() as u64, "queued action");
        let start = format!("No worker has the platform for {at_least}{count}; ");
        return Some((Tone::Bad, named(&start).words(format!(" has waited for {age}."))));
    }
    let start = match all.len() {
        1 if unfinished.complete => "The build waits for ".to_owned(),
        _ => format!("The build waits for {at_least}{}, among them ", count_by_stage(all)),
    };
    let state = |sentence: Sentence| match oldest.stage {
        LiveStage::Queued => sentence.words("is still queued"),
        LiveStage::Fetching if !oldest.activity.is_empty() => {
            sentence.words("is on ").name(&oldest.worker).words(format!(", {}", oldest.activity))
        }
        LiveStage::Fetching => sentence.words("is being prepared on ").name(&oldest.worker),
        LiveStage::Running => sentence.words("is running on ").name(&oldest.worker),
        LiveStage::Uploading => sentence.words("is storing its outputs on ").name(&oldest.worker),
    };
    let sentence = named(&start).words(format!(", which was requested {age} ago and "));
    Some((Tone::Running, state(sentence).words(".")))
}

/// `2 running and 3 unstarted actions`.
fn count_by_stage(all: &[LiveAction]) -> String {
    let has_started =
        |it: &&LiveAction| matches!(it.stage, LiveStage::Running | LiveStage::Uploading);
    let total = all.len() as u64;
    let running = all.iter().filter(has_started).count() as u64;
    let noun = |count, adjective| format::plural(count, &format!("{adjective} action"));
    match (running, total - running) {
        (0, _) => noun(total, "unstarted"),
        (_, 0) => noun(total, "running"),
        (_, rest) => format!("{} running and {}", format::count(running), noun(rest, "unstarted")),
    }
}

fn progress_headline(build: &Invocation) -> Option<Headline> {
    let totals = &build.summary.actions;
    let finished = totals.hits + totals.runs();
    let mut text = match bazel_progress_counts(&build.events.log) {
        Some((done, known)) => {
            format!("Bazel last reported {done} of {known} known actions as done")
        }
        None if finished > 0 => {
            format!("The cluster has recorded {}", format::plural(finished, "finished action"))
        }
        None => return None,
    };
    let tests = build.events.test_counts();
    if tests.total > 0 {
        let ended = tests.total - tests.pending;
        let all = format::plural(tests.total, "test");
        text += &format!(", with results for {} of {all}", format::count(ended));
    }
    let url = Some(build.url("actions"));
    Some(Headline { kind: "progress", tone: Tone::Info, text: Sentence::new(text + "."), url })
}

/// The two numbers of Bazel's last line like `[1,234 / 5,678] Compiling…`.
fn bazel_progress_counts(log: &Log) -> Option<(String, String)> {
    static COUNT: LazyLock<Option<Regex>> = LazyLock::new(|| {
        Regex::new(r"^(?:\([0-9:]{8}\) )?\[([0-9,]{1,13}) / ([0-9,]{1,13})\] ").ok()
    });
    let text = if log.tail.is_empty() { &log.head } else { &log.tail }.as_bytes();
    let screen = ansi::parse(&text[text.len().saturating_sub(SEARCHED_LOG_BYTES)..]);
    let found = screen.lines().rev().find_map(|line| COUNT.as_ref()?.captures(line.text()))?;
    Some((found[1].to_owned(), found[2].to_owned()))
}

pub(super) fn table(request: &PageRequest, actions: &[LiveAction]) -> Table {
    let columns = [Column::main("Action"), Column::prose("State"), Column::number("Age")];
    let mut table = Table::new("Actions in progress", columns);
    for action in actions {
        let Some(url) = live::url(action) else { continue };
        let worker_or_wait_reason = first_non_empty([&action.worker, &action.waiting]);
        table.row(&[
            &live::title(action, |name| request.link(&url, name)),
            &labels::joined(&[live::stage(action).1, worker_or_wait_reason, &action.activity]),
            &live::age(action),
        ]);
    }
    table
}

#[cfg(test)]
mod tests {
    use super::*;

    fn action(name: &str, stage: LiveStage) -> LiveAction {
        LiveAction {
            target: format!("//:{name}"),
            digest_function: "sha256".into(),
            action: format!("{}/1", "a".repeat(64)),
            worker: "w".into(),
            // In the future, so that the age is 0.
            queued: Timestamp(i64::MAX),
            stage,
            ..LiveAction::default()
        }
    }

    fn sentence(actions: &[LiveAction], complete: bool) -> Option<String> {
        Some(waiting(&LiveActions { actions: actions.into(), complete })?.1.to_string())
    }

    #[test]
    fn says_what_the_build_waits_for() {
        let mut actions = [action("a", LiveStage::Running), action("b", LiveStage::Queued)];
        let end = "//:a, which was requested 0 ms ago and is running on w.";
        assert_eq!(sentence(&actions[..1], true), Some(format!("The build waits for {end}")));
        let start = "The build waits for at least 1 running and 1 unstarted action, among them";
        assert_eq!(sentence(&actions, false), Some(format!("{start} {end}")));
        actions[1].has_no_worker = true;
        let stuck = "No worker has the platform for 1 queued action; //:b has waited for 0 ms.";
        assert_eq!(sentence(&actions, true).unwrap(), stuck);
    }

    #[test]
    fn does_not_take_a_silent_scheduler_for_an_empty_queue() {
        assert_eq!(sentence(&[], false), None);
        assert!(sentence(&[], true).is_some());
    }

    #[test]
    fn reads_the_last_count_that_bazel_printed() {
        let count =
            |head: &str| bazel_progress_counts(&Log { head: head.into(), ..Log::default() });
        let log = "[3 / 9] Compiling a.cc\n\x1b[32m[1,200 / 5,000]\x1b[0m 4 actions\ntest says [7 / 8] ok\n";
        assert_eq!(count(log), Some(("1,200".into(), "5,000".into())));
        assert_eq!(count("[1/2] ninja\n"), None);
    }
}
