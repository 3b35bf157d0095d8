//! The configuration of a port, and the start of its tasks. The node builds one for its main
//! address, and another for `--pages_listen`.

use std::{io, net::SocketAddr, sync::Arc};

use bbb_lifecycle::TaskGroup;
use futures::future::join;
use tokio::{io::DuplexStream, net::TcpListener, sync::mpsc};
use tokio_rustls::rustls::ServerConfig;

use crate::{
    acceptor::{Acceptor, IsOwnMachine},
    admission::Admission,
    application::Application,
    drain::Drain,
    failure_log::{ConnectionLog, OnRefusedNode},
    handshake::Routers,
    health::{Health, HealthState},
    metrics::CallMetrics,
    slots::ConnectionSlots,
    tls::ClientTls,
};

/// The most file descriptors that the limits on connections are derived from.
const MAX_OPEN_FILES: u64 = 65_536;

/// How many connections may be pending (accepted, but not served yet) for each one that can be
/// served; `MIN_PENDING` is the lower bound of the total. Evicting idle connections clears a
/// backlog of this size before its connections time out.
const PENDING_PER_SLOT: usize = 4;
const MIN_PENDING: usize = 1_024;

/// The configuration of a port; [`Port::serve`] starts it.
pub struct Port {
    window_bytes: u64,
    open_files: u64,
    max_operations: usize,
    clients: Box<dyn Application>,
    metrics: CallMetrics,
    client_tls: Option<Arc<ClientTls>>,
    nodes: Option<(Box<dyn Application>, Arc<ServerConfig>)>,
    on_refused_node: Option<Box<OnRefusedNode>>,
    local: Option<mpsc::Receiver<DuplexStream>>,
    second_listener: Option<TcpListener>,
    is_own_machine: Option<Arc<IsOwnMachine>>,
}

impl Port {
    /// A port for plaintext clients. `window_bytes` is the total of all flow-control windows, and
    /// so also bounds the number of connections.
    pub fn new(window_bytes: u64, clients: impl Application) -> Self {
        Self {
            window_bytes,
            open_files: MAX_OPEN_FILES,
            max_operations: usize::MAX,
            clients: Box::new(clients),
            metrics: CallMetrics::default(),
            client_tls: None,
            nodes: None,
            on_refused_node: None,
            local: None,
            second_listener: None,
            is_own_machine: None,
        }
    }

    /// Sets the process's limit of open files. Served connections take at most half of it, pending
    /// ones a quarter.
    #[must_use]
    pub fn with_open_files(self, limit: u64) -> Self {
        Self { open_files: limit.min(MAX_OPEN_FILES), ..self }
    }

    /// Limits the calls that wait for an action.
    #[must_use]
    pub fn with_max_operations(self, max_operations: usize) -> Self {
        Self { max_operations, ..self }
    }

    /// Measures the calls of clients in `metrics`.
    #[must_use]
    pub fn with_metrics(self, metrics: CallMetrics) -> Self {
        Self { metrics, ..self }
    }

    /// The state that this port reports to load balancers.
    pub fn health(&self) -> Health {
        self.clients.health()
    }

    /// Requires TLS from clients. Plaintext requests get an error that says so.
    #[must_use]
    pub fn with_client_tls(self, tls: Arc<ClientTls>) -> Self {
        Self { client_tls: Some(tls), ..self }
    }

    /// Also serves `nodes`, to connections that offer an ALPN protocol of `tls` and pass its
    /// handshake.
    #[must_use]
    pub fn with_nodes(self, nodes: impl Application, tls: Arc<ServerConfig>) -> Self {
        Self { nodes: Some((Box::new(nodes), tls)), ..self }
    }

    /// Also serves these streams of HTTP/2 as clients. They come from this process, so they need no
    /// TLS.
    #[must_use]
    pub fn with_local_clients(self, streams: mpsc::Receiver<DuplexStream>) -> Self {
        Self { local: Some(streams), ..self }
    }

    /// Also accepts the connections of `listener`.
    #[must_use]
    pub fn with_second_listener(self, listener: Option<TcpListener>) -> Self {
        Self { second_listener: listener, ..self }
    }

    /// Has `check` judge each connection that a client makes from this machine. It gets the
    /// addresses of the client and of the port, and may block. Without it, no client counts as
    /// being on this machine.
    #[must_use]
    pub fn with_own_machine(self, check: Option<Arc<IsOwnMachine>>) -> Self {
        Self { is_own_machine: check, ..self }
    }

    /// Replaces the log line for a refused node with a callback, which can give more specific
    /// advice.
    #[must_use]
    pub fn on_refused_node(
        self,
        callback: impl Fn(SocketAddr, &io::Error) + Send + Sync + 'static,
    ) -> Self {
        Self { on_refused_node: Some(Box::new(callback)), ..self }
    }

    /// Serves on `listener` with tasks of `tasks`. When the group stops, the port closes and open
    /// calls end within two seconds. Use the returned [`Drain`] to wait for them before that.
    pub fn serve(self, listener: TcpListener, tasks: &TaskGroup) -> Drain {
        let stop = tasks.stop();
        if let Some(tls) = self.client_tls.clone() {
            tasks.spawn_until_stop("certificates", async move { tls.reload_periodically().await });
        }
        let health = self.health();
        let grpc_health = self.clients.grpc_health();
        let slots =
            ConnectionSlots::new(self.window_bytes, self.open_files / 2, self.nodes.is_some());
        let max_pending = (PENDING_PER_SLOT * slots.client_limit()).max(MIN_PENDING);
        let max_pending = max_pending.min(self.open_files as usize / 4);
        let nodes = self.nodes.map(|(nodes, tls)| (nodes.start(tasks), tls));
        let routers = Routers::new(self.clients.start(tasks), self.client_tls, nodes);
        let drain = Drain::new(Admission::new(slots.client_limit(), self.max_operations));
        let refusing = health.clone().refuse_while_unfit(drain.admission.is_refusing.clone());
        tasks.spawn_until_stop("refusals", refusing);
        let acceptor = Acceptor::new(
            routers,
            slots,
            ConnectionLog::new(self.on_refused_node),
            self.metrics,
            drain.clone(),
            self.is_own_machine,
            tasks,
        );

        if let Some(streams) = self.local {
            tasks.spawn_until_stop("local clients", Arc::clone(&acceptor).run_local(streams));
        }
        if let Some(listener) = self.second_listener {
            tasks.spawn_until_stop("accept", Arc::clone(&acceptor).run(listener, max_pending));
        }
        tasks.spawn("accept", async move {
            let accepting = acceptor.run(listener, max_pending);
            if let Some(grpc_health) = grpc_health {
                stop.until_requested(join(grpc_health.follow(&health), accepting)).await;
                grpc_health.publish(HealthState::Stopping).await;
            } else {
                stop.until_requested(accepting).await;
            }
        });
        drain
    }
}
