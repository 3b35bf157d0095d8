//! The worker loop: receives tasks from the scheduler and runs them on an executor.
//!
//! Tasks keep running when the scheduler is lost and are reported to the next one. A single async
//! task owns the task table and never blocks. A worker therefore stays responsive when its
//! executors hang, and silence means that the worker itself is down.

mod auto;
mod call_drain;
mod connection;
mod probing;
mod retained;
mod task_table;
mod warming;

use std::{collections::HashMap, sync::Arc, time::Duration};

use bbb_lifecycle::{Stop, TaskGroup};
use bbb_scheduler::{
    Dispatch, FromWorker, Outcome, RunnerState, Task, ToWorker, WorkerOffer,
    findings::{RunningCommands, Unfitness},
};
use futures::future::OptionFuture;
use tokio::{
    sync::{mpsc, oneshot, watch},
    time::{self, Instant, MissedTickBehavior},
};

use self::{
    auto::AutoSlots,
    call_drain::{LastJobs, Request},
    connection::{Connection, ConnectionEvent},
    probing::Probing,
    task_table::{Effect, TaskId, TaskTable},
    warming::Warming,
};
pub use self::{
    auto::MAX_SLOTS_PER_CORE,
    call_drain::{Awaited, CallDrain, MAX_CALL_WAIT},
    connection::Attach,
};
use crate::{Executor, TaskReporter, executor::TaskUpdate};

/// How long a finished task waits for its remaining work to stop. Longer than any kill takes; the
/// scheduler drops a worker that needs this long to stop a revoked task.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(30);

/// How often the table checks its timeouts.
const TICK_EVERY: Duration = Duration::from_secs(1);

/// The default drain timeout.
const DEFAULT_DRAIN_TIMEOUT: Duration = Duration::from_secs(5 * 60);

/// The default number of tasks that a worker accepts beyond its `slots`.
///
/// Prefetching hides input transfers that take up to half as long as the command. More would
/// withhold tasks from workers that become free sooner, and waste disk space. The number is capped
/// because a few transfers saturate any network.
pub const fn default_prefetch(slots: u32) -> u32 {
    const MOST: u32 = 8;
    let half = slots.div_ceil(2);
    if half < MOST { half } else { MOST }
}

/// The slots of a worker.
pub struct Slots {
    offer: WorkerOffer,
    dispatch: Arc<dyn Attach>,
    executor: Arc<dyn Executor>,
    drain: Duration,
    call_drain: CallDrain,
    unfit: watch::Receiver<Option<Unfitness>>,
}

impl Slots {
    /// Creates the slots in `offer`, to serve the scheduler behind `dispatch`.
    pub fn new(
        offer: WorkerOffer,
        dispatch: Arc<dyn Dispatch>,
        executor: Arc<dyn Executor>,
    ) -> Self {
        Self::through(offer, Arc::new(dispatch), executor)
    }

    /// Like [`Self::new`], for an external worker, which has only [`Attach`] and no full
    /// [`Dispatch`].
    pub fn through(
        offer: WorkerOffer,
        dispatch: Arc<dyn Attach>,
        executor: Arc<dyn Executor>,
    ) -> Self {
        Self {
            offer,
            dispatch,
            executor,
            drain: DEFAULT_DRAIN_TIMEOUT,
            call_drain: CallDrain::default(),
            unfit: watch::channel(None).1,
        }
    }

    /// While `unfit` has a cause, the worker starts no command.
    #[must_use]
    pub fn stepping_aside_while(self, unfit: watch::Receiver<Option<Unfitness>>) -> Self {
        Self { unfit, ..self }
    }

    /// Sets how long running tasks may take to end when the worker stops.
    #[must_use]
    pub fn with_drain_timeout(mut self, drain: Duration) -> Self {
        self.drain = drain;
        self
    }

    /// Lets `call_drain` close the worker to calls.
    #[must_use]
    pub fn with_call_drain(self, call_drain: CallDrain) -> Self {
        Self { call_drain, ..self }
    }

    /// Starts accepting tasks and runs them in `tasks`. On shutdown, tasks whose commands have not
    /// started return to the scheduler and the others finish. Tasks that outlast the drain timeout
    /// are killed and returned too.
    pub fn start(self, tasks: &TaskGroup) {
        let (events, receiver) = mpsc::unbounded_channel();
        let worker = WorkerLoop {
            table: TaskTable::new(&self.offer),
            auto: (self.offer.max_slots > 0)
                .then(|| AutoSlots::new(self.offer.slots, self.offer.max_slots)),
            connection: Connection::new(self.dispatch, self.offer),
            executor: self.executor,
            drain: self.drain,
            call_drain: self.call_drain,
            last_jobs: None,
            unfit: self.unfit,
            handles: HashMap::new(),
            warming: Warming::default(),
            probing: Probing::default(),
            reported_runners: Vec::new(),
            tasks: tasks.clone(),
            events,
        };
        tasks.spawn("slots", worker.run(receiver, tasks.stop()));
    }
}

/// A message from a task to the worker loop.
#[derive(Debug)]
enum TaskEvent {
    TaskUpdate(TaskUpdate),
    /// The task and its remaining work have ended.
    Ended(Outcome),
}

/// A task's channels to the worker loop.
struct TaskChannels {
    id: TaskId,
    events: mpsc::UnboundedSender<(TaskId, TaskEvent)>,
    has_slot: watch::Receiver<bool>,
    /// Resolves when the task is to be stopped.
    stopped: oneshot::Receiver<()>,
}

/// The worker loop's handle to a task.
struct TaskHandle {
    slot_grant: watch::Sender<bool>,
    stop: Option<oneshot::Sender<()>>,
}

/// The event loop that owns the [`TaskTable`] and applies its effects.
struct WorkerLoop {
    table: TaskTable,
    /// `None` if the number of slots is fixed.
    auto: Option<AutoSlots>,
    connection: Connection,
    executor: Arc<dyn Executor>,
    drain: Duration,
    call_drain: CallDrain,
    /// `None` until `call_drain` asks for a stop.
    last_jobs: Option<LastJobs>,
    unfit: watch::Receiver<Option<Unfitness>>,
    handles: HashMap<TaskId, TaskHandle>,
    warming: Warming,
    probing: Probing,
    /// What the attached scheduler knows of the runners.
    reported_runners: Vec<RunnerState>,
    tasks: TaskGroup,
    /// Bounded in practice: each task sends a few events, and tasks are limited.
    events: mpsc::UnboundedSender<(TaskId, TaskEvent)>,
}

/// The shutdown phase.
#[derive(Clone, Copy, Debug)]
enum ShutdownPhase {
    Serving,
    /// Running tasks may continue until this deadline.
    Draining(Instant),
    /// All tasks were stopped and have until this deadline to exit.
    Killing(Instant),
}

impl WorkerLoop {
    async fn run(mut self, mut events: mpsc::UnboundedReceiver<(TaskId, TaskEvent)>, stop: Stop) {
        let mut ticks = time::interval(TICK_EVERY);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut shutdown = ShutdownPhase::Serving;
        let mut call_drain_requests = self.call_drain.requests();
        loop {
            tokio::select! {
                biased;
                Ok(()) = call_drain_requests.changed() => {
                    let request = *call_drain_requests.borrow_and_update();
                    self.on_call_drain_request(request);
                }
                () = stop.requested(), if matches!(shutdown, ShutdownPhase::Serving) => {
                    self.table.drain();
                    shutdown = ShutdownPhase::Draining(Instant::now() + self.drain);
                }
                Ok(()) = self.unfit.changed() => self.on_fitness_changed(),
                event = self.connection.next() => self.on_connection_event(event),
                Some((id, event)) = events.recv() => self.on_task_event(id, event),
                Some(()) = OptionFuture::from(self.auto.as_mut().map(|it| it.due(self.table.usage()))) => self.adjust_slots(),
                () = self.warming.ended() => {}
                result = self.probing.next_result() => self.report(result),
                _ = ticks.tick() => self.on_tick(),
                () = shutdown.deadline() => match shutdown {
                    ShutdownPhase::Killing(_) => break,
                    ShutdownPhase::Serving | ShutdownPhase::Draining(_) => {
                        self.table.return_all();
                        shutdown = ShutdownPhase::Killing(Instant::now() + RELEASE_TIMEOUT + TICK_EVERY);
                    }
                },
            }
            self.apply_effects();
            if let Some(last_jobs) = &self.last_jobs {
                self.call_drain.set_awaited(Awaited {
                    calls: self.table.jobs_of_calls().count(),
                    saves: self.executor.unfinished_saves(),
                    jobs: last_jobs.awaited,
                });
            }
            if self.handles.is_empty() && !self.table.is_draining() {
                self.warming.start_next(&self.executor, &self.tasks);
            }
            if self.table.is_drained() {
                break;
            }
        }
        self.connection.close().await;
    }

    fn on_call_drain_request(&mut self, request: Request) {
        let now = Instant::now();
        let last_jobs = self.last_jobs.get_or_insert_with(|| LastJobs::new(now));
        if request == Request::RefuseCalls {
            last_jobs.give_up(now);
        }
        self.report_runners();
    }

    /// Marks the runners that a stopping worker waits for, and refuses all calls once it waits for
    /// no job.
    fn review_last_jobs(&mut self, runners: &mut [RunnerState]) {
        let Some(last_jobs) = &mut self.last_jobs else { return };
        let now = Instant::now();
        // No step reaches a worker that takes no tasks.
        if self.table.is_draining() {
            last_jobs.give_up(now);
        }
        let of_runners = runners.iter().map(|runner| runner.job_key);
        last_jobs.note(now, of_runners.chain(self.table.jobs_of_calls()));
        last_jobs.mark(runners);
        if last_jobs.awaited == 0 {
            last_jobs.give_up(now);
            self.table.refuse_calls();
        }
    }

    fn on_connection_event(&mut self, event: ConnectionEvent) {
        match event {
            ConnectionEvent::Due => {
                self.connection.attach(self.table.held_tasks(), self.table.is_draining());
            }
            ConnectionEvent::Attached => {
                self.table.attached();
                self.reported_runners.clear();
                self.report_runners();
                // The offer states the initial number of slots, so report the current one.
                if self.auto.is_some() {
                    self.table.resize(self.table.usage().slots);
                }
            }
            ConnectionEvent::Message(ToWorker::Warm(task)) => self.warming.add(*task),
            ConnectionEvent::Message(ToWorker::Probe(lease, task)) => {
                self.probing.start(lease, *task, &self.executor, &self.tasks);
            }
            ConnectionEvent::Message(message) => self.table.on_message(Instant::now(), message),
            ConnectionEvent::Lost => {
                tracing::debug!("Lost the connection to the scheduler");
                self.on_scheduler_lost();
            }
        }
    }

    fn on_tick(&mut self) {
        self.table.tick(Instant::now());
        self.report_runners();
        // Repeated, because a suitable worker may attach at any time.
        if self.unfit.borrow().as_ref().is_some_and(|it| it.commands == RunningCommands::Move) {
            self.table.report_unable_to_store();
        }
    }

    fn report_runners(&mut self) {
        let mut runners = self.executor.runners();
        self.review_last_jobs(&mut runners);
        let busy = runners.iter().filter(|runner| runner.is_busy);
        self.table.set_call_memory(busy.map(|runner| runner.memory_bytes).sum());
        if runners != self.reported_runners {
            self.reported_runners.clone_from(&runners);
            if self.table.is_attached() {
                self.report(FromWorker::Runners(runners));
            }
        }
    }

    fn on_fitness_changed(&mut self) {
        if let Some(unfitness) = &*self.unfit.borrow_and_update() {
            self.table.step_aside();
            if unfitness.commands == RunningCommands::AreStuck {
                self.table.give_up_leases(Instant::now());
            }
            return;
        }
        // A scheduler gives tasks to a draining worker only after it has attached again.
        self.table.resume();
        self.connection.disconnect();
        self.on_scheduler_lost();
    }

    fn adjust_slots(&mut self) {
        let usage = self.table.usage();
        if let Some(slots) =
            self.auto.as_mut().map(|auto| auto.choose(usage)).filter(|it| *it != usage.slots)
        {
            self.table.resize(slots);
        }
    }

    fn on_task_event(&mut self, id: TaskId, event: TaskEvent) {
        let now = Instant::now();
        match event {
            TaskEvent::TaskUpdate(update) => self.table.on_update(now, id, update),
            TaskEvent::Ended(outcome) => {
                self.handles.remove(&id);
                // Before the end of a call, so that the client's next call finds the runner.
                self.report_runners();
                self.table.ended(now, id, outcome);
            }
        }
    }

    /// Applies the task table's effects.
    fn apply_effects(&mut self) {
        for effect in self.table.take_effects() {
            match effect {
                Effect::Start(id, task) => self.execute(id, *task),
                Effect::GrantSlot(id) => {
                    if let Some(handle) = self.handles.get(&id) {
                        handle.slot_grant.send_replace(true);
                    }
                }
                Effect::Stop(id) => {
                    if let Some(handle) = self.handles.get_mut(&id) {
                        // Dropping the sender is the stop signal.
                        handle.stop = None;
                    }
                }
                Effect::Report(report) => self.report(report),
            }
        }
    }

    fn report(&mut self, report: FromWorker) {
        if !self.connection.report(report) {
            tracing::debug!("Failed to report to the scheduler; reconnecting");
            self.connection.disconnect();
            self.on_scheduler_lost();
        }
    }

    fn on_scheduler_lost(&mut self) {
        self.table.lost(Instant::now());
        self.probing = Probing::default();
    }

    fn execute(&mut self, id: TaskId, task: Task) {
        let (slot_grant, has_slot) = watch::channel(false);
        let (stop, stopped) = oneshot::channel();
        self.handles.insert(id, TaskHandle { slot_grant, stop: Some(stop) });
        let executor = Arc::clone(&self.executor);
        let events = self.events.clone();
        self.tasks.spawn("action", async move {
            execute(&*executor, task, TaskChannels { id, events, has_slot, stopped }).await;
        });
    }
}

/// Runs a task until it finishes or is stopped. Reports the end only after its remaining work has
/// stopped, so that its slot is not reused early.
async fn execute(executor: &dyn Executor, task: Task, channels: TaskChannels) {
    let TaskChannels { id, events, has_slot, stopped } = channels;
    let mut end = EndGuard { id, events: events.clone(), outcome: None };
    // Every clone of the report shares this sender, so the channel closes with the last clone.
    let (alive, mut released) = mpsc::channel::<()>(1);
    let notify = move |update| {
        let _alive = &alive;
        // If the worker loop has exited, all tasks are being stopped anyway.
        let _ = events.send((id, TaskEvent::TaskUpdate(update)));
    };
    tokio::select! {
        biased;
        outcome = executor.execute(task, TaskReporter::with_slot_signal(notify, has_slot)) => {
            end.outcome = Some(outcome);
        }
        _ = stopped => end.outcome = Some(Outcome::Failed("task was stopped".into())),
    }
    if time::timeout(RELEASE_TIMEOUT, released.recv()).await.is_err() {
        tracing::warn!(
            id = "task_release_timed_out",
            task = ?id,
            "Timed out waiting for a finished task to release its resources; reporting its end anyway. Look for processes in state D, and for a hanging disk or mount"
        );
    }
}

/// Reports the end of a task on drop, so that even a panic releases the lease.
struct EndGuard {
    id: TaskId,
    events: mpsc::UnboundedSender<(TaskId, TaskEvent)>,
    outcome: Option<Outcome>,
}

impl Drop for EndGuard {
    fn drop(&mut self) {
        let outcome = self.outcome.take();
        let outcome = outcome.unwrap_or_else(|| {
            Outcome::Failed("the worker's task ended without an outcome".into())
        });
        let _ = self.events.send((self.id, TaskEvent::Ended(outcome)));
    }
}

impl ShutdownPhase {
    /// Resolves at the deadline of the current phase.
    async fn deadline(self) {
        match self {
            Self::Serving => std::future::pending().await,
            Self::Draining(until) | Self::Killing(until) => time::sleep_until(until).await,
        }
    }
}
