//! Daily sums of test results by target, and test runs by their inputs, in which `bbb-trends` finds
//! *flakes*: a failure and a pass on the same inputs.
//!
//! Two runs have the same inputs if they belong to one invocation, if the client's fingerprints are
//! equal, or if the cluster executed the same action. A run is stored under each key that it has.

use std::collections::BTreeMap;
use std::ops::Range;

use bbb_rows::{ActionRow, DiscardedRunRow, RunState, TestRow, TestStatus};
use rusqlite::{Connection, OptionalExtension, Result, Row};
use serde::{Deserialize, Serialize};

use super::merge::{MAX_DURATION_US, Max, Merge, Tally, mergeable};

/// The most failures that [`flakes`] examines, newest first.
pub const MAX_FAILURES: u32 = 50_000;
/// The days on which a pass is looked for, relative to that of the failure. A retry can wait over a
/// weekend.
const PASS_DAYS: [i64; 5] = [0, 1, -1, 2, 3];
/// The gRPC status of an action that timed out.
const DEADLINE_EXCEEDED: u64 = 4;

mergeable! {
    /// The results of one test. Each attempt of each shard counts.
    TestTotals {
        /// Runs that passed, and their time in microseconds.
        pub passed: Tally,
        /// Runs that failed or timed out, likewise.
        pub failed: Tally,
        /// Runs that timed out.
        pub timeouts: u64,
        /// Results that came from a cache.
        pub cached: u64,
        /// The longest run that passed.
        pub longest_us: Max<u64>,
        /// Of the pass that came nearest to its own timeout: that share in millionths, and its time
        /// and timeout in microseconds. A run that failed has only the timeout.
        pub nearest_timeout: Max<(u64, u64, u64)>,
    }
}

impl From<&TestRow> for TestTotals {
    fn from(row: &TestRow) -> Self {
        let run = Tally::one(row.duration_us.min(MAX_DURATION_US));
        let share = run.sum.saturating_mul(1_000_000).checked_div(row.timeout_us).unwrap_or(0);
        match passed(row) {
            None => Self { cached: row.cached.into(), ..Self::default() },
            Some(true) => Self {
                passed: run,
                longest_us: Max(run.sum),
                nearest_timeout: Max((share, run.sum, row.timeout_us)),
                ..Self::default()
            },
            Some(false) => Self {
                failed: run,
                timeouts: (row.status == TestStatus::Timeout).into(),
                nearest_timeout: Max((0, 0, row.timeout_us)),
                ..Self::default()
            },
        }
    }
}

/// One run of a test.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct TestRun {
    /// Microseconds since 1970.
    pub ts: i64,
    /// The id of the invocation.
    pub invocation: String,
    /// The log as `function/hash/size/instance`; empty if not known.
    pub log: String,
}

/// Failures of a test in one invocation, with a pass on the same inputs.
#[derive(Clone, Debug, PartialEq)]
pub struct Flake {
    /// The label of the test.
    pub target: String,
    /// The failed runs and their time in microseconds.
    pub failures: Tally,
    /// How many of them the client followed with another attempt. Only build events say so.
    pub retries: u64,
    /// The last of them.
    pub failed: TestRun,
    /// A run that passed on the same inputs.
    pub passed: TestRun,
    /// Why the inputs are known to be equal.
    pub same: SameInputs,
}

/// What two runs on equal inputs have in common.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SameInputs {
    /// The digest of the action.
    Action,
    /// The invocation id, configuration and shard.
    Invocation,
    /// The column `inputs_hash`.
    InputsHash,
}

/// Visits the flakes of `days`, and returns whether all failures were examined.
///
/// One failure is visited once for each of its keys under which a pass is found.
pub fn flakes(db: &Connection, days: Range<i64>, visit: impl FnMut(Flake)) -> Result<bool> {
    flakes_of(db, days, None, visit)
}

/// Like [`flakes`], for one test if a `label` is given.
pub fn flakes_of(
    db: &Connection,
    days: Range<i64>,
    label: Option<&str>,
    mut visit: impl FnMut(Flake),
) -> Result<bool> {
    let mut failures = db.prepare_cached(
        "SELECT ts, invocation, log, day, inputs, variant, target, runs, duration_us, retries
         FROM test_failures WHERE day >= ?1 AND day < ?2 AND runs > 0 AND target = coalesce(?4, target)
         ORDER BY day DESC LIMIT ?3",
    )?;
    let mut pass = db.prepare_cached(
        "SELECT ts, invocation, log FROM test_passes WHERE day = ?1 AND inputs = ?2 AND variant = ?3
         ORDER BY ts DESC, invocation DESC, log DESC",
    )?;
    let mut rows = failures.query((days.start, days.end, MAX_FAILURES, label))?;
    let mut examined = 0;
    while let Some(row) = rows.next()? {
        examined += 1;
        let day: i64 = row.get(3)?;
        let key = InputsKey { inputs: row.get(4)?, variant: row.get(5)? };
        for offset in PASS_DAYS {
            if let Some(passed) =
                pass.query_row((day + offset, key.inputs, key.variant), run_of).optional()?
            {
                let number = |column: usize| row.get(column).map(i64::unsigned_abs);
                let failures = Tally { count: number(7)?, sum: number(8)? };
                let target: String = row.get(6)?;
                let failed = run_of(row)?;
                let same = match key {
                    InputsKey { variant: NO_VARIANT, .. } => SameInputs::Action,
                    InputsKey { inputs, .. }
                        if inputs == fingerprint(&target, &failed.invocation) =>
                    {
                        SameInputs::Invocation
                    }
                    _ => SameInputs::InputsHash,
                };
                visit(Flake { target, failures, retries: number(9)?, failed, passed, same });
                break;
            }
        }
    }
    Ok(examined < MAX_FAILURES)
}

/// The log of `run`. The row of an action may lack it; then the build events of its invocation
/// supply it.
pub fn log_of(db: &Connection, target: &str, run: &TestRun, passed: bool) -> Result<String> {
    if !run.log.is_empty() {
        return Ok(run.log.clone());
    }
    let table = if passed { "test_passes" } else { "test_failures" };
    // 86400000000 is a day in microseconds. The result may have been reported after midnight.
    let select = format!(
        "SELECT log FROM {table} WHERE day IN (?1 / 86400000000, ?1 / 86400000000 + 1) AND inputs = ?2
         ORDER BY abs(ts - ?1)"
    );
    let log =
        db.query_row(&select, (run.ts, fingerprint(target, &run.invocation)), |row| row.get(0));
    Ok(log.optional()?.unwrap_or_default())
}

/// Equal for test runs on the same inputs. Postcard stores the fields in this order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
struct InputsKey {
    /// A fingerprint of target and inputs.
    inputs: i64,
    /// A fingerprint of configuration and shard.
    variant: i64,
}
/// The variant of a key made from an action's digest, which covers configuration and shard already.
const NO_VARIANT: i64 = 0;

#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct TestRuns {
    passes: BTreeMap<InputsKey, Max<TestRun>>,
    /// By key, invocation and target.
    failures: BTreeMap<(InputsKey, String, String), Failures>,
}

/// The failed runs under one key in one invocation.
#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
struct Failures {
    latest: Max<TestRun>,
    runs: Tally,
    retries: u64,
}

impl TestRuns {
    pub(super) fn add_result(&mut self, row: &TestRow) {
        let Some(passed) = passed(row) else { return };
        let log = log_name(&row.digest_function, &row.log, &row.instance);
        let run = Max(TestRun { ts: row.ts.0, invocation: row.invocation.clone(), log });
        let variant = fingerprint(&row.config, &row.shard.to_string());
        let known_inputs = (row.inputs_hash != 0).then(|| row.inputs_hash.to_string());
        for inputs in known_inputs.iter().chain([&row.invocation]) {
            // Builds that were given the same invocation id can have different inputs, so the
            // build's start time is mixed into the key.
            let build_start = if *inputs == row.invocation { row.build_started.0 } else { 0 };
            let key = InputsKey {
                inputs: fingerprint(&row.target, inputs),
                variant: variant ^ build_start,
            };
            self.add(key, &row.target, &run, passed, row.duration_us);
            if row.attempt > 1 {
                let key = (key, row.invocation.clone(), row.target.clone());
                self.failures.entry(key).or_default().retries += 1;
            }
        }
    }

    pub(super) fn add_action(&mut self, row: &ActionRow) {
        if row.mnemonic == "TestRunner" && matches!(row.status, 0 | DEADLINE_EXCEEDED) {
            let log = log_name(&row.digest_function, &row.stdout, &row.instance);
            let run = Max(TestRun { ts: row.ts.0, invocation: row.invocation.clone(), log });
            let key =
                InputsKey { inputs: fingerprint(&row.target, &row.action), variant: NO_VARIANT };
            self.add(key, &row.target, &run, !row.failed(), row.exec_us);
        }
    }

    /// Counts an execution whose result the scheduler discarded. An overdue one counts as failed.
    /// One that was stopped within its usual time, or whose outcome is unknown, says nothing about
    /// the test.
    pub(super) fn add_discarded(&mut self, row: &DiscardedRunRow) {
        let passed = match row.state {
            RunState::Passed => true,
            RunState::Failed | RunState::Overdue => false,
            RunState::Running | RunState::Ended | RunState::Unknown => return,
        };
        if row.mnemonic == "TestRunner" {
            let run = Max(TestRun {
                ts: row.ts.0,
                invocation: row.invocation.clone(),
                log: String::new(),
            });
            let key =
                InputsKey { inputs: fingerprint(&row.target, &row.action), variant: NO_VARIANT };
            self.add(key, &row.target, &run, passed, row.total_us);
        }
    }

    pub(super) fn heap_bytes(&self) -> usize {
        self.passes.len() * 250 + self.failures.len() * 500
    }

    pub(super) fn apply(&self, db: &Connection, day: i64, instance: &str) -> Result<()> {
        let mut pass = db.prepare_cached(
            "INSERT INTO test_passes VALUES (?1, ?2, ?3, ?4, ?5, ?6, ?7) ON CONFLICT DO UPDATE
             SET ts = ?4, invocation = ?5, log = ?6 WHERE (?4, ?5, ?6) > (ts, invocation, log)",
        )?;
        for (key, Max(run)) in &self.passes {
            pass.execute((
                day,
                key.inputs,
                key.variant,
                run.ts,
                &run.invocation,
                &run.log,
                instance,
            ))?;
        }
        let mut failure = db.prepare_cached(
            "INSERT INTO test_failures VALUES (?1, ?2, ?3, ?4, ?5, ?6, ?7, ?8, ?9, ?10, ?11) ON CONFLICT DO UPDATE
             SET ts = max(ts, ?4), log = iif((?4, ?6) > (ts, log), ?6, log),
                 runs = runs + ?8, duration_us = duration_us + ?9, retries = retries + ?10",
        )?;
        for ((key, id, target), Failures { latest: Max(run), runs, retries }) in &self.failures {
            let [runs, time, retries] = [runs.count, runs.sum, *retries].map(u64::cast_signed);
            failure.execute((
                day,
                key.inputs,
                key.variant,
                run.ts,
                id,
                &run.log,
                target,
                runs,
                time,
                retries,
                instance,
            ))?;
        }
        Ok(())
    }

    fn add(
        &mut self,
        key: InputsKey,
        target: &str,
        run: &Max<TestRun>,
        passed: bool,
        time_us: u64,
    ) {
        if passed {
            self.passes.entry(key).or_default().merge(run);
        } else {
            let key = (key, run.0.invocation.clone(), target.to_owned());
            let failures = self.failures.entry(key).or_default();
            failures.latest.merge(run);
            failures.runs.merge(&Tally::one(time_us.min(MAX_DURATION_US)));
        }
    }
}

/// Whether the test passed; `None` if it was cached or did not run to its end.
fn passed(row: &TestRow) -> Option<bool> {
    match row.status {
        _ if row.cached => None,
        TestStatus::Passed | TestStatus::Flaky => Some(true),
        TestStatus::Failed | TestStatus::Timeout => Some(false),
        _ => None,
    }
}

fn run_of(row: &Row<'_>) -> Result<TestRun> {
    Ok(TestRun { ts: row.get(0)?, invocation: row.get(1)?, log: row.get(2)? })
}

fn log_name(function: &str, digest: &str, instance: &str) -> String {
    if digest.is_empty() { String::new() } else { format!("{function}/{digest}/{instance}") }
}

fn fingerprint(first: &str, second: &str) -> i64 {
    let mut hasher = blake3::Hasher::new();
    let mut bytes = [0; 8];
    hasher.update(first.as_bytes()).update(&[0xff]).update(second.as_bytes());
    hasher.finalize_xof().fill(&mut bytes);
    i64::from_le_bytes(bytes)
}
