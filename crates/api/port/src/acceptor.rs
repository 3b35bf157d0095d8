//! The port's accept loop. For each connection it detects the protocol, completes any TLS
//! handshake, and waits for a connection slot (see `slots`). At the connection limit it
//! evicts idle connections, or else answers with an error that names the limit. Health checks and
//! metrics need no slot.

use std::{
    net::{Ipv4Addr, SocketAddr},
    pin::pin,
    sync::{Arc, Mutex},
    time::Duration,
};

use bbb_lifecycle::{Stop, TaskGroup};
use bbb_sync::lock;
use tokio::{
    io::DuplexStream,
    net::{TcpListener, TcpStream},
    sync::{Notify, mpsc, watch},
    time::{sleep, timeout},
};

use crate::{
    admission::Admission,
    connection::{Connection, HttpVersion, MIN_IDLE},
    drain::Drain,
    failure_log::ConnectionLog,
    handshake::{IdentifiedConnection, Io, Routers},
    metrics::CallMetrics,
    pending::{PendingConnection, PendingConnections},
    slots::{CallerKind, ConnectionPermit, ConnectionSlots},
    sniff::Rewound,
    window::SpareMemory,
};

/// How long a connection may take to identify its protocol, including the TLS handshake.
const IDENTIFY_TIMEOUT: Duration = Duration::from_secs(10);

/// How long an unfit node keeps a gRPC client waiting. It is twice Bazel's longest pause between
/// retries. A client without another address then learns the cause.
const UNFIT_DELAY: Duration = Duration::from_secs(10);

/// The pause after `accept` has failed.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(100);

/// How long a connection waits for a slot. Far below the deadlines of clients, so they can retry or
/// report the refusal.
const SLOT_TIMEOUT: Duration = Duration::from_secs(5);

/// How many connections may wait for a slot. At the limit the oldest is closed, so that a health
/// check always gets through.
const MAX_WAITING: usize = 1024;
/// How long a connection that has got no slot stays open, to deliver the refusals.
const REFUSAL_TIMEOUT: Duration = Duration::from_secs(2);

/// Whether a connection from the first address to the second, both of this machine, counts as one
/// of the machine's users.
pub type IsOwnMachine = dyn Fn(SocketAddr, SocketAddr) -> bool + Send + Sync;

/// The accept loop of a port and the state that its connections share.
pub(crate) struct Acceptor {
    routers: Routers,
    slots: ConnectionSlots,
    spare: Arc<SpareMemory>,
    log: ConnectionLog,
    drain: Drain,
    metrics: CallMetrics,
    is_own_machine: Option<Arc<IsOwnMachine>>,
    /// Asks one idle client connection to close.
    evictions: Notify,
    waiting: Mutex<PendingConnections>,
    tasks: TaskGroup,
    stop: Stop,
}

impl Acceptor {
    pub(crate) fn new(
        routers: Routers,
        slots: ConnectionSlots,
        log: ConnectionLog,
        metrics: CallMetrics,
        drain: Drain,
        is_own_machine: Option<Arc<IsOwnMachine>>,
        tasks: &TaskGroup,
    ) -> Arc<Self> {
        Arc::new(Self {
            routers,
            spare: SpareMemory::new(slots.spare_bytes()),
            slots,
            log,
            drain,
            metrics,
            is_own_machine,
            evictions: Notify::new(),
            waiting: Mutex::new(PendingConnections::new(MAX_WAITING)),
            tasks: tasks.clone(),
            stop: tasks.stop(),
        })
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

    /// Serves the connections that this process makes to itself, until it is dropped.
    pub(crate) async fn run_local(self: Arc<Self>, mut streams: mpsc::Receiver<DuplexStream>) {
        while let Some(stream) = streams.recv().await {
            let this = Arc::clone(&self);
            self.tasks.spawn("local connection", async move {
                this.admit(this.routers.local(stream), (Ipv4Addr::LOCALHOST, 0).into()).await;
            });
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
        let identifying = pending.run(Box::pin(self.identify(stream, from)));
        // Each of three layers may give `None`: the port closes, the pending connection is evicted,
        // or `identify` fails.
        let Some(Some(Some(identified))) = self.stop.until_requested(identifying).await else {
            return;
        };
        self.admit(identified, from).await;
    }

    async fn admit(&self, identified: IdentifiedConnection, from: SocketAddr) {
        match self.slots.try_open(identified.caller_kind) {
            Some(_permit) => {
                let (_, has_slot) = watch::channel(Some(true));
                self.serve(identified, from, has_slot).await;
            }
            None => Box::pin(self.serve_at_limit(identified, from)).await,
        }
    }

    /// Returns `None` if the connection is to be closed.
    async fn identify(&self, stream: TcpStream, from: SocketAddr) -> Option<IdentifiedConnection> {
        let to = stream.local_addr().ok()?;
        let Ok(identified) = timeout(IDENTIFY_TIMEOUT, self.routers.identify(stream)).await else {
            tracing::debug!(%from, "Closing a connection that did not identify its protocol in time");
            return None;
        };
        let mut identified =
            identified.inspect_err(|refused| self.log.refused(from, refused)).ok()?;
        if identified.is_plain() && self.routers.requires_tls() {
            self.log.plain(from);
        }
        if identified.caller_kind == CallerKind::Client && identified.version == HttpVersion::Http2
        {
            self.delay_while_unfit(&mut identified.io).await;
        }
        if identified.caller_kind == CallerKind::Client
            && (from.ip().to_canonical().is_loopback() || from.ip() == to.ip())
            && let Some(check) = self.is_own_machine.clone()
        {
            identified.is_own_machine =
                bbb_sync::spawn_blocking(move || check(from, to)).await.ok()?;
        }
        Some(identified)
    }

    /// Keeps gRPC clients away from an unfit node if they know the addresses of others too.
    ///
    /// Bazel gives each call to the next address that has completed its handshake. So if this node
    /// refused the calls, every retry of an action could meet it again. gRPC libraries send no
    /// request before the server's first frame, whereas health checks and our commands do.
    async fn delay_while_unfit(&self, io: &mut Io) {
        let mut is_refusing = self.drain.admission.is_refusing.subscribe();
        let request = async {
            match io {
                Io::Plain(io) => io.wait_for_request().await,
                Io::Tls(io) => io.wait_for_request().await,
                Io::Local(_) => {}
            }
        };
        tokio::select! {
            biased;
            _ = is_refusing.wait_for(|is_refusing| !is_refusing) => {}
            _ = timeout(UNFIT_DELAY, request) => {}
        }
    }

    /// Serves a connection while it waits for a slot. Until then, only diagnostic calls proceed.
    async fn serve_at_limit(&self, identified: IdentifiedConnection, from: SocketAddr) {
        let caller_kind = identified.caller_kind;
        let (grant, has_slot) = watch::channel(None);
        let mut serving = pin!(self.serve(identified, from, has_slot));
        let waiting = lock(&self.waiting).add().run(async {
            let permit = self.acquire_slot(caller_kind).await;
            grant.send_replace(Some(permit.is_some()));
            if permit.is_none() {
                self.log.too_many(from, self.slots.client_limit());
                sleep(REFUSAL_TIMEOUT).await;
            }
            permit
        });
        let permit = tokio::select! {
            () = &mut serving => return,
            permit = waiting => permit.flatten(),
        };
        if permit.is_some() {
            serving.await;
        }
    }

    /// Waits for a slot, asking idle connections to close meanwhile.
    async fn acquire_slot(&self, caller_kind: CallerKind) -> Option<ConnectionPermit> {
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

    async fn serve(
        &self,
        identified: IdentifiedConnection,
        from: SocketAddr,
        has_slot: watch::Receiver<Option<bool>>,
    ) {
        let is_client = identified.caller_kind == CallerKind::Client;
        let connection = Connection {
            version: identified.version,
            from,
            certificate: identified.certificate,
            is_own_machine: identified.is_own_machine,
            metrics: is_client.then(|| self.metrics.clone()),
            routes: identified.routes,
            spare: &self.spare,
            // A drain ignores other nodes: their streams stay open for as long as this node is a
            // member.
            drain: if is_client {
                self.drain.clone()
            } else {
                Drain::new(Admission::new(self.slots.client_limit(), usize::MAX))
            },
            has_slot,
            evictions: is_client.then_some(&self.evictions),
            stop: &self.stop,
        };
        match identified.io {
            Io::Plain(io) => Box::pin(connection.serve(io, Some(Rewound::inner))).await,
            Io::Tls(io) => Box::pin(connection.serve(io, None)).await,
            Io::Local(io) => Box::pin(connection.serve(io, None)).await,
        }
    }
}
