//! The report behind `/cost/savings`: the changes to builds or to the cluster that would have saved
//! the most.
//!
//! Each kind of change has its own estimate. Estimates can overlap, so they are never added up.

mod downloads;

use bbb_row_index::rollup::{self, HOUR_US, Tally, Usage};
use bbb_rows::MissReason;
use rusqlite::{Connection, Result};
use serde::Serialize;

use crate::arithmetic::scaled;
use crate::cache::EVICTED;
use crate::cost::{ClusterTotals, Spending, recorded_days};
use crate::period::Period;
use crate::price::{GIB, Prices, Resources};
use crate::ranking::TopN;
use crate::test_history::MIN_RUNS;
use crate::{capacity, flaky, slowdown};

const MAX_SAVINGS: usize = 10;

/// Misses of a target that a change would avoid.
struct AvoidableMisses {
    kind: &'static str,
    change: &'static str,
    reasons: &'static [MissReason],
    because: &'static str,
    /// The assumed share of these misses that the change avoids.
    percent: u64,
}

const AVOIDABLE: [AvoidableMisses; 4] = [
    AvoidableMisses {
        kind: "environment",
        change: "Pin the environment and platform",
        reasons: &[MissReason::Env, MissReason::Platform],
        because: "an environment variable or a platform property differed",
        percent: 100,
    },
    AvoidableMisses {
        kind: "uncached",
        change: "Allow caching",
        reasons: &[MissReason::NotCacheable, MissReason::Skipped],
        because: "caching was turned off",
        percent: 50,
    },
    AvoidableMisses {
        kind: "flags",
        change: "Build with the same flags everywhere",
        reasons: &[MissReason::Command, MissReason::Config],
        because: "the arguments or the configuration differed",
        percent: 50,
    },
    AvoidableMisses {
        kind: "dependencies",
        change: "Split the target or trim its dependencies",
        reasons: &[MissReason::Input],
        because: "an input changed",
        percent: 25,
    },
];

/// What could have been saved during a period.
#[derive(Debug, Serialize)]
pub struct Report {
    /// The days covered.
    pub period: Period,
    /// The value of `--price`.
    pub prices: Option<Prices>,
    /// At most ten, the largest first.
    pub savings: Vec<Saving>,
}

/// One change and its estimate.
#[derive(Debug, Serialize)]
pub struct Saving {
    /// A stable name for the kind of change.
    pub kind: &'static str,
    /// What to do, in words.
    pub change: &'static str,
    /// What to do it to.
    pub subject: SavingSubject,
    /// What it would have saved. Run time on clients counts as slot time.
    pub estimate: Spending,
    /// How the estimate was computed, in words.
    pub method: String,
}

/// What a change applies to.
#[derive(Debug, PartialEq, Serialize)]
#[serde(tag = "type", content = "name", rename_all = "snake_case")]
pub enum SavingSubject {
    /// All builds.
    Cluster,
    /// The target with this label.
    Target(String),
    /// The worker with this name.
    Node(String),
}

/// The largest savings: in money if there are `prices`, else in slot time.
pub fn report(db: &Connection, period: Period, prices: Option<&Prices>) -> Result<Report> {
    let parts = [of_targets(db, period, prices)?, of_tests_and_cluster(db, period, prices)?];
    Ok(merge(period, prices, parts))
}

/// The savings from avoidable cache misses of single targets. This is one half of a [`report`]; the
/// halves take about the same time, and can be read in parallel.
pub fn of_targets(db: &Connection, period: Period, prices: Option<&Prices>) -> Result<Vec<Saving>> {
    let mut ranking = SavingsRanking { prices, top: TopN::new(MAX_SAVINGS) };
    rollup::TARGETS.by_name(db, period.range(), |target, usage| ranking.target(&target, &usage))?;
    Ok(ranking.top.into_vec())
}

/// The other half of a [`report`]: the savings from tests, evictions, downloads and workers.
pub fn of_tests_and_cluster(
    db: &Connection,
    period: Period,
    prices: Option<&Prices>,
) -> Result<Vec<Saving>> {
    let mut ranking = SavingsRanking { prices, top: TopN::new(MAX_SAVINGS) };
    let cluster = ClusterTotals::read(db, period.range())?;
    ranking.evictions(&cluster);
    ranking.downloads(db, period, &cluster)?;
    ranking.tests(db, period)?;
    ranking.workers(db, period)?;
    Ok(ranking.top.into_vec())
}

/// The report that the two halves make.
pub fn merge(period: Period, prices: Option<&Prices>, halves: [Vec<Saving>; 2]) -> Report {
    let mut top = TopN::new(MAX_SAVINGS);
    for saving in halves.into_iter().flatten() {
        // The halves are sorted, and equal estimates keep their order.
        top.offer(saving.estimate, "", || saving);
    }
    Report { period, prices: prices.cloned(), savings: top.into_vec() }
}

struct SavingsRanking<'a> {
    prices: Option<&'a Prices>,
    top: TopN<Spending, Saving>,
}

impl SavingsRanking<'_> {
    fn target(&mut self, target: &str, usage: &Usage) {
        // Actions without a target or an output cannot be told apart.
        if target.is_empty() {
            return;
        }
        for AvoidableMisses { kind, change, reasons, because, percent } in AVOIDABLE {
            let ran = usage.missed_for(reasons);
            self.offer(kind, target, slot_time(scaled(ran.sum, percent, 100)), || {
                let method = format!(
                    "{} because {because}; assumes that {percent}% are avoided.",
                    runs_text(ran)
                );
                (change, SavingSubject::Target(target.into()), method)
            });
        }
    }

    fn evictions(&mut self, cluster: &ClusterTotals) {
        let ran = cluster.usage.missed_for(EVICTED);
        self.offer("evictions", "", slot_time(ran.sum), || {
            let method =
                format!("{} because a result or an output had been removed.", runs_text(ran));
            ("Raise --cache_size or --expire_after", SavingSubject::Cluster, method)
        });
    }

    fn downloads(
        &mut self,
        db: &Connection,
        period: Period,
        cluster: &ClusterTotals,
    ) -> Result<()> {
        // Reading the flags of all builds is not worth it if clients fetch less than half of the
        // outputs.
        let downloaded_bytes = cluster.used.downloaded_bytes;
        if (downloaded_bytes as f64) < GIB || downloaded_bytes <= cluster.usage.output_bytes / 2 {
            return Ok(());
        }
        let (builds, bytes) = downloads::of_full_downloads(db, period)?;
        let gib = bytes as f64 / GIB;
        if gib >= 1.0 {
            let used = Resources { downloaded_bytes: bytes / 2, ..Resources::default() };
            self.offer("downloads", "", used, || {
                let builds = format!("{builds} build{}", if builds == 1 { "" } else { "s" });
                let method = format!(
                    "{builds} downloaded all outputs, {gib:.0} GiB; assumes that 50% is not needed."
                );
                ("Build with --remote_download_toplevel", SavingSubject::Cluster, method)
            });
        }
        Ok(())
    }

    fn tests(&mut self, db: &Connection, period: Period) -> Result<()> {
        // A failure that no build event reported is not in `rollup::TESTS`, so a flaky test can
        // look stable there. This list keeps it from being reported as stable.
        let mut flaky = Vec::new();
        for test in flaky::report(db, period, "")?.tests {
            flaky.push(test.target.clone());
            let failed = Tally { count: test.flakes, sum: test.failed_runs_us };
            self.offer("flaky_test", &test.target, slot_time(failed.sum), || {
                let method = format!("{} failed on inputs that also passed.", runs_text(failed));
                ("Fix the flaky test", SavingSubject::Target(test.target.clone()), method)
            });
        }
        let days = recorded_days(db, period)?;
        rollup::TESTS.by_name(db, period.range(), |target, totals| {
            let passed = totals.passed;
            if totals.failed.count == 0 && passed.count >= MIN_RUNS && !flaky.contains(&target) {
                let spared_us = scaled(passed.sum, passed.count.saturating_sub(days), passed.count);
                self.offer("stable_test", &target, slot_time(spared_us), || {
                    let method = format!(
                        "{} without a failure; assumes that one run a day remains.",
                        runs_text(passed)
                    );
                    ("Run the test only once a day", SavingSubject::Target(target.clone()), method)
                });
            }
        })
    }

    fn workers(&mut self, db: &Connection, period: Period) -> Result<()> {
        // Earlier days would hide a worker that has just become slow, and accuse one that was
        // repaired.
        for worker in slowdown::slow_workers(db, period.last(7).range())? {
            let [usual, own] = worker.work_us.map(|sum| Tally { count: worker.actions, sum });
            self.offer("slow_worker", &worker.name, slot_time(own.sum - usual.sum), || {
                let method = format!(
                    "In the last seven days, {}, where other workers take {}.",
                    runs_text(own),
                    seconds(usual.mean())
                );
                (
                    "Repair or replace the slow worker",
                    SavingSubject::Node(worker.name.clone()),
                    method,
                )
            });
        }
        let idle_us = capacity::idle_slot_time_us(db, period)?;
        if idle_us >= HOUR_US {
            self.offer("idle_slots", "", slot_time(idle_us), || {
                let method = "The time of the slots that exceeded the peak demand of their hour. Calls of run take no slot, but need a worker.";
                ("Run fewer workers in quiet hours", SavingSubject::Cluster, method.into())
            });
        }
        Ok(())
    }

    /// `describe` returns the change, its subject and the method.
    fn offer(
        &mut self,
        kind: &'static str,
        name: &str,
        used: Resources,
        describe: impl FnOnce() -> (&'static str, SavingSubject, String),
    ) {
        if used != Resources::default() {
            let estimate = Spending::new(used, self.prices);
            self.top.offer(estimate, name, || {
                let (change, subject, method) = describe();
                Saving { kind, change, subject, estimate, method }
            });
        }
    }
}

fn slot_time(slot_us: u64) -> Resources {
    Resources { slot_us, ..Resources::default() }
}

fn runs_text(ran: Tally) -> String {
    format!("{} run{} × {}", ran.count, if ran.count == 1 { "" } else { "s" }, seconds(ran.mean()))
}

fn seconds(us: u64) -> String {
    format!("{:.2} s", us as f64 / 1e6)
}
