//! Rate-limited log lines for the acceptor's connection failures.
//!
//! The field `left_out` counts the lines of the same kind that were suppressed since the last one.

use std::{io, net::SocketAddr};

use bbb_sync::{Throttle, with_causes};

use crate::handshake::HandshakeError;

/// Called with the address and error of each failed node handshake. A remote host can trigger it at
/// any rate.
pub type OnRefusedNode = dyn Fn(SocketAddr, &io::Error) + Send + Sync;

/// One rate limiter for each kind of connection failure.
#[derive(Default)]
pub(crate) struct ConnectionLog {
    accept: Throttle,
    too_many: Throttle,
    plain: Throttle,
    no_tls: Throttle,
    client: Throttle,
    node: Throttle,
    on_refused_node: Option<Box<OnRefusedNode>>,
}

impl ConnectionLog {
    pub(crate) fn new(on_refused_node: Option<Box<OnRefusedNode>>) -> Self {
        Self { on_refused_node, ..Self::default() }
    }

    /// Logs a failure of `accept`.
    pub(crate) fn accept(&self, error: &io::Error) {
        if let Some(left_out) = self.accept.admit() {
            tracing::warn!(
                id = "accept_failed", %error, left_out,
                "Failed to accept a connection; retrying. If the node is out of file descriptors, raise its limit (LimitNOFILE=)"
            );
        }
    }

    /// A connection was refused because `limit` connections are busy.
    pub(crate) fn too_many(&self, from: SocketAddr, limit: usize) {
        if let Some(left_out) = self.too_many.admit() {
            tracing::warn!(
                id = "too_many_connections", %from, limit, left_out,
                "Refused a connection: too many are busy. Unless one client opens most of them, raise --memory or the limit of open files, or add nodes"
            );
        }
    }

    /// Logs a plaintext connection to a port that requires TLS.
    pub(crate) fn plain(&self, from: SocketAddr) {
        if let Some(left_out) = self.plain.admit() {
            tracing::info!(%from, left_out, "Refused a client that does not use TLS: it has to use grpcs:// or https://");
        }
    }

    /// Logs a connection whose handshake failed.
    pub(crate) fn refused(&self, from: SocketAddr, refused: &HandshakeError) {
        let error = with_causes(refused);
        match refused {
            HandshakeError::Broken(_) => {
                tracing::debug!(%from, error, "Refused a connection");
            }
            HandshakeError::NoTls => {
                let Some(left_out) = self.no_tls.admit() else { return };
                tracing::info!(%from, left_out, "Refused a client that uses TLS, because there is no --tls_cert: it has to use grpc:// or http://");
            }
            HandshakeError::Client(_) => {
                let Some(left_out) = self.client.admit() else { return };
                tracing::info!(%from, left_out, error, "Refused a client connection");
            }
            HandshakeError::Node(cause) => {
                if let Some(callback) = &self.on_refused_node {
                    callback(from, cause);
                } else if let Some(left_out) = self.node.admit() {
                    tracing::warn!(
                        id = "node_connection_refused", %from, left_out, error,
                        "Refused a node connection; if the host should be a member, compare its key and clock with this node's"
                    );
                }
            }
        }
    }
}
