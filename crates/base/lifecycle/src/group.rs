//! Task groups, through which all background tasks are spawned and shut down. A panic in one task
//! stops its whole group.

use std::{fmt, future::Future, panic::AssertUnwindSafe, sync::Arc, time::Duration};

use futures::{FutureExt as _, future::BoxFuture};
use tokio::{sync::watch, task::AbortHandle, time};
use tokio_util::{sync::CancellationToken, task::TaskTracker};
use tracing::Instrument as _;

use crate::host;

/// A named set of background tasks that shut down together.
#[derive(Clone)]
pub struct TaskGroup {
    name: &'static str,
    tracker: TaskTracker,
    stop: Stop,
    /// Names the task that has panicked; `None` while none has.
    failed: Arc<watch::Sender<Option<String>>>,
}

/// A group's shutdown signal. Requests do not use it: they are cancelled by dropping their futures.
#[derive(Clone, Debug, Default)]
pub struct Stop(CancellationToken);

impl Stop {
    /// Resolves when the group is asked to stop.
    pub async fn requested(&self) {
        self.0.cancelled().await;
    }

    /// Runs `work` until it completes. Returns `None` if the group is asked to stop first.
    pub async fn until_requested<T>(&self, work: impl Future<Output = T>) -> Option<T> {
        tokio::select! {
            biased;
            done = work => Some(done),
            () = self.requested() => None,
        }
    }

    /// Whether the group was asked to stop.
    pub fn is_requested(&self) -> bool {
        self.0.is_cancelled()
    }
}

impl TaskGroup {
    /// An empty group.
    pub fn new(name: &'static str) -> Self {
        Self {
            name,
            tracker: TaskTracker::new(),
            stop: Stop::default(),
            failed: Arc::new(watch::Sender::new(None)),
        }
    }

    /// Spawns a task in this group. `name` appears in the task's tracing span.
    pub fn spawn<F>(&self, name: &'static str, task: F) -> AbortHandle
    where
        F: Future<Output = ()> + Send + 'static,
    {
        self.spawn_boxed(name, Box::pin(task))
    }

    /// Spawns a task that is dropped when the group is asked to stop.
    pub fn spawn_until_stop(&self, name: &'static str, task: impl Future + Send + 'static) {
        let stop = self.stop();
        self.spawn(name, async move { _ = stop.until_requested(task).await });
    }

    /// Not generic, because tokio's code for each type of task would add kilobytes to the binary.
    fn spawn_boxed(&self, name: &'static str, task: BoxFuture<'static, ()>) -> AbortHandle {
        let group = self.name;
        let failed = Arc::clone(&self.failed);
        let stop = self.stop.clone();
        let guarded = async move {
            if AssertUnwindSafe(task).catch_unwind().await.is_err() {
                tracing::error!(id = "task_panicked", "task panicked; please report this bug");
                let message = format!("task {group}/{name} panicked");
                if let Some(host) = host::current() {
                    host.panicked(message.clone());
                }
                failed.send_replace(Some(message));
                stop.0.cancel();
            }
        };
        // No field may be called `name`: the JSON log uses that key for the name of the span.
        let span = tracing::info_span!("task", group, task = name);
        let task = guarded.instrument(span);
        // Only the simulation sets a host, which wraps tasks so that it can suspend or kill them.
        match host::current() {
            None => self.tracker.spawn(task),
            Some(host) => self.tracker.spawn(host.wrap_task(Box::pin(task))),
        }
        .abort_handle()
    }

    /// Returns this group's shutdown signal.
    pub fn stop(&self) -> Stop {
        self.stop.clone()
    }

    /// The number of running tasks.
    pub fn len(&self) -> usize {
        self.tracker.len()
    }

    /// Whether no task runs.
    pub fn is_empty(&self) -> bool {
        self.tracker.is_empty()
    }

    /// Waits until a task of this group panics, and returns a message that names the task.
    pub async fn failed(&self) -> String {
        let mut failed = self.failed.subscribe();
        // `self` owns the sender, so the channel cannot close during the wait.
        let message = failed.wait_for(Option::is_some).await.map(|message| message.clone());
        match message {
            Ok(message) => message.unwrap_or_default(),
            Err(_) => std::future::pending().await,
        }
    }

    /// Asks all tasks to stop and waits for up to `grace`.
    ///
    /// Returns the number of tasks that are still running.
    pub async fn shut_down(&self, grace: Duration) -> usize {
        self.stop.0.cancel();
        self.tracker.close();
        if time::timeout(grace, self.tracker.wait()).await.is_err() {
            tracing::warn!(
                id = "tasks_outlast_shutdown",
                group = self.name,
                left = self.len(),
                "Tasks still running after the shutdown grace period; no longer waiting for them. Unless the disk or the bucket hangs, please report this bug"
            );
        }
        self.len()
    }
}

impl fmt::Debug for TaskGroup {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TaskGroup").field("name", &self.name).field("tasks", &self.len()).finish()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn waits_for_its_tasks() {
        let group = TaskGroup::new("test");
        let stop = group.stop();
        group.spawn("waiter", async move { stop.requested().await });
        group.spawn_until_stop("endless", std::future::pending::<()>());
        assert_eq!(group.len(), 2);
        assert_eq!(group.shut_down(Duration::from_secs(60)).await, 0);
    }

    #[tokio::test(start_paused = true)]
    async fn shutdown_counts_tasks_that_did_not_stop() {
        let group = TaskGroup::new("test");
        group.spawn("ignores stop", std::future::pending());
        assert_eq!(group.shut_down(Duration::from_secs(1)).await, 1);
    }

    #[tokio::test]
    async fn panic_stops_the_group_and_names_the_task() {
        let group = TaskGroup::new("test");
        group.spawn("bad", async { panic!("on purpose") });
        assert_eq!(group.failed().await, "task test/bad panicked");
        assert!(group.stop().is_requested());
    }
}
