//! Counts the targets and tests of a build by result, from all its events. The lists of a `Build`
//! can be cut, whereas this keeps only a hash and a status for each entry.
//!
//! It takes the same steps as `targets.rs`.

use std::{
    collections::HashMap,
    hash::{BuildHasher as _, RandomState},
};

use super::{
    convert,
    selection::TestSelection,
    targets::{aborted_status, timeout_ms},
};
use crate::{
    model::{TargetStatus, TestStatus, Totals},
    proto::{Id, TargetId, event::Payload, event_id::Kind},
};

/// The most targets and tests that are told apart. They take up to 100 MiB.
const MAX_ENTRIES: usize = 2_000_000;
const ENTRY_BYTES: usize = 40;

/// What an event has decided for the first time.
#[derive(Clone, Copy, Default)]
pub(super) struct Decided {
    pub(super) target: Option<TargetStatus>,
    /// Whether the target is a test that has failed to build.
    pub(super) is_unbuilt_test: bool,
}

#[derive(Default)]
pub(super) struct Tally {
    /// By label and aspect: the latest configuration, if it is known, and the status in it.
    targets: HashMap<u64, (Option<u32>, TargetStatus)>,
    /// By label and configuration. The configuration of a test that is only announced is empty.
    tests: HashMap<u64, TestStatus>,
    hasher: RandomState,
    pub(super) totals: Totals,
}

impl Tally {
    pub(super) fn memory_bytes(&self) -> usize {
        (self.targets.len() + self.tests.len()) * ENTRY_BYTES
    }

    pub(super) fn is_full(&self) -> bool {
        self.targets.len() + self.tests.len() >= MAX_ENTRIES
    }

    pub(super) fn apply(
        &mut self,
        id: Option<&Kind>,
        payload: &Payload,
        selection: Option<&TestSelection>,
    ) -> Decided {
        match (payload, id.filter(|_| !self.is_full())) {
            (Payload::Configured(configured), Some(Kind::TargetConfigured(id))) => {
                if id.aspect.is_empty() && selection.is_some_and(|it| it.contains(configured)) {
                    self.update_test(&id.label, None, |old| old.or(Some(TestStatus::Pending)));
                }
                self.update_target(id, None);
            }
            (Payload::Completed(completed), Some(Kind::TargetCompleted(id))) => {
                if completed.success && timeout_ms(completed) == 0 && id.aspect.is_empty() {
                    self.update_test(&id.label, None, |_| None);
                }
                return self.end_target(id, convert::target_status(completed.success));
            }
            (
                Payload::Aborted(aborted),
                Some(Kind::TargetConfigured(id) | Kind::TargetCompleted(id)),
            ) => {
                return self.end_target(id, aborted_status(aborted.reason()));
            }
            (Payload::TestResult(_), Some(Kind::TestResult(id))) => {
                self.update_test(&id.label, id.configuration.as_ref(), |old| {
                    old.or(Some(TestStatus::Pending))
                });
            }
            (Payload::TestSummary(summary), Some(Kind::TestSummary(id))) => {
                let status = convert::test_status(summary.status());
                self.update_test(&id.label, id.configuration.as_ref(), |_| Some(status));
            }
            (Payload::Aborted(_), Some(Kind::TestSummary(id))) => {
                self.update_test(&id.label, id.configuration.as_ref(), |_| {
                    Some(TestStatus::Incomplete)
                });
            }
            _ => {}
        }
        Decided::default()
    }

    fn end_target(&mut self, id: &TargetId, status: TargetStatus) -> Decided {
        let mut is_unbuilt_test = false;
        if status != TargetStatus::Built && id.aspect.is_empty() {
            self.update_test(&id.label, id.configuration.as_ref(), |old| {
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
        let was_pending = self.update_target(id, Some(status)) == TargetStatus::Pending;
        Decided { target: was_pending.then_some(status), is_unbuilt_test }
    }

    /// Adds a target if it is new, and returns its earlier status.
    fn update_target(&mut self, id: &TargetId, status: Option<TargetStatus>) -> TargetStatus {
        let key = self.hasher.hash_one((&id.label, &id.aspect));
        let configuration = id
            .configuration
            .as_ref()
            .filter(|it| !it.id.is_empty())
            .map(|it| self.hasher.hash_one(&it.id) as u32);
        // A further configuration of a target counts as another target.
        let known = self
            .targets
            .get(&key)
            .copied()
            .filter(|(known, _)| known.zip(configuration).is_none_or(|(a, b)| a == b));
        let (known_configuration, old) = known.unwrap_or_default();
        let new = status.unwrap_or(old);
        self.targets.insert(key, (configuration.or(known_configuration), new));
        let Totals { targets, targets_without_aspects, .. } = &mut self.totals;
        for counts in [Some(targets), id.aspect.is_empty().then_some(targets_without_aspects)]
            .into_iter()
            .flatten()
        {
            counts.count_target(old, -i64::from(known.is_some()));
            counts.count_target(new, 1);
        }
        old
    }

    /// Adds, changes or removes a test. One that is only announced gets this configuration.
    fn update_test(
        &mut self,
        label: &str,
        configuration: Option<&Id>,
        change: impl FnOnce(Option<TestStatus>) -> Option<TestStatus>,
    ) {
        let [key, announced] =
            [configuration.map_or("", |it| &it.id), ""].map(|it| self.hasher.hash_one((label, it)));
        let old = self.tests.remove(&key).or_else(|| self.tests.remove(&announced));
        let new = change(old);
        old.into_iter().for_each(|status| self.totals.tests.count_test(status, -1));
        new.into_iter().for_each(|status| self.totals.tests.count_test(status, 1));
        self.tests.extend(new.map(|status| (key, status)));
    }
}
