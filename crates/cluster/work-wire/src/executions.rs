//! Converts the scheduler's records of executions, and the results of health probes, to and from
//! protobuf. The released messages call an execution a `Run`.

use std::time::Duration;

use bbb_scheduler::{
    DiscardedExecution, Execution, ExecutionState, MAX_DISCARDED_EXECUTIONS, ProbeResult,
};

use super::{
    read::{Malformed, Read, read, required, time},
    write::{attempt, ms, time_us},
};
use crate::proto::{self, probed::Ending, run::State};

impl From<&Execution> for proto::Run {
    fn from(execution: &Execution) -> Self {
        let state = match execution.state {
            ExecutionState::Running => State::Running,
            ExecutionState::Overdue => State::Overdue,
            ExecutionState::Ended => State::Ended,
            ExecutionState::Passed => State::Passed,
            ExecutionState::Failed => State::Failed,
        };
        Self {
            worker: execution.worker.to_string(),
            attempt_id: attempt(execution.attempt_id),
            started_us: time_us(execution.started),
            state: state.into(),
        }
    }
}

impl Read<proto::Run> for Execution {
    fn read(message: proto::Run) -> Result<Self, Malformed> {
        let state = match message.state() {
            State::Running => ExecutionState::Running,
            State::Overdue => ExecutionState::Overdue,
            State::Ended => ExecutionState::Ended,
            State::Passed => ExecutionState::Passed,
            State::Failed => ExecutionState::Failed,
        };
        Ok(Self {
            worker: message.worker.into(),
            attempt_id: read(message.attempt_id)?,
            started: time(message.started_us)?,
            state,
        })
    }
}

impl From<&DiscardedExecution> for proto::DiscardedRun {
    fn from(DiscardedExecution { execution, at, reason }: &DiscardedExecution) -> Self {
        Self { run: Some(execution.into()), at_us: time_us(*at), reason: reason.clone() }
    }
}

impl Read<Vec<proto::DiscardedRun>> for Vec<DiscardedExecution> {
    fn read(messages: Vec<proto::DiscardedRun>) -> Result<Self, Malformed> {
        let one = |proto::DiscardedRun { run, at_us, reason }| {
            Ok(DiscardedExecution { execution: required("run", run)?, at: time(at_us)?, reason })
        };
        messages.into_iter().take(MAX_DISCARDED_EXECUTIONS).map(one).collect()
    }
}

impl From<ProbeResult> for proto::Probed {
    fn from(result: ProbeResult) -> Self {
        let (ending, took_ms) = match result {
            ProbeResult::Passed(took) => (Ending::Passed, ms(took)),
            ProbeResult::Failed => (Ending::Failed, 0),
            ProbeResult::Late => (Ending::Late, 0),
            ProbeResult::NotRun => (Ending::NotRun, 0),
        };
        Self { ending: ending.into(), took_ms }
    }
}

impl From<proto::Probed> for ProbeResult {
    fn from(message: proto::Probed) -> Self {
        match message.ending() {
            Ending::Passed => Self::Passed(Duration::from_millis(message.took_ms)),
            Ending::Failed => Self::Failed,
            Ending::Late => Self::Late,
            Ending::NotRun => Self::NotRun,
        }
    }
}
