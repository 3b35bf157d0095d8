//! Rollups: sums of one day's rows, from which `bbb-trends` computes the analytics pages. A
//! [`Series`] is one kind of sum, stored by day and name. The number in each `Series::new` is how
//! many shards (SQLite rows) hold one day.
//!
//! The sums do not depend on the order of the rows, or on how they are split among [`Rollup`]s.
//! They hold no user names: what belongs to a user is keyed by invocation. Each instance has its
//! own sums, and a query adds up those that it sees.

mod arrivals;
mod causes;
mod histogram;
mod merge;
mod pools;
mod reuse;
mod series;
mod storage;
mod test_runs;
#[cfg(test)]
mod tests;
mod usage;
mod workers;

use std::collections::BTreeMap;

use bbb_rows::{ActionRow, AnyRow, MissRow, Outcome, Peer, TransferRow};
use rusqlite::Connection;
use serde::{Deserialize, Serialize};

pub use arrivals::{Arrival, Arrivals};
pub use causes::CauseUsage;
pub use histogram::Histogram;
pub use merge::{Max, Merge, Tally};
pub use pools::{CallLoad, HOUR_US, PoolHour, PoolLoad, SLICE_MS};
pub use reuse::ReuseUsage;
pub use series::Series;
pub use storage::{Conflict, Conflicts, Evictions};
pub use test_runs::{
    Flake, MAX_FAILURES, SameInputs, TestRun, TestTotals, flakes, flakes_of, log_of,
};
pub use usage::{BuildUsage, Usage};
pub use workers::{Work, WorkerTimes};

use series::Sums;
use test_runs::TestRuns;

/// Changes whenever the serialized form of a [`Rollup`] or the meaning of a sum does.
pub const VERSION: u32 = 6;

/// The tables that [`Rollup::apply`] fills.
pub const SCHEMA: &str = "
    CREATE TABLE rollups (
        series TEXT, day INTEGER, shard INTEGER, instance TEXT, entries BLOB);
    CREATE INDEX rollups_by_shard ON rollups (day, series, shard, instance);
    CREATE TABLE test_passes (
        day INTEGER, inputs INTEGER, variant INTEGER, ts INTEGER, invocation TEXT, log TEXT, instance TEXT,
        PRIMARY KEY (day, inputs, variant, instance)) WITHOUT ROWID;
    CREATE TABLE test_failures (
        day INTEGER, inputs INTEGER, variant INTEGER, ts INTEGER, invocation TEXT, log TEXT,
        target TEXT, runs INTEGER, duration_us INTEGER, retries INTEGER, instance TEXT,
        PRIMARY KEY (day, inputs, variant, invocation, instance)) WITHOUT ROWID;";

/// Actions by target, or by their first output if the client names no target.
pub const TARGETS: Series<Usage> = Series::new("targets", 256);
/// Actions by mnemonic.
pub const MNEMONICS: Series<Usage> = Series::new("mnemonics", 4);
/// Actions and transfers by invocation.
pub const BUILDS: Series<BuildUsage> = Series::new("builds", 32);
/// Executions by worker.
pub const WORKERS: Series<WorkerTimes> = Series::new("workers", 8);
/// Demand, waits and slots by pool.
pub const POOLS: Series<PoolLoad> = Series::new("pools", 32);
/// Executions by [pool and hour](Arrivals::name).
pub const ARRIVALS: Series<Arrivals> = Series::new("arrivals", 1024);
/// Calls of `run` by pool.
pub const CALLS: Series<CallLoad> = Series::new("calls", 1);
/// Test results by target.
pub const TESTS: Series<TestTotals> = Series::new("tests", 64);
/// Differing outputs by target.
pub const CONFLICTS: Series<Conflicts> = Series::new("conflicts", 16);
/// Misses by root cause. The name is the line of
/// [`Cause::any_change`](bbb_rows::Cause::any_change).
pub const CAUSES: Series<CauseUsage> = Series::new("causes", 16);
/// Removed entries by tier.
pub const EVICTIONS: Series<Evictions> = Series::new("evictions", 1);
/// Requests to the bucket by operation.
pub const BUCKET_REQUESTS: Series<u64> = Series::new("bucket_requests", 1);
/// Bytes exchanged with clients, by `read` and `write`.
pub const CLIENT_BYTES: Series<u64> = Series::new("client_bytes", 1);
/// Bytes exchanged between nodes, by `other_zone`.
pub const NODE_BYTES: Series<u64> = Series::new("node_bytes", 1);

/// The name of all calls in [`TARGETS`] and [`MNEMONICS`].
pub const CALLS_NAME: &str = "Calls of run";

/// The column `instance` of the sums that describe the whole cluster.
const NO_INSTANCE: &str = "";

/// The series of [`InstanceSums`].
pub(crate) const BY_INSTANCE: [&str; 7] = [
    TARGETS.name,
    MNEMONICS.name,
    BUILDS.name,
    TESTS.name,
    CONFLICTS.name,
    CAUSES.name,
    CLIENT_BYTES.name,
];

/// The sums of some rows of one day.
#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Rollup {
    instances: BTreeMap<String, InstanceSums>,
    workers: Sums<WorkerTimes>,
    pools: Sums<PoolLoad>,
    arrivals: Sums<Arrivals>,
    calls: Sums<CallLoad>,
    evictions: Sums<Evictions>,
    bucket_requests: Sums<u64>,
    node_bytes: Sums<u64>,
}

/// The sums that belong to one instance. The others describe what all instances share.
#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
struct InstanceSums {
    targets: Sums<Usage>,
    mnemonics: Sums<Usage>,
    builds: Sums<BuildUsage>,
    tests: Sums<TestTotals>,
    conflicts: Sums<Conflicts>,
    causes: Sums<CauseUsage>,
    client_bytes: Sums<u64>,
    test_runs: TestRuns,
}

impl Rollup {
    /// Counts a row.
    pub fn add(&mut self, row: &AnyRow) {
        match row {
            AnyRow::Action(row) if row.is_call() => self.add_call(row),
            AnyRow::Action(row) => self.add_action(row),
            AnyRow::Transfer(row) => self.add_transfer(row),
            AnyRow::Test(row) => {
                let sums = self.instance_sums(&row.instance);
                sums.tests.add(&row.target, &row.into());
                sums.test_runs.add_result(row);
            }
            AnyRow::Conflict(row) => {
                let target = target_or(&row.target, row.paths.lines().next().unwrap_or_default());
                self.instance_sums(&row.instance).conflicts.add(target, &row.into());
            }
            AnyRow::DiscardedRun(row) => {
                self.instance_sums(&row.instance).test_runs.add_discarded(row);
            }
            AnyRow::Miss(row) => self.instance_sums(&row.instance).add_miss(row),
            AnyRow::Recheck(row) if !row.reused_from.is_empty() => {
                self.instance_sums(&row.instance)
                    .mnemonics
                    .update(&row.mnemonic, |it| it.reuse.add_recheck(row));
            }
            AnyRow::Eviction(row) => self.evictions.add(row.tier.as_str(), &row.into()),
            AnyRow::Pool(row) => self.pools.update(&row.pool, |load| load.add_sample(row)),
            AnyRow::Invocation(_)
            | AnyRow::Target(_)
            | AnyRow::Node(_)
            | AnyRow::Audit(_)
            | AnyRow::Recheck(_)
            | AnyRow::ToolCache(_) => {}
        }
    }

    /// An estimate of the memory in use, from the typical size of each kind of value.
    pub fn heap_bytes(&self) -> usize {
        self.instances.iter().map(|(name, sums)| name.len() + sums.memory_bytes()).sum::<usize>()
            + self.workers.heap_bytes(2 << 10)
            + self.pools.heap_bytes(256 << 10)
            + self.arrivals.values().map(|hour| size_of_val(&*hour.sample)).sum::<usize>()
    }

    /// Adds the sums to those of `day`, counted from 1970 in UTC. The caller holds a transaction.
    pub fn apply(&self, db: &Connection, day: i64) -> rusqlite::Result<()> {
        WORKERS.add(db, day, NO_INSTANCE, &self.workers)?;
        POOLS.add(db, day, NO_INSTANCE, &self.pools)?;
        ARRIVALS.add(db, day, NO_INSTANCE, &self.arrivals)?;
        CALLS.add(db, day, NO_INSTANCE, &self.calls)?;
        EVICTIONS.add(db, day, NO_INSTANCE, &self.evictions)?;
        BUCKET_REQUESTS.add(db, day, NO_INSTANCE, &self.bucket_requests)?;
        NODE_BYTES.add(db, day, NO_INSTANCE, &self.node_bytes)?;
        self.instances.iter().try_for_each(|(instance, sums)| sums.apply(db, day, instance))
    }

    fn instance_sums(&mut self, instance: &str) -> &mut InstanceSums {
        self.instances.entry(instance.to_owned()).or_default()
    }

    fn add_action(&mut self, row: &ActionRow) {
        let target = target_or(&row.target, &row.output);
        let usage = Usage::from(row);
        let sums = self.instance_sums(&row.instance);
        sums.targets.add(target, &usage);
        sums.mnemonics.add(&row.mnemonic, &usage);
        sums.builds.update(&row.invocation, |build| build.add_action(row, target, &usage));
        if row.outcome == Outcome::Executed {
            sums.test_runs.add_action(row);
            self.pools.update(&row.pool, |load| load.add_action(row));
            self.arrivals.update(&Arrivals::name_of(row), |hour| hour.add(row));
            if !row.worker.is_empty() && !row.cancelled() {
                self.workers.add(&row.worker, &workers::times_of(row, usage.work_us()));
            }
        }
    }

    fn add_call(&mut self, row: &ActionRow) {
        if row.outcome != Outcome::Executed {
            return;
        }
        let usage = Usage::of_call(row);
        let sums = self.instance_sums(&row.instance);
        sums.targets.add(CALLS_NAME, &usage);
        sums.mnemonics.add(CALLS_NAME, &usage);
        sums.builds.update(&row.invocation, |build| build.usage.merge(&usage));
        self.calls.update(&row.pool, |load| load.add(row));
    }

    fn add_transfer(&mut self, row: &TransferRow) {
        match row.peer {
            Peer::Bucket => self.bucket_requests.add(&row.op, &row.requests),
            Peer::Client => {
                let sums = self.instance_sums(&row.instance);
                sums.client_bytes.add(&row.op, &row.bytes);
                if row.op == "read" {
                    sums.builds.update(&row.invocation, |it| it.downloaded_bytes.merge(&row.bytes));
                }
            }
            Peer::Node => self.node_bytes.add(&row.op, &row.bytes),
            Peer::Unknown => {}
        }
    }
}

impl InstanceSums {
    fn add_miss(&mut self, row: &MissRow) {
        let usage = CauseUsage::from(row);
        row.causes().for_each(|cause| self.causes.add(&cause.any_change().to_string(), &usage));
        if row.reason != row.first_reason {
            let correction = Usage::from(row);
            self.targets.add(target_or(&row.target, &row.output), &correction);
            self.mnemonics.add(&row.mnemonic, &correction);
            self.builds.update(&row.invocation, |build| build.usage.merge(&correction));
        }
    }

    fn memory_bytes(&self) -> usize {
        size_of::<Self>()
            + self.targets.heap_bytes(300)
            + self.mnemonics.heap_bytes(500)
            + self.builds.heap_bytes(500)
            + self.tests.heap_bytes(200)
            + self.causes.heap_bytes(100)
            + self.conflicts.heap_bytes(4 << 10)
            + self.test_runs.heap_bytes()
    }

    fn apply(&self, db: &Connection, day: i64, instance: &str) -> rusqlite::Result<()> {
        TARGETS.add(db, day, instance, &self.targets)?;
        MNEMONICS.add(db, day, instance, &self.mnemonics)?;
        BUILDS.add(db, day, instance, &self.builds)?;
        TESTS.add(db, day, instance, &self.tests)?;
        CONFLICTS.add(db, day, instance, &self.conflicts)?;
        CAUSES.add(db, day, instance, &self.causes)?;
        CLIENT_BYTES.add(db, day, instance, &self.client_bytes)?;
        self.test_runs.apply(db, day, instance)
    }
}

/// Removes all sums of `day`.
pub fn delete_day(db: &Connection, day: i64) -> rusqlite::Result<()> {
    for table in ["rollups", "test_passes", "test_failures"] {
        db.execute(&format!("DELETE FROM {table} WHERE day = ?1"), [day])?;
    }
    Ok(())
}

fn target_or<'a>(target: &'a str, output: &'a str) -> &'a str {
    if target.is_empty() { output } else { target }
}
