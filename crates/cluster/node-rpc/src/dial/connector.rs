//! Opens a connection to a peer for `dial.rs`: TCP, then mTLS with the cluster's certificates. It
//! also counts the connection's bytes.

use std::{
    io,
    sync::{Arc, Mutex},
    time::Duration,
};

use bbb_membership::MemberId;
use bbb_sync::lock;
use hyper_util::rt::TokioIo;
use rustls::pki_types::ServerName;
use tokio::{
    net::TcpStream,
    time::{self, Instant},
};
use tokio_rustls::{TlsConnector, client::TlsStream};
use tokio_util::io::{InspectReader, InspectWriter};

use crate::{PeerTimeouts, traffic::Traffic};

/// After a failed attempt, further attempts fail at once for this long. Otherwise queued calls
/// would wait out one connect timeout after another.
const RECONNECT_BACKOFF: Duration = Duration::from_millis(500);

type ByteCounter = Box<dyn FnMut(&[u8]) + Send>;
type Stream = TokioIo<TlsStream<InspectReader<InspectWriter<TcpStream, ByteCounter>, ByteCounter>>>;

/// Connects to one address.
#[derive(Clone)]
pub(crate) struct Connector {
    to: MemberId,
    traffic: Arc<Traffic>,
    tls: Arc<rustls::ClientConfig>,
    server_name: ServerName<'static>,
    timeouts: PeerTimeouts,
    failed_at: Arc<Mutex<Option<Instant>>>,
}

impl Connector {
    pub(crate) fn new(
        to: &MemberId,
        tls: Arc<rustls::ClientConfig>,
        server_name: ServerName<'static>,
        timeouts: PeerTimeouts,
        traffic: &Arc<Traffic>,
    ) -> Self {
        let traffic = Arc::clone(traffic);
        Self { to: to.clone(), traffic, tls, server_name, timeouts, failed_at: Arc::default() }
    }

    pub(crate) async fn connect(self) -> io::Result<Stream> {
        let failed_at = Arc::clone(&self.failed_at);
        let failed_at = || lock(&failed_at);
        let last = *failed_at();
        if last.is_some_and(|last| last.elapsed() < RECONNECT_BACKOFF) {
            let what = "a recent attempt to connect to the peer failed";
            return Err(io::Error::new(io::ErrorKind::NotConnected, what));
        }
        let connected = self.connect_now().await;
        *failed_at() = connected.is_err().then(Instant::now);
        connected
    }

    async fn connect_now(self) -> io::Result<Stream> {
        let stream = within(self.timeouts.connect, TcpStream::connect(self.to.port)).await?;
        // Nagle's algorithm would delay small messages.
        stream.set_nodelay(true)?;
        let count = || -> ByteCounter {
            let (traffic, to) = (Arc::clone(&self.traffic), self.to.clone());
            Box::new(move |bytes| traffic.add(&to, bytes.len()))
        };
        let stream = InspectReader::new(InspectWriter::new(stream, count()), count());
        let handshake = TlsConnector::from(self.tls).connect(self.server_name, stream);
        Ok(TokioIo::new(within(self.timeouts.handshake, handshake).await?))
    }
}

async fn within<T>(
    limit: Duration,
    work: impl Future<Output = io::Result<T>> + Send,
) -> io::Result<T> {
    time::timeout(limit, work).await.map_err(|_| io::Error::from(io::ErrorKind::TimedOut))?
}
