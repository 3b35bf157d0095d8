//! Converts the times of a build's two sources into *build time*: microseconds since the build
//! began.
//!
//! - The cluster records actions in Unix time, by its own clock. The client's clock, which dates
//!   the start of the build, may differ from it. That difference is the *skew*.
//! - Bazel's profile counts from the start of the profile, which is not the start of the build.

use bbb_build_events::Profile;
use bbb_rows::BuildStatus;

use crate::action_set::{Action, ActionSet};
use crate::summary::BuildSummary;

/// Actions that lie further than this outside of their build show that the client's clock differs.
const MAX_UNCORRECTED_SKEW_US: u64 = 250_000;

/// When a build began, on the cluster's clock and on that of its profile.
#[derive(Clone, Copy)]
pub(crate) struct Clocks {
    start_in_cluster_us: i64,
    start_in_profile_us: i64,
    /// How far the cluster's clock is taken to be ahead of the client's; 0 if nothing is corrected.
    pub(crate) skew_us: i64,
}

impl Clocks {
    pub(crate) fn align(build: &BuildSummary, actions: &ActionSet, profile: &Profile) -> Self {
        let start_us = build.start_ms.saturating_mul(1000);
        let skew_us = skew_to_correct_us(build, actions);
        let start_in_profile_us = match profile.start_ms {
            Some(profile_ms) => start_us.saturating_sub_unsigned(profile_ms.saturating_mul(1000)),
            // The first phase, Bazel's launch, begins before the profile does.
            None => profile.phases.first().map_or(0, |launch| launch.start_us.min(0)),
        };
        Self { start_in_cluster_us: start_us.saturating_add(skew_us), start_in_profile_us, skew_us }
    }

    pub(crate) fn cluster_to_build_us(self, cluster_us: i64) -> i64 {
        cluster_us.saturating_sub(self.start_in_cluster_us)
    }

    pub(crate) fn profile_to_build_us(self, profile_us: i64) -> i64 {
        profile_us.saturating_sub(self.start_in_profile_us)
    }

    pub(crate) fn build_to_cluster_us(self, build_us: i64) -> i64 {
        build_us.saturating_add(self.start_in_cluster_us)
    }
}

/// The smallest shift after which all requests lie within the build, or 0 if that shift does not
/// prove a skew.
fn skew_to_correct_us(build: &BuildSummary, actions: &ActionSet) -> i64 {
    let build_start_us = build.start_ms.saturating_mul(1000);
    let build_end_us = build.end_ms().saturating_mul(1000);
    let first_start_us =
        actions.all.iter().map(|action| action.start_us).min().unwrap_or(build_start_us);
    // The client does not wait for an action that it has cancelled.
    let last_awaited =
        actions.all.iter().rfind(|action| !action.cancelled() && action.progress.is_none());
    let last_end_us = last_awaited.map_or(build_start_us, Action::end_us);

    let overrun_us = last_end_us.saturating_sub(build_end_us).max(0);
    // Negative if the first request seems to precede the build.
    let lead_in_us = first_start_us.saturating_sub(build_start_us);
    let skew_us = overrun_us.min(lead_in_us);

    // The actions of an interrupted build can outlast it although the clocks agree.
    let was_interrupted =
        matches!(build.status, BuildStatus::Disconnected | BuildStatus::Cancelled);
    let is_proven = skew_us < 0 || !was_interrupted;
    if is_proven && skew_us.unsigned_abs() > MAX_UNCORRECTED_SKEW_US { skew_us } else { 0 }
}
