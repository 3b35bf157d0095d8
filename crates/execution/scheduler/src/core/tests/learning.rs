//! What a build gains from the builds before it. See `farm.rs` for the harness.

use super::super::*;
use super::farm::{Farm, Job, over_lower_bound};
use crate::{Demand, Description, History, Measurement};

const GIB: u64 = 1 << 30;

fn long_last() -> Vec<Job> {
    [vec![Job::of(1000); 200], vec![Job::of(25_000); 2]].concat()
}

/// A graph of 120 jobs. A third need earlier ones, and one in ten takes ten times as long as the
/// others.
fn graph(seed: u64) -> Vec<Job> {
    let mut state = seed;
    let mut below = |limit: u64| {
        state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        (state >> 33) % limit
    };
    let job = |index: u64| {
        let millis = (500 + below(1500)) * if below(10) == 0 { 10 } else { 1 };
        let count = if index > 0 && below(3) == 0 { 2 } else { 0 };
        Job { needs: (0..count).map(|_| below(index) as usize).collect(), ..Job::of(millis) }
    };
    (0..120).map(job).collect()
}

fn ratio(jobs: &[Job], earlier: &[&[Job]]) -> f64 {
    over_lower_bound(jobs, earlier, 2)
}

#[test]
fn long_actions_of_an_earlier_build_start_first() {
    let jobs = long_last();
    assert!(ratio(&jobs, &[]) > 1.55);
    assert!(ratio(&jobs, &[&jobs]) < 1.05);
}

#[test]
fn a_short_action_starts_first_if_a_long_one_needs_it() {
    let long = Job { needs: vec![100], ..Job::of(15_000) };
    let jobs = [vec![Job::of(1000); 101], vec![long]].concat();
    assert!(ratio(&jobs, &[]) > 1.7);
    assert!(ratio(&jobs, &[&jobs]) < 1.15);
}

/// `--no-capture` shows the figures.
#[test]
fn history_shortens_builds_and_one_that_misleads_costs_little() {
    const GRAPHS: u32 = 8;
    let mut means = [0.0; 3];
    for seed in 0..u64::from(GRAPHS) {
        let (jobs, other) = (graph(seed), graph(seed + 100));
        let ratios = [ratio(&jobs, &[]), ratio(&jobs, &[&jobs]), ratio(&jobs, &[&other])];
        means.iter_mut().zip(ratios).for_each(|(mean, it)| *mean += it / f64::from(GRAPHS));
    }
    println!("without history, with the same build's, with another graph's: {means:.2?}");
    let [without, learned, misled] = means;
    assert!(learned < without * 0.9 && misled < without * 1.1, "{means:?}");
}

#[test]
fn a_new_scheduler_goes_on_from_the_stored_history() {
    let jobs = long_last();
    let mut first = Farm::new(2, 4, Demand::default());
    first.build(&jobs, usize::MAX);
    let mut second = Farm::new(2, 4, Demand::default());
    second.world.core.restore(History::decode(&first.world.core.history().encode()).unwrap());
    assert!(second.build(&jobs, usize::MAX).took < Duration::from_secs(33));
}

fn needing(memory_bytes: u64, cpus: u32) -> Job {
    let job = Job::of(3000);
    Job { run: Measurement { memory_bytes, cpu: job.run.run_time * cpus, ..job.run }, ..job }
}

/// How many of 16 such jobs run at once in the second build, on 8 slots, 8 processors and 10 GiB.
fn at_once(job: Job) -> usize {
    let mut farm = Farm::new(1, 8, Demand { millicpus: 8000, memory_bytes: 10 * GIB });
    let jobs = vec![job; 16];
    assert_eq!(farm.build(&jobs, 16).most_at_once, 8);
    let second = farm.build(&jobs, 16);
    assert!(second.failed.is_empty());
    second.most_at_once
}

#[test]
fn what_an_action_has_used_is_reserved_for_it() {
    assert_eq!(at_once(needing(4 * GIB, 1)), 2);
    assert_eq!(at_once(needing(0, 4)), 2);
    assert_eq!(at_once(needing(GIB, 1)), 8);
}

#[test]
fn an_estimate_above_every_worker_refuses_nothing() {
    assert_eq!(at_once(needing(64 * GIB, 32)), 1);
}

#[test]
fn a_hint_goes_before_an_estimate() {
    let demand = Demand { millicpus: 1000, memory_bytes: GIB };
    assert_eq!(at_once(Job { demand, ..needing(4 * GIB, 4) }), 8);
}

#[test]
fn a_large_action_reserves_nothing_for_other_targets() {
    let mut farm = Farm::new(1, 6, Demand { millicpus: 6000, memory_bytes: 10 * GIB });
    let large = Description {
        target: "//:index".into(),
        mnemonic: "Genrule".into(),
        ..Description::default()
    };
    farm.build(&[Job { description: Some(large), ..needing(6 * GIB, 4) }], 1);
    assert_eq!(farm.build(&vec![Job::of(2000); 12], 12).most_at_once, 6);
}
