//! Tests each report on a few rows in a real row index, against results that are worked out in the
//! test.

use bbb_lifecycle::TaskGroup;
use bbb_row_index::RowIndex;
use bbb_rows::{
    ActionRow, AnyRow, BuildStatus, ConflictRow, EntryKind, EvictionRow, InvocationRow, MissReason,
    Outcome, Peer, PoolRow, TestRow, TestStatus, Timestamp, TransferRow,
};
use rusqlite::{Connection, Result};

use crate::capacity::AcceptableWait;
use crate::cost::Grouping;
use crate::period::DAY_US;
use crate::{
    BuildSelection, Day, Dimension, Period, Prices, cache, capacity, cost, flaky, savings, summary,
    test_history, times,
};

const SECOND: u64 = 1_000_000;
const TODAY: Day = Day(20_000);

async fn query_index<T: Send + 'static>(
    rows: Vec<AnyRow>,
    report: fn(&Connection, Period) -> Result<T>,
) -> T {
    let folder = tempfile::tempdir().unwrap();
    let tasks = TaskGroup::new("test");
    let index = RowIndex::with_rows(folder.path(), rows, &tasks).await.unwrap();
    index.read(move |db| report(db, Period::new(TODAY, 2))).await.unwrap()
}

/// Seconds after today's midnight.
fn at(seconds: i64) -> Timestamp {
    Timestamp(TODAY.0 * DAY_US + seconds * 1_000_000)
}

fn build(id: &str, user: &str, seconds: u64) -> InvocationRow {
    InvocationRow {
        ts: at(60),
        invocation: id.into(),
        user_name: user.into(),
        status: BuildStatus::Passed,
        wall_us: seconds * SECOND,
        ..InvocationRow::default()
    }
}

fn ran(id: &str, target: &str, seconds: u64) -> ActionRow {
    ActionRow {
        ts: at(30),
        invocation: id.into(),
        target: target.into(),
        outcome: Outcome::Executed,
        exec_us: seconds * SECOND,
        total_us: seconds * SECOND,
        ..ActionRow::default()
    }
}

fn tested(id: &str, target: &str, status: TestStatus) -> TestRow {
    TestRow {
        ts: at(40),
        invocation: id.into(),
        target: target.into(),
        status,
        duration_us: 10 * SECOND,
        log: format!("{id}-{status}/1"),
        ..TestRow::default()
    }
}

#[tokio::test]
async fn splits_the_wall_time_of_parallel_actions_across_midnight() {
    let action = ActionRow { ts: at(-1), queue_us: 10 * SECOND, ..ran("a", "//:x", 30) };
    let rows = vec![
        action.clone().into(),
        action.into(),
        InvocationRow { analysis_us: 5 * SECOND, ..build("a", "dev1", 110) }.into(),
        InvocationRow { status: BuildStatus::Cancelled, ..build("b", "dev1", 1) }.into(),
        build("c", "ci", 1).into(),
    ];
    let report = query_index(rows, |db, period| {
        let selection = BuildSelection(vec![(Dimension::User, "DEV1".into())]);
        times::report(db, period.last(1), &selection, Dimension::User, None)
    })
    .await;
    assert_eq!((report.total.builds, report.series[0].times.p50_us), (1, 110 * SECOND));
    // Queue, fetch, run, upload, analysis, and the rest of 110 s. The two actions overlap fully,
    // and count as one.
    assert_eq!(report.total.mean.parts().map(|us| us / SECOND), [10, 0, 30, 0, 5, 65]);
}

#[tokio::test]
async fn a_test_is_flaky_only_on_equal_inputs() {
    let mut rows =
        vec![InvocationRow { status: BuildStatus::Failed, ..build("a", "ci", 600) }.into()];
    // Build, target, action, shard, and whether it passed.
    for (id, target, action, shard, passed) in [
        ("a", "//:retried", "1", 1, false),
        ("a", "//:retried", "1", 1, true),
        ("a", "//:rebuilt", "2", 1, false),
        ("b", "//:rebuilt", "2", 1, true),
        ("a", "//:fixed", "3", 1, false),
        ("b", "//:fixed", "4", 1, true),
        ("a", "//:sharded", "5", 1, false),
        ("a", "//:sharded", "6", 2, true),
    ] {
        let ts = at(if passed { 10 } else { -10 });
        let status = if passed { TestStatus::Passed } else { TestStatus::Failed };
        let exit_code = Some((!passed).into());
        let run = ActionRow { ts, exit_code, action: action.into(), ..ran(id, target, 10) };
        rows.push(ActionRow { mnemonic: "TestRunner".into(), ..run }.into());
        let attempt = 1 + u64::from(passed && target == "//:retried");
        // The rows of a build's events have the time of its end.
        let ts = at(if id == "a" { -10 } else { 10 });
        rows.push(TestRow { ts, shard, attempt, ..tested(id, target, status) }.into());
    }
    let tests = query_index(rows, |db, period| flaky::report(db, period, "")).await.tests;
    let found: Vec<_> = tests
        .iter()
        .map(|it| (it.target.as_str(), it.flakes, it.broken_builds, it.lost_us / SECOND))
        .collect();
    assert_eq!(found, [("//:rebuilt", 1, 1, 600), ("//:retried", 1, 0, 10)]);
    let logs = [&tests[0].failed, &tests[0].passed].map(|run| run.log.clone().unwrap().digest);
    assert_eq!(logs, ["a-failed/1", "b-passed/1"]);
}

#[tokio::test]
async fn a_flake_breaks_its_build_unless_its_own_run_is_retried() {
    let mut rows = Vec::new();
    // Build, its status, and shard, run, attempt and verdict of each result.
    for (id, status, results) in [
        (
            "retried",
            BuildStatus::Failed,
            &[(1, 1, 1, false), (1, 1, 2, false), (1, 1, 3, true)][..],
        ),
        ("two runs", BuildStatus::Failed, &[(1, 1, 1, false), (1, 2, 1, true)]),
        ("tolerated", BuildStatus::Passed, &[(1, 1, 1, false), (1, 2, 1, true)]),
        ("two shards", BuildStatus::Failed, &[(1, 1, 1, false), (1, 1, 2, true), (2, 1, 1, false)]),
        ("same commit", BuildStatus::Passed, &[(2, 1, 1, true)]),
    ] {
        rows.push(InvocationRow { status, ..build(id, "ci", 600) }.into());
        for &(shard, run, attempt, passed) in results {
            let status = if passed { TestStatus::Passed } else { TestStatus::Failed };
            rows.push(
                TestRow { shard, run, attempt, inputs_hash: 1, ..tested(id, "//:t", status) }
                    .into(),
            );
        }
    }
    let flakes = query_index(rows, |db, period| flaky::flakes(db, period, "//:t")).await.unwrap();
    let broken: Vec<_> =
        flakes.builds.iter().filter(|it| it.broken).map(|it| &it.invocation).collect();
    assert_eq!(broken, ["two runs", "two shards"]);
    assert_eq!((flakes.test.flakes, flakes.test.broken_builds), (6, 2));
}

#[tokio::test]
async fn advises_smaller_downloads_only_for_builds_that_download_everything() {
    let mut rows = Vec::new();
    for (id, command, flags) in
        [("all", "build", "--remote_download_all"), ("default", "build", ""), ("silent", "", "")]
    {
        let tool_version = if command.is_empty() { "6.5.0" } else { "9.0.0" }.into();
        let row = InvocationRow {
            command: command.into(),
            flags: flags.into(),
            tool_version,
            ..build(id, "ci", 1)
        };
        let read = TransferRow {
            ts: at(1),
            invocation: id.into(),
            peer: Peer::Client,
            op: "read".into(),
            bytes: 4 << 30,
            ..TransferRow::default()
        };
        rows.extend([row.into(), read.into()]);
    }
    let saved = query_index(rows, |db, period| savings::report(db, period, None)).await.savings;
    let saved: Vec<_> =
        saved.iter().map(|it| (it.kind, it.estimate.used.downloaded_bytes)).collect();
    assert_eq!(saved, [("downloads", 2 << 30)]);
}

#[tokio::test]
async fn a_worker_is_not_slow_for_one_long_action_or_for_its_pool() {
    let mut rows = Vec::new();
    for (worker, pool, seconds, count) in [
        ("usual", "", 2, 400),
        ("unlucky", "", 2, 50),
        ("unlucky", "", 300, 1),
        ("large", "gpu", 60, 50),
        ("slow", "", 9, 50),
    ] {
        let row = ActionRow { worker: worker.into(), pool: pool.into(), ..ran("", "", seconds) };
        rows.extend(vec![AnyRow::from(row); count]);
    }
    let saved = query_index(rows, |db, period| savings::report(db, period, None)).await.savings;
    let subjects: Vec<_> = saved.into_iter().map(|it| it.subject).collect();
    assert_eq!(subjects, [savings::SavingSubject::Node("slow".into())]);
}

#[tokio::test]
async fn ranks_tests_by_failures_time_and_timeout() {
    let passed = |target| tested("a", target, TestStatus::Passed);
    let mut rows = vec![AnyRow::from(passed("//:steady")); 20];
    rows.push(TestRow { cached: true, duration_us: 900 * SECOND, ..passed("//:steady") }.into());
    rows.push(
        TestRow { duration_us: 50 * SECOND, timeout_us: 60 * SECOND, ..passed("//:slow") }.into(),
    );
    rows.push(TestRow { ts: at(-1), ..tested("b", "//:broken", TestStatus::Failed) }.into());
    let report = query_index(rows, |db, period| test_history::report(db, period, "")).await;
    let labels = |tests: &[test_history::TestTimes]| {
        tests.iter().map(|it| it.target.clone()).collect::<Vec<_>>()
    };
    assert_eq!(labels(&report.slowest), ["//:slow", "//:broken", "//:steady"]);
    assert_eq!(labels(&report.near_timeout), ["//:slow"]);
    assert_eq!(labels(&report.never_failed), ["//:steady"]);
    assert_eq!(report.grid[0].results.iter().map(|day| day.failed).collect::<Vec<_>>(), [1, 0]);
}

#[tokio::test]
async fn each_run_is_compared_with_the_timeout_that_it_had() {
    let run = |second, duration_s, timeout_s| {
        let passed = tested("a", "//:test", TestStatus::Passed);
        let (duration_us, timeout_us) = (duration_s * SECOND, timeout_s * SECOND);
        AnyRow::from(TestRow { ts: at(second), duration_us, timeout_us, ..passed })
    };
    let rows = vec![run(1, 90, 300), run(2, 4, 5), run(3, 1, 5)];
    let report = query_index(rows, |db, period| test_history::report(db, period, "")).await;
    let [test] = &report.near_timeout[..] else { panic!("{report:?}") };
    let times = [test.longest_us, test.nearest_us, test.timeout_us];
    assert_eq!(times, [90, 4, 5].map(|seconds| seconds * SECOND));
}

#[tokio::test]
async fn counts_a_miss_once_and_prices_evictions_in_run_time() {
    let lookup = |outcome| ActionRow { outcome, ..ran("a", "//:x", 0) }.into();
    let evicted = EvictionRow {
        ts: at(1),
        kind: EntryKind::Blob,
        entries: 1,
        bytes: 7,
        ..EvictionRow::default()
    };
    let rows = vec![
        lookup(Outcome::Hit),
        lookup(Outcome::Miss),
        ActionRow { miss_reason: MissReason::Incomplete, ..ran("a", "//:x", 9) }.into(),
        EvictionRow { never_read: true, digest: "ab".into(), ..evicted.clone() }.into(),
        evicted.into(),
        ConflictRow {
            ts: at(1),
            paths: "p\nq".into(),
            first_digests: "\n1".into(),
            second_digests: "2\n".into(),
            ..ConflictRow::default()
        }
        .into(),
    ];
    let report = query_index(rows, |db, period| cache::report(db, period, Some(":X"))).await;
    assert_eq!((report.targets[0].hits, report.targets[0].misses), (1, 1));
    assert_eq!(report.rerun_after_eviction.run_us, 9 * SECOND);
    assert_eq!((report.evictions[0].bytes, report.evictions[0].unread_bytes), (14, 7));
    assert_eq!(report.nondeterministic[0].latest.files, [["p", "", "2"], ["q", "1", ""]]);
}

#[tokio::test]
async fn costs_of_groups_add_up_and_savings_follow_their_method() {
    let transfer = |peer, op: &str| {
        TransferRow {
            ts: at(1),
            invocation: "a".into(),
            peer,
            op: op.into(),
            requests: 2000,
            bytes: 1 << 29,
            ..TransferRow::default()
        }
        .into()
    };
    let rows = vec![
        build("a", "dev1", 1).into(),
        ActionRow { miss_reason: MissReason::Env, output_bytes: 1, ..ran("a", "//:x", 3600) }
            .into(),
        ActionRow { miss_reason: MissReason::Input, output_bytes: 1, ..ran("", "//:y", 7200) }
            .into(),
        PoolRow { ts: at(7200), period_us: 3600 * SECOND, slots: 5, ..PoolRow::default() }.into(),
        transfer(Peer::Client, "read"),
        transfer(Peer::Bucket, "put"),
    ];
    let (costs, saved) = query_index(rows, |db, period| {
        let prices: Prices = "slot_hour=100,gib_out=20,1k_writes=1".parse().unwrap();
        let costs =
            [(Grouping::User, None), (Grouping::Target, None), (Grouping::Target, Some("//:x"))]
                .map(|(by, target)| cost::report(db, period, Some(&prices), by, target).unwrap());
        Ok((costs, savings::report(db, period, Some(&prices))?.savings))
    })
    .await;
    let groups = |at: usize| {
        costs[at]
            .groups
            .iter()
            .map(|it| (it.name.as_str(), it.spending.cost.unwrap()))
            .collect::<Vec<_>>()
    };
    // Three slot hours cost 300, half a GiB of downloads 10, and 2000 writes 2. Two of the five
    // slot hours are idle.
    assert_eq!((costs[0].total.cost, costs[0].recorded_days), (Some(312.0), 1));
    assert_eq!(costs[0].idle.cost, Some(200.0));
    // The downloads are those of dev1's build. Each action has half of the writes, and by target
    // half of the downloads.
    assert_eq!(groups(0), [("", 201.0), ("dev1", 111.0)]);
    assert_eq!(groups(1), [("//:y", 206.0), ("//:x", 106.0)]);
    assert_eq!(costs[2].series[1].spending.cost, Some(106.0));
    let saved: Vec<_> = saved.iter().map(|it| (it.kind, it.estimate.cost.unwrap())).collect();
    // The pool's hour had no demand. All of the miss of `//:x` counts as avoidable, and a quarter
    // of that of `//:y`.
    assert_eq!(saved, [("idle_slots", 500.0), ("environment", 100.0), ("dependencies", 50.0)]);
}

#[tokio::test]
async fn an_action_holds_its_slot_until_it_ends() {
    // Spread evenly, this work would fit into 9 slots. The twelfth action cannot share one.
    let burst = |number: i64| {
        vec![AnyRow::from(ActionRow { ts: at(number * 1800), ..ran("", "", 30) }); 12]
    };
    let needed = query_index((0..20).flat_map(burst).collect(), |db, period| {
        let needed =
            |wait| capacity::report(db, period, AcceptableWait(wait * SECOND), None).unwrap();
        Ok([10, 30, 60].map(|wait| needed(wait).pools[0].load.slots_needed))
    })
    .await;
    // Within these waits, a slot can start one, two or three of the twelve actions.
    assert_eq!(needed, [12, 6, 4]);
}

#[tokio::test]
async fn the_summary_separates_weeks_and_bounds_what_clients_report() {
    let huge = ActionRow {
        outcome: Outcome::Uploaded,
        exec_us: u64::MAX,
        output_bytes: u64::MAX,
        ..ran("a", "//:x", 0)
    };
    let rows = vec![
        huge.clone().into(),
        huge.into(),
        InvocationRow { wall_us: u64::MAX, analysis_us: u64::MAX, ..build("a", "ci", 0) }.into(),
        InvocationRow { ts: at(-6 * 86_400 - 1), ..build("b", "ci", 3) }.into(),
    ];
    let report = query_index(rows, |db, _| {
        summary::advice(db, TODAY, None)?;
        summary::weeks(db, TODAY, None)
    })
    .await;
    // A build counts for at most seven days.
    assert_eq!((report.week.misses, report.week.times.total_us), (2, 7 * 86_400 * SECOND));
    assert_eq!(report.previous.times.total_us, 3 * SECOND);
}

#[tokio::test]
async fn selects_and_groups_by_role_and_pattern() {
    let row = |id, role: &str, pattern: &str| {
        InvocationRow { role: role.into(), pattern: pattern.into(), ..build(id, "", 1) }.into()
    };
    let rows = vec![
        row("a", "CI", "//..."),
        row("b", "ci", "//a"),
        row("c", "", "//a"),
        row("d", "", "//a"),
    ];
    let report = query_index(rows, |db, period| {
        let selection = BuildSelection(vec![(Dimension::Pattern, "//a".into())]);
        times::report(db, period, &selection, Dimension::Role, None)
    })
    .await;
    let groups: Vec<_> =
        report.groups.iter().map(|it| (it.name.as_str(), it.times.builds)).collect();
    assert_eq!(groups, [("local", 2), ("ci", 1)]);
}
