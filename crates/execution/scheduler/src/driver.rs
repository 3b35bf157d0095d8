//! Implements [`Dispatch`] in this process: one task owns the core and receives requests over a
//! channel.
//!
//! The driver supplies the clock, operation ids, channels, watches and heartbeats. All decisions
//! are made by the core.

use std::{collections::BTreeMap, fmt, ops::Bound, pin::Pin, sync::Arc, time::Duration};

use bbb_dyn_async::dyn_async;
use bbb_lifecycle::{Stop, TaskGroup};
use futures::{
    StreamExt as _,
    stream::{self, BoxStream, SelectAll},
};
use tokio::{
    sync::{mpsc, oneshot, watch},
    time::{self, Instant, Sleep},
};
use tokio_stream::wrappers::ReceiverStream;

use crate::{
    Dispatch, DispatchError, DroppedWatches, FromWorker, HeldTask, History, Ids, Listing,
    OperationFilter, OperationId, OperationState, Page, Snapshot, Stage, StageKind, Submission,
    SystemIds, ToWorker, Watch, WorkerConnection, WorkerOffer,
    connection::HEARTBEAT_EVERY,
    core::{Core, Effect, Limits, Now, TurnAway, WorkerId},
};

/// Capacity of the request channel. Senders wait while it is full.
const INBOX_CAPACITY: usize = 1024;

/// How often the core is ticked when nothing else happens.
const TICK_EVERY: Duration = Duration::from_secs(1);

/// A worker with this many unread messages gets no heartbeat.
const HEARTBEAT_BACKLOG: usize = 2;

/// How long a lease may take to reach its worker.
const LEASE_ARRIVES_WITHIN: Duration = Duration::from_millis(500);

/// The largest page of a list.
const MAX_PAGE: usize = 1000;

/// Maximum number of operations scanned for one page.
const MAX_SCANNED: usize = 20_000;

/// The scheduler of this process.
pub struct Scheduler {
    inbox: mpsc::Sender<Request>,
    /// The final history, once the scheduler has stopped.
    last_history: watch::Receiver<Option<History>>,
}

enum Request {
    Submit(Submission, Reply<Result<Watch, DispatchError>>),
    Find(OperationId, Reply<Option<Watch>>),
    List(OperationFilter, Page, Reply<Listing>),
    Cancel(OperationId, Reply<()>),
    Forget(OperationId, Reply<()>),
    Attach(WorkerOffer, Vec<HeldTask>, Reply<Result<WorkerConnection, DispatchError>>),
    /// Carries the worker pool if an autoscaler asks.
    Snapshot(Option<String>, Reply<Snapshot>),
    /// Carries the version that the caller already has.
    History(u64, Reply<Option<History>>),
    Restore(Box<History>, Reply<()>),
    StopCalls(TurnAway, Reply<bool>),
}

type Reply<T> = oneshot::Sender<T>;

impl Scheduler {
    /// Starts a scheduler as a task of `group`. When the group stops, all worker connections and
    /// watches end.
    pub fn start(group: &TaskGroup, limits: Limits) -> Arc<Self> {
        Self::start_with(group, limits, Arc::new(SystemIds))
    }

    /// Like [`Scheduler::start`], with ids and wall-clock time from `ids`. The scheduler is
    /// deterministic given the same `ids`, a paused clock and one thread.
    pub fn start_with(group: &TaskGroup, limits: Limits, ids: Arc<dyn Ids>) -> Arc<Self> {
        let (inbox, requests) = mpsc::channel(INBOX_CAPACITY);
        let mut driver = Driver::new(limits, ids);
        let (ended, last_history) = watch::channel(None);
        let stop = group.stop();
        group.spawn("scheduler", async move {
            driver.run(requests, stop).await;
            ended.send_replace(Some(driver.core.into_history()));
        });
        Arc::new(Self { inbox, last_history })
    }

    /// Merges in the history of an earlier leader.
    ///
    /// # Errors
    /// [`DispatchError::Stopped`] if this one is gone.
    pub async fn restore(&self, history: History) -> Result<(), DispatchError> {
        self.call(|reply| Request::Restore(Box::new(history), reply)).await
    }

    /// Before this scheduler stops: leases no further calls, and gives `which` of the queued ones
    /// back to their clients.
    ///
    /// The next scheduler would have to fail a call whose lease has not reached its worker. So this
    /// waits briefly if there may be one.
    pub async fn stop_calls(&self, which: TurnAway) {
        let has_new_lease = self.call(|reply| Request::StopCalls(which, reply)).await;
        if has_new_lease.unwrap_or(false) {
            time::sleep(LEASE_ARRIVES_WITHIN).await;
        }
    }

    /// The scheduler's history, also after it has stopped. `None` if the history still has the
    /// version `known`.
    pub async fn history_after(&self, known: u64) -> Option<History> {
        if let Ok(history) = self.call(|reply| Request::History(known, reply)).await {
            return history;
        }
        let mut last = self.last_history.clone();
        let last = last.wait_for(Option::is_some).await.ok()?;
        last.as_ref().filter(|history| history.version() != known).cloned()
    }

    async fn call<T>(&self, request: impl FnOnce(Reply<T>) -> Request) -> Result<T, DispatchError> {
        let (reply, response) = oneshot::channel();
        self.inbox.send(request(reply)).await.map_err(|_| DispatchError::Stopped)?;
        tokio::select! {
            biased;
            response = response => response.map_err(|_| DispatchError::Stopped),
            // A request that is sent just as the receiver is dropped stays in the channel, and
            // would never be answered.
            () = self.inbox.closed() => Err(DispatchError::Stopped),
        }
    }
}

#[dyn_async]
impl Dispatch for Scheduler {
    async fn submit(&self, submission: Submission) -> Result<Watch, DispatchError> {
        self.call(|reply| Request::Submit(submission, reply)).await?
    }

    async fn find(&self, id: OperationId) -> Result<Option<Watch>, DispatchError> {
        self.call(|reply| Request::Find(id, reply)).await
    }

    async fn list(&self, filter: OperationFilter, page: Page) -> Result<Listing, DispatchError> {
        self.call(|reply| Request::List(filter, page, reply)).await
    }

    async fn cancel(&self, id: OperationId) -> Result<(), DispatchError> {
        self.call(|reply| Request::Cancel(id, reply)).await
    }

    async fn forget(&self, id: OperationId) -> Result<(), DispatchError> {
        self.call(|reply| Request::Forget(id, reply)).await
    }

    async fn attach(
        &self,
        offer: WorkerOffer,
        held_tasks: Vec<HeldTask>,
    ) -> Result<WorkerConnection, DispatchError> {
        self.call(|reply| Request::Attach(offer, held_tasks, reply)).await?
    }

    async fn snapshot(&self) -> Result<Snapshot, DispatchError> {
        self.call(|reply| Request::Snapshot(None, reply)).await
    }

    async fn snapshot_for_autoscaler(&self, pool: &str) -> Result<Snapshot, DispatchError> {
        self.call(|reply| Request::Snapshot(Some(pool.to_owned()), reply)).await
    }
}

impl fmt::Debug for Scheduler {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Scheduler").finish_non_exhaustive()
    }
}

/// A worker's report, or `None` when its connection has ended.
type Report = (WorkerId, Option<FromWorker>);

struct Driver {
    core: Core,
    ids: Arc<dyn Ids>,
    began: Instant,
    last_tick: Instant,
    /// When heartbeats were last sent to the workers.
    last_heartbeat: Instant,
    /// The latest published state of each operation id. Its receivers are the watches.
    states: BTreeMap<OperationId, watch::Sender<Arc<OperationState>>>,
    /// Collects the ids of dropped watches.
    dropped_watches: Arc<DroppedWatches>,
    /// The channel to each attached worker.
    to_workers: BTreeMap<WorkerId, mpsc::Sender<ToWorker>>,
    reports: SelectAll<BoxStream<'static, Report>>,
    last_worker: u64,
}

impl Driver {
    fn new(limits: Limits, ids: Arc<dyn Ids>) -> Self {
        let began = Instant::now();
        Self {
            core: Core::new(limits),
            ids,
            began,
            last_tick: began,
            last_heartbeat: began,
            states: BTreeMap::new(),
            dropped_watches: Arc::default(),
            to_workers: BTreeMap::new(),
            reports: SelectAll::new(),
            last_worker: 0,
        }
    }

    async fn run(&mut self, mut requests: mpsc::Receiver<Request>, stop: Stop) {
        let mut alarm = Box::pin(time::sleep_until(self.deadline()));
        loop {
            // Reports go before requests, because they free slots and the leases bound their
            // number.
            tokio::select! {
                biased;
                () = stop.requested() => return,
                Some((id, report)) = self.reports.next(), if !self.reports.is_empty() => {
                    self.on_report(id, report);
                }
                () = self.dropped_watches.client_left() => self.handle_dropped_watches(),
                request = requests.recv() => match request {
                    Some(request) => self.serve(request),
                    None => return,
                },
                () = &mut alarm => {}
            }
            self.apply_effects();
            if Instant::now() >= self.deadline() {
                self.tick();
                self.apply_effects();
            }
            self.reset_alarm(&mut alarm);
        }
    }

    /// When the core is to be ticked.
    fn deadline(&self) -> Instant {
        let idle = (self.last_tick + TICK_EVERY).min(self.last_heartbeat + HEARTBEAT_EVERY);
        match self.core.next_deadline() {
            Some(at) => idle.min(self.began + at),
            None => idle,
        }
    }

    /// Resets the alarm if it has elapsed or is later than the next deadline.
    fn reset_alarm(&self, alarm: &mut Pin<Box<Sleep>>) {
        let deadline = self.deadline();
        if alarm.is_elapsed() || alarm.deadline() > deadline {
            alarm.as_mut().reset(deadline);
        }
    }

    fn tick(&mut self) {
        self.last_tick = Instant::now();
        self.handle_dropped_watches();
        self.core.tick(self.now());
        if self.last_heartbeat + HEARTBEAT_EVERY <= self.last_tick {
            self.last_heartbeat = self.last_tick;
            self.send_heartbeats();
        }
    }

    fn handle_dropped_watches(&mut self) {
        let now = self.now();
        for (id, absence) in self.dropped_watches.take_dropped() {
            if self.states.get(&id).is_some_and(|states| states.receiver_count() == 0) {
                self.core.unwatched(now, id, absence);
            }
        }
    }

    /// Sends heartbeats. Skips workers with a backlog, because the remaining channel capacity is
    /// reserved for messages about leases.
    fn send_heartbeats(&self) {
        for channel in self.to_workers.values() {
            if channel.max_capacity() - channel.capacity() < HEARTBEAT_BACKLOG {
                // A disconnect is detected when the report stream ends.
                let _ = channel.try_send(ToWorker::Alive);
            }
        }
    }

    fn now(&self) -> Now {
        Now { since_start: self.began.elapsed(), wall: self.ids.wall() }
    }

    fn on_report(&mut self, id: WorkerId, report: Option<FromWorker>) {
        match report {
            Some(report) => self.core.on_report(self.now(), id, report),
            None => {
                self.to_workers.remove(&id);
                self.core.leave_worker(self.now(), id);
            }
        }
    }

    /// Handles a request. If the caller is gone, the reply is dropped along with any watch or
    /// connection in it.
    fn serve(&mut self, request: Request) {
        let now = self.now();
        match request {
            Request::Submit(submission, reply) => drop(reply.send(self.submit(now, submission))),
            Request::Find(id, reply) => {
                self.core.watched(now, id);
                self.apply_effects();
                drop(reply.send(self.watch(id)));
            }
            Request::List(filter, page, reply) => drop(reply.send(self.list(&filter, page))),
            Request::Cancel(id, reply) => {
                self.core.cancel(now, id, "a client requested it");
                self.apply_effects();
                let _ = reply.send(());
            }
            Request::Forget(id, reply) => {
                self.core.forget(now, id);
                self.apply_effects();
                let _ = reply.send(());
            }
            Request::Attach(offer, held_tasks, reply) => {
                drop(reply.send(self.attach(now, offer, held_tasks)));
            }
            Request::Snapshot(pool, reply) => {
                if let Some(pool) = pool {
                    self.core.record_autoscaler_poll(now, &pool);
                }
                drop(reply.send(self.core.snapshot(now)));
            }
            Request::History(known, reply) => {
                let history = self.core.history();
                drop(reply.send((history.version() != known).then(|| history.clone())));
            }
            Request::StopCalls(which, reply) => {
                let has_new_lease = self.core.stop_calls(now, which);
                self.apply_effects();
                let _ = reply.send(has_new_lease);
            }
            Request::Restore(history, reply) => {
                self.core.restore(*history);
                let _ = reply.send(());
            }
        }
    }

    fn submit(&mut self, now: Now, submission: Submission) -> Result<Watch, DispatchError> {
        let id = (submission.known.as_ref()).map_or_else(|| self.ids.operation(), |known| known.id);
        let id =
            (self.core.submit(now, id, submission)).map_err(|full| DispatchError::Full(full.0))?;
        self.apply_effects();
        self.watch(id).ok_or(DispatchError::Stopped)
    }

    fn watch(&self, id: OperationId) -> Option<Watch> {
        Some(Watch::new(self.states.get(&id)?.subscribe(), &self.dropped_watches))
    }

    fn list(&self, filter: &OperationFilter, page: Page) -> Listing {
        let mut listing = Listing::default();
        let size = page.size.clamp(1, MAX_PAGE);
        let from = page.after.map_or(Bound::Unbounded, Bound::Excluded);
        for (scanned, (id, states)) in self.states.range((from, Bound::Unbounded)).enumerate() {
            let state = Arc::clone(&states.borrow());
            let wanted =
                filter.instance.as_ref().is_none_or(|instance| *instance == state.key.instance)
                    && filter.stage.is_none_or(|stage| {
                        stage == kind(&state.stage) && !self.core.is_abandoned(*id)
                    });
            if wanted {
                listing.operations.push(state);
            }
            if listing.operations.len() >= size || scanned + 1 >= MAX_SCANNED {
                listing.next = Some(*id);
                return listing;
            }
        }
        listing
    }

    fn attach(
        &mut self,
        now: Now,
        offer: WorkerOffer,
        held_tasks: Vec<HeldTask>,
    ) -> Result<WorkerConnection, DispatchError> {
        let held_count = u32::try_from(held_tasks.len()).unwrap_or(u32::MAX);
        let max_leases = offer.max_leases().saturating_add(held_count);
        let (connection, end) = WorkerConnection::pair(max_leases);
        self.last_worker += 1;
        let id = WorkerId(self.last_worker);
        tracing::info!(
            worker = offer.name,
            slots = offer.slots,
            holds = held_count,
            "Worker attached"
        );
        self.core
            .join_worker(now, id, offer, held_tasks)
            .map_err(|full| DispatchError::Full(full.0))?;
        self.to_workers.insert(id, end.to_worker);
        let reports = ReceiverStream::new(end.reports).map(move |report| (id, Some(report)));
        self.reports.push(reports.chain(stream::iter([(id, None)])).boxed());
        Ok(connection)
    }

    /// Applies the core's effects. A worker whose channel is full or closed counts as disconnected.
    fn apply_effects(&mut self) {
        loop {
            let mut disconnected = Vec::new();
            for effect in self.core.take_effects() {
                match effect {
                    Effect::Send(id, message) => {
                        let channel = self.to_workers.get(&id);
                        if channel.is_none_or(|channel| channel.try_send(message).is_err()) {
                            disconnected.push(id);
                        }
                    }
                    Effect::Dismiss(id) => drop(self.to_workers.remove(&id)),
                    Effect::Publish(state) => self.publish(state),
                    Effect::Forget(id) => drop(self.states.remove(&id)),
                }
            }
            if disconnected.is_empty() {
                return;
            }
            for id in disconnected {
                self.to_workers.remove(&id);
                self.core.leave_worker(self.now(), id);
            }
        }
    }

    fn publish(&mut self, state: Arc<OperationState>) {
        match self.states.get(&state.id) {
            Some(states) => drop(states.send_replace(state)),
            None => drop(self.states.insert(state.id, watch::Sender::new(state))),
        }
    }
}

fn kind(stage: &Stage) -> StageKind {
    match stage {
        Stage::Queued(_) => StageKind::Queued,
        Stage::Executing { .. } => StageKind::Executing,
        Stage::Completed { .. } => StageKind::Completed,
    }
}

#[cfg(test)]
mod tests;
