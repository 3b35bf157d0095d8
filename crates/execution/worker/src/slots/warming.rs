//! Warms a new worker's cache: while it is idle, fetches the inputs of the earlier tasks that the
//! scheduler has suggested, one at a time.

use std::{collections::VecDeque, sync::Arc};

use bbb_lifecycle::TaskGroup;
use bbb_scheduler::{MAX_WARM_TASKS, Task};
use tokio::sync::oneshot;

use crate::Executor;

#[derive(Default)]
pub(super) struct Warming {
    queue: VecDeque<Task>,
    /// Closes when the task that is being fetched has ended. It goes on beside real tasks, which
    /// may wait for the same blobs.
    current: Option<oneshot::Receiver<()>>,
}

impl Warming {
    pub(super) fn add(&mut self, task: Task) {
        if self.queue.len() < MAX_WARM_TASKS {
            self.queue.push_back(task);
        }
    }

    /// Starts the next task, unless one is being fetched. It ends when `tasks` stop.
    pub(super) fn start_next(&mut self, executor: &Arc<dyn Executor>, tasks: &TaskGroup) {
        let Some(task) = self.queue.pop_front_if(|_| self.current.is_none()) else { return };
        let (running, ended) = oneshot::channel();
        self.current = Some(ended);
        let (executor, stop) = (Arc::clone(executor), tasks.stop());
        tasks.spawn("warming", async move {
            stop.until_requested(executor.warm(task)).await;
            drop(running);
        });
    }

    /// Resolves when the current task has ended; never without one.
    pub(super) async fn ended(&mut self) {
        let Some(current) = &mut self.current else { return std::future::pending().await };
        let _closed = current.await;
        self.current = None;
    }
}
