//! Retries actions that were killed by the signal that stops the node.
//!
//! By default systemd sends SIGTERM to every process of a service, including running actions. Their
//! exit code says nothing about the action, and would fail the build.

use std::{fmt, time::Duration};

use bbb_dyn_async::dyn_async;
use bbb_lifecycle::Stop;
use bbb_reapi::proto::reapi::ExecuteResponse;
use bbb_scheduler::{Outcome, RunnerState, Task};
use prost::Message as _;
use tokio::time::timeout;

use crate::executor::{Executor, TaskReporter};

/// The exit code of a process that SIGTERM has killed.
const TERMINATED: i32 = 128 + 15;

/// How much later than an action the node may handle the same signal.
const SIGNAL_SKEW: Duration = Duration::from_millis(250);

/// An executor that reports a failed attempt, instead of a result, for actions that end by SIGTERM
/// while the worker stops.
#[derive(Debug)]
pub struct RetryTerminated<E> {
    /// Runs the tasks.
    pub executor: E,
    /// The request that stops the worker.
    pub stop: Stop,
}

#[dyn_async]
#[deny(clippy::missing_trait_methods)]
impl<E: Executor> Executor for RetryTerminated<E> {
    async fn execute(&self, task: Task, report: TaskReporter) -> Outcome {
        if task.submission.is_call() {
            // A call is never repeated.
            return self.executor.execute(task, report).await;
        }
        let action = task.submission.key.action;
        let outcome = self.executor.execute(task, report).await;
        if !is_terminated(&outcome) || timeout(SIGNAL_SKEW, self.stop.requested()).await.is_err() {
            return outcome;
        }
        tracing::warn!(
            id = "action_got_sigterm", %action,
            "An action got SIGTERM with the node and will run again. Under systemd, set KillMode=mixed"
        );
        Outcome::terminated()
    }

    async fn warm(&self, task: Task) {
        self.executor.warm(task).await;
    }

    fn runners(&self) -> Vec<RunnerState> {
        self.executor.runners()
    }

    fn unfinished_saves(&self) -> usize {
        self.executor.unfinished_saves()
    }
}

impl<E: fmt::Display> fmt::Display for RetryTerminated<E> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.executor.fmt(f)
    }
}

/// Whether SIGTERM ended the command. A timeout sends it too, but also sets the status.
fn is_terminated(outcome: &Outcome) -> bool {
    let Outcome::Decided(response) = outcome else { return false };
    let Ok(response) = ExecuteResponse::decode(response.as_ref()) else { return false };
    response.status.is_none_or(|status| status.code == 0)
        && response.result.is_some_and(|result| result.exit_code == TERMINATED)
}
