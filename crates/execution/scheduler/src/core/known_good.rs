//! Keeps some short actions that have passed, as probes for the health checks of `health_check.rs`.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::Arc,
    time::Duration,
};

use bbb_digest::Digest;

use super::{Now, action_queue::ActionQueue, health_record::Trigger, operation::Operation};
use crate::{
    ActionKey, ActionKind, AttemptId, Lease, Measurement, Restrictions, TOOL_PART_BYTES, Task,
};

/// A probe runs beside a worker's slots, so it must be small.
const MAX_RUN_TIME: Duration = Duration::from_secs(5);
const MAX_MEMORY_BYTES: u64 = 512 << 20;
/// A probe may take this much longer than three times what it took before.
const TIMEOUT_MARGIN: Duration = Duration::from_secs(2);
const MAX_MNEMONICS: usize = 128;
const MAX_PER_MNEMONIC: usize = 8;
/// Receives the results of probes. No policy can give a client this scope, because of the control
/// character.
const SCOPE: &str = "\tprobe";

impl Trigger {
    pub(super) fn of(operation: &Operation, queue: &ActionQueue) -> Self {
        Self {
            key: Arc::clone(&operation.spec.key),
            description: Arc::clone(&operation.spec.description),
            requirement: queue.key.requirement.clone(),
        }
    }

    pub(super) fn mnemonic(&self) -> ActionKind {
        ActionKind::of_mnemonic(&self.key.instance, &self.description)
    }
}

/// The latest suitable tasks of each mnemonic, oldest first, with their run times.
#[derive(Debug, Default)]
pub(super) struct KnownGood {
    by_mnemonic: BTreeMap<ActionKind, VecDeque<(Duration, Task)>>,
}

impl KnownGood {
    /// Remembers an operation that has passed on a worker that isolates the network, if it is short
    /// and safe to repeat.
    pub(super) fn add(
        &mut self,
        operation: &Operation,
        queue: &ActionQueue,
        measured: Measurement,
    ) {
        // Registry credentials last only as long as their operation, and a persistent worker's run
        // time does not predict a cold start.
        // An input part of `TOOL_PART_BYTES` stands for such a worker.
        let is_repeatable = operation.spec.may_repeat
            && operation.spec.registry_credentials.is_none()
            && operation.spec.inputs.iter().all(|part| part.bytes != TOOL_PART_BYTES);
        if !is_repeatable
            || operation.attempts.is_retry
            || measured.run_time > MAX_RUN_TIME
            || measured.memory_bytes > MAX_MEMORY_BYTES
        {
            return;
        }
        let mnemonic = operation.mnemonic();
        if self.by_mnemonic.len() >= MAX_MNEMONICS && !self.by_mnemonic.contains_key(&mnemonic) {
            self.by_mnemonic.pop_first();
        }
        let tasks = self.by_mnemonic.entry(mnemonic).or_default();
        if tasks.len() >= MAX_PER_MNEMONIC {
            tasks.pop_front();
        }
        tasks.push_back((measured.run_time, operation.task(queue, AttemptId(0))));
    }

    /// Forgets an action that has failed.
    pub(super) fn remove(&mut self, operation: &Operation) {
        if let Some(tasks) = self.by_mnemonic.get_mut(&operation.mnemonic()) {
            tasks.retain(|(_, task)| task.submission.key.action != operation.spec.key.action);
        }
    }

    /// Chooses a probe: an action for the same platform as `trigger`, but a different one.
    ///
    /// The best is one of the same mnemonic, which needs the same tools. Then comes one that is not
    /// among `used`, one of another target, and the shortest. An action from one scope is no
    /// evidence for another scope.
    pub(super) fn choose(&self, trigger: &Trigger, used: &[Digest]) -> Option<Task> {
        let all = self.by_mnemonic.iter().flat_map(|(kind, tasks)| {
            tasks.iter().map(move |(run_time, task)| (*kind, *run_time, task))
        });
        let suitable = all.filter(|(.., task)| {
            let ActionKey { instance, action, restrictions } = &task.submission.key;
            *instance == trigger.key.instance
                && *action != trigger.key.action
                && task.submission.requirement == trigger.requirement
                && (restrictions.scope.is_none()
                    || restrictions.scope == trigger.key.restrictions.scope)
        });
        let mnemonic = trigger.mnemonic();
        let (_, run_time, task) = suitable.min_by_key(|(kind, run_time, task)| {
            let is_same_target = task.submission.description.target == trigger.description.target;
            (
                *kind != mnemonic,
                used.contains(&task.submission.key.action),
                is_same_target,
                *run_time,
            )
        })?;
        let mut task = task.clone();
        task.submission.timeout = 3 * run_time + TIMEOUT_MARGIN;
        task.submission.key.restrictions = Restrictions::of_check(SCOPE);
        Some(task)
    }
}

/// A copy of a probe whose logs have a name of their own.
pub(super) fn with_own_ids(task: &Task, lease: Lease, now: Now) -> Box<Task> {
    let operation = crate::OperationId(task.operation.0 ^ u128::from(lease.0));
    Box::new(Task {
        operation,
        attempt_id: AttemptId::granted(operation, 0, now.wall),
        ..task.clone()
    })
}
