//! Finds the causes of a slowdown in what was built and how: a flag, a client version, a branch, a
//! user, or the mix of builds.
//!
//! A flag or version is a cause if it separates slow from fast builds at least as well as the date
//! does, measured by the explained sum of squares (`fit`).

use super::cause::{Cause, CauseKind, Unit};
use super::evidence::ComparedBuilds;
use super::statistics::{Moments, separation, shift, shift_error, slowdown};
use super::{AFTER, BEFORE};
use crate::ranking::TopN;

/// The share of the best `fit` that a setting, which is a flag or client version, must reach.
const MIN_FIT: f64 = 0.9;
/// Separations that differ by fewer variances are equally good.
const TIE_VARIANCES: f64 = 5.0;
/// By how much the share of the builds that have a setting must change.
const MIN_ADOPTION: f64 = 0.2;
/// Flags that change together cannot be told apart, so several are named.
const MAX_SETTINGS: usize = 3;
/// The part of a slowdown that may remain without the builds of the branch or user that it is
/// attributed to.
const MAX_REMAINING: f64 = 0.3;
/// The part of a slowdown that a *workload*, the builds of one command and pattern, must account
/// for.
const MIN_WORKLOAD_SHARE: f64 = 0.25;

/// Whether a split is about as good as another, or better.
pub(super) fn fits_as_well(fit: f64, other: f64, variance: f64) -> bool {
    fit >= (MIN_FIT * other).max(other - TIE_VARIANCES * variance)
}

/// The settings that are causes. If the cluster explains the slowdown (`is_explained_by_cluster`),
/// a setting that only shares its date is a coincidence, so it must fit clearly better than the
/// date.
pub(super) fn settings(evidence: &ComparedBuilds, is_explained_by_cluster: bool) -> Vec<Cause> {
    let [before, after] = evidence.adjusted;
    let Some(by_date) = separation(evidence.adjusted) else { return Vec::new() };
    let variance = Moments::pooled_variance(evidence.adjusted);
    let fits = |fit: &f64| {
        if is_explained_by_cluster {
            !fits_as_well(by_date, *fit, variance)
        } else {
            fits_as_well(*fit, by_date, variance)
        }
    };
    let versions = evidence.versions.iter().map(|it| (CauseKind::ToolVersion, it));
    let flags = evidence.comparable_flags().map(|it| (CauseKind::FlagAdded, it));
    let mut best = TopN::new(MAX_SETTINGS);
    for (kind, (name, members)) in versions.chain(flags).filter(|(_, (name, _))| !name.is_empty()) {
        let [early, late] = evidence.times_of(members);
        let adoption = late.count / after.count - early.count / before.count;
        let with = early.with(late);
        let without = before.with(after).without(with);
        let (kind, measure, split) = if adoption >= MIN_ADOPTION {
            (kind, "Typical build without it and with it", [without, with])
        } else if adoption <= -MIN_ADOPTION && kind == CauseKind::FlagAdded {
            (CauseKind::FlagRemoved, "Typical build with it and without it", [with, without])
        } else {
            continue;
        };
        if let Some(fit) = separation(split).filter(fits) {
            let values = split.map(Moments::typical_us);
            best.offer(fit, name, || (fit, kind.with_measurement(name, measure, Unit::Us, values)));
        }
    }
    let best = best.into_vec();
    let best_fit = best.first().map_or(0.0, |&(fit, _)| fit);
    best.into_iter()
        .filter(|&(fit, _)| fits_as_well(fit, best_fit, variance))
        .map(|(_, cause)| cause)
        .collect()
}

/// The branch or user whose builds are slow while all others are as fast as before.
pub(super) fn branch_or_user(evidence: &ComparedBuilds) -> Option<Cause> {
    let whole = shift(evidence.adjusted);
    let branches = evidence.branches.iter().map(|it| (CauseKind::Branch, it));
    let users = evidence.users.iter().map(|it| (CauseKind::User, it));
    let mut best = TopN::new(1);
    for (kind, (name, members)) in branches.chain(users).filter(|(_, (name, _))| !name.is_empty()) {
        let own = evidence.times_of(members);
        let rest = [BEFORE, AFTER].map(|side| evidence.adjusted[side].without(own[side]));
        let split = [rest[AFTER], own[AFTER]];
        let is_confined = shift_error(rest).is_some() && shift(rest) <= MAX_REMAINING * whole;
        if is_confined && slowdown(split).is_some() {
            let measure = "Typical build of the others and of this one";
            // A user with only one branch ties with that branch. The branch then wins.
            let fit = (separation(split), kind == CauseKind::Branch);
            best.offer(fit, name, || {
                kind.with_measurement(name, measure, Unit::Us, split.map(Moments::typical_us))
            });
        }
    }
    best.into_vec().pop()
}

/// The workload that added the most time by becoming more frequent.
pub(super) fn workload(evidence: &ComparedBuilds) -> Option<Cause> {
    let least = MIN_WORKLOAD_SHARE * shift(evidence.overall);
    let mut best = TopN::new(1);
    for (name, times) in evidence.workloads.iter().filter(|(name, _)| !name.is_empty()) {
        let shares = evidence.per_build(times.map(|side| side.count as u64 * 100));
        let slowness = times[AFTER].mean() - evidence.overall[BEFORE].mean();
        let effect = shares[AFTER].saturating_sub(shares[BEFORE]) as f64 / 100.0 * slowness;
        if effect >= least {
            best.offer(effect, name, || {
                CauseKind::Workload.with_measurement(name, "Share of builds", Unit::Percent, shares)
            });
        }
    }
    best.into_vec().pop()
}
