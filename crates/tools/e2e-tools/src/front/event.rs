//! The events that the test load balancer (`front`) prints, and that end-to-end suites read.

use std::{fmt, net::SocketAddr, sync::Arc, time::Duration};

/// A callback for events.
pub type OnEvent = Arc<dyn Fn(Event) + Send + Sync>;

/// A routing decision or a change of a node's health.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Event {
    /// A client's connection goes to a node.
    Forwarded {
        /// The IP address and port from which the client connected.
        client: SocketAddr,
        /// The `NAME` of the node's `NAME=ADDRESS:PORT` argument.
        node: Arc<str>,
    },
    /// A node was skipped because it did not answer its health check.
    Skipped {
        /// The `NAME` of the node's `NAME=ADDRESS:PORT` argument.
        node: Arc<str>,
    },
    /// No node answers: a client's connection was closed.
    NoNode {
        /// The IP address and port from which the client connected.
        client: SocketAddr,
    },
    /// A connection was closed because its node is unresponsive.
    Closed {
        /// The IP address and port from which the client connected.
        client: SocketAddr,
        /// The `NAME` of the node's `NAME=ADDRESS:PORT` argument.
        node: Arc<str>,
    },
    /// A node does not answer any more.
    Down {
        /// The `NAME` of the node's `NAME=ADDRESS:PORT` argument.
        node: Arc<str>,
        /// The time since its last answer.
        silent: Duration,
    },
    /// A node answers again, or for the first time.
    Up {
        /// The `NAME` of the node's `NAME=ADDRESS:PORT` argument.
        node: Arc<str>,
    },
}

impl fmt::Display for Event {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Forwarded { client, node } => write!(f, "{client} goes to {node}"),
            Self::Skipped { node } => write!(f, "{node} is skipped"),
            Self::NoNode { client } => write!(f, "{client} is refused: no node answers"),
            Self::Closed { client, node } => write!(f, "{client} is disconnected from {node}"),
            Self::Down { node, silent } => {
                write!(f, "{node} is down, silent for {:.1} s", silent.as_secs_f64())
            }
            Self::Up { node } => write!(f, "{node} is up"),
        }
    }
}
