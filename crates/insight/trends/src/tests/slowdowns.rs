//! Tests that `/trends` names the right cause for a slowdown. Each case changes one condition of a
//! simulated history from a fixed day on. `BBB_HISTORIES=N` tries N seeds.

use bbb_rows::MissReason;

use super::history::record;
use super::simulation::{Conditions, Simulation, commit_at};
use crate::slowdown::{CauseKind, TimeChange};
use crate::{BuildSelection, Day, Dimension, Period, times};

/// A Wednesday.
const CHANGED: i64 = 20_005;

macro_rules! histories {
    ($($name:ident: $change:expr => $expected:expr;)+) => {
        $(#[test] fn $name() { check($change, $expected); })+
    };
}

histories! {
    names_a_commit_that_slows_compiling: |it| it.product_run = 2.5
        => Some((CauseKind::Commit, &commit_at(CHANGED * 24)));
    names_no_commit_when_all_repositories_slow: |it| it.run = 2.0
        => Some((CauseKind::Running, ""));
    names_slow_analysis: |it| it.analysis = 5.0
        => Some((CauseKind::Analysis, ""));
    names_a_changed_flag: |it| { it.flags = it.flags.replace("fastbuild", "opt"); it.run = 2.0 }
        => Some((CauseKind::FlagAdded, "--compilation_mode=opt"));
    names_the_flag_of_the_slow_half_and_not_a_harmless_one:
        |it| { it.trial_flag = Some(("--config=asan", 4.0)); it.flags += "\n--color=yes" }
        => Some((CauseKind::FlagAdded, "--config=asan"));
    names_a_removed_flag:
        |it| { it.flags = it.flags.replace("--remote_download_toplevel", ""); it.download = 15.0 }
        => Some((CauseKind::FlagRemoved, "--remote_download_toplevel"));
    names_a_new_client_version: |it| { it.version = "8.0.0"; it.analysis = 5.0 }
        => Some((CauseKind::ToolVersion, "8.0.0"));
    names_a_slow_worker_before_a_harmless_flag:
        |it| { it.first_worker = 10.0; it.flags += "\n--color=yes" }
        => Some((CauseKind::Node, "worker-1"));
    names_a_pool_that_lost_slots: |it| it.slots = 1
        => Some((CauseKind::Slots, ""));
    names_a_slow_target: |it| it.first_target = 20.0
        => Some((CauseKind::Target, "//base/strings:part0_lib"));
    names_evictions: |it| it.more_misses = (MissReason::Evicted, 0.9)
        => Some((CauseKind::CacheMisses, "evicted"));
    names_an_unstable_environment: |it| it.more_misses = (MissReason::Env, 0.9)
        => Some((CauseKind::CacheMisses, "env"));
    names_slow_fetching: |it| it.fetch = 15.0
        => Some((CauseKind::Fetching, ""));
    names_slow_uploading: |it| it.upload = 30.0
        => Some((CauseKind::Uploading, ""));
    names_a_shift_to_larger_builds: |it| it.full_builds = 0.9
        => Some((CauseKind::Workload, "test //..."));
    finds_nothing_in_a_steady_history: |_| () => None;
    finds_nothing_when_builds_become_faster: |it| it.run = 0.5 => None;
    finds_nothing_when_changes_are_harmless:
        |it| { it.flags += "\n--color=yes"; it.version = "8.0.0"; it.builds_per_day *= 2 } => None;
}

#[test]
fn names_a_redacted_value_only_if_its_key_is_the_same() {
    let names_it = |before: &str| {
        let period = Period::new(Day(CHANGED + 3), 12);
        let conditions = |day, conditions: &mut Conditions| {
            let digits = if day < CHANGED { before } else { "9f3c5555" };
            conditions.flags += &format!("\n--action_env=A=<redacted:{digits}>");
            if day >= CHANGED {
                conditions.run = 2.0;
            }
        };
        let db = record(Simulation::new(0, 30, 30), period, conditions, |_| ());
        let report =
            times::report(&db, period, &BuildSelection::default(), Dimension::Command, None);
        report.unwrap().change.unwrap().causes.iter().any(|cause| cause.name.contains("redacted"))
    };
    assert_eq!(["9f3c1a2b", "1a2b"].map(names_it), [true, false]);
}

fn check(change: fn(&mut Conditions), expected: Option<(CauseKind, &str)>) {
    let seeds = std::env::var("BBB_HISTORIES").map_or(1, |count| count.parse().unwrap());
    let is_right = |found: &Option<TimeChange>| {
        let named = found
            .as_ref()
            .map(|it| (it.day, it.causes.first().map(|it| (it.kind, it.name.as_str()))));
        named == expected.map(|cause| (Day(CHANGED), Some(cause)))
    };
    let wrong: Vec<_> =
        (0..seeds).map(|seed| (seed, found(seed, change))).filter(|it| !is_right(&it.1)).collect();
    assert!(wrong.is_empty(), "{} of {seeds} seeds: {wrong:?}", wrong.len());
}

fn found(seed: u64, change: fn(&mut Conditions)) -> Option<TimeChange> {
    let period = Period::new(Day(CHANGED + 3), 12);
    let conditions = |day, conditions: &mut Conditions| {
        if day >= CHANGED {
            change(conditions);
        }
    };
    let db = record(Simulation::new(seed, 30, 30), period, conditions, |_| ());
    times::report(&db, period, &BuildSelection::default(), Dimension::Command, None).unwrap().change
}
