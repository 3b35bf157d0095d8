//! Causes in what was built and how: a flag, a version, a commit, the mix of builds.
//!
//! A property is a cause if it separates slow from fast builds about as well as the date does.

use super::cause::{Cause, CauseKind, Unit};
use super::evidence::Evidence;
use super::statistics::{Moments, separation};
use crate::top::Top;

/// The part of the date's separation that a property must reach.
const MIN_FIT: f64 = 0.9;
/// By how much the share of the builds that have a property must change.
const MIN_ADOPTION: f64 = 0.2;
/// Flags that change together cannot be told apart, so several are named.
const MAX_SETTINGS: usize = 3;

pub(super) fn setting(evidence: &Evidence) -> Vec<Cause> {
    let [before, after] = evidence.adjusted;
    let by_date = separation(evidence.adjusted).unwrap_or_default();
    let versions = evidence.versions.iter().map(|it| (CauseKind::ToolVersion, it));
    let flags = evidence.flags.iter().map(|it| (CauseKind::FlagAdded, it));
    let mut best = Top::new(MAX_SETTINGS);
    for (kind, (name, members)) in versions.chain(flags).filter(|(_, it)| !it.0.is_empty()) {
        let [early, late] = evidence.times_of(members);
        let adoption = late.count / after.count - early.count / before.count;
        let with = early.with(late);
        let without = before.with(after).without(with);
        let (kind, measure, split) = if adoption >= MIN_ADOPTION {
            (kind, "Typical build, without and with it", [without, with])
        } else if adoption <= -MIN_ADOPTION && kind == CauseKind::FlagAdded {
            (CauseKind::FlagRemoved, "Typical build, with and without it", [with, without])
        } else {
            continue;
        };
        if let Some(fit) = separation(split).filter(|fit| *fit >= MIN_FIT * by_date) {
            let values = split.map(Moments::typical_us);
            best.offer(fit, name, || (fit, kind.shown_by(name, measure, Unit::Us, values)));
        }
    }
    let best = best.into_vec();
    let best_fit = best.first().map_or(0.0, |first| first.0);
    best.into_iter().filter(|it| it.0 >= MIN_FIT * best_fit).map(|it| it.1).collect()
}

/// The first slow commit, on the branch that shows it most clearly. Commits are ordered by their first build.
pub(super) fn commit(evidence: &Evidence) -> Option<Cause> {
    let mut best = Top::new(1);
    for (_, branch) in evidence.commits.iter() {
        let mut commits: Vec<_> = branch.iter().filter(|commit| !commit.0.is_empty()).collect();
        commits.sort_unstable_by_key(|commit| commit.1.first());
        let times: Vec<_> = commits.iter().map(|commit| evidence.times_of(commit.1)).collect();
        let sides = [0, 1]
            .map(|side| times.iter().map(|it| it[side]).fold(Moments::default(), Moments::with));
        let Some(by_date) = separation(sides) else { continue };
        let mut earlier = Moments::default();
        for ((name, _), [early, late]) in commits.into_iter().zip(times) {
            let split = [earlier, sides[0].with(sides[1]).without(earlier)];
            if let Some(fit) = separation(split).filter(|fit| *fit >= MIN_FIT * by_date) {
                let measure = "Typical build, before it and from it on";
                best.offer(fit, name, || {
                    CauseKind::Commit.shown_by(
                        name,
                        measure,
                        Unit::Us,
                        split.map(Moments::typical_us),
                    )
                });
            }
            earlier = earlier.with(early).with(late);
        }
    }
    best.into_vec().pop()
}

/// The slow kind of build whose share grew most.
pub(super) fn workload(evidence: &Evidence) -> Option<Cause> {
    let usual = evidence.workloads.iter().map(|it| it.1[0]).fold(Moments::default(), Moments::with);
    let mut best = Top::new(1);
    for (name, times) in evidence.workloads.iter().filter(|it| !it.0.is_empty()) {
        let shares = evidence.per_build(times.map(|side| side.count as u64 * 100));
        let effect = shares[1].saturating_sub(shares[0]) as f64 * (times[1].mean() - usual.mean());
        best.offer(effect, name, || {
            CauseKind::Workload.shown_by(name, "Share of builds", Unit::Percent, shares)
        });
    }
    best.into_vec().pop()
}
