//! Tests the clues about failed tests against simulated teams, in which the true cause of each
//! failure is known.

use std::assert_matches;
use std::collections::BTreeMap;

use bbb_lifecycle::TaskGroup;
use bbb_row_index::RowIndex;
use bbb_rows::{AnyRow, BuildStatus, InvocationRow, TestRow, TestStatus, Timestamp};
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};

use super::*;

const MINUTE_US: i64 = 60_000_000;
const START_US: i64 = 20_000 * DAY_US;
const REPO: &str = "shop";
const TESTS: usize = 6;
const USERS: usize = 4;

/// Why a test failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Cause {
    OwnChange,
    /// The commit of `main` that the build is based on.
    Base,
    Flake,
}

/// The sources and the setting of one build.
#[derive(Clone)]
struct Checkout {
    build: BuildOrigin,
    config: &'static str,
    /// An index of `SimulatedTeam::main`.
    base: usize,
    /// The test that changes beyond the base break.
    breaks: Option<usize>,
}

/// A repository with its builds.
struct SimulatedTeam {
    random: StdRng,
    now_us: i64,
    attempts: u64,
    /// For each test, the share of its runs that fail by chance.
    flakiness: [f64; TESTS],
    /// For each commit, the tests that it breaks.
    main: Vec<[bool; TESTS]>,
    rows: Vec<AnyRow>,
    results: Vec<TestRow>,
    /// With the test's number, and when its build ended.
    failures: Vec<(FailedTest, usize, Cause, Timestamp)>,
    /// The commit that `main` had reached, by build.
    heads: BTreeMap<String, usize>,
}

impl SimulatedTeam {
    fn new(seed: u64) -> Self {
        let mut random = StdRng::seed_from_u64(seed);
        let mut flakiness = [0.0; TESTS];
        flakiness[0] = random.random_range(0.05..0.25);
        let attempts = [1, 1, 2, 3][random.random_range(0..4)];
        let main = vec![[false; TESTS]];
        let (rows, results, failures, heads) = Default::default();
        Self { random, now_us: START_US, attempts, flakiness, main, rows, results, failures, heads }
    }

    fn checkout(&self, branch: &str, user: &str, base: usize) -> Checkout {
        let build = BuildOrigin {
            repo: REPO.into(),
            branch: branch.into(),
            commit: format!("c{base}"),
            user: user.into(),
            is_ci: user == "ci",
            ..BuildOrigin::default()
        };
        Checkout { config: if build.is_ci { "ci" } else { "local" }, build, base, breaks: None }
    }

    fn simulate(&mut self, steps: usize) {
        let mut work: Vec<_> = (0..USERS).map(|user| self.new_work(user, 0)).collect();
        for step in 0..steps {
            self.now_us += self.random.random_range(5..60) * MINUTE_US;
            let head = self.main.len() - 1;
            match self.random.random_range(0..20) {
                0..6 => self.merge(),
                6 => {
                    let old = head.saturating_sub(self.random.random_range(1..4));
                    self.build(self.checkout("main", "ci", old));
                }
                7 => {
                    // Another repository has the same labels.
                    let mut other = self.checkout("main", "ci", 0);
                    other.build.repo = "other".into();
                    other.breaks = Some(self.random.random_range(0..TESTS));
                    self.build(other);
                }
                _ => {
                    let user = self.random.random_range(0..USERS);
                    if self.random.random_bool(0.25) {
                        work[user] = self.new_work(user, step);
                    }
                    self.edit_and_build(&mut work[user], step);
                }
            }
        }
    }

    /// User 0 works on `main` without committing.
    fn new_work(&self, user: usize, step: usize) -> Checkout {
        let branch = if user == 0 { "main".into() } else { format!("topic-{user}-{step}") };
        self.checkout(&branch, &format!("user-{user}"), self.main.len() - 1)
    }

    fn edit_and_build(&mut self, work: &mut Checkout, step: usize) {
        if self.random.random_bool(0.5) {
            work.breaks = self.random.random_bool(0.4).then(|| self.random.random_range(0..TESTS));
        }
        if self.random.random_bool(0.6) {
            work.base = self.main.len() - 1;
        }
        let mut checkout = work.clone();
        if work.build.branch != "main" && self.random.random_bool(0.4) {
            checkout.build.commit = format!("pull-{step}");
            checkout.build.is_ci = true;
            checkout.config = "ci";
        }
        self.build(checkout);
    }

    /// Adds a commit to `main`. CI skips some, and sometimes repeats a build that failed.
    fn merge(&mut self) {
        let broken = self.main[self.main.len() - 1]
            .map(|was_broken| self.random.random_bool(if was_broken { 0.7 } else { 0.02 }));
        self.main.push(broken);
        let checkout = self.checkout("main", "ci", self.main.len() - 1);
        if self.random.random_bool(0.9) {
            self.build(checkout);
        }
    }

    fn build(&mut self, mut checkout: Checkout) {
        let id = format!("build-{}", self.heads.len());
        self.heads.insert(id.clone(), self.main.len() - 1);
        self.now_us += MINUTE_US;
        checkout.build = BuildOrigin { id, started: Timestamp(self.now_us), ..checkout.build };
        let ts = Timestamp(self.now_us + self.random.random_range(1..15) * MINUTE_US);
        let causes: Vec<_> = (0..TESTS).filter_map(|test| self.run(&checkout, test, ts)).collect();
        let build = checkout.build.clone();
        self.rows.push(AnyRow::from(InvocationRow {
            ts,
            invocation: build.id,
            started: build.started,
            repo: build.repo,
            branch: build.branch,
            commit_sha: build.commit,
            user_name: build.user,
            role: if build.is_ci { "CI" } else { "" }.into(),
            status: if causes.is_empty() { BuildStatus::Passed } else { BuildStatus::Failed },
            ..InvocationRow::default()
        }));
        if build.is_ci && !causes.is_empty() && self.random.random_bool(0.5) {
            self.now_us = ts.0;
            self.build(checkout);
        }
    }

    fn run(&mut self, checkout: &Checkout, test: usize, ts: Timestamp) -> Option<Cause> {
        let build = &checkout.build;
        let cause = if self.main[checkout.base][test] {
            Cause::Base
        } else if checkout.breaks == Some(test) {
            Cause::OwnChange
        } else {
            Cause::Flake
        };
        let label = format!("//:{test}");
        let sources = format!("{} {}", build.repo, build.commit);
        let inputs_hash =
            sources.bytes().fold(1, |hash, byte| (hash * 257 + u64::from(byte)) % (1 << 50));
        for attempt in 1..=self.attempts {
            let passed = cause == Cause::Flake && !self.random.random_bool(self.flakiness[test]);
            self.results.push(TestRow {
                ts,
                invocation: build.id.clone(),
                target: label.clone(),
                config: checkout.config.into(),
                attempt,
                status: if passed { TestStatus::Passed } else { TestStatus::Failed },
                inputs_hash: if build.is_ci { inputs_hash } else { 0 },
                ..TestRow::default()
            });
            if passed {
                return None;
            }
        }
        let (config, failed_attempts) = (checkout.config.into(), self.attempts as usize);
        let failed = FailedTest { label, config, failed_attempts, build: build.clone() };
        if build.repo == REPO {
            self.failures.push((failed, test, cause, ts));
        }
        Some(cause)
    }

    fn is_broken(&self, commit: &str, test: usize) -> bool {
        self.main[commit[1..].parse::<usize>().unwrap()][test]
    }

    /// Whether a clue says something that is not so.
    fn refutes(&self, clue: &FailureClue, test: usize, cause: Cause) -> bool {
        let is_baseline = |it: &TestVerdict| it.build.is_default_ci() && it.build.repo == REPO;
        let is_broken = |it: &TestVerdict| self.is_broken(&it.build.commit, test);
        match clue {
            FailureClue::PassedOnSameInputs(_) => cause != Cause::Flake,
            FailureClue::Flaky(_) => self.flakiness[test] == 0.0,
            FailureClue::Failing { latest, since: Some(since), .. } => {
                !is_baseline(latest) || !is_broken(latest) || !self.is_broken(since, test)
            }
            // Without a commit the page only counts the failed builds.
            FailureClue::Failing { latest, .. } => !is_baseline(latest) || latest.passed,
            FailureClue::FailingInSomeConfigs(_) => true,
            FailureClue::Fixed { failed, passed } => !is_broken(failed) || is_broken(passed),
            FailureClue::Passed(pass) => !is_baseline(pass) || is_broken(pass),
            FailureClue::PassedHere(pass) => !pass.passed || pass.build.repo != REPO,
            FailureClue::Persistent(_) | FailureClue::NoBaseline => false,
        }
    }

    /// The clues for each failure, from the results that were recorded when its build ended.
    async fn clues(&self) -> Vec<Vec<FailureClue>> {
        let folder = tempfile::tempdir().unwrap();
        let tasks = TaskGroup::new("test");
        let rows = self.rows.iter().cloned().chain(self.results.iter().cloned().map(AnyRow::from));
        let index =
            RowIndex::with_rows(folder.path(), rows.collect::<Vec<_>>(), &tasks).await.unwrap();
        let (failures, results) = (self.failures.clone(), self.results.clone());
        let all = index.read(move |db| {
            let of_failure = |(test, .., ended): &(FailedTest, usize, Cause, Timestamp)| {
                let rows =
                    results.iter().filter(|row| row.target == test.label && row.ts <= *ended);
                clues(db, test, &rows.rev().take(100).cloned().collect::<Vec<_>>())
            };
            failures.iter().map(of_failure).collect()
        });
        all.await.unwrap()
    }
}

/// The causes that a reader suspects after the first clue.
fn suggested(clues: &[FailureClue], test: &FailedTest) -> &'static [Cause] {
    // For CI on `main`, the change under test is the base.
    let change: &[_] =
        if test.build.is_default_ci() { &[Cause::Base] } else { &[Cause::OwnChange] };
    match clues[0] {
        FailureClue::PassedOnSameInputs(_) | FailureClue::Flaky(_) => &[Cause::Flake],
        FailureClue::Failing { .. } | FailureClue::FailingInSomeConfigs(_) => &[Cause::Base],
        FailureClue::Fixed { .. } | FailureClue::Persistent(_) => &[Cause::Base, Cause::OwnChange],
        FailureClue::Passed(_) | FailureClue::PassedHere(_) => change,
        FailureClue::NoBaseline => &[],
    }
}

/// `BBB_SEED` selects the teams.
#[tokio::test]
async fn search_for_false_findings() {
    let teams = bbb_testing::short_or_long(2, 60);
    let seed: u64 = std::env::var("BBB_SEED").map_or(1, |seed| seed.parse().unwrap());
    let (mut total, mut hits, mut refuted) = (0, 0, Vec::new());
    let mut missed = BTreeMap::new();
    for team_number in 0..teams {
        let mut team = SimulatedTeam::new(seed.wrapping_mul(1000).wrapping_add(team_number));
        team.simulate(300);
        for (clues, (failed, test, cause, _)) in team.clues().await.iter().zip(&team.failures) {
            total += 1;
            refuted.extend(clues.iter().filter(|it| team.refutes(it, *test, *cause)).cloned());
            let suggested = suggested(clues, failed);
            if suggested.contains(cause) {
                hits += 1;
            } else {
                *missed.entry((*cause, suggested)).or_insert(0) += 1;
            }
        }
    }
    println!("seed {seed}: {hits} of {total} causes suggested, {} false findings", refuted.len());
    println!("missed, by cause and suggestion: {missed:?}");
    assert!(refuted.len() * 100 <= total, "{refuted:?}");
    assert!(hits * 100 >= total * 85);
}

/// The clues for a failure of test 1 on a branch, after `prepare` has run other builds.
async fn clues_after(prepare: impl FnOnce(&mut SimulatedTeam)) -> Vec<FailureClue> {
    let mut team = SimulatedTeam { attempts: 1, flakiness: [0.0; TESTS], ..SimulatedTeam::new(0) };
    // Commit 0 breaks no test, commits 1 and 2 break test 1, and commit 3 breaks only test 2.
    team.main.extend([1, 1, 2].map(|broken| std::array::from_fn(|test| test == broken)));
    prepare(&mut team);
    team.now_us += 60 * MINUTE_US;
    team.build(Checkout { breaks: Some(1), ..team.checkout("topic", "user", 0) });
    team.clues().await.pop().unwrap()
}

fn build_main(team: &mut SimulatedTeam, commits: &[usize]) {
    commits.iter().for_each(|&commit| team.build(team.checkout("main", "ci", commit)));
}

#[tokio::test]
async fn names_the_first_failing_commit_despite_a_rerun_of_an_older_one() {
    let clues = clues_after(|team| build_main(team, &[0, 1, 2, 0])).await;
    assert_matches!(&clues[..], [FailureClue::Failing { since: Some(since), .. }] if since == "c1");
}

#[tokio::test]
async fn names_no_commit_without_an_earlier_pass() {
    let clues = clues_after(|team| build_main(team, &[1, 2])).await;
    assert_matches!(clues[..], [FailureClue::Failing { since: None, .. }]);
    assert!(needs_older_rows(&clues));
}

#[tokio::test]
async fn local_changes_on_main_are_no_baseline() {
    let clues = clues_after(|team| team.build(team.checkout("main", "other", 1))).await;
    assert_eq!(clues, [FailureClue::NoBaseline]);
}

#[tokio::test]
async fn mentions_a_fix_only_while_it_is_recent() {
    let recent = clues_after(|team| build_main(team, &[2, 3])).await;
    assert_matches!(
        &recent[..],
        [FailureClue::Fixed { passed, .. }] if passed.build.commit == "c3"
    );
    let old = clues_after(|team| {
        build_main(team, &[2, 3]);
        team.now_us += RECENT_FIX_US;
    });
    assert_matches!(old.await[..], [FailureClue::Passed(_)]);
}

#[tokio::test]
async fn prefers_the_same_configuration_and_says_when_others_disagree() {
    for (passing, is_same) in [("local", true), ("release", false)] {
        let clues = clues_after(|team| {
            team.build(Checkout { config: passing, ..team.checkout("main", "ci", 0) });
            team.build(Checkout { breaks: Some(1), ..team.checkout("main", "ci", 0) });
        });
        match &clues.await[..] {
            [FailureClue::Passed(_)] => assert!(is_same),
            [FailureClue::FailingInSomeConfigs(_)] => assert!(!is_same),
            other => panic!("{other:?}"),
        }
    }
}
