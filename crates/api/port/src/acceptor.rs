//! The port's accept loop. For each connection it detects the protocol, completes any TLS
//! handshake, and waits for a connection slot (see `flow_control`). At the connection limit it
//! evicts idle connections, or else answers with an error that names the limit.

use std::{net::SocketAddr, sync::Arc, time::Duration};

use axum::{Router, response::IntoResponse as _};
use bbb_lifecycle::{Stop, TaskGroup};
use http::{HeaderMap, StatusCode};
use tokio::{
    net::{TcpListener, TcpStream},
    sync::{Notify, Semaphore},
    time::{sleep, timeout},
};

use crate::{
    connection::{Connection, MIN_IDLE},
    drain::Drain,
    failure_log::ConnectionLog,
    flow_control::{CallerKind, ConnectionPermit, ConnectionSlots, MIN_WINDOW_BYTES},
    handshake::{IdentifiedConnection, Io, Routers},
    metrics::CallMetrics,
    pending::{PendingConnection, PendingConnections},
    sniff::Rewound,
    status::{self, is_grpc},
};

/// How long a connection may take to identify its protocol, including the TLS handshake.
const IDENTIFY_TIMEOUT: Duration = Duration::from_secs(10);

/// The pause after `accept` has failed.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(100);

/// How long a connection waits for a slot. Far below the deadlines of clients, so they can retry or
/// report the refusal.
const SLOT_TIMEOUT: Duration = Duration::from_secs(5);

/// How many connections without a slot get an error response at once, and for how long. Further
/// ones are just closed.
const MAX_REFUSING: usize = 64;
const REFUSAL_TIMEOUT: Duration = Duration::from_secs(2);

/// The accept loop of a port and the state that its connections share.
pub(crate) struct Acceptor {
    routers: Routers,
    slots: ConnectionSlots,
    log: ConnectionLog,
    drain: Drain,
    metrics: CallMetrics,
    /// Asks one idle client connection to close.
    evictions: Notify,
    refusing: Semaphore,
    tasks: TaskGroup,
    stop: Stop,
}

impl Acceptor {
    pub(crate) fn new(
        routers: Routers,
        slots: ConnectionSlots,
        log: ConnectionLog,
        metrics: CallMetrics,
        tasks: &TaskGroup,
    ) -> Arc<Self> {
        Arc::new(Self {
            routers,
            slots,
            log,
            drain: Drain::default(),
            metrics,
            evictions: Notify::new(),
            refusing: Semaphore::new(MAX_REFUSING),
            tasks: tasks.clone(),
            stop: tasks.stop(),
        })
    }

    pub(crate) fn drain(&self) -> Drain {
        self.drain.clone()
    }

    /// Accepts connections until it is dropped.
    pub(crate) async fn run(self: Arc<Self>, listener: TcpListener, max_pending: usize) {
        let mut pending = PendingConnections::new(max_pending);
        loop {
            match listener.accept().await {
                Ok((stream, from)) => {
                    let connection = Arc::clone(&self).handle(stream, from, pending.add());
                    self.tasks.spawn("connection", connection);
                }
                Err(error) => {
                    // Usually a lack of file descriptors, which passes as connections close.
                    self.log.accept(&error);
                    sleep(ACCEPT_BACKOFF).await;
                }
            }
        }
    }

    /// Handles one connection from its first byte to its last.
    async fn handle(
        self: Arc<Self>,
        stream: TcpStream,
        from: SocketAddr,
        pending: PendingConnection,
    ) {
        // Each stage is boxed, so a connection holds only the memory of its current stage.
        let admission = pending.run(Box::pin(self.admit(stream, from)));
        // Each of three layers may give `None`: the port closes, the pending connection is evicted,
        // or `admit` fails.
        if let Some((identified, permit)) =
            self.stop.until_requested(admission).await.flatten().flatten()
        {
            self.serve(identified, from, permit.window_bytes()).await;
        }
    }

    /// Identifies a connection and gets it a slot. Returns `None` if the connection is to be
    /// closed.
    async fn admit(
        &self,
        stream: TcpStream,
        from: SocketAddr,
    ) -> Option<(IdentifiedConnection, ConnectionPermit)> {
        let Ok(identified) = timeout(IDENTIFY_TIMEOUT, self.routers.identify(stream)).await else {
            tracing::debug!(%from, "Closing a connection that did not identify its protocol in time");
            return None;
        };
        let identified = identified.inspect_err(|refused| self.log.refused(from, refused)).ok()?;
        if identified.is_plain() && self.routers.requires_tls() {
            self.log.plain(from);
        }
        if let Some(permit) = self.acquire_slot(identified.caller_kind).await {
            return Some((identified, permit));
        }
        let limit = self.slots.client_limit();
        self.log.too_many(from, limit);
        let _permit = self.refusing.try_acquire().ok()?;
        let routes = identified.routes.with_router(refusing_router(limit));
        let refused = IdentifiedConnection { routes, ..identified };
        let _ = timeout(REFUSAL_TIMEOUT, self.serve(refused, from, MIN_WINDOW_BYTES as u32)).await;
        None
    }

    /// Waits for a slot, asking idle connections to close meanwhile.
    async fn acquire_slot(&self, caller_kind: CallerKind) -> Option<ConnectionPermit> {
        if let Some(permit) = self.slots.try_open(caller_kind) {
            return Some(permit);
        }
        let evicting = async {
            loop {
                self.evictions.notify_one();
                sleep(MIN_IDLE).await;
            }
        };
        tokio::select! {
            biased;
            permit = self.slots.open(caller_kind) => permit,
            _ = timeout(SLOT_TIMEOUT, evicting) => None,
        }
    }

    async fn serve(&self, identified: IdentifiedConnection, from: SocketAddr, window_bytes: u32) {
        let is_client = identified.caller_kind == CallerKind::Client;
        let connection = Connection {
            version: identified.version,
            from,
            certificate: identified.certificate,
            metrics: is_client.then(|| self.metrics.clone()),
            routes: identified.routes,
            window_bytes,
            // A drain ignores other nodes: their streams stay open for as long as this node is a
            // member.
            drain: if is_client { self.drain() } else { Drain::default() },
            evictions: is_client.then_some(&self.evictions),
            stop: &self.stop,
        };
        match identified.io {
            Io::Plain(io) => Box::pin(connection.serve(io, Some(Rewound::inner))).await,
            Io::Tls(io) => Box::pin(connection.serve(io, None)).await,
        }
    }
}

/// Answers every request with the limit that was reached.
fn refusing_router(limit: usize) -> Router {
    Router::new().fallback(async move |headers: HeaderMap| {
        let message = format!(
            "the node is at its limit of {limit} busy connections: raise its --memory or its limit of open files"
        );
        if is_grpc(&headers) {
            status::exhausted("connections", message).into_http()
        } else {
            (StatusCode::SERVICE_UNAVAILABLE, message + "\n").into_response()
        }
    })
}
