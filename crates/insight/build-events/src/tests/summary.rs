//! Tests that the counts of tests equal those in the summary that Bazel prints.
//!
//! The events for each [`TargetResult`] are those that Bazel 7, 8 and 9 send, with and without
//! `--keep_going`.

use proptest::prelude::*;

use super::rig::encoded;
use crate::{
    Counts,
    proto::{
        self, Event, Id, LabelId, TargetId, TestStatus, aborted::Reason, command_line,
        event::Payload, event_id::Kind,
    },
    script::{self, event},
};

/// What becomes of a top-level target.
#[derive(Clone, Copy, Debug, PartialEq)]
enum TargetResult {
    Ran(TestStatus),
    FailedToBuild,
    Incompatible,
    NeverBuilt,
    BuiltButNeverRun,
    /// A test that `--test_tag_filters` excludes, so that it is only built.
    Excluded {
        builds: bool,
    },
    /// The same by `--test_timeout_filters`.
    ExcludedByTimeout,
    Library {
        builds: bool,
    },
}

/// The first eight are those that Bazel's summary counts as tests.
const TARGET_RESULTS: [TargetResult; 13] = [
    TargetResult::Ran(TestStatus::Passed),
    TargetResult::Ran(TestStatus::Flaky),
    TargetResult::Ran(TestStatus::Failed),
    TargetResult::Ran(TestStatus::Timeout),
    TargetResult::FailedToBuild,
    TargetResult::Incompatible,
    TargetResult::NeverBuilt,
    TargetResult::BuiltButNeverRun,
    TargetResult::Excluded { builds: true },
    TargetResult::Excluded { builds: false },
    TargetResult::ExcludedByTimeout,
    TargetResult::Library { builds: true },
    TargetResult::Library { builds: false },
];

fn opening(command: &str) -> [Event; 2] {
    let started = proto::Started { command: command.into(), ..Default::default() };
    let name = "test_tag_filters".into();
    let flags = vec![command_line::Flag { name, value: "-slow".into(), source: String::new() }];
    let flags = Some(command_line::Flags { flags });
    let sections =
        vec![command_line::Section { label: "command options".into(), flags, words: None }];
    let line = proto::CommandLine { label: "canonical".into(), sections };
    [event(None, Payload::Started(started)), event(None, Payload::CommandLine(line))]
}

fn announcement(label: &str, result: TargetResult) -> Event {
    let kind =
        if matches!(result, TargetResult::Library { .. }) { "cc_library" } else { "cc_test" };
    let tags = matches!(result, TargetResult::Excluded { .. })
        .then(|| "slow".into())
        .into_iter()
        .collect();
    let configured = proto::TargetConfigured { kind: format!("{kind} rule"), tags, test_size: 2 };
    let id = TargetId { label: label.into(), ..Default::default() };
    event(Some(Kind::TargetConfigured(id)), Payload::Configured(configured))
}

fn results(label: &str, result: TargetResult) -> Vec<Event> {
    let configuration = Some(Id { id: "k8".into() });
    let test = LabelId { label: label.into(), configuration: configuration.clone() };
    let test = Some(Kind::TestSummary(test));
    let target = TargetId { label: label.into(), configuration, ..Default::default() };
    let target = Some(Kind::TargetCompleted(target));
    let completed = |success, test_timeout_seconds| {
        let body = proto::TargetComplete { success, test_timeout_seconds, ..Default::default() };
        event(target.clone(), Payload::Completed(body))
    };
    let aborted = |id, reason: Reason| {
        event(id, Payload::Aborted(proto::Aborted { reason: reason.into(), ..Default::default() }))
    };
    match result {
        TargetResult::Ran(status) => {
            let summary = Payload::TestSummary(proto::TestSummary { status: status.into() });
            vec![completed(true, 300), event(test, summary)]
        }
        TargetResult::FailedToBuild => vec![completed(false, 0)],
        TargetResult::Incompatible => vec![aborted(target.clone(), Reason::Skipped)],
        TargetResult::NeverBuilt => vec![aborted(target.clone(), Reason::Unknown)],
        TargetResult::BuiltButNeverRun => {
            vec![completed(true, 300), aborted(test, Reason::Unknown)]
        }
        TargetResult::Excluded { builds } | TargetResult::Library { builds } => {
            vec![completed(builds, 0)]
        }
        TargetResult::ExcludedByTimeout => vec![completed(true, 0)],
    }
}

fn counted(command: &str, target_results: &[TargetResult]) -> Counts {
    let targets =
        || target_results.iter().enumerate().map(|(n, result)| (format!("//:{n}"), *result));
    let events = (opening(command).into_iter())
        .chain(targets().map(|(label, result)| announcement(&label, result)))
        .chain(targets().rev().flat_map(|(label, result)| results(&label, result)));
    script::fold(encoded(events).iter().map(Vec::as_slice), usize::MAX).test_counts()
}

fn printed(target_results: &[TargetResult]) -> Counts {
    let count = |kinds: &[TargetResult]| {
        target_results.iter().filter(|result| kinds.contains(result)).count() as u64
    };
    let failed_to_build = count(&[TargetResult::FailedToBuild]);
    Counts {
        total: count(&TARGET_RESULTS[..8]),
        passed: count(&[TargetResult::Ran(TestStatus::Passed)]),
        flaky: count(&[TargetResult::Ran(TestStatus::Flaky)]),
        failed: failed_to_build
            + count(&[TestStatus::Failed, TestStatus::Timeout].map(TargetResult::Ran)),
        failed_to_build,
        skipped: count(&[
            TargetResult::Incompatible,
            TargetResult::NeverBuilt,
            TargetResult::BuiltButNeverRun,
        ]),
        pending: 0,
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn counts_tests_as_bazels_summary_does(
        target_results in prop::collection::vec(prop::sample::select(&TARGET_RESULTS[..]), 0..12),
    ) {
        prop_assert_eq!(counted("test", &target_results), printed(&target_results));
    }
}

#[test]
fn a_command_that_only_builds_has_no_tests() {
    assert_eq!(
        counted("build", &[TargetResult::FailedToBuild, TargetResult::NeverBuilt]),
        Counts::default()
    );
}

#[test]
fn decodes_labels_that_bazel_encodes_twice_and_leaves_its_output() {
    let events = (opening("test").into_iter())
        .chain([
            announcement("//:cafÃ©", TargetResult::FailedToBuild),
            script::progress("Ã© in a test"),
        ])
        .chain(results("//:cafÃ©", TargetResult::FailedToBuild));
    let build = script::fold(encoded(events).iter().map(Vec::as_slice), usize::MAX);
    assert_eq!((&*build.tests[0].label, &*build.log.head), ("//:café", "Ã© in a test"));
}
