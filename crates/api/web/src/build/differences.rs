//! Finds the differences between two builds, for the comparison page.
//!
//! A changed action has a new digest, so actions are also paired by `shape`: a hash of the
//! instance, target, mnemonic and output paths, or 0 if these are unknown.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, HashMap};

use bbb_build_events::{Build, TargetStatus, TestAttempt};
use bbb_html::Tone;
use bbb_rows::{Outcome, fingerprint};
use bbb_timeline::{Action, ActionSet};
use serde::Serialize;

use super::invocation::Invocation;
use super::labels::{self, StatusLabel};
use super::targets::FailedActions;

/// Settings that differ between any two builds and affect nothing.
const ALWAYS_DIFFERENT: [&str; 8] = [
    "--invocation_id",
    "--build_request_id",
    "--startup_time",
    "--command_wait_time",
    "--extract_data_time",
    "--restart_reason",
    "BUILD_TIMESTAMP",
    "FORMATTED_DATE",
];
/// An action or test counts as slower if it loses at least this time and at least 10%.
const MIN_SLOWDOWN_US: u64 = 100_000;

/// A value that differs. `None` means that the build does not have it.
#[derive(Clone, Debug, Serialize)]
pub(super) struct Difference<T> {
    pub(super) kind: &'static str,
    pub(super) name: String,
    pub(super) before: Option<T>,
    pub(super) after: Option<T>,
}

impl Difference<StatusLabel> {
    /// Whether the target fails in the second build, and did not in the first.
    pub(super) fn is_new_failure(&self) -> bool {
        let fails = |label: Option<StatusLabel>| label.is_some_and(|label| label.tone == Tone::Bad);
        fails(self.after) && !fails(self.before)
    }
}

/// An action of the second build, and its counterpart in the first.
#[derive(Clone, Copy, Serialize)]
pub(super) struct ActionPair<'a> {
    pub(super) before: &'a Action,
    pub(super) after: &'a Action,
}

/// The actions of the second build that were not cached, costliest first.
#[derive(Default)]
pub(super) struct ActionChanges<'a> {
    /// The counterpart was a hit.
    pub(super) lost_hits: Vec<ActionPair<'a>>,
    /// The counterpart was not cached either.
    pub(super) ran_again: Vec<ActionPair<'a>>,
    /// The subset of `ran_again` that became slower.
    pub(super) slower: Vec<ActionPair<'a>>,
    /// There is no counterpart: the action is new, or was up to date on the client.
    pub(super) added: Vec<&'a Action>,
}

type ValuesByName<T> = BTreeMap<String, T>;

/// The origin, options, metadata and environment variables that differ.
pub(super) fn settings(before: &Invocation, after: &Invocation) -> Vec<Difference<String>> {
    let mut changes = differing("build", &origin(before), &origin(after));
    if before.has_events() && after.has_events() {
        let [before, after] = [&before.events, &after.events];
        changes.extend(differing("option", &options(before), &options(after)));
        changes.extend(differing("environment", &before.environment, &after.environment));
        changes.extend(differing("metadata", &before.metadata, &after.metadata));
        changes.extend(differing(
            "workspace_status",
            &before.workspace_status,
            &after.workspace_status,
        ));
    }
    changes.retain(|change| !ALWAYS_DIFFERENT.contains(&&*change.name));
    without_incomparable(changes)
}

/// Replaces the values that differ only in the key of their fingerprints by one line that says so.
fn without_incomparable(mut changes: Vec<Difference<String>>) -> Vec<Difference<String>> {
    let mut note = None;
    changes.retain(|change| {
        let (Some(before), Some(after)) = (&change.before, &change.after) else { return true };
        let [(before, before_keys), (after, after_keys)] =
            [before, after].map(|text| fingerprint::split(text));
        if before != after || before_keys == after_keys {
            return true;
        }
        let name = |keys: &[&str]| keys.first().filter(|it| !it.is_empty()).map(|&it| it.into());
        note = Some(Difference {
            kind: "build",
            name: "Key of redacted values, so these cannot be compared".into(),
            before: name(&before_keys),
            after: name(&after_keys),
        });
        false
    });
    changes.extend(note);
    changes
}

/// The targets and tests whose result differs, new failures first.
pub(super) fn results(before: &Invocation, after: &Invocation) -> Vec<Difference<StatusLabel>> {
    if !before.has_events() || !after.has_events() {
        return Vec::new();
    }
    let mut changes = differing("target", &verdicts(&before.events), &verdicts(&after.events));
    // A target that only needs a failed one comes after that one.
    let failed = FailedActions::of(&after.events);
    changes.sort_by_key(|change| {
        let urgency = change.after.map_or(u8::MAX, StatusLabel::urgency);
        (urgency, !failed.is_of(&change.name), change.before.is_none())
    });
    changes
}

/// The tests that took longer, in milliseconds, by how much. A cached result has the duration of
/// another build's test run, so cached tests are left out, as are those that failed.
pub(super) fn slower_tests(before: &Build, after: &Build) -> Vec<Difference<u64>> {
    let times = |build: &Build| {
        let is_cached = |attempt: &TestAttempt| attempt.cached_locally || attempt.cached_remotely;
        let ran = build.tests.iter().filter(|test| !test.attempts.iter().any(is_cached));
        ran.filter(|test| !test.status.is_failure())
            .map(|test| (test.label.clone(), test.duration_ms))
            .collect()
    };
    let loss = |change: &Difference<u64>| {
        slowdown(change.before?.saturating_mul(1000), change.after?.saturating_mul(1000))
    };
    let mut changes = differing("test", &times(before), &times(after));
    changes.retain(|change| loss(change).is_some());
    changes.sort_by_key(|change| Reverse(loss(change)));
    changes
}

pub(super) fn actions<'a>(before: &'a ActionSet, after: &'a ActionSet) -> ActionChanges<'a> {
    let mut by_digest = HashMap::new();
    let mut by_output = HashMap::new();
    let mut by_shape = HashMap::new();
    let mut by_name = HashMap::new();
    for action in before.all.iter().filter(|action| !action.cancelled()) {
        by_digest.insert(&action.digest, action);
        by_output.insert((action.shape, &action.output), action);
        by_shape.insert(action.shape, action);
        by_name.insert((&action.target, &action.mnemonic), action);
    }
    let mut misses: Vec<_> = after
        .all
        .iter()
        .filter(|action| action.outcome != Outcome::Hit && !action.cancelled())
        .collect();
    misses.sort_by_cached_key(|action| Reverse(action.exec_us));
    let mut changes = ActionChanges::default();
    for after in misses {
        let counterpart = by_digest.get(&after.digest).or_else(|| match after.shape {
            // A cache miss lists no outputs, so match it by target and mnemonic.
            0 => {
                by_name.get(&(&after.target, &after.mnemonic)).filter(|_| !after.target.is_empty())
            }
            shape => by_output.get(&(shape, &after.output)).or_else(|| by_shape.get(&shape)),
        });
        match counterpart {
            Some(before) if before.outcome == Outcome::Hit => {
                changes.lost_hits.push(ActionPair { before, after });
            }
            Some(before) => changes.ran_again.push(ActionPair { before, after }),
            None => changes.added.push(after),
        }
    }
    let loss = |pair: &ActionPair<'_>| slowdown(pair.before.exec_us, pair.after.exec_us);
    changes.slower =
        changes.ran_again.iter().copied().filter(|pair| loss(pair).is_some()).collect();
    changes.slower.sort_by_cached_key(|pair| Reverse(loss(pair)));
    changes
}

/// The time lost, if it counts as a slowdown. A `before_us` of 0 means unknown, and gives `None`.
fn slowdown(before_us: u64, after_us: u64) -> Option<u64> {
    let loss_us = after_us.checked_sub(before_us)?;
    (before_us > 0 && loss_us >= MIN_SLOWDOWN_US.max(before_us / 10)).then_some(loss_us)
}

fn differing<T: Clone + PartialEq>(
    kind: &'static str,
    before: &ValuesByName<T>,
    after: &ValuesByName<T>,
) -> Vec<Difference<T>> {
    let names: BTreeSet<_> = before.keys().chain(after.keys()).collect();
    let names = names.into_iter().filter(|&name| before.get(name) != after.get(name));
    names
        .map(|name| Difference {
            kind,
            name: name.clone(),
            before: before.get(name).cloned(),
            after: after.get(name).cloned(),
        })
        .collect()
}

fn origin(build: &Invocation) -> ValuesByName<String> {
    let summary = &build.summary;
    let values = [
        ("Branch", &summary.origin.branch),
        ("Client", &summary.tool),
        ("Client version", &summary.tool_version),
        ("Command", &summary.command),
        ("Commit", &summary.origin.commit),
        ("Host", &summary.origin.host),
        ("Instance", &summary.instance),
        ("Repository", &summary.origin.repo),
        ("Targets", &summary.pattern),
        ("User", &summary.origin.user),
    ];
    let known = values.into_iter().filter(|(_, value)| !value.is_empty());
    known.map(|(name, value)| (name.to_owned(), value.clone())).collect()
}

/// The values of each option, one on each line: the order of repeated options matters.
fn options(build: &Build) -> ValuesByName<String> {
    let mut options = ValuesByName::<Vec<&str>>::new();
    // Metadata is compared key by key.
    for option in build.options.iter().filter(|option| option.name != "build_metadata") {
        options.entry(format!("--{}", option.name)).or_default().push(&option.value);
    }
    options.into_iter().map(|(name, values)| (name, values.join("\n"))).collect()
}

/// The worst result of each target over its configurations. A test's result replaces `Built`.
fn verdicts(build: &Build) -> ValuesByName<StatusLabel> {
    let mut targets: Vec<_> =
        build.targets.iter().map(|target| (&target.label, labels::target(target.status))).collect();
    let mut tests: Vec<_> =
        build.tests.iter().map(|test| (&test.label, labels::test(test.status))).collect();
    let mut verdicts = ValuesByName::new();
    // A later entry replaces an earlier one, so the most urgent comes last.
    for results in [&mut targets, &mut tests] {
        results.sort_by_key(|(_, label)| Reverse(label.urgency()));
        verdicts.extend(results.iter().map(|&(name, label)| (name.clone(), label)));
    }
    // If the execution of a test has broken down, Bazel may give the test no verdict.
    for action in &build.failed_actions {
        if let Some(verdict) = verdicts.get_mut(&action.label)
            && matches!(verdict.tone, Tone::Waiting | Tone::Neutral)
        {
            *verdict = labels::target(TargetStatus::Failed);
        }
    }
    verdicts
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fingerprints_of_different_keys_are_not_called_a_change() {
        let listed = |values: [&str; 2]| {
            let [before, after] =
                values.map(|value| ["A", "B"].map(|name| (name.into(), value.to_owned())).into());
            let changes = without_incomparable(differing("environment", &before, &after));
            Vec::from_iter(changes.into_iter().map(|change| change.name)).join(" ")
        };
        let note = "Key of redacted values, so these cannot be compared";
        assert_eq!(listed(["<redacted:1a2b>", "<redacted:9f3c5555>"]), note);
        assert_eq!(listed(["<redacted:00005555>", "<redacted:9f3c5555>"]), note);
        assert_eq!(listed(["<redacted:1a2b>", "<redacted:5555>"]), "A B");
        assert_eq!(listed(["<redacted:9f3c1a2b>", "<redacted:9f3c5555>"]), "A B");
        assert_eq!(listed(["X=<redacted:1a2b>", "Y=<redacted:9f3c5555>"]), "A B");
    }
}
