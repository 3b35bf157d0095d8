//! Finds the actions on a build's critical path.

use bbb_events::Span;

use super::action_set::{Action, ActionSet};

/// How far a request may lie outside of its step, since the two are timed by different clocks.
const CLOCK_TOLERANCE_US: i64 = 500_000;
/// The most actions that are examined for one step, from its end backwards.
const MAX_CANDIDATES: usize = 2000;
/// The most steps of an estimated path.
const MAX_ESTIMATED_STEPS: usize = 10_000;

/// The index of the action that a step of Bazel's critical path waited for.
///
/// A profile names no digests. This takes the request whose target or output the step names, and
/// whose time is closest to the step's. `start_us` is the step's start on the cluster's clock.
pub(super) fn action_of(step: &Span, start_us: i64, actions: &ActionSet) -> Option<usize> {
    let end_us = start_us.saturating_add_unsigned(step.duration_us);
    let earliest = start_us.saturating_sub(CLOCK_TOLERANCE_US);
    let latest = end_us.saturating_add(CLOCK_TOLERANCE_US);
    let ended = &actions.all[..actions.all.partition_point(|action| action.end_us() <= latest)];
    let candidates = ended.iter().enumerate().rev().take(MAX_CANDIDATES);
    candidates
        .filter(|(_, action)| action.start_us >= earliest && action.total_us <= step.duration_us)
        .filter(|(_, action)| names(step, action))
        .min_by_key(|(_, action)| {
            action.start_us.abs_diff(start_us).saturating_add(action.end_us().abs_diff(end_us))
        })
        .map(|(index, _)| index)
}

/// `Testing //a:b` names its target, and `Compiling a/b.cc` the stem of `b.pic.o`.
fn names(step: &Span, action: &Action) -> bool {
    if let Some(shard) = action.shard()
        && !step.name.replace(',', "").contains(&shard.replace('_', " "))
    {
        return false;
    }
    if !step.target.is_empty() {
        return step.target == *action.target;
    }
    let output = stem(&action.output);
    step.name
        .split_whitespace()
        .any(|word| word == &*action.target || !output.is_empty() && stem(word) == output)
}

fn stem(path: &str) -> &str {
    path.rsplit('/').next().and_then(|name| name.split('.').next()).unwrap_or_default()
}

/// Guesses the path without a profile: each action waited for the one that ended last before it.
pub(super) fn estimate(actions: &ActionSet) -> Vec<usize> {
    // Lookups take next to no time, so all of them would seem to wait for each other.
    let last_run = |end: usize| actions.all[..end].iter().rposition(|action| action.outcome.ran());
    let predecessor = |&index: &usize| {
        let start_us = actions.all[index].start_us;
        last_run(actions.all[..index].partition_point(|action| action.end_us() <= start_us))
    };
    let last = last_run(actions.all.len());
    let mut path: Vec<_> =
        std::iter::successors(last, predecessor).take(MAX_ESTIMATED_STEPS).collect();
    path.reverse();
    path
}
