//! Makes a row of `discarded_runs` for each attempt whose result the scheduler did not give to the
//! client, so that its logs can be found and retries hide no flaky test.

use std::sync::Arc;

use bbb_build_events::Redaction;
use bbb_digest::InstanceName;
use bbb_rows::{ActionRow, DiscardedRunRow, Timestamp, with_short_hashes};
use bbb_scheduler::{DiscardedExecution, ExecutionState};

use crate::{live::log_names, request::bounded};

/// The row of a discarded attempt of the action in `request`.
pub(crate) fn row(
    instance: &InstanceName,
    request: &ActionRow,
    discarded: &DiscardedExecution,
    redaction: &Arc<Redaction>,
) -> DiscardedRunRow {
    let DiscardedExecution { execution, at, reason } = discarded;
    let ts = Timestamp::from(*at);
    let mut reason = redaction.text(reason).unwrap_or_else(|| reason.to_string());
    let [stdout_log, stderr_log] = if request.is_private() {
        reason = with_short_hashes(&reason);
        Default::default()
    } else {
        log_names(instance, &execution.worker, execution.attempt_id)
    };
    DiscardedRunRow {
        ts,
        instance: request.instance.clone(),
        invocation: request.invocation.clone(),
        target: request.target.clone(),
        mnemonic: request.mnemonic.clone(),
        digest_function: request.digest_function.clone(),
        action: request.action.clone(),
        worker: bounded(&execution.worker),
        state: match execution.state {
            ExecutionState::Running => bbb_rows::RunState::Running,
            ExecutionState::Overdue => bbb_rows::RunState::Overdue,
            ExecutionState::Ended => bbb_rows::RunState::Ended,
            ExecutionState::Passed => bbb_rows::RunState::Passed,
            ExecutionState::Failed => bbb_rows::RunState::Failed,
        },
        reason: bounded(&reason),
        total_us: ts.micros_since(execution.started.into()),
        stdout_log,
        stderr_log,
        ..DiscardedRunRow::default()
    }
}
