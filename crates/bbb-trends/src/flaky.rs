//! Tests that both failed and passed on the same inputs.

use std::collections::{BTreeMap, HashMap};

use bbb_index::rollup::{self, Flake, Merge, Tally, TestRun};
use rusqlite::{Connection, OptionalExtension, Result};
use serde::Serialize;

use crate::builds::MAX_WALL_US;
use crate::period::Period;
use crate::top::{MAX_ROWS, Top, contains};

/// The flaky tests of a period.
#[derive(Debug, Serialize)]
pub struct Report {
    /// The days covered.
    pub period: Period,
    /// The number of flaky tests.
    pub count: u64,
    /// The time that all of them cost.
    pub lost_us: u64,
    /// Whether the oldest failures were left out because of a limit.
    pub truncated: bool,
    /// The tests that cost the most time.
    pub tests: Vec<FlakyTest>,
}

/// One flaky test.
#[derive(Clone, Debug, Default, Serialize)]
pub struct FlakyTest {
    /// The label.
    pub target: String,
    /// Failed runs whose inputs also passed.
    pub flakes: u64,
    /// The time of those runs.
    pub failed_runs_us: u64,
    /// Builds in which no retry passed.
    pub broken_builds: u64,
    /// The wall time of the broken builds, and the time of the failed runs in other builds.
    pub lost_us: u64,
    /// The latest flake.
    pub failed: Run,
    /// A pass on its inputs.
    pub passed: Run,
}

/// One run of a test.
#[derive(Clone, Debug, Default, Serialize)]
pub struct Run {
    /// Microseconds since 1970.
    pub ts: i64,
    /// The id of its build.
    pub invocation: String,
    /// Its log, if the client uploaded one.
    pub log: Option<Log>,
}

/// A blob in the CAS.
#[derive(Clone, Debug, Serialize)]
pub struct Log {
    /// The instance name.
    pub instance: String,
    /// The digest function.
    pub digest_function: String,
    /// `hash/size`.
    pub digest: String,
}

/// The flaky tests whose label contains `filter`.
pub fn report(db: &Connection, period: Period, filter: &str) -> Result<Report> {
    rank(db, period, |target| contains(target, filter))
}

/// The test with this label, if it was flaky.
pub fn test(db: &Connection, period: Period, label: &str) -> Result<Option<FlakyTest>> {
    Ok(rank(db, period, |target| target == label)?.tests.pop())
}

fn rank(db: &Connection, period: Period, wanted: impl Fn(&str) -> bool) -> Result<Report> {
    let mut by_test: BTreeMap<String, HashMap<String, BuildFlakes>> = BTreeMap::new();
    let complete = rollup::flakes(db, period.range(), |flake| {
        if wanted(&flake.target) {
            let builds = by_test.entry(flake.target.clone()).or_default();
            builds.entry(flake.failed.invocation.clone()).or_default().add(flake);
        }
    })?;
    let mut wall = db.prepare_cached(
        "SELECT wall_us / max(tests_failed, 1) FROM builds WHERE invocation = ?1",
    )?;
    let mut lost_us = 0;
    let mut top = Top::new(MAX_ROWS);
    for (target, builds) in &by_test {
        let mut test = FlakyTest { target: target.clone(), ..FlakyTest::default() };
        for (invocation, build) in builds {
            let failures = build.failures();
            let mut wall_us: i64 = 0;
            if !build.recovered {
                test.broken_builds += 1;
                wall_us = wall.query_row([invocation], |row| row.get(0)).optional()?.unwrap_or(0);
            }
            test.flakes += failures.count;
            test.failed_runs_us += failures.sum;
            test.lost_us += failures.sum.max(wall_us.clamp(0, MAX_WALL_US).unsigned_abs());
        }
        lost_us += test.lost_us;
        top.offer((test.lost_us, test.flakes), target, || (test, builds));
    }
    let mut tests = Vec::new();
    for (mut test, builds) in top.into_vec() {
        if let Some((_, failed, passed)) = builds.values().map(|build| &build.example).max() {
            test.failed = run(db, &test.target, failed, false)?;
            test.passed = run(db, &test.target, passed, true)?;
        }
        tests.push(test);
    }
    Ok(Report { period, count: by_test.len() as u64, lost_us, truncated: !complete, tests })
}

/// The flakes of one test in one build.
#[derive(Default)]
struct BuildFlakes {
    /// By the kind of proof for equal inputs. Several kinds can cover the same failure.
    failures: [Tally; 3],
    recovered: bool,
    /// Whether the logs are known, the failure, and the pass.
    example: (bool, TestRun, TestRun),
}

impl BuildFlakes {
    fn add(&mut self, flake: Flake) {
        self.failures[flake.same as usize].merge(&flake.failures);
        self.recovered |= flake.passed.invocation == flake.failed.invocation;
        let example = (!flake.passed.log.is_empty(), flake.failed, flake.passed);
        if example > self.example {
            self.example = example;
        }
    }

    fn failures(&self) -> Tally {
        self.failures.into_iter().max_by_key(|tally| tally.count).unwrap_or_default()
    }
}

fn run(db: &Connection, target: &str, run: &TestRun, passed: bool) -> Result<Run> {
    let name = rollup::log_of(db, target, run, passed)?;
    let parts = <[&str; 4]>::try_from(name.splitn(4, '/').collect::<Vec<_>>());
    let log = parts.ok().map(|[function, hash, size, instance]| Log {
        instance: instance.to_owned(),
        digest_function: function.to_owned(),
        digest: format!("{hash}/{size}"),
    });
    Ok(Run { ts: run.ts, invocation: run.invocation.clone(), log })
}
