//! Reads the history of a failed test from the row index: its results in earlier builds of the same
//! repository, and how often it flaked. `failed_test` draws its clues from them.

use std::collections::{BTreeMap, HashMap};

use bbb_row_index::rollup;
use bbb_rows::{BuildStatus, TestRow, TestStatus, Timestamp};
use rusqlite::{Connection, OptionalExtension as _, Result};

use super::{FailedTest, is_default_branch};
use crate::period::DAY_US;

/// The days up to a build in which flakes are counted.
pub const FLAKY_DAYS: i64 = 30;

/// Who built which sources, and when.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct BuildOrigin {
    /// The invocation id.
    pub id: String,
    /// When the client began the build.
    pub started: Timestamp,
    /// The repository's URL; empty if not known.
    pub repo: String,
    /// The branch's name; empty if not known.
    pub branch: String,
    /// The commit's hash; empty if not known.
    pub commit: String,
    /// The user's name; empty if not known.
    pub user: String,
    /// Whether its role is CI, so that it has no changes beyond the commit.
    pub is_ci: bool,
}

/// The result of a test in one build, over all its runs, shards and attempts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TestVerdict {
    /// The build that ran the test, or took its result from a cache.
    pub build: BuildOrigin,
    /// The id of the configuration.
    pub config: String,
    /// Whether it passed in the end.
    pub passed: bool,
    /// Whether all results came from a cache.
    pub cached: bool,
}

/// The failed runs of a test on inputs on which it also passed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RecentFlakes {
    /// Their number in [`FLAKY_DAYS`].
    pub times: u64,
    /// Whether all were on the branch of the failed build, and that is not a default branch.
    pub only_on_branch: bool,
}

impl BuildOrigin {
    /// Whether CI built a default branch.
    pub fn is_default_ci(&self) -> bool {
        self.is_ci && is_default_branch(&self.branch)
    }

    fn read(db: &Connection, id: &str) -> Result<Option<(Self, BuildStatus)>> {
        let mut select = db.prepare_cached(
            "SELECT started, repo, branch, commit_sha, user_name, role, status FROM builds WHERE invocation = ?1",
        )?;
        let read = |row: &rusqlite::Row<'_>| {
            let build = Self {
                id: id.to_owned(),
                started: Timestamp(row.get::<_, Option<i64>>(0)?.unwrap_or(0)),
                repo: row.get(1)?,
                branch: row.get(2)?,
                commit: row.get(3)?,
                user: row.get(4)?,
                is_ci: row.get::<_, String>(5)?.eq_ignore_ascii_case("CI"),
            };
            Ok((build, BuildStatus::parse(&row.get::<_, String>(6)?)))
        };
        select.query_row([id], read).optional()
    }
}

/// The verdicts of the builds that began before `failed_build`, oldest first.
pub(super) fn earlier_verdicts(
    db: &Connection,
    failed_build: &BuildOrigin,
    rows: &[TestRow],
) -> Result<Vec<TestVerdict>> {
    let mut by_build: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for row in rows.iter().filter(|row| row.invocation != failed_build.id) {
        by_build.entry((&row.invocation, &row.config)).or_default().push(row);
    }
    let mut verdicts = Vec::new();
    for ((id, config), rows) in by_build {
        // An interrupted build may lack the shard that fails, or the retry that passes, so only
        // builds that ran to their end count.
        if let Some(passed) = passed(&rows)
            && let Some((build, BuildStatus::Passed | BuildStatus::Failed)) =
                BuildOrigin::read(db, id)?
            && build.repo.eq_ignore_ascii_case(&failed_build.repo)
            && build.started < failed_build.started
        {
            let cached = rows.iter().all(|row| row.cached);
            verdicts.push(TestVerdict { build, config: config.clone(), passed, cached });
        }
    }
    verdicts.sort_by_key(|verdict| verdict.build.started);
    Ok(verdicts)
}

/// Whether the last attempt of every run and shard passed. `None` if one did not end and none
/// failed.
pub fn passed(rows: &[&TestRow]) -> Option<bool> {
    let mut last = HashMap::new();
    for row in rows {
        let attempt = last.entry((row.run, row.shard)).or_insert((row.attempt, row.status));
        *attempt = (row.attempt, row.status).max(*attempt);
    }
    let statuses = || last.values().map(|&(_, status)| status);
    if statuses().any(|status| matches!(status, TestStatus::Failed | TestStatus::Timeout)) {
        return Some(false);
    }
    statuses()
        .all(|status| matches!(status, TestStatus::Passed | TestStatus::Flaky))
        .then_some(true)
}

/// The flakes before the build of `test`, and a build that passed on the inputs of its own failure.
pub(super) fn flakes(db: &Connection, test: &FailedTest) -> Result<(RecentFlakes, Option<String>)> {
    let failed_build = &test.build;
    let day = failed_build.started.0.div_euclid(DAY_US);
    // Failures by build and by the kind of proof for equal inputs (`rollup::SameInputs`). Several
    // kinds can cover one failure, so the largest count is taken, not the sum.
    let mut by_build: HashMap<String, [u64; 3]> = HashMap::new();
    let mut same_inputs = None;
    // The build can end on the next day.
    rollup::flakes_of(db, day + 1 - FLAKY_DAYS..day + 2, Some(&test.label), |flake| {
        if flake.failed.invocation != failed_build.id {
            by_build.entry(flake.failed.invocation).or_default()[flake.same as usize] +=
                flake.failures.count;
        } else if flake.passed.invocation != failed_build.id {
            same_inputs = Some(flake.passed.invocation);
        }
    })?;
    let has_own_branch =
        !failed_build.branch.is_empty() && !is_default_branch(&failed_build.branch);
    let mut flakes = RecentFlakes { times: 0, only_on_branch: has_own_branch };
    for (id, counts) in by_build {
        if let Some((build, _)) = BuildOrigin::read(db, &id)?
            && build.repo.eq_ignore_ascii_case(&failed_build.repo)
            && build.started < failed_build.started
        {
            flakes.times += counts.into_iter().max().unwrap_or(0);
            flakes.only_on_branch &= build.branch == failed_build.branch;
        }
    }
    Ok((flakes, same_inputs))
}
