//! The search for false statements: holds the reports against histories whose truth is known.
//!
//! A *hit* is a truth that a report states. A *false accusation* is a statement that is not true.
//! `BBB_HISTORIES` sets the number of histories, and `BBB_SEED` selects others.

mod plot;

use std::collections::BTreeMap;
use std::fmt::Debug;

use rusqlite::Connection;

use super::history::record;
use super::ledger::Ledger;
use super::simulation::{Simulation, commit_at};
use crate::capacity::Wait;
use crate::cost::Grouping;
use crate::period::DAY_US;
use crate::savings::Subject;
use crate::slowdown::{Cause, CauseKind, Change, Shape, slow_workers};
use crate::summary::Figure;
use crate::{Dimension, Selection, capacity, cost, flaky, savings, summary, test_history, times};
use plot::{Episode, Plot};

/// The misses or false statements that a few histories can have by chance.
const CHANCE: u64 = 2;

#[test]
fn reports_state_the_truth_and_nothing_else() {
    let number = |name| std::env::var(name).ok().map(|text: String| text.parse::<u64>().unwrap());
    let count = number("BBB_HISTORIES").unwrap_or(bbb_skip::short_or_long(3, 100));
    let first = number("BBB_SEED").unwrap_or(1).wrapping_mul(1_000_000) / 8 * 8 + 3;
    let mut score = Score::default();
    for seed in first..first + count {
        score.seed = seed;
        let plot = Plot::new(seed);
        let mut ledger = Ledger::default();
        let simulation = Simulation::new(seed, plot.builds_per_day, 10);
        let db =
            record(simulation, plot.period, |day, it| plot.apply(day, it), |row| ledger.add(row));
        judge_trends(&db, &plot, &mut score);
        judge_summary(&db, &plot, &ledger, &mut score);
        judge_tests(&db, &plot, &ledger, &mut score);
        judge_cost(&db, &plot, &ledger, &mut score);
        judge_capacity(&db, &plot, &mut ledger, &mut score);
    }
    for (page, Counts { truths, hits, statements, wrong }) in &score.pages {
        println!(
            "{page}: {hits} of {truths} truths found, {wrong} of {statements} statements false"
        );
    }
    // These bounds guard against a regression. `docs/pages.md` has the measured rates.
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

fn judge_trends(db: &Connection, plot: &Plot, score: &mut Score) {
    let report =
        times::report(db, plot.period, &Selection::default(), Dimension::Command, None).unwrap();
    let changes: Vec<_> = report.change.iter().chain(&report.other_changes).collect();
    for episode in &plot.episodes {
        let is_named = |change: &Change| match episode.fault.cause {
            // Only the first slowdown is explained if it has ended.
            Some(_) if change.ended.is_some() => true,
            Some(_) => change.causes.iter().any(|cause| is_cause(cause, episode)),
            None => !change.causes.iter().any(is_accusation),
        };
        let is_found =
            changes.iter().any(|change| is_about(change, episode, plot) && is_named(change));
        score.truth("/trends", is_found, (episode, &changes));
    }
    if plot.episodes.is_empty() {
        score.equal("/trends", changes.len(), 0);
    }
    if let Some(first) = changes.first().filter(|_| changes.iter().any(|it| it.ended.is_none())) {
        assert_eq!(first.ended, None, "a slowdown that lasts comes first");
    }
    changes.into_iter().for_each(|change| judge_change("/trends", change, plot, score));
}

/// Its date, its shape and its end are one statement, and each accusation is another.
fn judge_change(page: &'static str, change: &Change, plot: &Plot, score: &mut Score) {
    let episode = plot.episodes.iter().find(|episode| is_about(change, episode, plot));
    score.statement(page, episode.is_some(), (change, &plot.episodes));
    for cause in change.causes.iter().filter(|cause| is_accusation(cause)) {
        let is_at_work = |it: &&Episode| match (change.shape, it.shape) {
            (Shape::Step, Shape::Step) => is_about(change, it, plot),
            _ => true,
        };
        let is_true =
            plot.episodes.iter().filter(is_at_work).any(|episode| is_cause(cause, episode));
        score.statement(page, is_true, (change.day, cause, &plot.episodes));
    }
}

/// Whether the page's sentence about the time of `change` is true of `episode`.
fn is_about(change: &Change, episode: &Episode, plot: &Plot) -> bool {
    let ends_right = match change.ended {
        Some(day) => episode.days.end <= plot.period.to.0 && day.0.abs_diff(episode.days.end) <= 1,
        None => episode.days.end > plot.period.to.0,
    };
    let is_mix = matches!(episode.fault.cause, Some((CauseKind::Workload, _)));
    let [first, last] = change.possible_days.map(|day| day.0);
    let begins_right = match (change.shape, episode.shape) {
        (Shape::Gradual, Shape::Gradual) => true,
        (Shape::Gradual, _) => (first..=change.days[1][1].0).contains(&episode.days.start),
        // "Slower after these days than before them" is true of a steady rise, but one day is not.
        (_, Shape::Gradual) => last - first >= 2 && last >= episode.days.start,
        // The page says "around".
        _ => (first - 1..=last + 1).contains(&episode.days.start),
    };
    begins_right && ends_right && change.like_for_like != is_mix
}

/// The other causes only report in which phase the time was measured.
fn is_accusation(cause: &Cause) -> bool {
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

fn judge_summary(db: &Connection, plot: &Plot, ledger: &Ledger, score: &mut Score) {
    let weeks = summary::weeks(db, plot.period.to, None).unwrap();
    let [before, after] = [&weeks.previous, &weeks.week].map(|week| {
        let builds =
            ledger.builds.iter().filter(|build| week.period.range().contains(&(build.0 / DAY_US)));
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
    let is_steady = plot.episodes.iter().all(|it| {
        it.shape == Shape::Step
            && [it.days.start, it.days.end]
                .iter()
                .all(|day| *day <= weeks.previous.period.from.0 || *day > plot.period.to.0)
    });
    for movement in &weeks.moved {
        let is_true =
            !is_steady && (movement.figure != Figure::Median || movement.rose == (after > before));
        score.statement("/summary", is_true, movement);
    }
    if after * 2 > before * 3 {
        score.truth(
            "/summary",
            weeks.moved.iter().any(|it| it.figure == Figure::Median),
            (before, after),
        );
    }
    for change in weeks.change.iter().chain(&weeks.other_changes) {
        judge_change("/summary", change, plot, score);
    }
}

fn judge_tests(db: &Connection, plot: &Plot, ledger: &Ledger, score: &mut Score) {
    let report = test_history::report(db, plot.period, "").unwrap();
    let failures = || ledger.results.values().map(|results| results[1]);
    let truth = (failures().filter(|count| *count > 0).count() as u64, failures().sum());
    score.equal("/tests", (report.failing, report.total.failed), truth);
    score.equal(
        "/tests",
        Some(report.grid[0].results.iter().map(|day| day.failed).sum()),
        failures().max(),
    );
    for test in &report.never_failed {
        score.statement("/tests", ledger.results[&test.target] == [test.runs, 0], test);
    }
    let report = flaky::report(db, plot.period, "").unwrap();
    let flakes: BTreeMap<_, _> =
        report.tests.iter().map(|test| (test.target.clone(), test.flakes)).collect();
    score.equal("/tests/flaky", &flakes, &ledger.flakes);
    score.equal("/tests/flaky", report.broken_builds, ledger.broken_builds.len() as u64);
}

fn judge_cost(db: &Connection, plot: &Plot, ledger: &Ledger, score: &mut Score) {
    let report = cost::report(db, plot.period, None, Grouping::Target, None).unwrap();
    score.equal("/cost", report.total.used.slot_us, ledger.slot_us.values().sum());
    let largest = (&report.groups[0].name, &report.groups[0].spending.used.slot_us);
    score.equal("/cost", Some(largest), ledger.slot_us.iter().max_by_key(|target| target.1));
    let last_week = plot.period.last(7).range();
    let slow_worker = plot.episodes.iter().find(|it| {
        matches!(it.fault.cause, Some((CauseKind::Node, _))) && it.days.end > last_week.start
    });
    let savings = savings::of_tests_and_cluster(db, plot.period, None).unwrap();
    for saving in &savings {
        let is_true = match (saving.kind, &saving.subject) {
            ("slow_worker", Subject::Node(name)) => slow_worker.is_some() && name == "worker-1",
            ("flaky_test", Subject::Target(name)) => ledger.flakes.contains_key(name),
            ("stable_test", Subject::Target(name)) => ledger.results[name][1] == 0,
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

fn judge_capacity(db: &Connection, plot: &Plot, ledger: &mut Ledger, score: &mut Score) {
    let wait_ms = [0, 2000, 10_000][score.seed as usize % 3];
    let slots =
        capacity::pools(db, plot.period, Wait(wait_ms * 1000), 1).unwrap()[0].load.slots_needed;
    score.equal(
        "/capacity",
        [slots - 1, slots].map(|slots| ledger.suffice(slots, wait_ms)),
        [false, true],
    );
}
