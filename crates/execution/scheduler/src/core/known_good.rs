//! Keeps some short actions that have passed, with which `examination.rs` tests a worker.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::Arc,
    time::Duration,
};

use bbb_digest::Digest;

use super::{Now, health_record::Occasion, operation::Operation, pool::Pool};
use crate::{ActionKey, AttemptId, Kind, Lease, Measurement, Restrictions, TOOL_PART_BYTES, Task};

/// A probe runs beside a worker's slots, so it must be small.
const MAX_RUN: Duration = Duration::from_secs(5);
const MAX_MEMORY_BYTES: u64 = 512 << 20;
/// A probe may take this much longer than three times what it took before.
const TIMEOUT_MARGIN: Duration = Duration::from_secs(2);
const MAX_MNEMONICS: usize = 128;
const MAX_PER_MNEMONIC: usize = 8;
/// Receives the results of probes. No policy can give a client this scope, because of the control character.
const SCOPE: &str = "\tprobe";

impl Occasion {
    pub(super) fn of(operation: &Operation, pool: &Pool) -> Self {
        Self {
            key: Arc::clone(&operation.key),
            description: Arc::clone(&operation.description),
            requirement: pool.name.requirement.clone(),
        }
    }

    pub(super) fn mnemonic(&self) -> Kind {
        Kind::of_mnemonic(&self.key.instance, &self.description)
    }
}

/// The latest suitable tasks of each mnemonic, oldest first, with their run times.
#[derive(Debug, Default)]
pub(super) struct KnownGood(BTreeMap<Kind, VecDeque<(Duration, Task)>>);

impl KnownGood {
    /// Takes in an operation that has passed on a worker that isolates its actions.
    pub(super) fn add(&mut self, operation: &Operation, pool: &Pool, run: Measurement) {
        // A client's login lasts only as long as its operation, and a warm tool's time says nothing of a cold one.
        let is_repeatable = operation.may_repeat
            && operation.registry_login.is_none()
            && operation.inputs.iter().all(|part| part.bytes != TOOL_PART_BYTES);
        if !is_repeatable
            || operation.is_retry
            || run.run > MAX_RUN
            || run.memory_bytes > MAX_MEMORY_BYTES
        {
            return;
        }
        let mnemonic = operation.mnemonic();
        if self.0.len() >= MAX_MNEMONICS && !self.0.contains_key(&mnemonic) {
            self.0.pop_first();
        }
        let tasks = self.0.entry(mnemonic).or_default();
        if tasks.len() >= MAX_PER_MNEMONIC {
            tasks.pop_front();
        }
        tasks.push_back((run.run, operation.task(pool, AttemptId(0))));
    }

    /// Forgets an action that has failed.
    pub(super) fn remove(&mut self, operation: &Operation) {
        if let Some(tasks) = self.0.get_mut(&operation.mnemonic()) {
            tasks.retain(|(_, task)| task.submission.key.action != operation.key.action);
        }
    }

    /// Another action than that of `occasion`, for the same platform, as a probe.
    ///
    /// The best is one of the same mnemonic, which needs the same tools. Then comes one that is not among `used`, one of
    /// another target, and the shortest. What one scope has sent is no evidence for another.
    pub(super) fn choose(&self, occasion: &Occasion, used: &[Digest]) -> Option<Task> {
        let all = self
            .0
            .iter()
            .flat_map(|(kind, tasks)| tasks.iter().map(move |(run, task)| (*kind, *run, task)));
        let suitable = all.filter(|(.., task)| {
            let ActionKey { instance, action, restrictions } = &task.submission.key;
            *instance == occasion.key.instance
                && *action != occasion.key.action
                && task.submission.requirement == occasion.requirement
                && (restrictions.scope.is_none()
                    || restrictions.scope == occasion.key.restrictions.scope)
        });
        let mnemonic = occasion.mnemonic();
        let (_, run, task) = suitable.min_by_key(|(kind, run, task)| {
            let is_same_target = task.submission.description.target == occasion.description.target;
            (*kind != mnemonic, used.contains(&task.submission.key.action), is_same_target, *run)
        })?;
        let mut task = task.clone();
        task.submission.timeout = 3 * run + TIMEOUT_MARGIN;
        task.submission.key.restrictions = Restrictions::of_check(SCOPE);
        Some(task)
    }
}

/// A copy of a probe whose logs have a name of their own.
pub(super) fn named(task: &Task, lease: Lease, now: Now) -> Box<Task> {
    let operation = crate::OperationId(task.operation.0 ^ u128::from(lease.0));
    Box::new(Task {
        operation,
        attempt_id: AttemptId::granted(operation, 0, now.wall),
        ..task.clone()
    })
}
