//! Simulated processes, which let `bbb-sim` suspend, resume and kill nodes within one OS process.
//!
//! A task spawned through a [`TaskGroup`](crate::TaskGroup) inherits the current process. A stopped
//! or killed process runs no code, except that killing runs destructors, which close connections as
//! the kernel would. Outside simulations, the cost is one thread-local read per spawn.
//!
//! On a single-threaded runtime, [`DeterministicQueue`] makes scheduling deterministic: tasks woken together run
//! in spawn order. Tokio alone does not, because its watch channels wake waiters in random order.

use std::{
    cell::RefCell,
    collections::{BTreeMap, BTreeSet},
    fmt, future, mem,
    pin::Pin,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    task::{Context, Poll, Waker},
};

thread_local! {
    /// The process whose code runs on this thread now.
    static CURRENT: RefCell<Option<Process>> = const { RefCell::new(None) };
}

/// A deterministic scheduler for the tasks of all processes in a simulation. Cheap to clone.
#[derive(Clone, Default)]
pub struct DeterministicQueue(Arc<Mutex<RunQueue>>);

#[derive(Default)]
struct RunQueue {
    last_task: u64,
    /// Woken tasks that wait to be scheduled, by task number.
    waiting: BTreeMap<u64, Waker>,
    /// Tasks that may run at their next poll.
    runnable: BTreeSet<u64>,
    scheduler: Option<Waker>,
}

impl DeterministicQueue {
    /// Schedules tasks, and never returns. Must be spawned as a task: the runtime's FIFO order then
    /// ensures that all tasks woken by one batch have registered before the next batch starts.
    pub async fn call(&self) {
        future::poll_fn(|context| {
            let mut queue = self.queue();
            queue.scheduler = Some(context.waker().clone());
            let waiting = mem::take(&mut queue.waiting);
            queue.runnable.extend(waiting.keys());
            drop(queue);
            waiting.into_values().for_each(Waker::wake);
            Poll::<()>::Pending
        })
        .await;
    }

    /// Returns whether `task` may run now. Otherwise queues it to be woken when it may.
    fn may_run(&self, task: u64, waker: &Waker) -> bool {
        let mut queue = self.queue();
        if queue.runnable.remove(&task) {
            return true;
        }
        queue.waiting.insert(task, waker.clone());
        let scheduler = queue.scheduler.clone();
        drop(queue);
        if let Some(scheduler) = scheduler {
            scheduler.wake();
        }
        false
    }

    fn start(&self) -> u64 {
        let mut queue = self.queue();
        queue.last_task += 1;
        queue.last_task
    }

    fn end(&self, task: u64) {
        let mut queue = self.queue();
        queue.waiting.remove(&task);
        queue.runnable.remove(&task);
    }

    fn queue(&self) -> MutexGuard<'_, RunQueue> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl fmt::Debug for DeterministicQueue {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("DeterministicQueue").finish_non_exhaustive()
    }
}

/// A simulated process. Cheap to clone.
#[derive(Clone)]
pub struct Process {
    turns: DeterministicQueue,
    state: Arc<Mutex<State>>,
}

#[derive(Default)]
struct State {
    status: Status,
    /// Wakers by task number, so that the wake order is deterministic.
    tasks: BTreeMap<u64, Waker>,
    panics: Vec<String>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Status {
    #[default]
    Running,
    Stopped,
    Killed,
}

impl Process {
    /// Creates a running process without tasks.
    pub fn new(turns: &DeterministicQueue) -> Self {
        Self { turns: turns.clone(), state: Arc::default() }
    }

    /// The caller's process, or `None` outside a simulation.
    pub fn current() -> Option<Self> {
        CURRENT.with_borrow(Clone::clone)
    }

    /// Runs `work` in this process, so that the tasks it spawns belong to the process.
    pub fn enter<T>(&self, work: impl FnOnce() -> T) -> T {
        let _restore = Entered(CURRENT.replace(Some(self.clone())));
        work()
    }

    /// Suspends all tasks until [`resume`](Self::resume), like SIGSTOP. The clock keeps running.
    pub fn stop(&self) {
        let mut state = self.state();
        if state.status == Status::Running {
            state.status = Status::Stopped;
        }
    }

    /// Resumes a stopped process.
    pub fn resume(&self) {
        self.set_status_if(Status::Running, |status| status == Status::Stopped);
    }

    /// Drops all tasks without polling them again.
    pub fn kill(&self) {
        self.set_status_if(Status::Killed, |_| true);
    }

    /// Whether the process is stopped.
    pub fn is_stopped(&self) -> bool {
        self.state().status == Status::Stopped
    }

    /// Whether the process was killed.
    pub fn is_killed(&self) -> bool {
        self.state().status == Status::Killed
    }

    /// The number of tasks.
    pub fn len(&self) -> usize {
        self.state().tasks.len()
    }

    /// Whether the process has no tasks.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// One message for each task that panicked.
    pub fn panics(&self) -> Vec<String> {
        self.state().panics.clone()
    }

    pub(crate) fn panicked(&self, message: String) {
        self.state().panics.push(message);
    }

    /// Wraps `task` so that it runs in this process.
    pub(crate) fn wrap_task<F: Future<Output = ()>>(self, task: F) -> ProcessTask<F> {
        let number = self.turns.start();
        ProcessTask { task: Some(Box::pin(task)), process: self, number }
    }

    fn set_status_if(&self, to: Status, condition: impl FnOnce(Status) -> bool) {
        let mut state = self.state();
        if !condition(state.status) {
            return;
        }
        state.status = to;
        let tasks: Vec<Waker> = state.tasks.values().cloned().collect();
        drop(state);
        tasks.into_iter().for_each(Waker::wake);
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl fmt::Debug for Process {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let state = self.state();
        let status = state.status;
        let tasks = state.tasks.len();
        f.debug_struct("Process").field("status", &status).field("tasks", &tasks).finish()
    }
}

/// Restores the thread's previous process on drop.
struct Entered(Option<Process>);

impl Drop for Entered {
    fn drop(&mut self) {
        CURRENT.set(self.0.take());
    }
}

/// A task that runs only while its process does.
pub(crate) struct ProcessTask<F> {
    task: Option<Pin<Box<F>>>,
    process: Process,
    number: u64,
}

impl<F: Future<Output = ()>> Future for ProcessTask<F> {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        let this = &mut *self;
        if !this.process.turns.may_run(this.number, context.waker()) {
            return Poll::Pending;
        }
        let mut state = this.process.state();
        state.tasks.insert(this.number, context.waker().clone());
        let status = state.status;
        drop(state);
        match (status, &mut this.task) {
            (Status::Stopped, Some(_)) => Poll::Pending,
            (Status::Running, Some(task)) => {
                this.process.clone().enter(|| task.as_mut().poll(context))
            }
            (Status::Killed, _) | (_, None) => {
                let task = mem::take(&mut this.task);
                this.process.enter(|| drop(task));
                Poll::Ready(())
            }
        }
    }
}

impl<F> Drop for ProcessTask<F> {
    fn drop(&mut self) {
        let task = mem::take(&mut self.task);
        self.process.enter(|| drop(task));
        self.process.state().tasks.remove(&self.number);
        self.process.turns.end(self.number);
    }
}

#[cfg(test)]
mod tests {
    use std::{
        sync::atomic::{AtomicU32, Ordering},
        time::Duration,
    };

    use tokio::{sync::watch, time};

    use super::*;
    use crate::TaskGroup;

    /// Creates a process and starts its scheduler.
    fn process() -> Process {
        let turns = DeterministicQueue::default();
        let process = Process::new(&turns);
        TaskGroup::new("turns").spawn("turns", async move { turns.call().await });
        process
    }

    /// Spawns a task whose child task counts seconds.
    fn counting(process: &Process) -> (TaskGroup, Arc<AtomicU32>) {
        let group = TaskGroup::new("test");
        let seconds = Arc::new(AtomicU32::new(0));
        let inner = group.clone();
        let counted = Arc::clone(&seconds);
        process.enter(|| {
            group.spawn("parent", async move {
                inner.spawn("child", async move {
                    loop {
                        time::sleep(Duration::from_secs(1)).await;
                        counted.fetch_add(1, Ordering::Relaxed);
                    }
                });
            });
        });
        (group, seconds)
    }

    #[tokio::test(start_paused = true)]
    async fn stopped_process_does_not_run_until_resumed() {
        let process = process();
        let (_group, seconds) = counting(&process);
        time::sleep(Duration::from_millis(2500)).await;
        assert_eq!(seconds.load(Ordering::Relaxed), 2);
        process.stop();
        time::sleep(Duration::from_secs(10)).await;
        assert_eq!(seconds.load(Ordering::Relaxed), 2);
        process.resume();
        time::sleep(Duration::from_millis(1500)).await;
        assert_eq!(seconds.load(Ordering::Relaxed), 4);
    }

    #[tokio::test(start_paused = true)]
    async fn kill_drops_tasks_and_their_children() {
        let process = process();
        let (group, seconds) = counting(&process);
        time::sleep(Duration::from_millis(1500)).await;
        process.stop();
        process.kill();
        assert_eq!(group.shut_down(Duration::from_secs(1)).await, 0);
        assert!(process.is_empty());
        assert_eq!(seconds.load(Ordering::Relaxed), 1);
        process.enter(|| group.spawn("late", async { panic!("it was run") }));
        time::sleep(Duration::from_secs(1)).await;
        assert!(process.panics().is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn tasks_woken_together_run_in_spawn_order() {
        let process = process();
        let group = TaskGroup::new("test");
        let news = watch::Sender::new(0);
        let ran = Arc::new(Mutex::new(Vec::new()));
        process.enter(|| {
            for task in 0..100 {
                let mut news = news.subscribe();
                let ran = Arc::clone(&ran);
                group.spawn("listener", async move {
                    news.changed().await.unwrap();
                    ran.lock().unwrap().push(task);
                });
            }
        });
        time::sleep(Duration::from_secs(1)).await;
        news.send_replace(1);
        time::sleep(Duration::from_secs(1)).await;
        assert_eq!(*ran.lock().unwrap(), (0..100).collect::<Vec<_>>());
    }
}
