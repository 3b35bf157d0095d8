//! Tracks each execution (start) of an operation's command. An execution whose outcome the client
//! does not get, for example after the loss of a worker, is recorded as discarded, so that no retry
//! is hidden.

use std::sync::Arc;

use bbb_sync::OrBug as _;

use super::{
    Core, Now,
    fair_queue::OperationSeq,
    limits::MAX_REASON_LEN,
    operation::{Operation, Phase},
};
use crate::{
    AttemptHistory, DiscardedExecution, End, Execution, ExecutionState, Failure,
    MAX_DISCARDED_EXECUTIONS, Progress,
};

impl Operation {
    /// Discards the current execution, if a command has started.
    pub(super) fn discard_execution(&mut self, now: Now, reason: &str) {
        if let Some(execution) = self.executions.current.take() {
            let reason = reason[..reason.floor_char_boundary(MAX_REASON_LEN)].to_owned();
            self.add_discarded(DiscardedExecution { execution: *execution, at: now.wall, reason });
        }
    }

    /// Remembers a discarded execution, unless it is known already.
    pub(super) fn add_discarded(&mut self, discarded: DiscardedExecution) {
        let mut known = self
            .executions
            .discarded
            .iter()
            .map(|it| &it.execution)
            .chain(self.executions.current.as_deref());
        if !known.any(|execution| execution.is_same(&discarded.execution))
            && self.executions.discarded.len() < MAX_DISCARDED_EXECUTIONS
        {
            self.executions.discarded.push(discarded);
        }
    }

    /// Makes `execution` the current one. It may be a discarded one whose worker has
    /// returned.
    pub(super) fn set_current_execution(&mut self, now: Now, execution: Execution) {
        if self.executions.current.as_ref().is_some_and(|current| current.is_same(&execution)) {
            return;
        }
        self.discard_execution(now, "an earlier run came back with its worker");
        self.executions.discarded.retain(|discarded| !discarded.execution.is_same(&execution));
        self.executions.current = Some(Box::new(execution));
    }

    /// Updates the current execution. How a command has ended never changes.
    pub(super) fn set_execution_state(&mut self, state: ExecutionState) {
        if let Some(execution) = &mut self.executions.current
            && !matches!(execution.state, ExecutionState::Passed | ExecutionState::Failed)
        {
            execution.state = state;
        }
    }
}

impl Core {
    /// Brings the execution of a leased operation in line with the progress of its task.
    pub(super) fn update_execution(&mut self, now: Now, seq: OperationSeq) {
        let Some(operation) = self.operations.get_mut(&seq).or_bug() else { return };
        let Phase::Leased(leased) = operation.phase else { return };
        let Some(worker) = self.workers.get(&leased.worker).or_bug() else { return };
        if leased.progress == Progress::Fetching {
            return;
        }
        operation.executions.has_default_network =
            worker.offer.gives_network && !operation.spec.key.restrictions.no_network;
        let worker = Arc::clone(&worker.name);
        let execution = Execution {
            worker,
            attempt_id: leased.attempt_id,
            started: now.wall,
            state: ExecutionState::Running,
        };
        operation.set_current_execution(now, execution);
        if leased.progress == Progress::Uploading {
            operation.set_execution_state(ExecutionState::Ended);
        }
    }

    /// Discards the current execution, and returns whether the command may run again. If not, the
    /// operation has ended: a command with the network or a device that ended by itself has had its
    /// effects, and a call of `run` never starts twice.
    #[must_use]
    pub(super) fn discard_for_retry(&mut self, now: Now, seq: OperationSeq, reason: &str) -> bool {
        let is_call = self.is_call(seq);
        let Some(operation) = self.operations.get_mut(&seq).or_bug() else { return false };
        if is_call && operation.executions.current.is_some() {
            self.end_call(now, seq, reason);
            return false;
        }
        let has_ended = operation
            .executions
            .current
            .as_ref()
            .is_some_and(|execution| execution.state.has_ended());
        operation.discard_execution(now, reason);
        if !has_ended || !operation.spec.runs_once && !operation.executions.has_default_network {
            return true;
        }
        let why = format!(
            "the command has ended, but its result was lost ({reason}); it had the network or a device, \
             so the cluster does not run it again"
        );
        // Clients resend an action after `Failure::Attempts`, but not after `Unsatisfiable`.
        // Resending is acceptable only if the action had the network without asking for it.
        let failure = if operation.spec.runs_once {
            Failure::Unsatisfiable(why.into())
        } else {
            operation.attempts.failures.push(why);
            Failure::Attempts(AttemptHistory(std::mem::take(&mut operation.attempts.failures)))
        };
        self.end(now, seq, End::Failed(failure));
        false
    }
}
