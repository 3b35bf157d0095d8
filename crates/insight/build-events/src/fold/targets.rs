//! Follows the targets and tests of a build through their events. Bazel *announces* a target when
//! it is configured, and later completes or aborts it.
//!
//! [`Targets::count`] sees every event, and decides all statuses. It keeps only a hash and a status
//! for each entry, so the counts are right even if the lists of a `Build` are cut.
//! [`Targets::list`] adds the details of the events for which the `Build` has memory.

use std::{
    collections::{HashMap, HashSet},
    hash::{BuildHasher as _, RandomState},
    num::NonZeroU32,
};

use super::{
    convert::{self, millis},
    selection::TestSelection,
};
use crate::{
    model::{Build, OutputGroup, Problem, Target, TargetStatus, Test, TestStatus, Totals},
    proto::{self, Id, TargetId, aborted::Reason, event::Payload, event_id::Kind},
};

/// The most targets and tests that are told apart. They take up to 100 MiB.
const MAX_ENTRIES: usize = 2_000_000;
const ENTRY_BYTES: usize = 40;

/// The most problems that a build lists. One broken package can fail every target.
const MAX_PROBLEMS: usize = 200;

/// The state of the targets and tests of one `Build`, which each call must get.
#[derive(Default)]
pub(super) struct Targets {
    /// The latest configuration of each label and aspect.
    targets: HashMap<u64, TargetState>,
    /// By label and configuration. The configuration of a test that is only announced is empty.
    tests: HashMap<u64, TestState>,
    /// The labels of the actions that have failed.
    with_failed_action: HashSet<u64>,
    hasher: RandomState,
    /// By label. A test that is only built has a timeout, but no entry.
    timeouts_ms: HashMap<String, u64>,
    /// `None` unless the command runs tests.
    selection: Option<TestSelection>,
}

#[derive(Clone, Copy, Default)]
struct TargetState {
    status: TargetStatus,
    /// A hash. A target is announced once, without a configuration.
    configuration: Option<NonZeroU32>,
    /// Where the target was last listed, in this configuration or an earlier one.
    position: Option<u32>,
    /// Whether `position` is that of this configuration.
    is_listed: bool,
}

#[derive(Clone, Copy)]
struct TestState {
    status: TestStatus,
    /// Where the test is listed.
    position: Option<u32>,
}

/// What an event has decided for the first time.
#[derive(Clone, Copy, Default)]
pub(super) struct Decided {
    pub(super) target: Option<TargetStatus>,
    /// Whether the target is a test that has failed to build.
    pub(super) is_unbuilt_test: bool,
}

impl Targets {
    /// Derives from the build's command and options which targets run as tests.
    pub(super) fn select_tests(&mut self, build: &Build) {
        self.selection = TestSelection::of(build);
    }

    pub(super) fn memory_bytes(&self) -> usize {
        self.entries() * ENTRY_BYTES
    }

    /// Updates the counts of `build`, and the statuses of the entries that it already lists.
    pub(super) fn count(&mut self, build: &mut Build, id: &Kind, payload: &Payload) -> Decided {
        let started = |old: Option<TestStatus>| old.or(Some(TestStatus::Pending));
        match (payload, id) {
            (Payload::Configured(configured), Kind::TargetConfigured(id)) => {
                if self.runs_as_test(id, configured) {
                    self.update_test(build, &id.label, None, started);
                }
                self.update_target(build, id, None);
            }
            (Payload::Completed(completed), Kind::TargetCompleted(id)) => {
                // Bazel gives the timeout of each test that it is about to run, so a test without
                // one will not run.
                if completed.success && timeout_ms(completed) == 0 && id.aspect.is_empty() {
                    self.update_test(build, &id.label, None, |_| None);
                }
                return self.end_target(build, id, convert::target_status(completed.success));
            }
            (Payload::Aborted(aborted), Kind::TargetConfigured(id) | Kind::TargetCompleted(id)) => {
                // Without --keep_going, Bazel fails the first target that needs a failed action. It
                // aborts all others, even the one that owns the action.
                let has_failed = self.with_failed_action.contains(&self.key(&id.label, &id.aspect));
                let status = if has_failed {
                    TargetStatus::Failed
                } else {
                    aborted_status(aborted.reason())
                };
                return self.end_target(build, id, status);
            }
            (Payload::Action(action), Kind::Action(id)) if !action.success && !self.is_full() => {
                self.with_failed_action.insert(self.key(&id.label, ""));
            }
            (Payload::TestResult(_), Kind::TestResult(id)) => {
                self.update_test(build, &id.label, id.configuration.as_ref(), started);
            }
            (Payload::TestSummary(summary), Kind::TestSummary(id)) => {
                let status = convert::test_status(summary.status());
                self.update_test(build, &id.label, id.configuration.as_ref(), |_| Some(status));
            }
            (Payload::Aborted(_), Kind::TestSummary(id)) => {
                let status = TestStatus::Incomplete;
                self.update_test(build, &id.label, id.configuration.as_ref(), |_| Some(status));
            }
            _ => {}
        }
        Decided::default()
    }

    /// Adds the details of an event that [`Self::count`] has seen.
    pub(super) fn list(&mut self, build: &mut Build, id: Option<Kind>, payload: Payload) {
        match (payload, id) {
            (Payload::Configured(configured), Some(Kind::TargetConfigured(id))) => {
                if self.runs_as_test(&id, &configured) {
                    self.listed_test(build, id.label.clone(), None);
                }
                let Some(target) = self.listed_target(build, id) else { return };
                target.kind = configured.kind.trim_end_matches(" rule").to_owned();
                target.tags = configured.tags;
            }
            (Payload::Completed(completed), Some(Kind::TargetCompleted(id))) => {
                self.list_completed(build, id, completed);
            }
            (Payload::TestResult(result), Some(Kind::TestResult(id))) => {
                let attempt = convert::test_attempt(&id, result);
                let Some(test) = self.listed_test(build, id.label, id.configuration) else {
                    return;
                };
                test.runs = test.runs.max(attempt.run);
                test.shards = test.shards.max(attempt.shard);
                test.duration_ms = test.duration_ms.saturating_add(attempt.duration_ms);
                test.attempts.push(attempt);
            }
            (Payload::TestSummary(_), Some(Kind::TestSummary(id))) => {
                let Some(test) = self.listed_test(build, id.label, id.configuration) else {
                    return;
                };
                test.attempts.sort_by_key(|attempt| (attempt.run, attempt.shard, attempt.attempt));
            }
            (Payload::Aborted(aborted), id) => self.list_aborted(build, id, aborted),
            _ => {}
        }
    }

    fn entries(&self) -> usize {
        self.targets.len() + self.tests.len() + self.with_failed_action.len()
    }

    fn is_full(&self) -> bool {
        self.entries() >= MAX_ENTRIES
    }

    fn runs_as_test(&self, id: &TargetId, target: &proto::TargetConfigured) -> bool {
        id.aspect.is_empty() && self.selection.as_ref().is_some_and(|it| it.contains(target))
    }

    fn key(&self, label: &str, aspect_or_configuration: &str) -> u64 {
        self.hasher.hash_one((label, aspect_or_configuration))
    }

    fn end_target(&mut self, build: &mut Build, id: &TargetId, status: TargetStatus) -> Decided {
        let mut is_unbuilt_test = false;
        // Bazel sends no event for a test whose target was not built.
        if status != TargetStatus::Built && id.aspect.is_empty() {
            self.update_test(build, &id.label, id.configuration.as_ref(), |old| {
                if old != Some(TestStatus::Pending) {
                    return old;
                }
                is_unbuilt_test = status == TargetStatus::Failed;
                Some(if is_unbuilt_test {
                    TestStatus::FailedToBuild
                } else {
                    TestStatus::Incomplete
                })
            });
        }
        let old = self.update_target(build, id, Some(status));
        Decided { target: (old == Some(TargetStatus::Pending)).then_some(status), is_unbuilt_test }
    }

    /// Adds a target if it is new, and returns its earlier status. `None` if there is no room.
    fn update_target(
        &mut self,
        build: &mut Build,
        id: &TargetId,
        status: Option<TargetStatus>,
    ) -> Option<TargetStatus> {
        let key = self.key(&id.label, &id.aspect);
        let latest = self.targets.get(&key).copied();
        if latest.is_none() && self.is_full() {
            return None;
        }
        let configuration = id.configuration.as_ref().filter(|it| !it.id.is_empty());
        let configuration =
            configuration.map(|it| NonZeroU32::MIN | self.hasher.hash_one(&it.id) as u32);
        // A further configuration of a target counts as another target.
        let known =
            latest.filter(|it| it.configuration.zip(configuration).is_none_or(|(a, b)| a == b));
        let old = known.unwrap_or_default();
        let new = TargetState {
            status: status.unwrap_or(old.status),
            configuration: configuration.or(old.configuration),
            position: latest.and_then(|it| it.position),
            is_listed: old.is_listed,
        };
        self.targets.insert(key, new);
        if let Some(position) = new.position.filter(|_| new.is_listed) {
            build.targets[position as usize].status = new.status;
        }
        let Totals { targets, targets_without_aspects, .. } = &mut build.totals;
        let without_aspects = id.aspect.is_empty().then_some(targets_without_aspects);
        for counts in [targets].into_iter().chain(without_aspects) {
            counts.count_target(old.status, -i64::from(known.is_some()));
            counts.count_target(new.status, 1);
        }
        Some(old.status)
    }

    /// Adds, changes or removes a test. One that is only announced gets this configuration.
    fn update_test(
        &mut self,
        build: &mut Build,
        label: &str,
        configuration: Option<&Id>,
        change: impl FnOnce(Option<TestStatus>) -> Option<TestStatus>,
    ) {
        let configuration = configuration.map_or("", |it| &it.id);
        let [key, announced] = [configuration, ""].map(|it| self.key(label, it));
        let old = self.tests.remove(&key).or_else(|| self.tests.remove(&announced));
        if let Some(old) = old {
            build.totals.tests.count_test(old.status, -1);
        } else if self.is_full() {
            return;
        }
        let position = old.and_then(|it| it.position);
        if let Some(status) = change(old.map(|it| it.status)) {
            build.totals.tests.count_test(status, 1);
            self.tests.insert(key, TestState { status, position });
            if let Some(test) = position.map(|it| &mut build.tests[it as usize]) {
                test.status = status;
                configuration.clone_into(&mut test.configuration);
            }
        } else if let Some(position) = position {
            build.tests.swap_remove(position as usize);
            if let Some(moved) = build.tests.get(position as usize) {
                let key = self.key(&moved.label, &moved.configuration);
                self.tests.entry(key).and_modify(|it| it.position = Some(position));
            }
        }
    }

    fn list_completed(
        &mut self,
        build: &mut Build,
        id: TargetId,
        completed: proto::TargetComplete,
    ) {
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
        let Some(target) = self.listed_target(build, id) else { return };
        target.failure = completed.failure.unwrap_or_default().message;
        target.outputs = outputs;
    }

    fn list_aborted(&mut self, build: &mut Build, id: Option<Kind>, aborted: proto::Aborted) {
        let reason = aborted.reason();
        let is_crash = matches!(
            reason,
            Reason::TimeOut
                | Reason::RemoteEnvironmentFailure
                | Reason::Internal
                | Reason::OutOfMemory
        );
        let label = match id {
            Some(Kind::TargetConfigured(id) | Kind::TargetCompleted(id)) => {
                let Some(target) = self.listed_target(build, id) else { return };
                target.failure.clone_from(&aborted.description);
                target.label.clone()
            }
            Some(Kind::TestSummary(id)) => {
                self.listed_test(build, id.label, id.configuration);
                return;
            }
            Some(Kind::UnconfiguredLabel(id) | Kind::ConfiguredLabel(id)) => id.label,
            Some(Kind::Pattern(id) | Kind::PatternSkipped(id)) => id.patterns.join(" "),
            _ => String::new(),
        };
        // Bazel repeats the reason for every event that it announced and will not send. Without a
        // label, a crash is listed only once.
        let label = if is_crash { String::new() } else { label };
        if is_crash || aborted_status(reason) == TargetStatus::Failed && !label.is_empty() {
            let reason = reason.as_str_name().to_lowercase();
            let problem = Problem { label, reason, message: aborted.description };
            if build.problems.len() < MAX_PROBLEMS && !build.problems.contains(&problem) {
                build.problems.push(problem);
            }
        }
    }

    /// The entry of a target in the list, which is added if there is none. `None` if the target was
    /// not counted.
    fn listed_target<'a>(&mut self, build: &'a mut Build, id: TargetId) -> Option<&'a mut Target> {
        let TargetId { label, aspect, configuration } = id;
        let state = self.targets.get_mut(&self.key(&label, &aspect))?;
        if !state.is_listed {
            let earlier = state.position.map_or("", |it| &build.targets[it as usize].kind);
            let kind = earlier.chars().take(100).collect();
            state.position = Some(build.targets.len() as u32);
            state.is_listed = true;
            let status = state.status;
            build.targets.push(Target { label, aspect, kind, status, ..Target::default() });
        }
        let target = &mut build.targets[state.position? as usize];
        if target.configuration.is_empty() {
            target.configuration = configuration.unwrap_or_default().id;
        }
        Some(target)
    }

    /// The same for a test. `id` is that of its configuration.
    fn listed_test<'a>(
        &mut self,
        build: &'a mut Build,
        label: String,
        id: Option<Id>,
    ) -> Option<&'a mut Test> {
        let configuration = id.unwrap_or_default().id;
        let timeout_ms = self.timeouts_ms.get(&label).copied().unwrap_or(0);
        let TestState { status, position } =
            self.tests.get_mut(&self.key(&label, &configuration))?;
        let position = position.get_or_insert_with(|| {
            let (status, attempts) = (*status, Vec::with_capacity(1));
            build.tests.push(Test { label, configuration, status, attempts, ..Test::default() });
            build.tests.len() as u32 - 1
        });
        let test = &mut build.tests[*position as usize];
        test.timeout_ms = timeout_ms;
        Some(test)
    }
}

pub(super) fn timeout_ms(completed: &proto::TargetComplete) -> u64 {
    millis(completed.test_timeout, completed.test_timeout_seconds.saturating_mul(1000))
}

fn aborted_status(reason: Reason) -> TargetStatus {
    match reason {
        Reason::LoadingFailure | Reason::AnalysisFailure => TargetStatus::Failed,
        _ => TargetStatus::Skipped,
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::model::Counts;

    /// Any event of a few targets, which may come in any order.
    fn event() -> impl Strategy<Value = (Kind, Payload)> {
        (0..8_u64, "[a-c]", "[xy]?", "(|||z)", any::<bool>()).prop_map(
            |(kind, label, id, aspect, good)| {
                let configuration = Some(Id { id });
                let target =
                    TargetId { label: label.clone(), aspect, configuration: configuration.clone() };
                let test =
                    proto::LabelId { label: label.clone(), configuration: configuration.clone() };
                let reason = if good { Reason::Skipped } else { Reason::AnalysisFailure };
                let aborted = Payload::Aborted(proto::Aborted {
                    reason: reason.into(),
                    description: label.clone(),
                });
                let status =
                    if good { proto::TestStatus::Passed } else { proto::TestStatus::Failed };
                match kind {
                    0 | 1 => {
                        let kind = if good { "sh_test rule" } else { "genrule rule" }.into();
                        let configured = proto::TargetConfigured { kind, ..Default::default() };
                        (Kind::TargetConfigured(target), Payload::Configured(configured))
                    }
                    2 | 3 => {
                        let completed = proto::TargetComplete {
                            success: good,
                            test_timeout_seconds: kind - 2,
                            ..Default::default()
                        };
                        (Kind::TargetCompleted(target), Payload::Completed(completed))
                    }
                    4 => (Kind::TargetCompleted(target), aborted),
                    5 => (Kind::TestSummary(test), aborted),
                    6 => (
                        Kind::TestSummary(test),
                        Payload::TestSummary(proto::TestSummary { status: status.into() }),
                    ),
                    _ => {
                        let id = proto::TestResultId { label, configuration, ..Default::default() };
                        (Kind::TestResult(id), Payload::TestResult(proto::TestResult::default()))
                    }
                }
            },
        )
    }

    /// Counts all events, and lists those that are marked.
    fn fold(events: impl Iterator<Item = ((Kind, Payload), bool)>) -> Build {
        let mut build = Build { command: "test".into(), ..Build::default() };
        let mut targets = Targets::default();
        targets.select_tests(&build);
        for ((id, payload), fits) in events {
            targets.count(&mut build, &id, &payload);
            if fits {
                targets.list(&mut build, Some(id), payload);
            }
        }
        build
    }

    proptest! {
        #[test]
        fn cut_lists_have_the_counts_of_whole_ones(
            events in prop::collection::vec((event(), any::<bool>()), 0..30),
        ) {
            let whole = fold(events.iter().map(|(event, _)| (event.clone(), true)));
            let [mut targets, mut tests] = [Counts::default(); 2];
            whole.targets.iter().for_each(|target| targets.count_target(target.status, 1));
            whole.tests.iter().for_each(|test| tests.count_test(test.status, 1));
            let cut = fold(events.into_iter());
            prop_assert_eq!((cut.target_counts(), cut.test_counts()), (targets, tests));
            for test in &cut.tests {
                let entry = |it: &Test| (it.label.clone(), it.configuration.clone(), it.status);
                prop_assert!(whole.tests.iter().any(|it| entry(it) == entry(test)));
            }
        }
    }

    #[test]
    fn an_aborted_target_has_failed_if_one_of_its_actions_has() {
        let target = |label: &str| {
            Kind::TargetCompleted(TargetId { label: label.into(), ..Default::default() })
        };
        let action = |label: &str, success| {
            let id = proto::ActionId { label: label.into(), ..Default::default() };
            (
                Kind::Action(id),
                Payload::Action(proto::ActionExecuted { success, ..Default::default() }),
            )
        };
        let aborted = || Payload::Aborted(proto::Aborted::default());
        let events = [
            action("broken", false),
            action("other", true),
            (target("user"), Payload::Completed(proto::TargetComplete::default())),
            (target("broken"), aborted()),
            (target("other"), aborted()),
        ];
        let build = fold(events.into_iter().map(|event| (event, true)));
        let statuses = Vec::from_iter(build.targets.iter().map(|it| it.status));
        assert_eq!(statuses, [TargetStatus::Failed, TargetStatus::Failed, TargetStatus::Skipped]);
    }

    #[test]
    fn an_entry_takes_no_more_than_its_share_of_the_bound() {
        // A table of `MAX_ENTRIES` has 2^22 buckets, each with a further byte.
        let bytes = size_of::<(u64, TargetState)>().max(size_of::<(u64, TestState)>());
        assert!((bytes + 1) << 22 <= 100 << 20);
    }
}
