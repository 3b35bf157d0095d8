//! Rate-limited log lines for the acceptor's connection failures.

use std::{
    io,
    net::SocketAddr,
    sync::{Mutex, PoisonError},
    time::Duration,
};

use tokio::time::Instant;

use super::handshake::Refused;
use crate::causes::with_causes;

/// The minimum interval between two lines of one kind.
const EVERY: Duration = Duration::from_secs(60);

/// Called with the address and error of each failed node handshake. A remote host can trigger it at
/// any rate.
pub type OnRefusedNode = dyn Fn(SocketAddr, &io::Error) + Send + Sync;

/// One rate limiter for each kind of connection failure.
#[derive(Default)]
pub(super) struct ConnectionLog {
    accept: Throttle,
    too_many: Throttle,
    plain: Throttle,
    no_tls: Throttle,
    client: Throttle,
    node: Throttle,
    on_refused_node: Option<Box<OnRefusedNode>>,
}

impl ConnectionLog {
    pub(super) fn new(on_refused_node: Option<Box<OnRefusedNode>>) -> Self {
        Self { on_refused_node, ..Self::default() }
    }

    /// Logs a failure of `accept`.
    pub(super) fn accept(&self, error: &io::Error) {
        self.accept.make(|left_out| {
            tracing::warn!(%error, left_out, "Failed to accept a connection");
        });
    }

    /// A connection was refused because `limit` connections are busy.
    pub(super) fn too_many(&self, from: SocketAddr, limit: usize) {
        self.too_many.make(|left_out| {
            tracing::warn!(%from, limit, left_out, "Refused a connection: too many are busy. Raise --memory or the limit of open files");
        });
    }

    /// Logs a plaintext connection to a port that requires TLS.
    pub(super) fn plain(&self, from: SocketAddr) {
        self.plain.make(|left_out| {
            tracing::info!(%from, left_out, "a client does not use TLS: it has to use grpcs:// or https://");
        });
    }

    /// Logs a connection that could not be identified.
    pub(super) fn refused(&self, from: SocketAddr, refused: &Refused) {
        let error = with_causes(refused);
        match refused {
            Refused::Broken(_) => tracing::debug!(%from, error, "Refused a connection"),
            Refused::NoTls => self.no_tls.make(|left_out| {
                tracing::info!(%from, left_out, "a client uses TLS, for which there is no --tls_cert: it has to use grpc:// or http://");
            }),
            Refused::Client(_) => self.client.make(|left_out| {
                tracing::info!(%from, left_out, error, "Refused a client connection");
            }),
            Refused::Node(cause) => match &self.on_refused_node {
                Some(callback) => callback(from, cause),
                None => self.node.make(|left_out| {
                    tracing::warn!(%from, left_out, error, "Refused a node connection");
                }),
            },
        }
    }
}

/// Rate-limits one log line that any remote host can trigger at will.
#[derive(Debug, Default)]
struct Throttle {
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    said: Option<Instant>,
    left_out: u64,
}

impl Throttle {
    /// Calls `say` with the number of suppressed events, at most once per [`EVERY`].
    fn make(&self, say: impl FnOnce(u64)) {
        let left_out = {
            let mut state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
            let now = Instant::now();
            if state.said.is_some_and(|said| now - said < EVERY) {
                state.left_out += 1;
                return;
            }
            state.said = Some(now);
            std::mem::take(&mut state.left_out)
        };
        say(left_out);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn logs_once_a_minute_and_counts_suppressed_events() {
        let complaint = Throttle::default();
        let mut said = Vec::new();
        for second in 0..130 {
            complaint.make(|left_out| said.push((second, left_out)));
            tokio::time::advance(Duration::from_secs(1)).await;
        }
        assert_eq!(said, [(0, 0), (60, 59), (120, 59)]);
    }
}
