//! `front`: a TCP load balancer with health checks, which gives the clients of end-to-end tests one
//! address for many nodes.
//!
//! New connections go round-robin to the nodes that answer. The connections of an unresponsive node
//! are closed, so that their clients reconnect to another. A node whose `/healthz` is not 200 keeps
//! its connections, and gets new ones only while no node is ready.

mod event;
mod node;

use std::{
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use anyhow::Context as _;
use bbb_lifecycle::TaskGroup;
use tokio::{
    io,
    net::{TcpListener, TcpStream},
    sync::Semaphore,
};

pub use event::{Event, OnEvent};
pub use node::Backend;

use node::{Health, MonitoredNode};

/// How long a node may take to answer before a new connection goes to the next one.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(300);
/// Connections at once; further clients wait.
const MAX_CONNECTIONS: usize = 1024;

/// A running load balancer.
#[derive(Debug)]
pub struct Front {
    /// The address that accepts client connections.
    pub address: SocketAddr,
}

impl Front {
    /// Starts the load balancer, owned by `tasks`. A node that does not answer for `dead_after`
    /// loses its connections.
    ///
    /// # Errors
    /// If there is no node, or the address cannot be bound.
    pub async fn start(
        listen: SocketAddr,
        backends: Vec<Backend>,
        dead_after: Duration,
        on_event: OnEvent,
        tasks: &TaskGroup,
    ) -> anyhow::Result<Self> {
        anyhow::ensure!(!backends.is_empty(), "the load balancer needs at least one node");
        let listener = TcpListener::bind(listen).await;
        let listener = listener.with_context(|| format!("cannot listen on {listen}"))?;
        let address = listener.local_addr()?;
        let nodes: Arc<[Arc<MonitoredNode>]> =
            backends.into_iter().map(|backend| Arc::new(MonitoredNode::new(backend))).collect();
        for node in &*nodes {
            let node = Arc::clone(node);
            let on_event = Arc::clone(&on_event);
            tasks.spawn("health check", node.watch(dead_after, on_event, tasks.stop()));
        }
        let acceptor = Acceptor { nodes, next_index: AtomicUsize::new(0), on_event };
        tasks.spawn("accept", Arc::new(acceptor).accept(listener, tasks.clone()));
        Ok(Self { address })
    }
}

/// Accepts client connections and assigns them to nodes.
struct Acceptor {
    nodes: Arc<[Arc<MonitoredNode>]>,
    /// The round-robin counter.
    next_index: AtomicUsize,
    on_event: OnEvent,
}

impl Acceptor {
    async fn accept(self: Arc<Self>, listener: TcpListener, tasks: TaskGroup) {
        let stop = tasks.stop();
        let permits = Arc::new(Semaphore::new(MAX_CONNECTIONS));
        loop {
            let Ok(permit) = Arc::clone(&permits).acquire_owned().await else { return };
            let accepted = tokio::select! {
                accepted = listener.accept() => accepted,
                () = stop.requested() => return,
            };
            // Ignore connections that broke before they were accepted.
            let Ok((client, from)) = accepted else { continue };
            let acceptor = Arc::clone(&self);
            let stop = tasks.stop();
            tasks.spawn("connection", async move {
                tokio::select! {
                    () = acceptor.forward(client, from) => {}
                    () = stop.requested() => {}
                }
                drop(permit);
            });
        }
    }

    async fn forward(&self, mut client: TcpStream, from: SocketAddr) {
        let Some((node, mut stream)) = self.connect().await else {
            return (self.on_event)(Event::NoNode { client: from });
        };
        (self.on_event)(Event::Forwarded { client: from, node: node.name() });
        // Nagle's algorithm would delay small messages.
        let _best_effort = (client.set_nodelay(true), stream.set_nodelay(true));
        tokio::select! {
            // However it ends, both ends are closed.
            _ended = io::copy_bidirectional(&mut client, &mut stream) => {}
            () = node.wait_until_down() => (self.on_event)(Event::Closed { client: from, node: node.name() }),
        }
    }

    /// Connects to the next ready node, or else to one that answers at all.
    async fn connect(&self) -> Option<(&MonitoredNode, TcpStream)> {
        let next_index = self.next_index.fetch_add(1, Ordering::Relaxed);
        let count = self.nodes.len();
        let round_robin = || (0..count).map(|step| &*self.nodes[(next_index + step) % count]);
        // Try unresponsive nodes last: they may have recovered.
        let (up, down): (Vec<_>, Vec<_>) = round_robin().partition(|node| node.is_up());
        let mut not_ready = None;
        for node in up.into_iter().chain(down) {
            match node.check(CONNECT_TIMEOUT).await {
                Health::Silent => (self.on_event)(Event::Skipped { node: node.name() }),
                Health::NotReady => not_ready = Some(node),
                Health::Ready => {
                    if let Some(stream) = node.connect(CONNECT_TIMEOUT).await {
                        return Some((node, stream));
                    }
                }
            }
        }
        let node = not_ready?;
        Some((node, node.connect(CONNECT_TIMEOUT).await?))
    }
}

#[cfg(test)]
mod tests;
