//! Finds the commit from which builds are slow, as a cause of a slowdown.
//!
//! Each commit splits a branch's builds into earlier and later ones, and the split that explains
//! the most variance wins. Every slowdown has a first slow commit, so one is named only if no other
//! evidence contradicts it.

use super::cause::{Cause, CauseKind, Unit};
use super::evidence::{BuildIndices, ComparedBuilds};
use super::statistics::{Moments, separation, shift, shift_error};
use super::{AFTER, BEFORE};
use crate::ranking::{BoundedGroups, TopN};

/// A commit is a candidate if its split explains at most so many variances less than the best
/// split.
const CANDIDATE_VARIANCES: f64 = 18.0;
/// The standard errors by which other repositories must have slowed less.
const MIN_Z_SCORE: f64 = 2.5;

/// Whether a commit is plausible beside `causes`. It is not if they blame a worker, lost slots, the
/// client's version or flags, a user or evictions, or if time was added in queueing and transfers
/// but not in commands or analysis.
pub(super) fn can_explain(causes: &[Cause]) -> bool {
    use CauseKind::*;
    let has = |kinds: &[CauseKind]| causes.iter().any(|cause| kinds.contains(&cause.kind));
    let is_only_overhead = has(&[Queue, Fetching, Uploading]) && !has(&[Target, Running, Analysis]);
    let is_evicted = causes
        .iter()
        .any(|it| it.kind == CacheMisses && matches!(&*it.name, "evicted" | "incomplete"));
    !(has(&[Node, Slots, ToolVersion, FlagAdded, FlagRemoved, User])
        || is_only_overhead
        || is_evicted)
}

/// The first slow commit on the branch that shows it most clearly.
pub(super) fn first_slow(evidence: &ComparedBuilds) -> Option<Cause> {
    let mut best = TopN::new(1);
    for (repo, branches) in evidence.commits.iter() {
        let in_repo: [Moments; 2] = sum(branches
            .iter()
            .flat_map(|(_, commits)| commits.iter())
            .map(|(_, builds)| evidence.times_of(builds)));
        let elsewhere = [BEFORE, AFTER].map(|side| evidence.adjusted[side].without(in_repo[side]));
        if is_confined_to_repo(in_repo, elsewhere) {
            for (fit, cause) in branches.iter().filter_map(|(_, commits)| split(evidence, commits))
            {
                best.offer(fit, repo, || cause);
            }
        }
    }
    best.into_vec().pop()
}

/// Whether other repositories slowed much less, or have too few builds to tell. Otherwise the cause
/// is not a commit, which cannot slow their builds.
fn is_confined_to_repo(in_repo: [Moments; 2], elsewhere: [Moments; 2]) -> bool {
    let Some(error) = shift_error(elsewhere) else { return true };
    shift(elsewhere) < shift(in_repo) / 2.0
        && shift(in_repo) - shift(elsewhere) >= MIN_Z_SCORE * error
}

/// The commit that best divides the builds of a branch, and how well. Commits are ordered by their
/// first build.
fn split(evidence: &ComparedBuilds, commits: &BoundedGroups<BuildIndices>) -> Option<(f64, Cause)> {
    let mut commits: Vec<_> = commits.iter().filter(|(name, _)| !name.is_empty()).collect();
    commits.sort_unstable_by_key(|(_, builds)| builds.first());
    let times: Vec<_> = commits.iter().map(|(_, builds)| evidence.times_of(builds)).collect();
    let sides = sum(times.iter().copied());
    let by_date = separation(sides)?;
    let mut earlier = Moments::default();
    let mut splits = Vec::new();
    for ((name, _), [early, late]) in commits.into_iter().zip(times) {
        let split = [earlier, sides[BEFORE].with(sides[AFTER]).without(earlier)];
        splits.extend(separation(split).map(|fit| (fit, name, split)));
        earlier = earlier.with(early).with(late);
    }
    let &(fit, name, split) = splits.iter().max_by(|(a, ..), (b, ..)| a.total_cmp(b))?;
    let variance = Moments::pooled_variance(split);
    splits.retain(|&(other_fit, ..)| other_fit >= fit - CANDIDATE_VARIANCES * variance);
    let [first, last] = [splits.first()?, splits.last()?].map(|&(_, name, _)| name.to_owned());
    let measure = "Typical build of earlier and of later commits";
    let cause =
        CauseKind::Commit.with_measurement(name, measure, Unit::Us, split.map(Moments::typical_us));
    let range = (first != last).then_some([first, last]);
    super::inputs::fits_as_well(fit, by_date, variance).then_some((fit, Cause { range, ..cause }))
}

fn sum(times: impl Iterator<Item = [Moments; 2]>) -> [Moments; 2] {
    times.fold([Moments::default(); 2], |sums, it| {
        [BEFORE, AFTER].map(|side| sums[side].with(it[side]))
    })
}
