//! The counts of tests, held against the summary that Bazel prints.
//!
//! The events for each [`Fate`] are those that Bazel 7, 8 and 9 send, with and without `--keep_going`.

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
enum Fate {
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

const FATES: [Fate; 13] = [
    Fate::Ran(TestStatus::Passed),
    Fate::Ran(TestStatus::Flaky),
    Fate::Ran(TestStatus::Failed),
    Fate::Ran(TestStatus::Timeout),
    Fate::FailedToBuild,
    Fate::Incompatible,
    Fate::NeverBuilt,
    Fate::BuiltButNeverRun,
    Fate::Excluded { builds: true },
    Fate::Excluded { builds: false },
    Fate::ExcludedByTimeout,
    Fate::Library { builds: true },
    Fate::Library { builds: false },
];

fn opening(command: &str) -> [Event; 2] {
    let started = proto::Started { command: command.into(), ..Default::default() };
    let name = "test_tag_filters".into();
    let flags = vec![command_line::Flag { name, value: "-slow".into(), source: String::new() }];
    let flags = Some(command_line::Flags { flags });
    let sections = vec![command_line::Section { label: "command options".into(), flags }];
    let line = proto::CommandLine { label: "canonical".into(), sections };
    [event(None, Payload::Started(started)), event(None, Payload::CommandLine(line))]
}

fn announcement(label: &str, fate: Fate) -> Event {
    let kind = if matches!(fate, Fate::Library { .. }) { "cc_library" } else { "cc_test" };
    let tags = matches!(fate, Fate::Excluded { .. }).then(|| "slow".into()).into_iter().collect();
    let configured = proto::TargetConfigured { kind: format!("{kind} rule"), tags, test_size: 2 };
    let id = TargetId { label: label.into(), ..Default::default() };
    event(Some(Kind::TargetConfigured(id)), Payload::Configured(configured))
}

fn results(label: &str, fate: Fate) -> Vec<Event> {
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
    match fate {
        Fate::Ran(status) => {
            let summary = Payload::TestSummary(proto::TestSummary { status: status.into() });
            vec![completed(true, 300), event(test, summary)]
        }
        Fate::FailedToBuild => vec![completed(false, 0)],
        Fate::Incompatible => vec![aborted(target.clone(), Reason::Skipped)],
        Fate::NeverBuilt => vec![aborted(target.clone(), Reason::Unknown)],
        Fate::BuiltButNeverRun => vec![completed(true, 300), aborted(test, Reason::Unknown)],
        Fate::Excluded { builds } | Fate::Library { builds } => vec![completed(builds, 0)],
        Fate::ExcludedByTimeout => vec![completed(true, 0)],
    }
}

fn counted(command: &str, fates: &[Fate]) -> Counts {
    let targets = || fates.iter().enumerate().map(|(n, fate)| (format!("//:{n}"), *fate));
    let events = (opening(command).into_iter())
        .chain(targets().map(|(label, fate)| announcement(&label, fate)))
        .chain(targets().rev().flat_map(|(label, fate)| results(&label, fate)));
    script::fold(encoded(events).iter().map(Vec::as_slice), usize::MAX).test_counts()
}

fn printed(fates: &[Fate]) -> Counts {
    let count = |kinds: &[Fate]| fates.iter().filter(|fate| kinds.contains(fate)).count() as u64;
    let failed_to_build = count(&[Fate::FailedToBuild]);
    Counts {
        total: count(&FATES[..8]),
        passed: count(&[Fate::Ran(TestStatus::Passed)]),
        flaky: count(&[Fate::Ran(TestStatus::Flaky)]),
        failed: failed_to_build + count(&[TestStatus::Failed, TestStatus::Timeout].map(Fate::Ran)),
        failed_to_build,
        skipped: count(&[Fate::Incompatible, Fate::NeverBuilt, Fate::BuiltButNeverRun]),
        pending: 0,
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn counts_tests_as_bazels_summary_does(
        fates in prop::collection::vec(prop::sample::select(&FATES[..]), 0..12),
    ) {
        prop_assert_eq!(counted("test", &fates), printed(&fates));
    }
}

#[test]
fn a_command_that_only_builds_has_no_tests() {
    assert_eq!(counted("build", &[Fate::FailedToBuild, Fate::NeverBuilt]), Counts::default());
}

#[test]
fn decodes_labels_that_bazel_encodes_twice_and_leaves_its_output() {
    let events = (opening("test").into_iter())
        .chain([announcement("//:cafÃ©", Fate::FailedToBuild), script::progress("Ã© in a test")])
        .chain(results("//:cafÃ©", Fate::FailedToBuild));
    let build = script::fold(encoded(events).iter().map(Vec::as_slice), usize::MAX);
    assert_eq!((&*build.tests[0].label, &*build.log.head), ("//:café", "Ã© in a test"));
}
