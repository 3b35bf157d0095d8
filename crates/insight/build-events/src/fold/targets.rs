//! Adds the events of targets and tests to a `Build`. Each arrives in several steps: Bazel
//! *announces* a target when it is configured, and later completes or aborts it.

use std::collections::HashMap;

use super::{
    convert::{self, millis},
    selection::TestSelection,
};
use crate::{
    model::{Build, OutputGroup, Problem, Target, TargetStatus, Test, TestStatus},
    proto::{self, Id, TargetId, aborted::Reason, event::Payload, event_id::Kind},
};

/// The most problems that a build lists. One broken package can fail every target.
const MAX_PROBLEMS: usize = 200;

/// Where a build's targets and tests are in its lists.
#[derive(Default)]
pub(super) struct TargetIndex {
    /// The latest entry for each label and aspect.
    targets: HashMap<(String, String), usize>,
    /// By label and configuration. The configuration of a test that is only announced is empty.
    tests: HashMap<(String, String), usize>,
    /// By label. A test that is only built has a timeout, but no entry.
    timeouts_ms: HashMap<String, u64>,
    /// `None` unless the command runs tests.
    pub(super) selection: Option<TestSelection>,
}

impl TargetIndex {
    /// Derives from the build's command and options which targets run as tests.
    pub(super) fn select_tests(&mut self, build: &Build) {
        self.selection = TestSelection::of(build);
    }

    pub(super) fn apply(&mut self, build: &mut Build, id: Option<Kind>, payload: Payload) {
        match (payload, id) {
            (Payload::Configured(configured), Some(Kind::TargetConfigured(id))) => {
                let is_test = self.selection.as_ref().is_some_and(|it| it.contains(&configured));
                if is_test && id.aspect.is_empty() {
                    self.test(build, id.label.clone(), None);
                }
                let target = self.target(build, id);
                target.kind = configured.kind.trim_end_matches(" rule").to_owned();
                target.tags = configured.tags;
            }
            (Payload::Completed(completed), Some(Kind::TargetCompleted(id))) => {
                self.complete(build, id, completed);
            }
            (Payload::TestResult(result), Some(Kind::TestResult(id))) => {
                let attempt = convert::test_attempt(&id, result);
                let test = self.test(build, id.label, id.configuration);
                test.runs = test.runs.max(attempt.run);
                test.shards = test.shards.max(attempt.shard);
                test.duration_ms = test.duration_ms.saturating_add(attempt.duration_ms);
                test.attempts.push(attempt);
            }
            (Payload::TestSummary(summary), Some(Kind::TestSummary(id))) => {
                let test = self.test(build, id.label, id.configuration);
                test.status = convert::test_status(summary.status());
                test.attempts.sort_by_key(|attempt| (attempt.run, attempt.shard, attempt.attempt));
            }
            (Payload::Aborted(aborted), id) => self.abort(build, id, aborted),
            _ => {}
        }
    }

    /// Takes only the result from an event that exceeds the memory limit, so that no entry stays
    /// pending.
    pub(super) fn apply_status(&mut self, build: &mut Build, id: Option<Kind>, payload: &Payload) {
        let (id, status) = match (payload, id) {
            (Payload::Completed(completed), Some(Kind::TargetCompleted(id))) => {
                self.complete_test(build, &id, completed);
                (id, convert::target_status(completed.success))
            }
            (Payload::Aborted(aborted), Some(Kind::TargetCompleted(id))) => {
                self.end_unbuilt_test(build, &id, aborted_status(aborted.reason()));
                (id, aborted_status(aborted.reason()))
            }
            (Payload::TestSummary(summary), Some(Kind::TestSummary(id))) => {
                if let Some(index) = self.find_test(build, &id.label, id.configuration.as_ref()) {
                    build.tests[index].status = convert::test_status(summary.status());
                }
                return;
            }
            _ => return,
        };
        if let Some(&index) = self.targets.get(&(id.label, id.aspect))
            && build.targets[index].status == TargetStatus::Pending
        {
            build.targets[index].status = status;
        }
    }

    fn complete(&mut self, build: &mut Build, id: TargetId, completed: proto::TargetComplete) {
        self.complete_test(build, &id, &completed);
        let timeout_ms = timeout_ms(&completed);
        if timeout_ms > 0 {
            self.timeouts_ms.insert(id.label.clone(), timeout_ms);
        }
        let mut outputs = Vec::with_capacity(completed.output_groups.len());
        for group in completed.output_groups {
            let inline = proto::FileSet { files: group.inline_files, file_sets: group.file_sets };
            let set = convert::file_set(inline);
            let mut file_sets = set.file_sets.clone();
            if file_sets.is_empty() && !set.files.is_empty() {
                let id = format!("inline {}", build.file_sets.len());
                build.file_sets.insert(id.clone(), set);
                file_sets.push(id);
            }
            outputs.push(OutputGroup { name: group.name, file_sets });
        }
        let target = self.target(build, id);
        target.status = convert::target_status(completed.success);
        target.failure = completed.failure.unwrap_or_default().message;
        target.outputs = outputs;
    }

    /// Ends an announced test whose target failed, and removes one that was built but will not run.
    fn complete_test(&mut self, build: &mut Build, id: &TargetId, event: &proto::TargetComplete) {
        if !event.success {
            self.end_unbuilt_test(build, id, TargetStatus::Failed);
        } else if timeout_ms(event) == 0 && id.aspect.is_empty() {
            // Bazel gives the timeout of each test that it is about to run, so a test without one
            // will not run.
            self.remove_announced_test(build, &id.label);
        }
    }

    /// Gives a test its result if its target was not built. Bazel sends no event for the test then.
    fn end_unbuilt_test(&mut self, build: &mut Build, id: &TargetId, status: TargetStatus) {
        if id.aspect.is_empty()
            && let Some(index) = self.find_test(build, &id.label, id.configuration.as_ref())
            && build.tests[index].status == TestStatus::Pending
        {
            build.tests[index].status = match status {
                TargetStatus::Failed => TestStatus::FailedToBuild,
                _ => TestStatus::Incomplete,
            };
        }
    }

    fn remove_announced_test(&mut self, build: &mut Build, label: &str) {
        let Some(index) = self.tests.remove(&(label.to_owned(), String::new())) else { return };
        build.tests.swap_remove(index);
        if let Some(moved) = build.tests.get(index) {
            self.tests.insert((moved.label.clone(), moved.configuration.clone()), index);
        }
    }

    fn abort(&mut self, build: &mut Build, id: Option<Kind>, aborted: proto::Aborted) {
        let reason = aborted.reason();
        let status = aborted_status(reason);
        let is_crash = matches!(
            reason,
            Reason::TimeOut
                | Reason::RemoteEnvironmentFailure
                | Reason::Internal
                | Reason::OutOfMemory
        );
        let label = match id {
            Some(Kind::TargetConfigured(id) | Kind::TargetCompleted(id)) => {
                self.end_unbuilt_test(build, &id, status);
                let target = self.target(build, id);
                target.status = status;
                target.failure.clone_from(&aborted.description);
                target.label.clone()
            }
            Some(Kind::TestSummary(id)) => {
                self.test(build, id.label, id.configuration).status = TestStatus::Incomplete;
                return;
            }
            Some(Kind::UnconfiguredLabel(id) | Kind::ConfiguredLabel(id)) => id.label,
            Some(Kind::Pattern(id) | Kind::PatternSkipped(id)) => id.patterns.join(" "),
            _ => String::new(),
        };
        // Bazel repeats the reason for every event that it announced and will not send. Without a
        // label, a crash is listed only once.
        let label = if is_crash { String::new() } else { label };
        if is_crash || status == TargetStatus::Failed && !label.is_empty() {
            let reason = reason.as_str_name().to_lowercase();
            let problem = Problem { label, reason, message: aborted.description };
            if build.problems.len() < MAX_PROBLEMS && !build.problems.contains(&problem) {
                build.problems.push(problem);
            }
        }
    }

    /// The entry of a target. A target is announced once, without a configuration.
    fn target<'a>(&mut self, build: &'a mut Build, id: TargetId) -> &'a mut Target {
        let TargetId { label, aspect, configuration } = id;
        let configuration = configuration.unwrap_or_default().id;
        let next = build.targets.len();
        let index = self.targets.entry((label.clone(), aspect.clone())).or_insert(next);
        match build.targets.get_mut(*index) {
            Some(known) if known.configuration.is_empty() => known.configuration = configuration,
            Some(known) if configuration.is_empty() || known.configuration == configuration => {}
            // The target was not announced, or this is a further configuration of it.
            other => {
                let kind = other.map_or("", |other| &other.kind).chars().take(100).collect();
                *index = next;
                build.targets.push(Target {
                    label,
                    aspect,
                    configuration,
                    kind,
                    ..Target::default()
                });
            }
        }
        &mut build.targets[*index]
    }

    /// The entry of a test, which is added if there is none. `id` is that of its configuration.
    fn test<'a>(&mut self, build: &'a mut Build, label: String, id: Option<Id>) -> &'a mut Test {
        let timeout_ms = self.timeouts_ms.get(&label).copied().unwrap_or(0);
        let index = self.find_test(build, &label, id.as_ref()).unwrap_or_else(|| {
            let configuration = id.unwrap_or_default().id;
            self.tests.insert((label.clone(), configuration.clone()), build.tests.len());
            let attempts = Vec::with_capacity(1);
            build.tests.push(Test { label, configuration, attempts, ..Test::default() });
            build.tests.len() - 1
        });
        let test = &mut build.tests[index];
        test.timeout_ms = timeout_ms;
        test
    }

    /// The position of a test. One that is only announced gets this configuration.
    fn find_test(&mut self, build: &mut Build, label: &str, id: Option<&Id>) -> Option<usize> {
        let key = (label.to_owned(), id.map(|id| id.id.clone()).unwrap_or_default());
        if let Some(&index) = self.tests.get(&key) {
            return Some(index);
        }
        let index = self.tests.remove(&(label.to_owned(), String::new()))?;
        build.tests[index].configuration.clone_from(&key.1);
        self.tests.insert(key, index);
        Some(index)
    }
}

pub(super) fn timeout_ms(completed: &proto::TargetComplete) -> u64 {
    millis(completed.test_timeout, completed.test_timeout_seconds.saturating_mul(1000))
}

pub(super) fn aborted_status(reason: Reason) -> TargetStatus {
    match reason {
        Reason::LoadingFailure | Reason::AnalysisFailure => TargetStatus::Failed,
        _ => TargetStatus::Skipped,
    }
}
