//! Tests of runs that share an invocation id, of builds that Bazel repeats, and of the spellings of
//! users, branches and labels.

use bbb_row_archive::ForgetSubject;
use bbb_rows::{
    ActionRow, AnyRow, BuildStatus, InvocationAttemptId, InvocationRow, MAX_INVOCATION_ATTEMPTS,
    TestRow, TestStatus, Timestamp,
};

use super::rig::*;
use crate::{BuildFilter, rollup};

const SECOND: i64 = 1_000_000;

/// A run whose truth is known. Times are those of the nodes.
#[derive(Clone, Debug)]
struct Run {
    row: InvocationRow,
    /// What the index should say.
    status: BuildStatus,
    /// The number of its command among those of the history.
    command: u64,
    actions: Vec<Timestamp>,
}

/// `SplitMix64`.
struct SplitMix(u64);

impl SplitMix {
    fn below(&mut self, bound: i64) -> i64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.0 ^ self.0 >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ mixed >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
        ((mixed ^ mixed >> 31) % bound.unsigned_abs()).cast_signed()
    }
}

/// Commands of one CI job around midnight. Some are repeated by Bazel, some by CI with the same
/// invocation id, some are killed, and some lose a file without being repeated. The machines'
/// clocks can be wrong.
fn history(random: &mut SplitMix, job: i64) -> Vec<Run> {
    let mut now = START_US + DAY_US - random.below(600) * SECOND;
    let mut runs: Vec<Run> = Vec::new();
    let shares_build_id = random.below(2) == 0;
    for command in 0..3 {
        let by_bazel = random.below(2) == 0;
        let attempts = 1 + random.below(3);
        for attempt in 0..attempts {
            let is_last = attempt + 1 == attempts;
            // Bazel exits with 39 if the cache lost a file.
            let (status, exit_code) = match random.below(4) {
                _ if by_bazel && !is_last => (BuildStatus::Retried, Some(39)),
                0 if is_last => (BuildStatus::Failed, Some(39)),
                1 => (BuildStatus::Disconnected, None),
                2 => (BuildStatus::Failed, Some(1)),
                _ => (BuildStatus::Passed, Some(0)),
            };
            let wall_s = 3 + random.below(100);
            let skew = [0, 0, 0, -300, 300][random.below(5) as usize] * SECOND;
            let first = runs.last().filter(|_| by_bazel && attempt > 0).map(|run| &run.row);
            let row = InvocationRow {
                ts: Timestamp(now + wall_s * SECOND + random.below(SECOND / 2)),
                started: first.map_or(Timestamp(now + skew), |first| first.started),
                wall_us: first.map_or(0, |it| it.wall_us) + (wall_s * SECOND).unsigned_abs(),
                invocation: format!("{job}-{command}-{}", if by_bazel { attempt } else { 0 }),
                build_id: match (shares_build_id, by_bazel) {
                    (true, _) => job.to_string(),
                    (false, true) => format!("{job}-{command}"),
                    (false, false) => format!("{job}-{command}-{attempt}"),
                },
                command: "test".into(),
                pattern: format!("//{command}/..."),
                status: if status == BuildStatus::Retried { BuildStatus::Failed } else { status },
                exit_code,
                ..InvocationRow::default()
            };
            let count = random.below(4);
            let time = |_| Timestamp(now + SECOND + random.below((wall_s - 1) * SECOND));
            let actions = (0..count).map(time).collect();
            now =
                (row.ts.0 / 1000 + 1) * 1000 + if by_bazel { 0 } else { random.below(90) * SECOND };
            runs.push(Run { row, status, command: (job * 3 + command).unsigned_abs(), actions });
        }
    }
    runs
}

fn rows_of(run: &Run) -> Vec<AnyRow> {
    let InvocationRow { ts, invocation, build_id, wall_us, .. } = run.row.clone();
    let running = InvocationRow {
        ts: Timestamp(ts.0 - SECOND),
        wall_us: wall_us - SECOND.unsigned_abs(),
        status: BuildStatus::Running,
        exit_code: None,
        ..run.row.clone()
    };
    let test = TestRow { ts, invocation: invocation.clone(), ..TestRow::default() };
    let action =
        |&ts| ActionRow { ts, build_id: build_id.clone(), ..action(&invocation, 0) }.into();
    let rows = [running.into(), run.row.clone().into(), test.into()];
    run.actions.iter().map(action).chain(rows).collect()
}

/// Prints its score with `--no-capture`. `BBB_SEED` chooses other histories, and `BBB_LONG=yes`
/// more.
#[tokio::test(start_paused = true)]
async fn every_run_has_its_own_status_rows_and_attempts() {
    let seed = std::env::var("BBB_SEED").map_or(1, |seed| seed.parse().unwrap());
    let jobs = bbb_testing::short_or_long(12, 300);
    let random = &mut SplitMix(seed);
    let runs: Vec<_> = (0..jobs).flat_map(|job| history(random, job)).collect();
    let mut rows: Vec<_> = runs.iter().flat_map(rows_of).collect();
    rows.sort_by_cached_key(|_| random.below(i64::MAX));
    let rig = Rig::new();
    for batch in rows.chunks(rows.len() / 3) {
        rig.write(batch.to_vec()).await;
        rig.synced().await;
    }
    for location in ["segments", "compacted"] {
        let index = rig.synced().await;
        let mut wrong = Vec::new();
        for run in &runs {
            let attempts = index.attempts(&run.row.invocation).await.unwrap().builds;
            let own = &attempts.iter().find(|build| build.row.ts == run.row.ts).unwrap().row;
            let actions = index.actions_of(&own.invocation).await.unwrap();
            let mut times = run.actions.clone();
            times.sort();
            let is_right = own.status == run.status
                && attempts.len() == runs.iter().filter(|it| it.command == run.command).count()
                && actions.iter().map(|action| action.ts).eq(times)
                && index.tests_of(&own.invocation).await.unwrap().len() == 1;
            wrong.extend((!is_right).then_some(run));
        }
        println!("seed {seed}, {location}: {} of {} runs are wrong", wrong.len(), runs.len());
        assert!(wrong.len() * 100 <= runs.len(), "{wrong:#?}");
        let retried = BuildFilter { status: Some(BuildStatus::Retried), ..BuildFilter::default() };
        let listed = index.builds(&retried, None, 1000).await.unwrap().builds.len();
        assert_eq!(listed, runs.iter().filter(|run| run.status == BuildStatus::Retried).count());
        rig.compact().await;
    }
}

/// The rows of a run of the invocation `a` in the minute `number`, with one action and one test.
fn rerun(number: i64, status: TestStatus) -> [AnyRow; 3] {
    let started = Timestamp(START_US + number * 60 * SECOND);
    let ts = Timestamp(started.0 + 9 * SECOND);
    let base = invocation("a", &format!("dev{number}"), 0);
    let row = InvocationRow { ts, started, wall_us: 9_000_000, command: "test".into(), ..base };
    let action = ActionRow { ts: Timestamp(ts.0 - SECOND), ..action("a", number.unsigned_abs()) };
    let test = TestRow {
        ts,
        invocation: "a".into(),
        target: "//:test".into(),
        status,
        build_started: started,
        ..TestRow::default()
    };
    [row.into(), action.into(), test.into()]
}

fn run_id(number: i64) -> String {
    let start_ms = (START_US / 1000 + number * 60_000).try_into().ok();
    InvocationAttemptId { invocation: "a", start_ms }.to_string()
}

#[tokio::test(start_paused = true)]
async fn lists_each_run_and_does_not_call_a_fixed_test_flaky() {
    let rig = Rig::new();
    rig.write([rerun(0, TestStatus::Failed), rerun(1, TestStatus::Passed)].concat()).await;
    let all = BuildFilter::default;
    assert_eq!(rig.ids(all()).await, format!("a{}", run_id(0)));
    assert_eq!(rig.ids(BuildFilter { id_prefix: Some("a".into()), ..all() }).await, "a");
    let target = Some(action("a", 0).target);
    assert_eq!(rig.ids(BuildFilter { target, ..all() }).await, run_id(0));
    let history = rig.index.test_history("//:test", None, 9).await.unwrap();
    assert_eq!([&*history[0].invocation, &history[1].invocation], ["a", &run_id(0)]);
    assert_eq!(rig.index.action_totals("a").await.unwrap().executed, 1);
    assert_eq!(rig.index.builds_of(ForgetSubject::user("dev0")).await.unwrap(), ["a"]);
    let flakes = |db: &_| rollup::flakes(db, 0..30_000, |flake| panic!("{flake:?}"));
    rig.index.read(flakes).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn the_rows_of_runs_beyond_the_limit_join_no_other_run() {
    let rig = Rig::new();
    rig.write((0..MAX_INVOCATION_ATTEMPTS as i64 + 2).flat_map(|n| rerun(n, TestStatus::Passed)))
        .await;
    let index = rig.synced().await;
    assert_eq!(index.attempts("a").await.unwrap().builds.len(), MAX_INVOCATION_ATTEMPTS);
    assert_eq!(index.build(&run_id(1)).await.unwrap(), None);
    assert_eq!(index.actions_of(&run_id(2)).await.unwrap().len(), 1);
}

#[tokio::test(start_paused = true)]
async fn finds_and_forgets_the_rows_of_earlier_releases_by_what_was_typed() {
    let rig = Rig::new();
    let old = InvocationRow {
        repo: "git@github.com:acme/app.git".into(),
        branch: "origin/main".into(),
        ..invocation("a", "JÃ¶rg", 0)
    };
    rig.write([old]).await;
    let text = |text: &str| Some(text.to_owned());
    let filter = BuildFilter {
        user: text("Jörg"),
        repo: text("https://github.com/acme/app.git"),
        branch: text("refs/heads/main"),
        ..BuildFilter::default()
    };
    assert_eq!(rig.ids(filter).await, "a");
    assert_eq!(rig.index.filter_values().await.unwrap().of("branch"), ["main"]);
    let user = ForgetSubject::user("Jörg");
    assert!(rig.index.forget(user, rig.index.builds_of(user).await.unwrap()).await.unwrap());
    assert_eq!(rig.synced().await.build("a").await.unwrap().unwrap().row.user_name, "<forgotten>");
}

#[tokio::test(start_paused = true)]
async fn finds_labels_by_their_name_or_a_part() {
    let rig = Rig::new();
    let labels = ["//tests:cart_test", "//tests:big_cart_test", "//app:main"];
    rig.write(labels.map(|label| ActionRow { target: label.into(), ..action("a", 0) })).await;
    let found = rig.synced().await.labels_matching("Cart_test").await.unwrap();
    assert_eq!(
        (found.named, found.partial),
        ([labels[0].into()].into(), [labels[1].into()].into())
    );
}

#[tokio::test(start_paused = true)]
async fn a_build_with_a_verified_owner_has_no_rows_of_another_identity() {
    let rig = Rig::new();
    let by = |identity: &str, id, n| ActionRow { identity: identity.into(), ..action(id, n) };
    for id in ["owned", "eventless"] {
        rig.write([by("pr", id, 1), by("dev", id, 2), by("pr", id, 4)]).await;
    }
    rig.write([InvocationRow { identity: "dev".into(), ..invocation("owned", "dan", 0) }]).await;
    for _ in ["from segments", "from day files"] {
        let index = rig.synced().await;
        assert_eq!(index.actions_of("owned").await.unwrap(), [by("dev", "owned", 2)]);
        assert_eq!(index.actions_of("eventless").await.unwrap().len(), 3);
        for (id, exec_us) in [("owned", 2), ("eventless", 7)] {
            assert_eq!(index.build(id).await.unwrap().unwrap().totals.exec_us, exec_us);
        }
        rig.compact().await;
    }
}
