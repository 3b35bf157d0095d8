//! What earlier builds say about a failed test: whether it is flaky, or also fails without the
//! user's change. A build's pages show these clues beside the failure.
//!
//! The baseline is the test's state in CI on the default branch. Each [`FailureClue`] is a recorded
//! fact: the commit graph is not known, so none says that a change is to blame.
//!
//! A [`TestVerdict`] is the test's overall result in one earlier build.

mod evidence;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, HashMap};

use bbb_rows::spelling::DEFAULT_BRANCHES;
use bbb_rows::{TestRow, Timestamp};
use rusqlite::{Connection, Result};

pub use self::evidence::{BuildOrigin, FLAKY_DAYS, RecentFlakes, TestVerdict, passed};
use crate::period::DAY_US;

/// A configuration that CI has not used for this long before its latest build is out of use.
const CONFIG_LIFETIME_US: i64 = DAY_US;
/// A branch may still lack a fix that reached the default branch this recently.
const RECENT_FIX_US: i64 = DAY_US;
/// From this many failures in a row, the streak is reported ahead of the test's flakiness.
const PERSISTENT_FAILURES: usize = 3;

/// A test that failed in a build.
#[derive(Clone, Debug)]
pub struct FailedTest {
    /// The test's label, such as `//app:test`.
    pub label: String,
    /// The id of its configuration.
    pub config: String,
    /// How often one shard failed in this build.
    pub failed_attempts: usize,
    /// The build in which it failed.
    pub build: BuildOrigin,
}

/// One fact about a failed test.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum FailureClue {
    /// It passed on the inputs on which it failed, in the build with this id.
    PassedOnSameInputs(String),
    /// It was flaky lately.
    Flaky(RecentFlakes),
    /// It failed in the latest builds of the default branch.
    Failing {
        /// The latest of them.
        latest: TestVerdict,
        /// Their number, as far as they were read.
        builds: usize,
        /// The first commit that failed after one that passed. Not given for a flaky test.
        since: Option<String>,
    },
    /// On the default branch it failed in this configuration, and passed in another.
    FailingInSomeConfigs(TestVerdict),
    /// It passes on the default branch, but only since a short time.
    Fixed {
        /// The last failure.
        failed: TestVerdict,
        /// The first pass after it.
        passed: TestVerdict,
    },
    /// It passed in the latest build of the default branch.
    Passed(TestVerdict),
    /// Its latest pass on the branch of the failed build, or without a branch for the same user.
    PassedHere(TestVerdict),
    /// It has failed this many times in a row here. Only given for a flaky test.
    Persistent(usize),
    /// No result of CI on a default branch was found.
    NoBaseline,
}

/// The facts about `test`, the most telling first. `rows` are its latest results in all builds.
pub fn clues(db: &Connection, test: &FailedTest, rows: &[TestRow]) -> Result<Vec<FailureClue>> {
    let verdicts = evidence::earlier_verdicts(db, &test.build, rows)?;
    let (flakes, same_inputs) = evidence::flakes(db, test)?;
    let is_flaky = flakes.times > 0;
    let flaky = is_flaky.then_some(FailureClue::Flaky(flakes));
    if let Some(build) = same_inputs {
        return Ok([FailureClue::PassedOnSameInputs(build)].into_iter().chain(flaky).collect());
    }
    // The earlier builds of the same work: of this branch, or of this author on a shared branch.
    let own: Vec<_> = verdicts.iter().filter(|it| continues(&test.build, &it.build)).collect();
    let own_failures = own.iter().rev().take_while(|verdict| !verdict.passed).count();
    let own_pass = own.into_iter().rfind(|verdict| verdict.passed);
    let baseline = baseline(test, &verdicts, own_pass, is_flaky);
    let passed_here = own_pass.filter(|pass| !pass.build.is_default_ci());
    let passed_here = passed_here.cloned().map(FailureClue::PassedHere);
    let in_a_row = own_failures + test.failed_attempts;
    let clues = match baseline {
        _ if !is_flaky => vec![Some(baseline), passed_here],
        FailureClue::Failing { builds, .. } if builds > 1 => vec![Some(baseline), flaky],
        _ if in_a_row >= PERSISTENT_FAILURES => {
            vec![Some(FailureClue::Persistent(in_a_row)), Some(baseline), flaky]
        }
        _ => vec![flaky, Some(baseline)],
    };
    Ok(clues.into_iter().flatten().collect())
}

/// Whether older rows could add to these clues.
pub fn needs_older_rows(clues: &[FailureClue]) -> bool {
    let is_flaky = clues.iter().any(|clue| matches!(clue, FailureClue::Flaky(_)));
    clues.iter().any(|clue| match clue {
        FailureClue::NoBaseline => true,
        FailureClue::Failing { since, .. } => since.is_none() && !is_flaky,
        _ => false,
    })
}

/// Whether a branch has one of the usual names of a default branch.
pub fn is_default_branch(branch: &str) -> bool {
    DEFAULT_BRANCHES.contains(&branch)
}

/// Whether `build` continues the work of `earlier`. On a shared branch each user has other changes.
fn continues(build: &BuildOrigin, earlier: &BuildOrigin) -> bool {
    let is_shared = build.branch.is_empty() || is_default_branch(&build.branch);
    let same_author = earlier.is_ci == build.is_ci && (build.is_ci || earlier.user == build.user);
    earlier.branch == build.branch && (same_author || !is_shared)
}

/// The state of the default branch. Only CI counts, because other builds have local changes.
fn baseline(
    test: &FailedTest,
    verdicts: &[TestVerdict],
    own_pass: Option<&TestVerdict>,
    is_flaky: bool,
) -> FailureClue {
    let mut states = Vec::new();
    for commits in by_config(test, verdicts) {
        states.extend(branch_state(&commits, is_flaky).map(|branch_state| match branch_state {
            FailureClue::Fixed { failed, passed }
                if !may_lack_fix(&test.build, own_pass, &failed, &passed) =>
            {
                FailureClue::Passed(commits[commits.len() - 1].clone())
            }
            branch_state => branch_state,
        }));
    }
    let is_failing =
        |branch_state: &FailureClue| matches!(branch_state, FailureClue::Failing { .. });
    let all_fail = states.iter().all(is_failing);
    match states.iter().find(|branch_state| is_failing(branch_state)).or(states.first()) {
        Some(FailureClue::Failing { latest, .. }) if !all_fail => {
            FailureClue::FailingInSomeConfigs(latest.clone())
        }
        branch_state => branch_state.cloned().unwrap_or(FailureClue::NoBaseline),
    }
}

/// Whether the sources of `build` may have a failure of the default branch without its fix.
/// `own_pass` is the latest pass among the builds that `build` continues.
fn may_lack_fix(
    build: &BuildOrigin,
    own_pass: Option<&TestVerdict>,
    failed: &TestVerdict,
    fixed: &TestVerdict,
) -> bool {
    !build.is_default_ci()
        && build.started.0 - fixed.build.started.0 < RECENT_FIX_US
        && own_pass.is_none_or(|pass| pass.build.started < failed.build.started)
}

/// The verdicts of the default branch for each configuration in use, the most recently used first.
/// If that of the failed test is among them, it is the only one.
fn by_config<'a>(test: &FailedTest, verdicts: &'a [TestVerdict]) -> Vec<Vec<&'a TestVerdict>> {
    let of_branch = |name: &str| -> Vec<_> {
        verdicts.iter().filter(|it| it.build.is_ci && it.build.branch == name).collect()
    };
    // The first branch on which CI ran the test is taken as the default one.
    let own = Some(&*test.build.branch).filter(|branch| is_default_branch(branch));
    let branches = own.into_iter().chain(DEFAULT_BRANCHES).map(of_branch);
    let verdicts = branches.into_iter().find(|found| !found.is_empty()).unwrap_or_default();
    let latest = |verdicts: &[&TestVerdict]| verdicts.last().map_or(0, |last| last.build.started.0);
    let oldest_in_use = latest(&verdicts) - CONFIG_LIFETIME_US;
    let mut configs: BTreeMap<&str, Vec<_>> = BTreeMap::new();
    for verdict in verdicts {
        configs.entry(&verdict.config).or_default().push(verdict);
    }
    configs.retain(|_, verdicts| latest(verdicts) >= oldest_in_use);
    let mut chosen = match configs.remove(&*test.config) {
        Some(same) => vec![same],
        None => configs.into_values().collect(),
    };
    chosen.sort_by_key(|verdicts| std::cmp::Reverse(latest(verdicts)));
    chosen.into_iter().map(in_commit_order).collect()
}

/// Moves each rerun next to the first build of its commit, and the passes of a commit after its
/// failures.
fn in_commit_order(mut verdicts: Vec<&TestVerdict>) -> Vec<&TestVerdict> {
    let mut first_built: HashMap<&str, Timestamp> = HashMap::new();
    for verdict in verdicts.iter().filter(|verdict| !verdict.build.commit.is_empty()) {
        first_built.entry(&verdict.build.commit).or_insert(verdict.build.started);
    }
    verdicts.sort_by_key(|verdict| {
        let build = &verdict.build;
        (first_built.get(&*build.commit).copied().unwrap_or(build.started), verdict.passed)
    });
    verdicts
}

/// The latest state of one configuration, from its verdicts in the order of their commits.
fn branch_state(commits: &[&TestVerdict], is_flaky: bool) -> Option<FailureClue> {
    let latest = *commits.last()?;
    let streak_len = commits.iter().rev().take_while(|it| it.passed == latest.passed).count();
    let (earlier, streak) = commits.split_at(commits.len() - streak_len);
    let first = streak[0];
    // A change of the result within one commit, or of a flaky test, need not come from a commit.
    let changed = earlier.last().filter(|before| {
        !is_flaky && !first.build.commit.is_empty() && before.build.commit != first.build.commit
    });
    Some(match changed {
        Some(&failed) if latest.passed => {
            FailureClue::Fixed { failed: failed.clone(), passed: first.clone() }
        }
        None if latest.passed => FailureClue::Passed(latest.clone()),
        _ => {
            let since = changed.map(|_| first.build.commit.clone());
            FailureClue::Failing { latest: latest.clone(), builds: streak_len, since }
        }
    })
}
