//! The interface between the worker loop (`slots`) and the code that runs one task: the loop calls
//! an [`Executor`], which reports progress and waits for its slot through a [`TaskReporter`].

use std::{fmt, future, sync::Arc};

use bbb_dyn_async::dyn_async;
use bbb_scheduler::{Measurement, Outcome, Progress, RunnerState, Staged, Task};
use tokio::sync::watch;

/// Runs tasks, either directly or by wrapping another executor to add a policy.
///
/// `Display` names the executor in logs.
#[dyn_async]
pub trait Executor: Send + Sync + fmt::Display + 'static {
    /// Runs a task and stores its result.
    ///
    /// Dropping the future kills the task's processes and releases its folder. A clone of `report`
    /// stays alive until that is done.
    async fn execute(&self, task: Task, report: TaskReporter) -> Outcome;

    /// Fetches what a task needs into this machine's caches, without running it. Failures are only
    /// logged.
    async fn warm(&self, _task: Task) {}

    /// The runners that it keeps for the subcommand `run`.
    fn runners(&self) -> Vec<RunnerState> {
        Vec::new()
    }

    /// How many saves of runners it is still storing, after their calls have ended.
    fn unfinished_saves(&self) -> usize {
        0
    }
}

/// The handle through which an executor reports progress. Cheap to clone, never blocks.
///
/// A task counts as ended only when all clones are dropped. Work that outlives the future of
/// [`Executor::execute`], such as killing processes, must hold a clone.
#[derive(Clone)]
pub struct TaskReporter {
    notify: Arc<dyn Fn(TaskUpdate) + Send + Sync>,
    /// `None` if the task never waits for a slot.
    has_slot: Option<watch::Receiver<bool>>,
}

/// An executor's update about a task.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TaskUpdate {
    /// The task reached this phase.
    Progress(Progress),
    /// What the task waits for while it fetches; empty for nothing special.
    Activity(Arc<str>),
    /// The task has begun, or with `false` ceased, to wait for its image.
    AwaitsImage(bool),
    /// All inputs are staged.
    Staged(Staged),
    /// The command has ended, so the task has reached [`Progress::Uploading`].
    Ran(Measurement),
    /// The task needs a slot for its command.
    Ready,
}

impl TaskReporter {
    /// Reports progress to `notify`, which must not block. The task never waits for a slot.
    pub fn to(notify: impl Fn(Progress) + Send + Sync + 'static) -> Self {
        let notify = move |update| match update {
            TaskUpdate::Progress(progress) => notify(progress),
            TaskUpdate::Ran(_) => notify(Progress::Uploading),
            TaskUpdate::Activity(_)
            | TaskUpdate::AwaitsImage(_)
            | TaskUpdate::Staged(_)
            | TaskUpdate::Ready => {}
        };
        Self { notify: Arc::new(notify), has_slot: None }
    }

    /// Reports to `notify`, which must not block. The task has a slot once `has_slot` becomes true.
    pub fn with_slot_signal(
        notify: impl Fn(TaskUpdate) + Send + Sync + 'static,
        has_slot: watch::Receiver<bool>,
    ) -> Self {
        Self { notify: Arc::new(notify), has_slot: Some(has_slot) }
    }

    /// A clone that keeps the task from ending, but reports nothing. For work within a running
    /// task.
    pub(crate) fn muted(&self) -> Self {
        let held = self.clone();
        Self::to(move |_| {
            let _held = &held;
        })
    }

    /// Reports that the task reached a phase.
    pub fn progress(&self, progress: Progress) {
        (self.notify)(TaskUpdate::Progress(progress));
    }

    /// Says what the task waits for before its command runs, in lowercase words for people. An
    /// empty text ends that. Call it at most about once a second.
    pub fn activity(&self, text: &str) {
        (self.notify)(TaskUpdate::Activity(text.into()));
    }

    /// Reports that the task begins, or with `false` ceases, to wait for its image, so that the
    /// worker takes other tasks meanwhile. Call it at most once with each value, before any inputs
    /// are staged.
    pub fn awaits_image(&self, is_waiting: bool) {
        (self.notify)(TaskUpdate::AwaitsImage(is_waiting));
    }

    /// Reports that all inputs are staged.
    pub fn staged(&self, staged: Staged) {
        (self.notify)(TaskUpdate::Staged(staged));
    }

    /// Reports that the command has ended, in the place of [`Progress::Uploading`].
    pub fn ran(&self, measured: Measurement) {
        (self.notify)(TaskUpdate::Ran(measured));
    }

    /// Waits for a slot to run the command in. The slot is released when the executor reports
    /// [`Progress::Uploading`] or the task ends.
    pub async fn wait_for_slot(&self) {
        let Some(mut has_slot) = self.has_slot.clone() else { return };
        (self.notify)(TaskUpdate::Ready);
        if has_slot.wait_for(|is_granted| *is_granted).await.is_err() {
            // The worker loop has exited, so this task is about to be cancelled.
            future::pending::<()>().await;
        }
    }
}
