//! Runs the simulation with fixed seeds. `BBB_SIM_SEEDS=N` adds N seeds taken from the clock.

#![expect(clippy::unwrap_used, reason = "a test")]

use std::time::{SystemTime, UNIX_EPOCH};

use bbb_sim::{
    BAD_WORKER, CALLS, EXTERNAL_WORKERS, MAINTENANCE, Mode, Outage, Part, Sabotage, Verdict,
    WRITE_BACK, simulate,
};
use bbb_testing::{seed_count, short_or_long};

fn run(seed: u64) -> Verdict {
    run_with(seed, None, None)
}

fn run_with(seed: u64, outage: Option<Outage>, sabotage: Option<Sabotage>) -> Verdict {
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    let runtime = runtime.enable_time().start_paused(true).build().unwrap();
    runtime.block_on(simulate(seed, outage, false, sabotage))
}

fn passes(seed: u64) -> Verdict {
    let verdict = run(seed);
    let violations = verdict.violations.join("\n");
    let last = verdict.last.join("\n");
    assert!(verdict.violations.is_empty(), "{last}\nseed {seed}: {violations}");
    verdict
}

#[test]
fn the_seed_alone_decides_the_trace() {
    let other = run(3);
    for seed in 0..seed_count(3) {
        let first = run(seed);
        let second = run(seed);
        let differs = first.last.iter().zip(&second.last).find(|(one, other)| one != other);
        assert_eq!(first.hash, second.hash, "seed {seed}, at {differs:?}");
        assert_eq!(first, second, "seed {seed}");
        assert_ne!(first.hash, other.hash);
        assert!(first.events > 50, "seed {seed} does nothing");
    }
}

/// The extra seeds that `BBB_SIM_SEEDS` requests. None by default, so that a run is reproducible.
fn fresh_seeds() -> std::ops::Range<u64> {
    let count = std::env::var("BBB_SIM_SEEDS").map_or(0, |count| count.parse::<u64>().unwrap());
    let from = SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_millis() as u64;
    from..from + count
}

/// Runs the seeds with the bits of `variant` set.
fn check_invariants(variant: u64) {
    let count = seed_count(8);
    let seeds = (0..count).chain(fresh_seeds());
    let decided: u64 = seeds.map(|seed| passes(seed | variant).tally.decided).sum();
    assert!(decided > 50 * count / 8, "only {decided} operations were decided");
}

#[test]
fn invariants_hold() {
    check_invariants(0);
}

#[test]
fn invariants_hold_with_external_workers() {
    check_invariants(EXTERNAL_WORKERS);
}

fn check_calls(variant: u64) {
    for variant in [variant, variant | EXTERNAL_WORKERS] {
        let count = seed_count(8);
        let seeds = (0..count).chain(fresh_seeds());
        let calls: u64 = seeds.map(|seed| passes(seed | variant).tally.calls).sum();
        assert!(calls > count, "only {calls} calls have passed");
    }
}

#[test]
fn a_call_starts_at_most_once_and_ends() {
    check_calls(CALLS);
}

#[test]
fn graceful_stops_fail_no_call() {
    check_calls(CALLS | MAINTENANCE);
}

/// This seed has 80 actions for one slot, and commands that hang.
#[test]
fn one_slot_ends_a_long_queue_in_time() {
    passes(1_030_932_711);
}

#[test]
fn a_worker_that_refuses_every_task_costs_no_attempt() {
    for variant in [BAD_WORKER, BAD_WORKER | EXTERNAL_WORKERS] {
        let seeds = (0..seed_count(8)).chain(fresh_seeds());
        let tallies: Vec<_> = seeds.map(|seed| passes(seed | variant).tally).collect();
        assert!(tallies.iter().all(|tally| tally.refused == 0), "{tallies:?}");
        assert!(tallies.iter().any(|tally| tally.refusals > 0), "{tallies:?}");
    }
}

#[test]
fn write_back_keeps_its_promises() {
    // The first three have 3 nodes, 12 nodes, and nodes without write-back.
    for seed in (0..short_or_long(3, 16)).chain(fresh_seeds()) {
        assert!(passes(seed | WRITE_BACK).tally.decided >= 8, "seed {seed} writes nothing");
    }
}

#[test]
fn finds_nodes_that_serve_before_they_have_met_the_others() {
    let violations = run_with(WRITE_BACK, None, Some(Sabotage::ServeBeforeMeeting)).violations;
    assert!(violations.iter().any(|it| it.contains("misses the latest")), "{violations:?}");
}

/// The fault that ADR 48 removes: other nodes miss a blob that one node has acknowledged and not
/// uploaded.
#[test]
fn finds_write_backs_that_peers_cannot_see() {
    let verdicts = (0..40).map(|seed| run_with(seed, None, Some(Sabotage::HidePendingWriteBacks)));
    let mut failed = verdicts.filter(|verdict| !verdict.violations.is_empty());
    let Verdict { seed, violations, .. } = failed.next().expect("no seed finds the fault");
    assert!(violations[0].contains("acknowledged blob"), "seed {seed}: {violations:?}");
    passes(seed);
}

/// The main tier takes a sample of the cells. The example `bbb-sim` runs all with `--outages`.
#[test]
fn builds_and_revocations_progress_during_outages() {
    for (seed, outage) in (0..).zip(Outage::matrix()).step_by(37) {
        let Verdict { violations, tally, .. } = run_with(seed, Some(outage), None);
        assert!(violations.is_empty(), "--outages --seed={seed}, {outage:?}: {violations:?}");
        assert!(tally.decided > 10, "{outage:?}: {tally:?}");
    }
}

#[test]
fn finds_half_dead_nodes_that_stay_in_service() {
    for (part, mode, expected) in [
        (Part::Disk, Mode::Hangs, "has not ended"),
        (Part::Bucket, Mode::Fails, "still takes a revoked token"),
        (Part::Links, Mode::Hangs, "has not ended"),
    ] {
        let outage = Some(Outage {
            part,
            mode,
            node: Some(2),
            lasts: true,
            without_slots: 0,
            has_one_address: false,
        });
        let violations = run_with(1, outage, Some(Sabotage::NeverStepAside)).violations;
        assert!(violations.iter().any(|it| it.contains(expected)), "{part:?}: {violations:?}");
        assert_eq!(run_with(1, outage, None).violations, [""; 0], "{part:?}");
    }
}

#[test]
fn nodes_without_slots_step_aside_for_each_other_but_not_for_a_worker() {
    for node in [Some(0), None] {
        let outage = Outage {
            part: Part::Bucket,
            mode: Mode::Fails,
            node,
            lasts: true,
            without_slots: 2,
            has_one_address: false,
        };
        assert_eq!(run_with(1, Some(outage), None).violations, [""; 0], "{outage:?}");
    }
}

#[test]
fn the_only_node_that_clients_know_keeps_them() {
    for part in [Part::Bucket, Part::LinksIn] {
        let outage = Outage {
            part,
            mode: Mode::Hangs,
            node: Some(0),
            lasts: true,
            without_slots: 0,
            has_one_address: true,
        };
        assert_eq!(run_with(1, Some(outage), None).violations, [""; 0], "{outage:?}");
    }
}
