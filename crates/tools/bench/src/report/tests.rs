//! Tests of the load generator's metrics, ratios and table lines, on made-up runs.

use super::*;
use crate::failure::Failure;
use crate::measure::CpuUsed;

/// A run of calls that take 2 ms and transfer 1,000 bytes each. The client uses 100 ms of CPU, and
/// unrelated processes use 50 ms.
fn sample(calls: u32, wall_ms: u64, own_ms: u64, children_ms: u64) -> Measurement {
    let ms = Duration::from_millis;
    let mut sample = Measurement {
        wall: ms(wall_ms),
        bytes: 1000 * u64::from(calls),
        server: Some(CpuUsed { own: ms(own_ms), children: ms(children_ms) }),
        client: ms(100),
        machine: ms(own_ms + children_ms + 100 + 50),
        ..Measurement::default()
    };
    (0..calls).for_each(|_| sample.latency.add(ms(2)));
    sample
}

fn series(server: &str, runs: Vec<Measurement>) -> Series {
    Series { name: "some".into(), concurrency: 4, server: server.into(), runs }
}

#[test]
fn figures_are_per_call_and_per_second() {
    let figures = Metrics::of(&sample(100, 500, 200, 300));
    assert_eq!(figures.per_second, Some(200.0));
    assert_eq!(figures.cpu_ms, Some(5.0));
    assert_eq!(figures.own_cpu_ms, Some(2.0));
    assert_eq!(figures.client_ms, Some(1.0));
    assert_eq!(figures.server_busy, Some(1.0));
    assert_eq!(figures.other_busy, Some(0.1));
    assert_eq!(figures.bytes_per_second, Some(200_000.0));
}

#[test]
fn server_metrics_are_absent_without_a_pid() {
    let figures = Metrics::of(&Measurement { server: None, ..sample(1, 1, 0, 0) });
    assert!(figures.cpu_ms.is_none() && figures.other_busy.is_none());
    assert!(figures.client_ms.is_some());
}

#[test]
fn cpu_of_other_processes_appears_in_remarks() {
    let ms = Duration::from_millis;
    let through = Some(CpuUsed { own: ms(150), children: ms(50) });
    let run =
        Measurement { through, also: Some(ms(100)), machine: ms(1000), ..sample(100, 500, 300, 0) };
    assert_eq!(Metrics::of(&run).all_ms, Some(6.0));
    assert_eq!(Metrics::of(&run).other_busy, Some(0.6));
    let series = series("server", vec![run]);
    assert_eq!(series.remarks(), ["    CPU ms: through 2.00, also 1.00, all 6.00"]);
}

#[test]
fn medians_skip_runs_without_successful_calls() {
    let runs = [sample(100, 500, 200, 300), Measurement::default(), sample(100, 500, 400, 300)];
    assert_eq!(Metrics::medians(&runs).own_cpu_ms, Some(3.0));
    assert_eq!(Metrics::medians(&runs[1..2]).per_second, None);
}

#[test]
fn pairs_are_compared_run_by_run() {
    let ours = series("server", vec![sample(100, 500, 100, 0), sample(100, 500, 300, 0)]);
    let theirs = series("vs", vec![sample(100, 500, 200, 0), sample(100, 500, 200, 0)]);
    let line = ratios(&ours, &theirs).unwrap();
    assert!(line.contains("server CPU 1.00 (0.50 to 1.50)"), "{line}");
    assert_eq!(ratios(&ours, &series("vs", vec![])), None);
}

#[test]
fn only_a_difference_in_all_of_five_pairs_is_marked() {
    let runs = |own_ms: &[u64]| own_ms.iter().map(|ms| sample(100, 500, *ms, 0)).collect();
    let theirs = series("vs", runs(&[200; 5]));
    let is_marked =
        |own_ms| ratios(&series("server", runs(own_ms)), &theirs).unwrap().contains('*');
    assert!(is_marked(&[100, 100, 190, 100, 100]));
    assert!(!is_marked(&[100, 100, 210, 100, 100]));
    assert!(!is_marked(&[100; 4]));
}

#[test]
fn the_mean_of_ratios_is_geometric() {
    let line = |concurrency, own_ms| {
        [("server", own_ms), ("vs", 800)]
            .map(|(name, ms)| Series { concurrency, ..series(name, vec![sample(100, 500, ms, 0)]) })
    };
    let all: Vec<_> = [line(1, 800), line(8, 50)].into_iter().flatten().collect();
    assert!(mean_ratio(&all).unwrap().contains("mean 0.25 of 2 lines"));
    assert_eq!(mean_ratio(&all[..1]), None);
}

#[test]
fn failures_are_shown_with_their_first_message() {
    let mut failing = Measurement::default();
    failing.failures.add(&Failure::bad_response("story"));
    let series = series("server", vec![failing.clone(), failing]);
    assert!(series.line().ends_with(" 2"));
    assert_eq!(series.remarks(), ["    2 times wrong answer, first: wrong answer: story"]);
    let json = json(&[series], &[], &[]);
    assert_eq!(json["workloads"][0]["runs"][1]["failures"][0]["count"], 1);
}

#[test]
fn numbers_have_three_digits() {
    let shown = [1234.5, 12.345, 1.2345, 0.12345, 0.012_345].map(|value| number(Some(value)));
    assert_eq!(shown, ["1234", "12.3", "1.23", "0.123", "0.0123"]);
    assert_eq!(number(None), "-");
}
