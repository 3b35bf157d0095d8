//! Drives the [`OperationTable`] of the operations that this node accepted from its clients.
//!
//! One task owns the table and the stream to the scheduler, and receives
//! requests from `dispatch.rs`.
//!
//! The task supplies the clock, operation ids, watches and the scheduler's identity. It reopens a
//! broken stream to the current scheduler; meanwhile clients see the last known states.
//!
//! An operation that is not in the table is looked up at the scheduler, and then at the node that
//! accepted it.

use std::{
    collections::{BTreeSet, HashMap, VecDeque},
    pin::Pin,
    sync::Arc,
    time::Duration,
};

use bbb_lifecycle::Stop;
use bbb_membership::{ClusterView, MemberId};
use bbb_scheduler::{
    Absence, DispatchError, DroppedWatches, HEARTBEAT_EVERY, Ids, OperationId, OperationState,
    Submission, Watch,
};
use futures::{StreamExt as _, stream::FuturesUnordered};
use tokio::{
    sync::{mpsc, oneshot, watch},
    time::{self, Instant},
};

use super::{
    FoundOperation, FromScheduler, OperationCounts, StreamEnds, ToScheduler, Transport, WorkError,
    WorkRequest, WorkResponse,
    table::{LimitReached, OperationTable, TableEffect, TableLimits},
    tag::NodeTag,
    terms::SchedulerTerms,
    transport::{OPEN_TIMEOUT, REQUEST_TIMEOUT, RESIGN_TIMEOUT, SILENCE_TIMEOUT},
};

/// Capacity of the request channel. Senders wait while it is full.
pub(super) const MAX_QUEUED_REQUESTS: usize = 1024;

/// How many requests or stream messages are handled in a row, so that neither kind starves the
/// other.
const BURST: usize = 64;

/// Delay before the stream is reopened. Up to the same amount of jitter is added.
const RECONNECT_DELAY: Duration = Duration::from_millis(100);

/// Maximum number of concurrent lookups at other nodes. Further ones are queued.
const MAX_LOOKUPS: usize = 32;

/// Maximum number of callers that wait for the lookup of one operation.
const MAX_WAITERS: usize = 1024;

/// A request to the task.
#[derive(Debug)]
pub(super) enum Request {
    Submit(Box<Submission>, Reply<Result<Watch, DispatchError>>),
    Find(OperationId, Waiter),
    /// The reply says whether the table has the operation, as does that of `Forget`.
    Cancel(OperationId, Reply<bool>),
    Forget(OperationId, Reply<bool>),
    /// A lookup on behalf of another node, answered from the table alone.
    FindForPeer(OperationId, Reply<Option<FoundOperation>>),
    Count(Reply<OperationCounts>),
}

pub(super) type Reply<T> = oneshot::Sender<T>;

/// A caller that waits for the lookup of an operation.
type Waiter = Reply<Result<Option<Watch>, DispatchError>>;

/// The task's ends of the stream.
type SchedulerStream = StreamEnds<ToScheduler, FromScheduler>;

/// The state of the stream to the scheduler.
enum Connection {
    /// Closed, and to be reopened at `reconnect_at`.
    Down {
        reconnect_at: Instant,
    },
    Opening(Pin<Box<dyn Future<Output = Result<SchedulerStream, WorkError>> + Send>>),
    Up {
        stream: SchedulerStream,
        last_received: Instant,
    },
}

/// An event of the stream to the scheduler.
enum StreamEvent {
    /// It is time to open the stream.
    Due,
    Opened(Result<SchedulerStream, WorkError>),
    Writable,
    /// `None` if the stream has closed.
    Received(Option<FromScheduler>),
}

/// A lookup at the peer that accepted an operation.
type Lookup = Pin<Box<dyn Future<Output = LookupResult> + Send>>;

struct LookupResult {
    id: OperationId,
    found: Option<FoundOperation>,
    /// Whether the accepting node may still submit the operation.
    may_resubmit: bool,
}

/// Owns the table, the clients' watches and the stream to the scheduler.
pub(super) struct AcceptingTask {
    table: OperationTable,
    started: Instant,
    /// The channel through which each operation's state reaches its clients' watches.
    states: HashMap<OperationId, watch::Sender<Arc<OperationState>>>,
    /// Collects the operations whose clients have dropped a watch.
    dropped_watches: Arc<DroppedWatches>,
    /// Callers that wait for operations whose state is not known yet.
    waiters: HashMap<OperationId, Vec<Waiter>>,
    queued_lookups: VecDeque<OperationId>,
    lookups: FuturesUnordered<Lookup>,
    connection: Connection,
    /// Whether the last attempt to open the stream failed. Suppresses repeated log lines.
    last_open_failed: bool,
    /// The node that the stream connects to.
    scheduler: MemberId,
    /// Set while the stream still connects to the previous scheduler, whose last messages say which
    /// calls have not started: the end of that wait.
    resigns_by: Option<Instant>,
    /// The names of all current members.
    member_names: BTreeSet<Arc<str>>,
    next_heartbeat: Instant,
    /// Identifies this node in the ids of the operations that it accepts.
    tag: NodeTag,
    view: watch::Receiver<Arc<ClusterView>>,
    /// Gives access to the local scheduler while this node is the leader.
    terms: Arc<SchedulerTerms>,
    transport: Arc<dyn Transport>,
    ids: Arc<dyn Ids>,
}

impl AcceptingTask {
    pub(super) fn new(
        limits: TableLimits,
        view: watch::Receiver<Arc<ClusterView>>,
        terms: Arc<SchedulerTerms>,
        transport: Arc<dyn Transport>,
        ids: Arc<dyn Ids>,
    ) -> Self {
        let started = Instant::now();
        let seen = Arc::clone(&view.borrow());
        Self {
            table: OperationTable::new(limits),
            started,
            states: HashMap::new(),
            dropped_watches: Arc::default(),
            waiters: HashMap::new(),
            queued_lookups: VecDeque::new(),
            lookups: FuturesUnordered::new(),
            connection: Connection::Down { reconnect_at: started },
            last_open_failed: false,
            scheduler: seen.leader().id.clone(),
            resigns_by: None,
            member_names: member_names(&seen),
            next_heartbeat: started,
            tag: NodeTag::of_node(&seen.me().name),
            view,
            terms,
            transport,
            ids,
        }
    }

    pub(super) async fn run(mut self, mut requests: mpsc::Receiver<Request>, stop: Stop) {
        loop {
            let has_pending_messages =
                self.table.has_pending_messages() && self.resigns_by.is_none();
            let deadline = self.deadline();
            tokio::select! {
                biased;
                () = stop.requested() => return,
                changed = self.view.changed() => match changed {
                    Ok(()) => self.view_changed(),
                    Err(_) => return,
                },
                () = self.dropped_watches.client_left() => self.handle_dropped_watches(),
                event = self.connection.next(has_pending_messages) => {
                    self.handle_event(event);
                    // Serve requests too, since the biased select would let a busy stream starve
                    // them.
                    for _ in 0..BURST {
                        let Ok(request) = requests.try_recv() else { break };
                        self.serve(request);
                    }
                }
                Some(LookupResult { id, found, may_resubmit }) = self.lookups.next(), if !self.lookups.is_empty() => {
                    let now = self.now();
                    self.table.on_peer_lookup(now, id, found, may_resubmit);
                }
                request = requests.recv() => match request {
                    Some(request) => self.serve(request),
                    None => return,
                },
                () = time::sleep_until(deadline) => {}
            }
            if Instant::now() >= self.deadline() {
                self.tick();
            }
            self.apply_effects();
        }
    }

    fn now(&self) -> Duration {
        self.started.elapsed()
    }

    /// The time of the next heartbeat or table timer.
    fn deadline(&self) -> Instant {
        let of_table = self.table.next_deadline().map(|at| self.started + at);
        [of_table, self.resigns_by].into_iter().flatten().fold(self.next_heartbeat, Ord::min)
    }

    /// Updates the member names, and reconnects if the scheduler has moved.
    fn view_changed(&mut self) {
        let view = Arc::clone(&self.view.borrow_and_update());
        self.member_names = member_names(&view);
        let scheduler = &view.leader().id;
        if self.scheduler != *scheduler {
            tracing::debug!(node = %scheduler.name, "Scheduler changed; resubmitting operations");
            self.scheduler = scheduler.clone();
            if matches!(self.connection, Connection::Up { .. }) && self.table.has_unstarted_calls()
            {
                self.resigns_by.get_or_insert(Instant::now() + RESIGN_TIMEOUT);
            } else {
                self.disconnect(Instant::now());
            }
        }
    }

    /// Drops the stream and schedules the next attempt.
    fn disconnect(&mut self, reconnect_at: Instant) {
        self.connection = Connection::Down { reconnect_at };
        self.resigns_by = None;
        self.table.disconnected();
    }

    fn next_reconnect(&self) -> Instant {
        let spread = RECONNECT_DELAY.as_millis().max(1);
        // A fresh operation id serves as the random number.
        let jitter = Duration::from_millis((self.ids.operation().0 % spread) as u64);
        Instant::now() + RECONNECT_DELAY + jitter
    }

    fn handle_event(&mut self, event: StreamEvent) {
        match event {
            StreamEvent::Due => self.open(),
            StreamEvent::Opened(Ok(stream)) => {
                self.connection = Connection::Up { stream, last_received: Instant::now() };
                self.last_open_failed = false;
                let now = self.now();
                self.table.connected(now);
            }
            StreamEvent::Opened(Err(error)) => {
                if !std::mem::replace(&mut self.last_open_failed, true) {
                    let node = &self.scheduler.name;
                    let error = &error as &dyn std::error::Error;
                    tracing::debug!(%node, error, "Could not connect to the scheduler; retrying");
                }
                self.disconnect(self.next_reconnect());
            }
            StreamEvent::Writable => self.send_pending(),
            StreamEvent::Received(Some(message)) => self.receive(message),
            StreamEvent::Received(None) => self.disconnect(self.next_reconnect()),
        }
    }

    fn open(&mut self) {
        let is_local = *self.view.borrow().me() == self.scheduler;
        let opening: Pin<Box<dyn Future<Output = _> + Send>> = if is_local {
            let terms = Arc::clone(&self.terms);
            Box::pin(async move {
                terms.operations(/* is_for_peer */ false)
            })
        } else {
            let node = self.transport.to(&self.scheduler);
            Box::pin(async move {
                let opened = time::timeout(OPEN_TIMEOUT, node.operations()).await;
                opened.unwrap_or_else(|late| Err(WorkError::Unreachable(late.into())))
            })
        };
        self.connection = Connection::Opening(opening);
    }

    /// Sends pending messages while the stream has capacity.
    fn send_pending(&mut self) {
        let Connection::Up { stream, .. } = &self.connection else { return };
        for _ in 0..BURST {
            let Ok(permit) = stream.to.try_reserve() else { return };
            let member_names = &self.member_names;
            let Some(message) = self.table.next_message(|name| member_names.contains(name)) else {
                return;
            };
            permit.send(message);
        }
    }

    /// Passes this message and up to [`BURST`] further buffered ones to the table.
    fn receive(&mut self, message: FromScheduler) {
        let now = self.now();
        self.table.on_message(now, message);
        let Connection::Up { stream, last_received } = &mut self.connection else { return };
        *last_received = Instant::now();
        if *self.view.borrow().me() != self.scheduler {
            self.terms.contact.record();
        }
        for _ in 0..BURST {
            let Ok(message) = stream.from.try_recv() else { return };
            self.table.on_message(now, message);
        }
    }

    /// Handles a request. If the caller is gone, the reply is dropped along with any watch in it.
    fn serve(&mut self, request: Request) {
        match request {
            Request::Submit(submission, reply) => drop(reply.send(self.submit(*submission))),
            Request::Find(id, reply) => self.find(id, reply),
            Request::Cancel(id, reply) => drop(reply.send(self.table.cancel(id))),
            Request::Forget(id, reply) => drop(reply.send(self.table.forget(id))),
            Request::FindForPeer(id, reply) => drop(reply.send(self.table.found(id))),
            Request::Count(reply) => drop(reply.send(self.table.counts())),
        }
    }

    fn submit(&mut self, submission: Submission) -> Result<Watch, DispatchError> {
        let id = self.tag.embed_in(self.ids.operation());
        let id = self.table.accept(self.ids.wall(), id, submission).map_err(limit_error)?;
        self.apply_effects();
        self.watch(id).ok_or(DispatchError::Stopped)
    }

    fn find(&mut self, id: OperationId, reply: Waiter) {
        let now = self.now();
        match self.table.start_lookup(now, id) {
            Err(error) => drop(reply.send(Err(limit_error(error)))),
            Ok(()) => match self.watch(id) {
                Some(watch) => drop(reply.send(Ok(Some(watch)))),
                None => {
                    let waiters = self.waiters.entry(id).or_default();
                    if waiters.len() < MAX_WAITERS {
                        waiters.push(reply);
                    } else {
                        drop(reply.send(Err(limit_error(LimitReached(
                            MAX_WAITERS,
                            "lookups of one operation",
                        )))));
                    }
                }
            },
        }
    }

    fn watch(&self, id: OperationId) -> Option<Watch> {
        Some(Watch::new(self.states.get(&id)?.subscribe(), &self.dropped_watches))
    }

    /// Tells the table which operations have lost their last watcher.
    fn handle_dropped_watches(&mut self) {
        let now = self.now();
        // A draining node ends the streams itself, and their clients move to other nodes. So their
        // operations must continue, and not be parked.
        let is_draining = self.view.borrow().own().properties.is_leaving;
        for (id, absence) in self.dropped_watches.take_dropped() {
            if self.states.get(&id).is_some_and(|states| states.receiver_count() == 0) {
                self.table.unwatched(
                    now,
                    id,
                    if is_draining { Absence::MayReturn } else { absence },
                );
            }
        }
    }

    fn tick(&mut self) {
        let (now, at) = (self.now(), Instant::now());
        self.handle_dropped_watches();
        self.table.tick(now);
        if self.resigns_by.is_some_and(|by| by <= at) {
            self.disconnect(at);
        }
        if at < self.next_heartbeat {
            return;
        }
        self.next_heartbeat = at + HEARTBEAT_EVERY;
        let Connection::Up { stream, last_received } = &self.connection else { return };
        if last_received.elapsed() > SILENCE_TIMEOUT {
            tracing::debug!(node = %self.scheduler.name, "Scheduler missed its heartbeats; reconnecting");
            self.disconnect(at);
        } else {
            // If the channel is full, its messages serve as heartbeats.
            let _ = stream.to.try_send(ToScheduler::Alive);
        }
    }

    /// Applies the table's effects.
    fn apply_effects(&mut self) {
        for effect in self.table.take_effects() {
            match effect {
                TableEffect::Publish(state) => self.publish(state),
                TableEffect::Forget(id) => {
                    self.states.remove(&id);
                    for waiter in self.waiters.remove(&id).unwrap_or_default() {
                        let _ = waiter.send(Ok(None));
                    }
                }
                TableEffect::LookupTimedOut(id) => {
                    for waiter in self.waiters.remove(&id).unwrap_or_default() {
                        let _ = waiter.send(Err(DispatchError::Stopped));
                    }
                }
                TableEffect::LookUpAtPeer(id) => self.queued_lookups.push_back(id),
            }
        }
        while self.lookups.len() < MAX_LOOKUPS
            && let Some(id) = self.queued_lookups.pop_front()
        {
            self.look_up_at_peer(id);
        }
    }

    fn publish(&mut self, state: Arc<OperationState>) {
        let id = state.id;
        match self.states.get(&id) {
            Some(states) => drop(states.send_replace(state)),
            None => drop(self.states.insert(id, watch::Sender::new(state))),
        }
        for waiter in self.waiters.remove(&id).unwrap_or_default() {
            let _ = waiter.send(Ok(self.watch(id)));
        }
    }

    /// Asks the node that accepted an operation.
    fn look_up_at_peer(&self, id: OperationId) {
        let accepting = accepted_by(&self.view.borrow(), id).map(|node| self.transport.to(node));
        let lookup: Lookup = match accepting {
            Some(node) => Box::pin(async move {
                let answer =
                    time::timeout(REQUEST_TIMEOUT, node.unary(WorkRequest::Find(id))).await;
                match answer {
                    // A node that does not know its own operation has restarted and will not submit
                    // it.
                    Ok(Ok(WorkResponse::Found(found))) => {
                        let may_resubmit = found.is_some();
                        LookupResult { id, found, may_resubmit }
                    }
                    // A node that did not answer may still submit the operation.
                    _ => LookupResult { id, found: None, may_resubmit: true },
                }
            }),
            // No other member accepted the operation, so none will submit it.
            None => {
                Box::pin(std::future::ready(LookupResult { id, found: None, may_resubmit: false }))
            }
        };
        self.lookups.push(lookup);
    }
}

impl Connection {
    /// Waits for the next event. Cancel-safe.
    async fn next(&mut self, has_pending_messages: bool) -> StreamEvent {
        match self {
            Self::Down { reconnect_at } => {
                time::sleep_until(*reconnect_at).await;
                StreamEvent::Due
            }
            Self::Opening(opening) => StreamEvent::Opened(opening.await),
            Self::Up { stream: StreamEnds { to, from }, .. } => tokio::select! {
                biased;
                // If the scheduler has closed the stream, its last messages are still to be read.
                Ok(_) = to.reserve(), if has_pending_messages => StreamEvent::Writable,
                message = from.recv() => StreamEvent::Received(message),
            },
        }
    }
}

/// The other member that accepted an operation, if it is in the view.
pub(super) fn accepted_by(view: &ClusterView, id: OperationId) -> Option<&MemberId> {
    let tag = NodeTag::of_operation(id);
    let mut others = view.others().map(|member| &member.id);
    others.find(|node| NodeTag::of_node(&node.name) == tag)
}

fn member_names(view: &ClusterView) -> BTreeSet<Arc<str>> {
    view.members().iter().map(|member| Arc::clone(&member.id.name)).collect()
}

fn limit_error(LimitReached(limit, what): LimitReached) -> DispatchError {
    DispatchError::Full(format!("the limit is {limit} {what} per node"))
}
