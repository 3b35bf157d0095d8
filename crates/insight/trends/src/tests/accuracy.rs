//! Measures how often the reports are right, on simulated histories whose truth is known.
//!
//! A *hit* is a truth that a report states. A statement of a report is *wrong* if it is not true. A
//! *scenario* lists the *episodes* of a history, each an injected fault during some days.
//! `BBB_HISTORIES` sets the number of histories, and `BBB_SEED` selects others.

mod scenario;

use std::collections::BTreeMap;
use std::fmt::Debug;

use rusqlite::Connection;

use super::ground_truth::GroundTruth;
use super::history::record;
use super::simulation::{Simulation, commit_at};
use crate::capacity::AcceptableWait;
use crate::cost::Grouping;
use crate::period::DAY_US;
use crate::savings::SavingSubject;
use crate::slowdown::{Cause, CauseKind, ChangeShape, TimeChange, slow_workers};
use crate::summary::WeeklyMetric;
use crate::{
    BuildSelection, Dimension, capacity, cost, flaky, savings, summary, test_history, times,
};
use scenario::{Episode, Scenario};

/// The missed truths or false statements that a few histories can have by chance.
const CHANCE: u64 = 2;

#[test]
fn reports_state_the_truth_and_nothing_else() {
    let number = |name| std::env::var(name).ok().map(|text: String| text.parse::<u64>().unwrap());
    let count = number("BBB_HISTORIES").unwrap_or(bbb_testing::short_or_long(3, 100));
    // The seed modulo 8 selects the kind of history. The first is kind 3: a slowdown that ends,
    // then one that lasts.
    let first = number("BBB_SEED").unwrap_or(1).wrapping_mul(1_000_000) / 8 * 8 + 3;
    let mut score = Score::default();
    for seed in first..first + count {
        score.seed = seed;
        let scenario = Scenario::new(seed);
        let mut ground_truth = GroundTruth::default();
        let simulation = Simulation::new(seed, scenario.builds_per_day, 10);
        let db = record(
            simulation,
            scenario.period,
            |day, it| scenario.apply(day, it),
            |row| ground_truth.add(row),
        );
        score_trends(&db, &scenario, &mut score);
        score_summary(&db, &scenario, &ground_truth, &mut score);
        score_tests(&db, &scenario, &ground_truth, &mut score);
        score_cost(&db, &scenario, &ground_truth, &mut score);
        score_capacity(&db, &scenario, &mut ground_truth, &mut score);
    }
    for (page, Counts { truths, hits, statements, wrong }) in &score.pages {
        println!(
            "{page}: {hits} of {truths} truths found, {wrong} of {statements} statements false"
        );
    }
    // These bounds guard against a regression. `--no-capture` shows the rates.
    for (page, counts) in &score.pages {
        assert!(counts.hits + CHANCE >= counts.truths * 88 / 100, "{page}");
        assert!(counts.wrong <= counts.statements * 3 / 100 + CHANCE, "{page}");
    }
}

#[derive(Default)]
struct Score {
    seed: u64,
    pages: BTreeMap<&'static str, Counts>,
}

#[derive(Default)]
struct Counts {
    truths: u64,
    hits: u64,
    statements: u64,
    wrong: u64,
}

impl Score {
    fn truth(&mut self, page: &'static str, is_found: bool, detail: impl Debug) {
        let counts = self.pages.entry(page).or_default();
        counts.truths += 1;
        counts.hits += u64::from(is_found);
        if !is_found {
            println!("seed {}: {page} misses {detail:?}", self.seed);
        }
    }

    fn statement(&mut self, page: &'static str, is_true: bool, detail: impl Debug) {
        let counts = self.pages.entry(page).or_default();
        counts.statements += 1;
        counts.wrong += u64::from(!is_true);
        if !is_true {
            println!("seed {}: {page} FALSELY states {detail:?}", self.seed);
        }
    }

    fn equal<T: PartialEq + Debug>(&mut self, page: &'static str, stated: T, truth: T) {
        self.truth(page, stated == truth, &truth);
        self.statement(page, stated == truth, &stated);
    }
}

fn score_trends(db: &Connection, scenario: &Scenario, score: &mut Score) {
    let report =
        times::report(db, scenario.period, &BuildSelection::default(), Dimension::Command, None)
            .unwrap();
    let changes: Vec<_> = report.change.iter().chain(&report.other_changes).collect();
    for episode in &scenario.episodes {
        let is_named = |change: &TimeChange| match episode.fault.cause {
            // Only the first slowdown is explained if it has ended.
            Some(_) if change.ended.is_some() => true,
            Some(_) => change.causes.iter().any(|cause| is_cause(cause, episode)),
            None => !change.causes.iter().any(is_specific_cause),
        };
        let is_found =
            changes.iter().any(|change| is_about(change, episode, scenario) && is_named(change));
        score.truth("/trends", is_found, (episode, &changes));
    }
    if scenario.episodes.is_empty() {
        score.equal("/trends", changes.len(), 0);
    }
    if let Some(first) = changes.first().filter(|_| changes.iter().any(|it| it.ended.is_none())) {
        assert_eq!(first.ended, None, "a slowdown that lasts comes first");
    }
    changes.into_iter().for_each(|change| score_change("/trends", change, scenario, score));
}

/// The date, shape and end of a slowdown are one statement, and each specific cause is another.
fn score_change(page: &'static str, change: &TimeChange, scenario: &Scenario, score: &mut Score) {
    let episode = scenario.episodes.iter().find(|episode| is_about(change, episode, scenario));
    score.statement(page, episode.is_some(), (change, &scenario.episodes));
    for cause in change.causes.iter().filter(|cause| is_specific_cause(cause)) {
        let is_at_work = |it: &&Episode| match (change.shape, it.shape) {
            (ChangeShape::Step, ChangeShape::Step) => is_about(change, it, scenario),
            _ => true,
        };
        let is_true =
            scenario.episodes.iter().filter(is_at_work).any(|episode| is_cause(cause, episode));
        score.statement(page, is_true, (change.day, cause, &scenario.episodes));
    }
}

/// Whether the page's sentence about the time of `change` is true of `episode`.
fn is_about(change: &TimeChange, episode: &Episode, scenario: &Scenario) -> bool {
    let ends_right = match change.ended {
        Some(day) => {
            episode.days.end <= scenario.period.to.0 && day.0.abs_diff(episode.days.end) <= 1
        }
        None => episode.days.end > scenario.period.to.0,
    };
    let is_mix = matches!(episode.fault.cause, Some((CauseKind::Workload, _)));
    let [first, last] = change.possible_days.map(|day| day.0);
    let begins_right = match (change.shape, episode.shape) {
        (ChangeShape::Gradual, ChangeShape::Gradual) => true,
        (ChangeShape::Gradual, _) => (first..=change.days[1][1].0).contains(&episode.days.start),
        // "Slower after these days than before them" is true of a steady rise, but one day is not.
        (_, ChangeShape::Gradual) => last - first >= 2 && last >= episode.days.start,
        // The page says "around".
        _ => (first - 1..=last + 1).contains(&episode.days.start),
    };
    begins_right && ends_right && change.like_for_like != is_mix
}

/// Whether the cause names what changed. The others only say in which phase the time was measured.
fn is_specific_cause(cause: &Cause) -> bool {
    use CauseKind::{Analysis, Client, Fetching, Queue, Running, Uploading};
    ![Queue, Fetching, Running, Uploading, Analysis, Client].contains(&cause.kind)
}

fn is_cause(cause: &Cause, episode: &Episode) -> bool {
    match (cause.kind, episode.fault.cause) {
        (CauseKind::Commit, Some((CauseKind::Commit, _))) => {
            let hour_of = |name: &String| {
                let hours = (episode.days.start - 14) * 24..(episode.days.start + 14) * 24;
                hours.step_by(12).find(|hour| commit_at(*hour) == *name)
            };
            let range =
                cause.range.clone().unwrap_or_else(|| [cause.name.clone(), cause.name.clone()]);
            let hours = hour_of(&range[0]).zip(hour_of(&range[1]));
            hours.is_some_and(|(first, last)| (first..=last).contains(&(episode.days.start * 24)))
        }
        // The user's branches are `change-N` with N = 1 modulo 40.
        (CauseKind::Branch, Some((CauseKind::User, _))) => cause
            .name
            .strip_prefix("change-")
            .is_some_and(|number| number.parse::<u64>().unwrap() % 40 == 1),
        (kind, truth) => truth == Some((kind, &cause.name)),
    }
}

fn score_summary(
    db: &Connection,
    scenario: &Scenario,
    ground_truth: &GroundTruth,
    score: &mut Score,
) {
    let weeks = summary::weeks(db, scenario.period.to, None).unwrap();
    let [before, after] = [&weeks.previous, &weeks.week].map(|week| {
        let builds = ground_truth
            .builds
            .iter()
            .filter(|build| week.period.range().contains(&(build.0 / DAY_US)));
        let failed = builds.clone().filter(|build| build.2).count() as u64;
        let mut times: Vec<_> = builds.map(|build| build.1).collect();
        score.equal(
            "/summary",
            (week.times.builds, week.times.failed),
            (times.len() as u64, failed),
        );
        times.sort_unstable();
        times[times.len() / 2]
    });
    let is_steady = scenario.episodes.iter().all(|it| {
        it.shape == ChangeShape::Step
            && [it.days.start, it.days.end]
                .iter()
                .all(|day| *day <= weeks.previous.period.from.0 || *day > scenario.period.to.0)
    });
    for movement in &weeks.moved {
        let is_true = !is_steady
            && (movement.figure != WeeklyMetric::Median || movement.rose == (after > before));
        score.statement("/summary", is_true, movement);
    }
    if after * 2 > before * 3 {
        score.truth(
            "/summary",
            weeks.moved.iter().any(|it| it.figure == WeeklyMetric::Median),
            (before, after),
        );
    }
    for change in weeks.change.iter().chain(&weeks.other_changes) {
        score_change("/summary", change, scenario, score);
    }
}

fn score_tests(
    db: &Connection,
    scenario: &Scenario,
    ground_truth: &GroundTruth,
    score: &mut Score,
) {
    let report = test_history::report(db, scenario.period, "").unwrap();
    let failures = || ground_truth.results.values().map(|results| results[1]);
    let truth = (failures().filter(|count| *count > 0).count() as u64, failures().sum());
    score.equal("/tests", (report.failing, report.total.failed), truth);
    score.equal(
        "/tests",
        Some(report.grid[0].results.iter().map(|day| day.failed).sum()),
        failures().max(),
    );
    for test in &report.never_failed {
        score.statement("/tests", ground_truth.results[&test.target] == [test.runs, 0], test);
    }
    let report = flaky::report(db, scenario.period, "").unwrap();
    let flakes: BTreeMap<_, _> =
        report.tests.iter().map(|test| (test.target.clone(), test.flakes)).collect();
    score.equal("/tests/flaky", &flakes, &ground_truth.flakes);
    score.equal("/tests/flaky", report.broken_builds, ground_truth.broken_builds.len() as u64);
}

fn score_cost(db: &Connection, scenario: &Scenario, ground_truth: &GroundTruth, score: &mut Score) {
    let report = cost::report(db, scenario.period, None, Grouping::Target, None).unwrap();
    score.equal("/cost", report.total.used.slot_us, ground_truth.slot_us.values().sum());
    let largest = (&report.groups[0].name, &report.groups[0].spending.used.slot_us);
    score.equal("/cost", Some(largest), ground_truth.slot_us.iter().max_by_key(|target| target.1));
    let last_week = scenario.period.last(7).range();
    let slow_worker = scenario.episodes.iter().find(|it| {
        matches!(it.fault.cause, Some((CauseKind::Node, _))) && it.days.end > last_week.start
    });
    let savings = savings::of_tests_and_cluster(db, scenario.period, None).unwrap();
    for saving in &savings {
        let is_true = match (saving.kind, &saving.subject) {
            ("slow_worker", SavingSubject::Node(name)) => {
                slow_worker.is_some() && name == "worker-1"
            }
            ("flaky_test", SavingSubject::Target(name)) => ground_truth.flakes.contains_key(name),
            ("stable_test", SavingSubject::Target(name)) => ground_truth.results[name][1] == 0,
            ("downloads", _) => false,
            _ => true,
        };
        score.statement("/cost/savings", is_true, saving);
    }
    if let Some(episode) = slow_worker {
        // It need not be among the ten largest savings.
        let slow = slow_workers(db, last_week).unwrap();
        score.truth("/cost/savings", slow.iter().any(|it| it.name == "worker-1"), episode);
    }
}

fn score_capacity(
    db: &Connection,
    scenario: &Scenario,
    ground_truth: &mut GroundTruth,
    score: &mut Score,
) {
    let wait_ms = [0, 2000, 10_000][score.seed as usize % 3];
    let slots = capacity::pools(db, scenario.period, AcceptableWait(wait_ms * 1000), 1).unwrap()[0]
        .load
        .slots_needed;
    score.equal(
        "/capacity",
        [slots - 1, slots].map(|slots| ground_truth.is_enough(slots, wait_ms)),
        [false, true],
    );
}
