//! Runs the scheduler's probes: actions that have passed before, executed again as a health check
//! of this worker or, for comparison, during the check of another worker.
//!
//! A probe takes no slot, because all slots of a bad worker may hang.

use std::{future, pin::pin, sync::Arc, time::Duration};

use bbb_lifecycle::TaskGroup;
use bbb_scheduler::{FromWorker, Lease, Outcome, ProbeResult, Progress, Task};
use futures::{
    FutureExt as _, StreamExt as _,
    future::{BoxFuture, maybe_done},
    stream::FuturesUnordered,
};
use tokio::{
    sync::{oneshot, watch},
    time::{Instant, timeout},
};

use crate::{Executor, TaskReporter, executor::TaskUpdate};

/// The most probes at once. A further one is not run.
const MAX_PROBES: usize = 4;
/// No scheduler waits this long for a probe to start.
const START_WITHIN: Duration = Duration::from_secs(30);

/// The pending results of the probes in progress. Dropping this stops them.
#[derive(Default)]
pub(super) struct Probing(FuturesUnordered<BoxFuture<'static, FromWorker>>);

impl Probing {
    pub(super) fn start(
        &mut self,
        lease: Lease,
        task: Task,
        executor: &Arc<dyn Executor>,
        tasks: &TaskGroup,
    ) {
        let (mut sender, result) = oneshot::channel();
        if self.0.len() < MAX_PROBES {
            let executor = Arc::clone(executor);
            tasks.spawn("probe", async move {
                tokio::select! {
                    result = run(&*executor, task) => drop(sender.send(result)),
                    () = sender.closed() => {}
                }
            });
        }
        let report =
            result.map(move |it| FromWorker::Probed(lease, it.unwrap_or(ProbeResult::NotRun)));
        self.0.push(report.boxed());
    }

    /// Waits for the next probe result. Never resolves while no probe runs.
    pub(super) async fn next_result(&mut self) -> FromWorker {
        match self.0.next().await {
            Some(report) => report,
            None => future::pending().await,
        }
    }
}

/// How far the command of a probe has come.
#[derive(Clone, Copy, PartialEq, Eq)]
enum CommandState {
    NotStarted,
    Started,
    Passed,
}

/// Runs one probe. The timeout covers the storing of the result too, so that a worker that cannot
/// reach the bucket is late.
async fn run(executor: &dyn Executor, task: Task) -> ProbeResult {
    let limit = task.submission.timeout;
    let (sender, mut state) = watch::channel(CommandState::NotStarted);
    let notify = move |update| {
        sender.send_replace(match update {
            TaskUpdate::Progress(Progress::Running) => CommandState::Started,
            TaskUpdate::Ran(measured) if measured.has_passed => CommandState::Passed,
            _ => return,
        });
    };
    let (_slot, has_slot) = watch::channel(true);
    let mut execution =
        pin!(maybe_done(executor.execute(task, TaskReporter::with_slot_signal(notify, has_slot))));
    tokio::select! {
        () = &mut execution => {}
        _ = timeout(START_WITHIN, state.changed()) => {}
    }
    if *state.borrow() == CommandState::NotStarted {
        return ProbeResult::NotRun;
    }
    let started = Instant::now();
    let _ = timeout(limit, &mut execution).await;
    match execution.take_output() {
        Some(Outcome::Decided(_)) if *state.borrow() == CommandState::Passed => {
            ProbeResult::Passed(started.elapsed())
        }
        Some(_) if started.elapsed() < limit => ProbeResult::Failed,
        _ => ProbeResult::Late,
    }
}

#[cfg(test)]
mod tests {
    use std::{fmt, time::SystemTime};

    use bbb_digest::{Digest, Function};
    use bbb_dyn_async::dyn_async;
    use bbb_scheduler::{ActionKey, AttemptId, Measurement, OperationId, Submission};

    use super::*;

    /// Never waits, like a real executor whose thread was preempted while the command ran. Holds
    /// whether the command passes, or `None` if it does not start.
    #[derive(Debug)]
    struct Immediate(Option<bool>);

    #[dyn_async]
    impl Executor for Immediate {
        async fn execute(&self, _: Task, report: TaskReporter) -> Outcome {
            if let Some(has_passed) = self.0 {
                report.progress(Progress::Running);
                report.ran(Measurement { has_passed, ..Measurement::default() });
            }
            Outcome::Decided(Vec::new().into())
        }
    }

    impl fmt::Display for Immediate {
        fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            f.write_str("immediate")
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_probe_counts_if_it_ends_before_its_start_is_noticed() {
        let key = ActionKey::new(Default::default(), Digest::of(Function::Sha256, b"probe"));
        let task = Task {
            operation: OperationId(1),
            submission: Submission { timeout: Duration::from_secs(2), ..Submission::of(key) },
            queued_at: SystemTime::UNIX_EPOCH,
            attempt: 1,
            attempt_id: AttemptId(1),
        };
        for (passes, expected) in [
            (None, ProbeResult::NotRun),
            (Some(false), ProbeResult::Failed),
            (Some(true), ProbeResult::Passed(Duration::ZERO)),
        ] {
            assert_eq!(run(&Immediate(passes), task.clone()).await, expected);
        }
    }
}
