//! Workers that fail or crawl, and commits that are broken on all of them. See `farm.rs` for the
//! harness.

use proptest::{collection::vec, option, prelude::*, sample::select};

use super::super::*;
use super::farm::{Farm, Job, Report, Symptom};
use crate::{Demand, Measurement};

const SICK: WorkerId = WorkerId(3);
const FAILS: Symptom = |run| Measurement { has_passed: false, run_time: run.run_time / 100, ..run };
const CRAWLS: Symptom = |run| Measurement { run_time: run.run_time * 20, ..run };
const TIMES_OUT: Symptom =
    |run| Measurement { has_passed: false, run_time: run.run_time * 30, ..run };

fn three_workers() -> Farm {
    Farm::new(3, 4, Demand::default())
}

/// Takes 10 s on three workers, and 15 s on two.
fn build(farm: &mut Farm) -> Report {
    farm.build(&vec![Job::of(1000); 120], 24)
}

fn starts_on(report: &Report, worker: WorkerId) -> usize {
    report.starts.iter().filter(|(_, other)| *other == worker).count()
}

#[test]
fn a_worker_that_fails_everything_is_taken_out_and_comes_back_when_it_is_mended() {
    let mut farm = three_workers();
    farm.symptoms.insert(SICK, FAILS);
    let first = build(&mut farm);
    assert_eq!(first.failed.len(), 2);
    assert!(first.took <= Duration::from_secs(16), "{:?}", first.took);
    let cause = "actions that failed on it passed on other workers";
    assert_eq!(farm.troubles(), [("w3".to_owned(), cause.to_owned())]);

    farm.idle(Duration::from_mins(1));
    let trial = build(&mut farm);
    assert_eq!((trial.failed.len(), starts_on(&trial, SICK)), (0, 0));

    farm.symptoms.clear();
    farm.idle(Duration::from_mins(2));
    assert!(starts_on(&build(&mut farm), SICK) > 25);
    assert_eq!(farm.troubles(), []);
}

#[test]
fn a_slow_or_hanging_worker_is_taken_out() {
    for symptom in [CRAWLS, TIMES_OUT] {
        let mut farm = three_workers();
        farm.symptoms.insert(SICK, symptom);
        let report = build(&mut farm);
        assert!(report.failed.is_empty());
        farm.idle(Duration::from_secs(10));
        assert!(report.took <= Duration::from_secs(31), "{:?}", report.took);
        let cause = "it took far longer for actions than other workers did";
        assert_eq!(farm.troubles(), [("w3".to_owned(), cause.to_owned())]);
    }
}

#[test]
fn a_long_task_runs_again_as_soon_as_its_worker_is_taken_out() {
    let mut farm = three_workers();
    let mut jobs = vec![Job::of(1000); 120];
    jobs[..3].fill(Job::of(40_000));
    farm.build(&jobs, 24);
    farm.idle(Duration::from_mins(1));
    farm.symptoms.insert(SICK, TIMES_OUT);
    let report = farm.build(&jobs, 24);
    assert!(report.starts.iter().any(|(job, worker)| *job < 3 && *worker == SICK));
    // It would be overdue after 82 s.
    assert!(report.took < Duration::from_secs(82), "{:?}", report.took);
}

#[test]
fn an_action_that_may_have_effects_never_runs_twice() {
    let mut farm = three_workers();
    farm.symptoms.insert(SICK, CRAWLS);
    let report = farm.build(&vec![Job { may_repeat: false, ..Job::of(1000) }; 120], 24);
    assert_eq!(report.starts.len(), 120);
}

#[test]
fn a_broken_commit_is_reported_and_takes_out_no_worker() {
    let mut farm = three_workers();
    let broken = Job { run: FAILS(Job::of(50_000).run), ..Job::of(0) };
    let report = farm.build(&vec![broken; 120], 24);
    assert_eq!(report.failed.len(), 120);
    assert_eq!(report.starts.len(), 120);
    assert_eq!(farm.troubles(), []);
}

#[test]
fn a_few_failing_tests_run_once() {
    let mut farm = three_workers();
    let mut jobs = vec![Job::of(1000); 120];
    jobs.iter_mut().step_by(10).for_each(|job| job.run.has_passed = false);
    let report = farm.build(&jobs, 24);
    assert_eq!((report.failed.len(), report.starts.len()), (12, 120));
}

#[test]
fn a_commit_that_slows_every_action_takes_out_no_worker() {
    let mut farm = three_workers();
    build(&mut farm);
    assert!(farm.build(&vec![Job::of(20_000); 60], 24).failed.is_empty());
    assert_eq!(farm.troubles(), []);
}

#[test]
fn the_only_worker_stays_in() {
    let mut farm = Farm::new(1, 4, Demand::default());
    farm.symptoms.insert(WorkerId(1), FAILS);
    let report = build(&mut farm);
    assert_eq!((report.failed.len(), report.starts.len()), (120, 120));
}

#[test]
fn a_worker_that_is_out_works_again_when_the_others_leave() {
    let mut farm = three_workers();
    farm.symptoms.insert(SICK, CRAWLS);
    build(&mut farm);
    farm.symptoms.clear();
    farm.world.kill(WorkerId(1));
    farm.world.kill(WorkerId(2));
    assert!(farm.build(&[Job::of(1000)], 1).took <= limits::LOST_AFTER + Duration::from_secs(1));
}

#[test]
fn a_broken_commit_costs_few_probes_and_little_time() {
    let mut farm = three_workers();
    build(&mut farm);
    let report = farm.build(&vec![Job { run: FAILS(Job::of(100_000).run), ..Job::of(0) }; 120], 24);
    assert!((1..=9).contains(&report.probes), "{report:?}");
    assert!(report.took <= Duration::from_secs(14), "{report:?}");
}

#[test]
fn a_probe_that_fails_everywhere_accuses_nobody() {
    let mut farm = three_workers();
    build(&mut farm);
    farm.symptoms.extend([1, 2, 3].map(|id| (WorkerId(id), FAILS)));
    let report = build(&mut farm);
    assert!(report.probes > 1);
    assert_eq!((report.failed.len(), report.starts.len(), farm.troubles()), (120, 120, vec![]));
}

fn job() -> impl Strategy<Value = Job> {
    let first_run = option::of(select(&[FAILS, FAILS, CRAWLS, TIMES_OUT][..]));
    (100..2000u64, first_run, prop::bool::weighted(0.8)).prop_map(
        |(millis, first_run, may_repeat)| Job { first_run, may_repeat, ..Job::of(millis) },
    )
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    /// Every job would pass a second run, so each one that the scheduler allowed itself would show.
    #[test]
    fn the_first_run_on_a_healthy_worker_decides_and_every_other_is_published(
        jobs in vec(job(), 1..50),
        sickness in option::of(select(&[FAILS, CRAWLS, TIMES_OUT][..])),
        has_history in any::<bool>(),
    ) {
        let mut farm = three_workers();
        if has_history {
            let sound = jobs.iter().map(|job| Job { first_run: None, ..job.clone() });
            farm.build(&sound.collect::<Vec<_>>(), 24);
        }
        farm.symptoms.extend(sickness.map(|symptom| (SICK, symptom)));
        let report = farm.build(&jobs, 24);
        for (index, job) in jobs.iter().enumerate() {
            let starts: Vec<_> = report.starts.iter().filter(|it| it.0 == index).collect();
            let discarded: Vec<_> = report.discarded.iter().filter(|it| it.0 == index).collect();
            prop_assert_eq!(discarded.len(), starts.len() - 1);
            prop_assert!(discarded.iter().all(|it| it.1 == "w3" && job.may_repeat));
            if !farm.symptoms.contains_key(&starts[0].1) {
                let fails = job.first_run.is_some_and(|symptom| !symptom(job.run).has_passed);
                prop_assert_eq!((starts.len(), report.failed.contains(&index)), (1, fails));
            }
        }
        prop_assert!(farm.troubles().iter().all(|it| it.0 == "w3" && sickness.is_some()));
    }
}
