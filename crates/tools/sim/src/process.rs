//! Simulated processes, which let a test suspend, resume and kill nodes within one OS process.
//!
//! A task spawned through a [`TaskGroup`](bbb_lifecycle::TaskGroup) inherits the current process. A
//! stopped or killed process runs no code, except that killing runs destructors, which close
//! connections as the kernel would.
//!
//! On a single-threaded runtime, [`DeterministicQueue`] makes scheduling deterministic: tasks woken
//! together run in spawn order. Tokio alone does not, because its watch channels wake waiters in
//! random order.

use std::{
    collections::{BTreeMap, BTreeSet},
    future, mem,
    pin::Pin,
    rc::Rc,
    sync::{Arc, Mutex},
    task::{Context, Poll, Waker},
};

use bbb_lifecycle::{BoxedTask, TaskHost, replace_host};
use bbb_sync::{SimulatedMachine, lock, replace_machine};

/// A deterministic scheduler for the tasks of all processes in a simulation. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub(crate) struct DeterministicQueue(Arc<Mutex<RunQueue>>);

#[derive(Debug, Default)]
struct RunQueue {
    last_task: u64,
    /// Woken tasks that wait to be scheduled, by task number.
    waiting: BTreeMap<u64, Waker>,
    /// Tasks that may run at their next poll.
    runnable: BTreeSet<u64>,
    /// Wakes the task that runs `DeterministicQueue::call`.
    scheduler: Option<Waker>,
}

impl DeterministicQueue {
    /// Schedules tasks, and never returns. Must be spawned as a task: the runtime's FIFO order then
    /// ensures that all tasks woken by one batch have registered before the next batch starts.
    pub(crate) async fn call(&self) {
        future::poll_fn(|context| {
            let mut queue = lock(&self.0);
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
        let mut queue = lock(&self.0);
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

    /// Returns the number of a new task.
    fn start(&self) -> u64 {
        let mut queue = lock(&self.0);
        queue.last_task += 1;
        queue.last_task
    }

    fn end(&self, task: u64) {
        let mut queue = lock(&self.0);
        queue.waiting.remove(&task);
        queue.runnable.remove(&task);
    }
}

/// A simulated process. Cheap to clone.
#[derive(Clone, Debug)]
pub(crate) struct Process {
    run_queue: DeterministicQueue,
    state: Arc<Mutex<State>>,
    /// A node's machine. `None` for the process of clients and faults.
    machine: Option<Arc<dyn SimulatedMachine>>,
}

#[derive(Debug, Default)]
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
    pub(crate) fn new(run_queue: &DeterministicQueue) -> Self {
        Self { run_queue: run_queue.clone(), state: Arc::default(), machine: None }
    }

    /// Puts the process on a machine.
    pub(crate) fn on_machine(self, machine: Arc<dyn SimulatedMachine>) -> Self {
        Self { machine: Some(machine), ..self }
    }

    /// Runs `work` in this process, so that the tasks it spawns belong to the process.
    pub(crate) fn enter<T>(&self, work: impl FnOnce() -> T) -> T {
        let machine = self.machine.clone();
        let _restore = Entered(replace_host(Some(Rc::new(self.clone()))), replace_machine(machine));
        work()
    }

    /// Suspends all tasks until [`resume`](Self::resume), like SIGSTOP. The clock keeps running.
    pub(crate) fn stop(&self) {
        let mut state = lock(&self.state);
        if state.status == Status::Running {
            state.status = Status::Stopped;
        }
    }

    /// Resumes a stopped process.
    pub(crate) fn resume(&self) {
        self.set_status_if(Status::Running, |status| status == Status::Stopped);
    }

    /// Drops all tasks without polling them again.
    pub(crate) fn kill(&self) {
        self.set_status_if(Status::Killed, |_| true);
    }

    /// Whether the process is stopped.
    pub(crate) fn is_stopped(&self) -> bool {
        lock(&self.state).status == Status::Stopped
    }

    /// One message for each task that panicked.
    pub(crate) fn panics(&self) -> Vec<String> {
        lock(&self.state).panics.clone()
    }

    fn set_status_if(&self, to: Status, condition: impl FnOnce(Status) -> bool) {
        let mut state = lock(&self.state);
        if !condition(state.status) {
            return;
        }
        state.status = to;
        let tasks: Vec<Waker> = state.tasks.values().cloned().collect();
        drop(state);
        tasks.into_iter().for_each(Waker::wake);
    }
}

impl TaskHost for Process {
    fn wrap_task(&self, task: BoxedTask) -> BoxedTask {
        let number = self.run_queue.start();
        Box::pin(ProcessTask { task: Some(task), process: self.clone(), number })
    }

    fn panicked(&self, message: String) {
        lock(&self.state).panics.push(message);
    }
}

/// Restores the thread's previous process on drop.
struct Entered(Option<Rc<dyn TaskHost>>, Option<Arc<dyn SimulatedMachine>>);

impl Drop for Entered {
    fn drop(&mut self) {
        replace_host(self.0.take());
        replace_machine(self.1.take());
    }
}

/// A task that runs only while its process does.
struct ProcessTask {
    task: Option<BoxedTask>,
    process: Process,
    number: u64,
}

impl Future for ProcessTask {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        let this = &mut *self;
        if !this.process.run_queue.may_run(this.number, context.waker()) {
            return Poll::Pending;
        }
        let mut state = lock(&this.process.state);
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

impl Drop for ProcessTask {
    fn drop(&mut self) {
        let task = mem::take(&mut self.task);
        self.process.enter(|| drop(task));
        lock(&self.process.state).tasks.remove(&self.number);
        self.process.run_queue.end(self.number);
    }
}

#[cfg(test)]
mod tests {
    use std::{
        sync::atomic::{AtomicU32, Ordering},
        time::Duration,
    };

    use bbb_lifecycle::TaskGroup;
    use tokio::{sync::watch, time};

    use super::*;

    /// Creates a process and starts its scheduler.
    fn process() -> Process {
        let run_queue = DeterministicQueue::default();
        let process = Process::new(&run_queue);
        TaskGroup::new("run_queue").spawn("run_queue", async move { run_queue.call().await });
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
        // The overdue second is counted at once, and the next one a second later.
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
        assert!(lock(&process.state).tasks.is_empty());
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
