//! The worker's connection to the scheduler, which reconnects with backoff.

use std::{pin::Pin, sync::Arc, time::Duration};

use bbb_dyn_async::dyn_async;
use bbb_scheduler::{
    Dispatch, DispatchError, FromWorker, HeldTask, ToWorker, WorkerConnection, WorkerOffer,
};
use bbb_sync::Backoff;
use futures::future::BoxFuture;
use tokio::time::{self, Instant, Sleep};

/// The backoff between failed attempts.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(1));

/// The timeout of one attempt. Meanwhile the reported tasks go stale and the scheduler may move.
const ATTACH_WITHIN: Duration = Duration::from_secs(5);

/// A connection that lasted this long is re-established without backoff.
const STABLE_AFTER: Duration = Duration::from_secs(1);

/// Connects a worker to the scheduler.
#[dyn_async]
pub trait Attach: Send + Sync + 'static {
    /// See [`Dispatch::attach`].
    ///
    /// # Errors
    /// If the scheduler is full or cannot be reached. The worker then retries.
    async fn attach(
        &self,
        offer: WorkerOffer,
        held_tasks: Vec<HeldTask>,
    ) -> Result<WorkerConnection, DispatchError>;
}

#[dyn_async]
impl Attach for Arc<dyn Dispatch> {
    async fn attach(
        &self,
        offer: WorkerOffer,
        held_tasks: Vec<HeldTask>,
    ) -> Result<WorkerConnection, DispatchError> {
        Dispatch::attach(&**self, offer, held_tasks).await
    }
}

/// A reconnecting connection to the scheduler.
pub(super) struct Connection {
    dispatch: Arc<dyn Attach>,
    offer: WorkerOffer,
    started: Instant,
    state: ConnectionState,
    /// Consecutive failed attempts.
    failures: u32,
}

enum ConnectionState {
    /// Waiting before the next attempt.
    BackingOff(Pin<Box<Sleep>>),
    Attaching(BoxFuture<'static, Option<WorkerConnection>>),
    Attached(WorkerConnection, Instant),
}

/// A message or state change of the connection.
#[derive(Debug)]
pub(super) enum ConnectionEvent {
    /// It is time to [`attach`](Connection::attach).
    Due,
    /// The scheduler accepted the worker.
    Attached,
    /// A message from the scheduler.
    Message(ToWorker),
    /// The scheduler is gone.
    Lost,
}

impl Connection {
    /// A connection that is due at once.
    pub(super) fn new(dispatch: Arc<dyn Attach>, offer: WorkerOffer) -> Self {
        let state = ConnectionState::BackingOff(Box::pin(time::sleep(Duration::ZERO)));
        Self { dispatch, offer, started: Instant::now(), state, failures: 0 }
    }

    /// Waits for the next event. Cancel-safe. The connection only makes progress while this is
    /// polled.
    pub(super) async fn next(&mut self) -> ConnectionEvent {
        loop {
            match &mut self.state {
                ConnectionState::BackingOff(backoff) => {
                    backoff.await;
                    return ConnectionEvent::Due;
                }
                ConnectionState::Attaching(attempt) => match attempt.await {
                    Some(connection) => {
                        self.state = ConnectionState::Attached(connection, Instant::now());
                        return ConnectionEvent::Attached;
                    }
                    None => self.backoff(),
                },
                ConnectionState::Attached(connection, since) => match connection.recv().await {
                    Some(message) => return ConnectionEvent::Message(message),
                    None => {
                        let was_stable = since.elapsed() >= STABLE_AFTER;
                        self.lose(was_stable);
                        return ConnectionEvent::Lost;
                    }
                },
            }
        }
    }

    /// Starts attaching to the scheduler with the worker's current tasks and outcomes.
    pub(super) fn attach(&mut self, held_tasks: Vec<HeldTask>, is_draining: bool) {
        let dispatch = Arc::clone(&self.dispatch);
        let uptime = Some(self.started.elapsed());
        let offer = WorkerOffer { uptime, is_draining, ..self.offer.clone() };
        self.state = ConnectionState::Attaching(Box::pin(async move {
            match time::timeout(ATTACH_WITHIN, dispatch.attach(offer, held_tasks)).await {
                Ok(Ok(connection)) => Some(connection),
                Ok(Err(error)) => {
                    tracing::debug!(%error, "Failed to attach to the scheduler");
                    None
                }
                Err(_) => {
                    tracing::debug!(within = ?ATTACH_WITHIN, "Timed out attaching to the scheduler");
                    None
                }
            }
        }));
    }

    /// Sends a report. Returns false if it could not be sent.
    pub(super) fn report(&self, report: FromWorker) -> bool {
        match &self.state {
            ConnectionState::Attached(connection, _) => connection.report(report),
            ConnectionState::BackingOff(_) | ConnectionState::Attaching(_) => false,
        }
    }

    /// Ends the connection once the scheduler has read all reports.
    pub(super) async fn close(self) {
        if let ConnectionState::Attached(connection, _) = self.state {
            connection.close().await;
        }
    }

    /// Drops the connection and backs off.
    pub(super) fn disconnect(&mut self) {
        self.lose(/* was_stable */ false);
    }

    fn lose(&mut self, was_stable: bool) {
        if was_stable {
            self.failures = 0;
            self.state = ConnectionState::BackingOff(Box::pin(time::sleep(Duration::ZERO)));
        } else {
            self.backoff();
        }
    }

    fn backoff(&mut self) {
        let backoff = BACKOFF.jittered_by(self.failures, &self.offer.name);
        self.failures = self.failures.saturating_add(1);
        self.state = ConnectionState::BackingOff(Box::pin(time::sleep(backoff)));
    }
}
