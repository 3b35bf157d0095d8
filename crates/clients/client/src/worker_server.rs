//! [`WorkerServer`]: the server to which an external worker connects. It uses the client commands'
//! flags and dialer, but requires TLS beyond loopback, and adds large HTTP/2 windows.

use std::net::IpAddr;

use http::HeaderMap;
use tonic::Status;

use crate::{
    connection::Connection,
    retry::{CannotConnect, RetryPolicy, connection_lost},
    server::ServerArgs,
};

/// Fills a link of 1 Gbit/s at a round trip of 100 ms.
const WINDOW_BYTES: u32 = 16 << 20;

/// A server that a worker may send its token to.
#[derive(Clone, Debug)]
pub struct WorkerServer(ServerArgs);

/// Why a call had no answer.
#[derive(Debug)]
pub struct TransportFailure {
    /// One line for the operator.
    pub message: String,
    /// Whether TLS has refused the other side.
    pub is_tls_error: bool,
}

impl WorkerServer {
    /// Checks the address.
    ///
    /// # Errors
    /// If it is malformed, or has no TLS although it is not this machine's.
    pub fn new(server: ServerArgs) -> anyhow::Result<Self> {
        let address = server.address()?;
        let ip = address.host.trim_matches(['[', ']']).parse::<IpAddr>();
        let (url, source) = server.url_and_source();
        anyhow::ensure!(
            address.is_tls || address.host == "localhost" || ip.is_ok_and(|ip| ip.is_loopback()),
            "{url} ({source}) has no TLS, and a worker runs whatever its server sends: use grpcs://"
        );
        Ok(Self(server))
    }

    /// The address, for messages.
    pub fn url(&self) -> String {
        self.0.url_and_source().0
    }

    /// A new connection, which opens when a call needs it.
    ///
    /// # Errors
    /// If a certificate or a proxy's variable cannot be used.
    pub fn connect(&self) -> anyhow::Result<Connection> {
        self.0.connect_tuned(RetryPolicy::WORKER, |endpoint| {
            endpoint
                .initial_stream_window_size(WINDOW_BYTES / 4)
                .initial_connection_window_size(WINDOW_BYTES)
        })
    }

    /// The worker's credential.
    ///
    /// # Errors
    /// If it is malformed, or the stored credentials give no current token.
    pub async fn headers(&self) -> anyhow::Result<HeaderMap> {
        self.0.headers().await
    }
}

impl TransportFailure {
    /// `None` if `status` is the answer of a node or a proxy.
    pub fn of(status: &Status) -> Option<Self> {
        let source = std::error::Error::source(status)?;
        Some(match anyhow::Chain::new(source).find_map(|cause| cause.downcast_ref()) {
            Some(CannotConnect { message, is_final }) => {
                Self { message: message.clone(), is_tls_error: *is_final }
            }
            None => Self { message: connection_lost(source).to_string(), is_tls_error: false },
        })
    }
}
