//! The leader's end of the stream over which a node submits, watches and cancels operations. It
//! passes each request to the scheduler, and streams state changes back. `terms.rs` spawns one task
//! per stream.
//!
//! The task holds a watch for each operation that the node watches. If the node reads slowly,
//! intermediate states are skipped, so memory stays bounded.

use std::{
    collections::{HashMap, VecDeque},
    pin::Pin,
    sync::Arc,
};

use bbb_lifecycle::Stop;
use bbb_scheduler::{
    Absence, Dispatch as _, DispatchError, HEARTBEAT_EVERY, OperationId, OperationState, Scheduler,
    Submission, Watch,
};
use futures::{
    Stream, StreamExt as _,
    stream::{self, FuturesUnordered},
};
use tokio::{
    sync::{mpsc, oneshot},
    time::{self, Instant, MissedTickBehavior},
};

use super::{
    FromScheduler, SchedulerContact, StreamEnds, ToScheduler,
    transport::{RESIGN_TIMEOUT, SILENCE_TIMEOUT},
};

/// With this many unsent replies, no further events are processed.
const MAX_REPLIES: usize = 64;

/// The state of one node's stream.
struct OperationsStream {
    scheduler: Arc<Scheduler>,
    /// Active watches, by the node's operation id.
    watches: HashMap<OperationId, ActiveWatch>,
    replies: VecDeque<FromScheduler>,
}

/// One active watch.
struct ActiveWatch {
    /// The scheduler's id for the operation. The scheduler merges equal actions into one operation,
    /// and remembers only a limited number of their ids, so the node's id may be unknown to it.
    scheduler_id: OperationId,
    /// Ends the watch, and says whether its client may return. Dropping the sender, as when the
    /// node is gone, means that the client may return through another node.
    end: oneshot::Sender<Absence>,
}

/// Resolves at the next change of a watched operation.
type NextChange = Pin<Box<dyn Future<Output = Changed> + Send>>;

/// The id, the watch and the new state; `None` if the watch was ended. The state is `None` if the
/// scheduler no longer has the operation.
type Changed = Option<(OperationId, Watch, Option<Arc<OperationState>>)>;

enum StreamEvent {
    Received(ToScheduler),
    Disconnected,
    Changed(Changed),
}

/// Serves one node until it disconnects or this node stops being the scheduler.
pub(super) async fn run(
    scheduler: Arc<Scheduler>,
    ends: StreamEnds<FromScheduler, ToScheduler>,
    contact: Option<SchedulerContact>,
    stop: Stop,
) {
    let StreamEnds { to, from } = ends;
    let mut operations =
        OperationsStream { scheduler, watches: HashMap::new(), replies: VecDeque::new() };
    // A future that never resolves keeps the stream of changes from ending.
    let never: NextChange = Box::pin(std::future::pending());
    let changes: FuturesUnordered<NextChange> = [never].into_iter().collect();
    // Polls requests and changes in turn.
    let mut events = stream::select(incoming(from), changes.map(StreamEvent::Changed));
    let mut heartbeat = time::interval(HEARTBEAT_EVERY);
    heartbeat.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut last_received = Instant::now();
    loop {
        tokio::select! {
            biased;
            () = stop.requested() => break,
            _ = heartbeat.tick() => {
                if last_received.elapsed() > SILENCE_TIMEOUT {
                    tracing::debug!("Submitting node missed its heartbeats; closing its stream");
                    return;
                }
                // If the channel is full, its messages serve as heartbeats.
                let _ = to.try_send(FromScheduler::Alive);
            }
            permit = to.reserve(), if !operations.replies.is_empty() => {
                let Ok(permit) = permit else { return };
                if let Some(reply) = operations.replies.pop_front() {
                    permit.send(reply);
                }
            }
            Some(event) = events.next(), if operations.replies.len() < MAX_REPLIES => {
                let change = match event {
                    StreamEvent::Disconnected => return,
                    StreamEvent::Changed(changed) => operations.changed(changed),
                    StreamEvent::Received(message) => {
                        last_received = Instant::now();
                        contact.iter().for_each(SchedulerContact::record);
                        match operations.handle(message).await {
                            Ok(change) => change,
                            Err(Stopped) => break,
                        }
                    }
                };
                if let Some(change) = change {
                    // Adds to `changes`, the second of the two streams in `events`.
                    events.get_mut().1.get_mut().push(change);
                }
            }
        }
    }
    // `from` stays open, because the node closes the stream when it cannot send.
    let (_from, changes) = events.into_inner();
    let _ = time::timeout(RESIGN_TIMEOUT, operations.resign(changes.into_inner(), &to)).await;
}

/// The scheduler has stopped.
struct Stopped;

impl OperationsStream {
    /// Sends the last states of a scheduler that stops, and then [`FromScheduler::Resigned`]. Each
    /// watch ends once the scheduler can lease nothing more. `None` if the node is gone.
    async fn resign(
        mut self,
        mut changes: FuturesUnordered<NextChange>,
        to: &mpsc::Sender<FromScheduler>,
    ) -> Option<()> {
        loop {
            while let Some(reply) = self.replies.pop_front() {
                to.send(reply).await.ok()?;
            }
            if self.watches.is_empty() {
                return to.send(FromScheduler::Resigned).await.ok();
            }
            match changes.next().await? {
                Some((id, _, None)) => drop(self.watches.remove(&id)),
                changed => changes.extend(self.changed(changed)),
            }
        }
    }

    /// Handles a node's request. Returns the future of a new watch, if one was created.
    async fn handle(&mut self, message: ToScheduler) -> Result<Option<NextChange>, Stopped> {
        match message {
            ToScheduler::Alive => {}
            ToScheduler::Submit(submission) => return self.submit(*submission).await,
            ToScheduler::Watch(id) => {
                let watch = self.scheduler.find(id).await.map_err(|_| Stopped)?;
                match watch {
                    Some(watch) => return Ok(self.watch(id, watch)),
                    None => self.replies.push_back(FromScheduler::Unknown(id)),
                }
            }
            ToScheduler::Unwatch(id, absence) => {
                if let Some(watch) = self.watches.remove(&id) {
                    // The watch may have ended by itself.
                    let _ = watch.end.send(absence);
                }
            }
            ToScheduler::Cancel(id) => {
                self.scheduler.cancel(self.scheduler_id(id)).await.map_err(|_| Stopped)?;
            }
            ToScheduler::Forget(id) => {
                self.scheduler.forget(self.scheduler_id(id)).await.map_err(|_| Stopped)?;
            }
        }
        Ok(None)
    }

    async fn submit(&mut self, submission: Submission) -> Result<Option<NextChange>, Stopped> {
        // Ignore a submission without an id, since no reply could refer to it.
        let Some(id) = submission.known.as_ref().map(|known| known.id) else { return Ok(None) };
        match self.scheduler.submit(submission).await {
            Ok(watch) => Ok(self.watch(id, watch)),
            Err(DispatchError::Full(why)) => {
                self.replies.push_back(FromScheduler::Refused(id, why));
                Ok(None)
            }
            Err(DispatchError::Stopped) => Err(Stopped),
        }
    }

    /// Sends an operation's current state and watches it until it ends.
    fn watch(&mut self, id: OperationId, mut watch: Watch) -> Option<NextChange> {
        let state = watch.current();
        self.send_state(id, watch, state)
    }

    fn send_state(
        &mut self,
        id: OperationId,
        watch: Watch,
        state: Arc<OperationState>,
    ) -> Option<NextChange> {
        let scheduler_id = state.id;
        let has_ended = state.stage.is_completed();
        self.replies.push_back(FromScheduler::State(id, state));
        if has_ended {
            self.watches.remove(&id);
            return None;
        }
        Some(self.next_change(id, scheduler_id, watch))
    }

    fn scheduler_id(&self, id: OperationId) -> OperationId {
        self.watches.get(&id).map_or(id, |watching| watching.scheduler_id)
    }

    fn next_change(
        &mut self,
        id: OperationId,
        scheduler_id: OperationId,
        mut watch: Watch,
    ) -> NextChange {
        let (end, ended) = oneshot::channel();
        self.watches.insert(id, ActiveWatch { scheduler_id, end });
        Box::pin(async move {
            tokio::select! {
                biased;
                absence = ended => {
                    watch.on_drop(absence.unwrap_or_default());
                    None
                }
                state = watch.changed() => Some((id, watch, state)),
            }
        })
    }

    fn changed(&mut self, changed: Changed) -> Option<NextChange> {
        let (id, watch, state) = changed?;
        let Some(state) = state else {
            self.watches.remove(&id);
            self.replies.push_back(FromScheduler::Unknown(id));
            return None;
        };
        self.send_state(id, watch, state)
    }
}

/// The node's messages, followed by [`StreamEvent::Disconnected`].
fn incoming(mut from: mpsc::Receiver<ToScheduler>) -> impl Stream<Item = StreamEvent> {
    let incoming =
        stream::poll_fn(move |context| from.poll_recv(context)).map(StreamEvent::Received);
    incoming.chain(stream::iter([StreamEvent::Disconnected]))
}
