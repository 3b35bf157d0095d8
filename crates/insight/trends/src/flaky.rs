//! The report behind `/tests/flaky`: tests that both failed and passed on the same inputs.
//!
//! A *flake* is such a failed run. The row index finds flakes, with three kinds of proof that the
//! inputs were equal ([`SameInputs`]). A flake *broke* its build if no retry followed it and the
//! build did not pass.

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap, HashSet};

use bbb_row_index::rollup::{self, Flake, Merge, SameInputs, Tally, TestRun};
use bbb_rows::BuildStatus;
use rusqlite::{Connection, OptionalExtension, Result};
use serde::Serialize;

use crate::builds::MAX_WALL_US;
use crate::period::Period;
use crate::ranking::{MAX_ROWS, TopN, contains_ignoring_case};

/// The flaky tests of a period.
#[derive(Debug, Serialize)]
pub struct Report {
    /// The days covered.
    pub period: Period,
    /// The number of flaky tests.
    pub count: u64,
    /// The time that all of them cost.
    pub lost_us: u64,
    /// The builds that any of them broke.
    pub broken_builds: u64,
    /// Whether the oldest failures were left out because of a limit.
    pub truncated: bool,
    /// The tests that cost the most time.
    pub tests: Vec<FlakyTest>,
}

/// A test that flaked during the period, and what that cost.
#[derive(Clone, Debug, Default, Serialize)]
pub struct FlakyTest {
    /// The test's label, such as `//app:test`.
    pub target: String,
    /// Failed runs whose inputs also passed.
    pub flakes: u64,
    /// The time of those runs.
    pub failed_runs_us: u64,
    /// Builds that failed with a flake of this test as the last attempt of a run.
    pub broken_builds: u64,
    /// The wall time of the broken builds, and the time of the failed runs in other builds.
    pub lost_us: u64,
    /// The latest flake.
    pub failed: LoggedTestRun,
    /// A pass on its inputs.
    pub passed: LoggedTestRun,
}

/// A flaky test, and where it flaked.
#[derive(Debug)]
pub struct FlakyTestDetail {
    /// The test's totals over the period.
    pub test: FlakyTest,
    /// The latest builds in which it flaked.
    pub builds: Vec<FlakyBuild>,
}

/// The flakes of one test in one build.
#[derive(Debug, Serialize)]
pub struct FlakyBuild {
    /// The id of the build.
    pub invocation: String,
    /// When a flake was reported, in microseconds since 1970.
    pub ts: i64,
    /// Failed runs whose inputs also passed.
    pub flakes: u64,
    /// Whether they broke the build.
    pub broken: bool,
}

/// One run of a test.
#[derive(Clone, Debug, Default, Serialize)]
pub struct LoggedTestRun {
    /// Microseconds since 1970.
    pub ts: i64,
    /// The id of its build.
    pub invocation: String,
    /// Its log, if the client uploaded one.
    pub log: Option<LogBlob>,
}

/// Where a test's log is in the CAS.
#[derive(Clone, Debug, Serialize)]
pub struct LogBlob {
    /// The instance name under which the client uploaded it.
    pub instance: String,
    /// The name of the digest function, such as `sha256`.
    pub digest_function: String,
    /// `hash/size`.
    pub digest: String,
}

/// The flaky tests whose label contains `filter`.
pub fn report(db: &Connection, period: Period, filter: &str) -> Result<Report> {
    let (by_test, complete) = gather(db, period, |target| contains_ignoring_case(target, filter))?;
    let mut lost_us = 0;
    let mut broken = HashSet::new();
    let mut top = TopN::new(MAX_ROWS);
    for (target, builds) in &by_test {
        let test = totals(target, builds);
        lost_us += test.lost_us;
        broken
            .extend(builds.iter().filter(|(_, build)| build.broken_us.is_some()).map(|(id, _)| id));
        top.offer((test.lost_us, test.flakes), target, || (test, builds));
    }
    let tests = top.into_vec().into_iter().map(|(test, builds)| with_example(db, test, builds));
    Ok(Report {
        period,
        count: by_test.len() as u64,
        lost_us,
        broken_builds: broken.len() as u64,
        truncated: !complete,
        tests: tests.collect::<Result<_>>()?,
    })
}

/// The test with this label and the builds in which it flaked. `None` if it did not flake during
/// `period`.
pub fn flakes(db: &Connection, period: Period, label: &str) -> Result<Option<FlakyTestDetail>> {
    let (mut by_test, _) = gather(db, period, |target| target == label)?;
    let Some(builds) = by_test.remove(label) else { return Ok(None) };
    let test = with_example(db, totals(label, &builds), &builds)?;
    let listed = |(invocation, build): (String, BuildFlakes)| FlakyBuild {
        invocation,
        ts: build.example.failed.ts,
        flakes: build.failures().count,
        broken: build.broken_us.is_some(),
    };
    let mut builds: Vec<_> = builds.into_iter().map(listed).collect();
    builds.sort_by_cached_key(|build| (Reverse(build.ts), build.invocation.clone()));
    builds.truncate(MAX_ROWS);
    Ok(Some(FlakyTestDetail { test, builds }))
}

/// The flakes of one test by invocation.
type ByBuild = HashMap<String, BuildFlakes>;

/// The flakes by test, and whether all failures were examined.
fn gather(
    db: &Connection,
    period: Period,
    wanted: impl Fn(&str) -> bool,
) -> Result<(BTreeMap<String, ByBuild>, bool)> {
    let mut by_test: BTreeMap<String, ByBuild> = BTreeMap::new();
    let complete = rollup::flakes(db, period.range(), |flake| {
        if wanted(&flake.target) {
            let builds = by_test.entry(flake.target.clone()).or_default();
            builds.entry(flake.failed.invocation.clone()).or_default().add(flake);
        }
    })?;
    let mut select = db.prepare_cached(
        "SELECT status, wall_us / max(tests_failed, 1) FROM builds WHERE invocation = ?1",
    )?;
    for (invocation, build) in
        by_test.values_mut().flatten().filter(|(_, build)| build.ends_in_a_flake())
    {
        let found: Option<(String, i64)> =
            select.query_row([invocation], |row| Ok((row.get(0)?, row.get(1)?))).optional()?;
        // With `--runs_per_test_detects_flakes`, a build passes although a run failed.
        let failed = found.filter(|(status, _)| BuildStatus::parse(status) != BuildStatus::Passed);
        build.broken_us = failed.map(|(_, wall_us)| wall_us.clamp(0, MAX_WALL_US).unsigned_abs());
    }
    Ok((by_test, complete))
}

fn totals(target: &str, builds: &ByBuild) -> FlakyTest {
    let mut test = FlakyTest { target: target.to_owned(), ..FlakyTest::default() };
    for build in builds.values() {
        let failures = build.failures();
        test.flakes += failures.count;
        test.failed_runs_us += failures.sum;
        test.broken_builds += u64::from(build.broken_us.is_some());
        test.lost_us += failures.sum.max(build.broken_us.unwrap_or(0));
    }
    test
}

fn with_example(db: &Connection, mut test: FlakyTest, builds: &ByBuild) -> Result<FlakyTest> {
    if let Some(FlakeExample { failed, passed, .. }) =
        builds.values().map(|build| &build.example).max()
    {
        test.failed = with_log(db, &test.target, failed, /* passed */ false)?;
        test.passed = with_log(db, &test.target, passed, /* passed */ true)?;
    }
    Ok(test)
}

/// The flakes of one test in one build.
#[derive(Default)]
struct BuildFlakes {
    /// By the kind of proof for equal inputs. Several kinds can cover the same failure.
    failures: [Tally; 3],
    /// The failures that another attempt followed, likewise.
    retries: [u64; 3],
    /// If the flakes broke the build, this test's share of its wall time.
    broken_us: Option<u64>,
    example: FlakeExample,
}

/// The report shows the greatest example: the latest of those whose passing run has a log, if any
/// has.
#[derive(Default, PartialEq, Eq, PartialOrd, Ord)]
struct FlakeExample {
    has_pass_log: bool,
    failed: TestRun,
    passed: TestRun,
}

impl BuildFlakes {
    fn add(&mut self, flake: Flake) {
        // Action rows lack Bazel's attempt numbers, so an action that fails and passes in one build
        // counts as retried.
        let is_retried_action =
            flake.same == SameInputs::Action && flake.passed.invocation == flake.failed.invocation;
        self.retries[flake.same as usize] +=
            if is_retried_action { flake.failures.count } else { flake.retries };
        self.failures[flake.same as usize].merge(&flake.failures);
        let example = FlakeExample {
            has_pass_log: !flake.passed.log.is_empty(),
            failed: flake.failed,
            passed: flake.passed,
        };
        if example > self.example {
            self.example = example;
        }
    }

    fn failures(&self) -> Tally {
        self.failures.into_iter().max_by_key(|tally| tally.count).unwrap_or_default()
    }

    /// Whether some run or shard had no attempt after its flake. Passes of other runs do not make
    /// up for it.
    fn ends_in_a_flake(&self) -> bool {
        let has_unretried_failure =
            |same: SameInputs| self.failures[same as usize].count > self.retries[same as usize];
        let retries = self.retries.into_iter().max().unwrap_or(0);
        has_unretried_failure(SameInputs::Invocation)
            || has_unretried_failure(SameInputs::InputsHash)
            || self.failures().count > retries
    }
}

fn with_log(db: &Connection, target: &str, run: &TestRun, passed: bool) -> Result<LoggedTestRun> {
    let name = rollup::log_of(db, target, run, passed)?;
    // The name is `FUNCTION/HASH/SIZE/INSTANCE`, or empty without a log.
    let parts = <[&str; 4]>::try_from(name.splitn(4, '/').collect::<Vec<_>>());
    let log = parts.ok().map(|[function, hash, size, instance]| LogBlob {
        instance: instance.to_owned(),
        digest_function: function.to_owned(),
        digest: format!("{hash}/{size}"),
    });
    Ok(LoggedTestRun { ts: run.ts, invocation: run.invocation.clone(), log })
}
