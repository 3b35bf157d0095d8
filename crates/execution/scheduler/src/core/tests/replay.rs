//! Replays the builds in `tests/recorded`. `--no-capture` shows the table.

use std::{cmp::Reverse, fs};

use super::farm::{Job, over_lower_bound};
use crate::Description;

fn recorded(name: &str) -> Vec<Job> {
    let job = |line: &str| {
        let [mnemonic, target, output, needs, run_ms] =
            line.split('\t').map(str::to_owned).collect::<Vec<_>>().try_into().unwrap();
        Job {
            description: Some(Description { mnemonic, target, output, ..Description::default() }),
            needs: needs.split_terminator(',').map(|line| line.parse().unwrap()).collect(),
            ..Job::of(run_ms.parse().unwrap())
        }
    };
    let path = format!("{}/../../../tests/recorded/{name}.tsv", env!("CARGO_MANIFEST_DIR"));
    fs::read_to_string(path).unwrap().lines().map(job).collect()
}

/// The same build, in which the longest action has the time of the shortest, and so on.
fn inverted(jobs: &[Job]) -> Vec<Job> {
    let mut runs: Vec<_> = jobs.iter().map(|job| job.run).collect();
    runs.sort_by_key(|it| Reverse(it.run_time));
    let mut inverted = jobs.to_vec();
    let mut shortest_first: Vec<_> = inverted.iter_mut().collect();
    shortest_first.sort_by_key(|job| job.run.run_time);
    shortest_first.into_iter().zip(runs).for_each(|(job, run)| job.run = run);
    inverted
}

#[test]
fn recorded_builds_gain_from_the_history_of_another() {
    println!("| build | slots | no history | the other build's | its own | inverted |");
    for [name, other] in [["abseil-cold", "abseil-header"], ["abseil-header", "abseil-cold"]] {
        let jobs = recorded(name);
        for workers in [1, 2] {
            let [none, learned, own, misled] =
                [&Vec::new(), &recorded(other), &jobs, &inverted(&jobs)]
                    .map(|earlier| over_lower_bound(&jobs, &[earlier], workers));
            println!(
                "| {name} | {} | {none:.2} | {learned:.2} | {own:.2} | {misled:.2} |",
                4 * workers
            );
            assert!(learned < none && learned.max(own) < 1.1 && misled < 1.5);
        }
    }
}
