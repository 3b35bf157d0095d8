//! A named interval of a build, made from a span of Bazel's profile or from an action that the
//! cluster recorded. It puts both sources on one clock, for the phases and the critical path.

use bbb_build_events::Span;
use serde::Serialize;

use crate::action_set::{Action, ActionSet};
use crate::clocks::Clocks;
use crate::span_match::action_of_span;

/// One of Bazel's phases, or the time in which the client waited for one action.
#[derive(Clone, Debug, Serialize)]
pub struct TimelineStep {
    /// Bazel's description, such as `Compiling a/b.cc`, or else the action's
    /// [`title`](Action::title).
    pub name: String,
    /// Microseconds since the start of the build; negative for a step that began before it.
    pub start_us: i64,
    /// Elapsed microseconds, including any time in the queue.
    pub duration_us: u64,
    /// The cluster's record of the action, if one matches the step.
    pub action: Option<Action>,
}

impl TimelineStep {
    /// The step of a span, without an action.
    pub(crate) fn of_span(span: &Span, clocks: Clocks) -> Self {
        Self {
            name: span.name.clone(),
            start_us: clocks.profile_to_build_us(span.start_us),
            duration_us: span.duration_us,
            action: None,
        }
    }

    /// The step of a span, with the one among `actions` that it waited for.
    pub(crate) fn of_span_with_action(span: &Span, actions: &ActionSet, clocks: Clocks) -> Self {
        let step = Self::of_span(span, clocks);
        let action = action_of_span(span, clocks.build_to_cluster_us(step.start_us), actions);
        Self { action: action.cloned(), ..step }
    }

    /// The step from the client's request for `action` until the response.
    pub(crate) fn of_request(action: &Action, clocks: Clocks) -> Self {
        Self {
            name: action.title(),
            start_us: clocks.cluster_to_build_us(action.start_us),
            duration_us: action.total_us,
            action: Some(action.clone()),
        }
    }
}
