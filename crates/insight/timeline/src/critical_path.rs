//! The critical path of a build: the chain of steps, each waiting for the one before, that
//! determined its duration.
//!
//! Bazel's profile has that chain. For a build without a profile, it is estimated from the order of
//! the requests.

#[cfg(test)]
mod tests;

use bbb_build_events::Profile;

use crate::action_set::{Action, ActionSet};
use crate::clocks::Clocks;
use crate::step::TimelineStep;

/// The most steps of an estimated path.
const MAX_ESTIMATED_STEPS: usize = 10_000;

/// The chain of steps that determined the duration of a build.
pub struct CriticalPath {
    /// The steps, from first to last.
    pub steps: Vec<TimelineStep>,
    /// Whether the chain is inferred from the order of requests, because no profile has it.
    pub is_estimated: bool,
}

impl CriticalPath {
    pub(crate) fn find(actions: &ActionSet, profile: &Profile, clocks: Clocks) -> Self {
        let is_estimated = profile.critical_path.is_empty();
        let steps = if is_estimated {
            estimate(actions)
                .into_iter()
                .map(|action| TimelineStep::of_request(action, clocks))
                .collect()
        } else {
            let spans = profile.critical_path.iter();
            spans.map(|span| TimelineStep::of_span_with_action(span, actions, clocks)).collect()
        };
        Self { steps, is_estimated }
    }
}

/// Guesses the path without a profile: each action waited for the one that ended last before it.
fn estimate(actions: &ActionSet) -> Vec<&Action> {
    // Lookups take next to no time, so all of them would seem to wait for each other. Only
    // executions are therefore considered.
    let last_execution =
        |end: usize| actions.all[..end].iter().rposition(|action| action.outcome.ran());
    let predecessor = |&index: &usize| {
        let start_us = actions.all[index].start_us;
        last_execution(actions.all[..index].partition_point(|action| action.end_us() <= start_us))
    };
    let backwards = std::iter::successors(last_execution(actions.all.len()), predecessor);
    let mut path: Vec<_> =
        backwards.take(MAX_ESTIMATED_STEPS).map(|index| &actions.all[index]).collect();
    path.reverse();
    path
}
