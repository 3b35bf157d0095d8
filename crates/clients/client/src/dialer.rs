//! Opens the TCP socket of a client's connection: directly or through a proxy's `CONNECT` tunnel,
//! with or without TLS. The socket counts its bytes, so that `retry` can tell a slow call from a
//! stalled one.
//!
//! A name may have the addresses of several nodes. The first of them that completes its handshake
//! gets the connection.

use std::{
    io,
    net::{IpAddr, Ipv4Addr, SocketAddr},
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use bbb_outbound::Proxy;
use futures::{StreamExt as _, stream::FuturesUnordered};
use http::Uri;
use hyper_util::{
    client::legacy::connect::{HttpConnector, proxy::Tunnel},
    rt::TokioIo,
};
use rustls::pki_types::ServerName;
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::{TcpStream, lookup_host},
    time::timeout,
};
use tokio_rustls::TlsConnector;
use tokio_util::io::{InspectReader, InspectWriter};
use tower::{BoxError, ServiceExt as _};

use crate::retry::{ByteCounter, CannotConnect, root_cause};

pub(crate) const CONNECT_TIMEOUT: Duration = Duration::from_secs(20);

/// How long an address is tried alone, before the next one is tried beside it (RFC 8305).
const HEAD_START: Duration = Duration::from_millis(250);
/// What the installers of Debian and Ubuntu write into `/etc/hosts` for a machine's own name.
const OWN_NAME_ON_DEBIAN: IpAddr = IpAddr::V4(Ipv4Addr::new(127, 0, 1, 1));

/// `TCP_NOTSENT_LOWAT`. Written bytes count as progress. By default the kernel buffers megabytes,
/// and on a slow network a call would time out while they drain.
#[cfg(target_os = "linux")]
const MAX_UNSENT_BYTES: u32 = 128 << 10;

/// Where to connect, and how.
#[derive(Clone)]
pub(crate) struct Dialer {
    /// The server and where it was named, for messages.
    pub(crate) server: String,
    /// `http://HOST:PORT`, also with TLS.
    pub(crate) uri: Uri,
    pub(crate) tls: Option<(TlsConnector, ServerName<'static>)>,
    pub(crate) proxy: Option<Proxy>,
    pub(crate) timeout: Duration,
    pub(crate) traffic: ByteCounter,
    /// The position of the address to try first. It moves on after each connection, because a
    /// client that connects again has lost its node or was sent away by it.
    pub(crate) next_address: Arc<AtomicUsize>,
}

pub(crate) trait Socket: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Socket for T {}

/// Sees the bytes that a socket reads or writes.
type Inspector = Box<dyn FnMut(&[u8]) + Send>;

impl Dialer {
    pub(crate) async fn dial(self) -> Result<TokioIo<Box<dyn Socket>>, CannotConnect> {
        let opened = timeout(self.timeout, self.open()).await;
        let opened = opened.unwrap_or_else(|_| Err("timed out".into()));
        opened.map(TokioIo::new).map_err(|error| {
            let route = self.proxy.as_ref().map(|Proxy { uri, variable, .. }| {
                format!(" through the proxy {uri} ({variable}; no_proxy lists the exceptions)")
            });
            let (server, route) = (&self.server, route.unwrap_or_default());
            let refusal = tls_error_in(&error);
            let why = refusal
                .and_then(crate::tls::explain)
                .map_or_else(|| root_cause(&*error), str::to_owned);
            CannotConnect {
                message: format!("cannot connect to {server}{route}: {why}"),
                is_final: refusal.is_some(),
            }
        })
    }

    async fn open(&self) -> Result<Box<dyn Socket>, BoxError> {
        if let Some(Proxy { uri, authorization, .. }) = self.proxy.clone() {
            let mut tunnel = Tunnel::new(uri, HttpConnector::new());
            if let Some(authorization) = authorization {
                tunnel = tunnel.with_auth(authorization);
            }
            return self.shake_hands(tunnel.oneshot(self.uri.clone()).await?.into_inner()).await;
        }
        let host = self.uri.host().unwrap_or_default().trim_matches(['[', ']']);
        let port = self.uri.port_u16().unwrap_or_default();
        let mut addresses = Vec::from_iter(lookup_host((host, port)).await?);
        let outcome = self.race(&mut addresses).await;
        let is_own_name = addresses.iter().any(|address| address.ip() == OWN_NAME_ON_DEBIAN);
        outcome.map_err(|error| match error.downcast_ref::<io::Error>().map(io::Error::kind) {
            Some(io::ErrorKind::ConnectionRefused) if is_own_name => format!(
                "{host} is {OWN_NAME_ON_DEBIAN} on this machine, and no node listens there; in \
                 /etc/hosts, give {host} the address at which other machines reach it"
            )
            .into(),
            _ => error,
        })
    }

    /// Starts the next attempt when one has failed or has had its head start.
    async fn race(&self, addresses: &mut [SocketAddr]) -> Result<Box<dyn Socket>, BoxError> {
        // Resolvers may rotate their answers, but positions must keep their meaning.
        addresses.sort_unstable();
        let first = self.next_address.load(Ordering::Relaxed);
        let mut positions = first..first + addresses.len();
        let addresses = &*addresses;
        let attempt = |position: usize| async move {
            let stream = TcpStream::connect(addresses[position % addresses.len()]).await?;
            Ok::<_, BoxError>((position, self.shake_hands(stream).await?))
        };
        let mut attempts = FuturesUnordered::new();
        let mut failure = BoxError::from("the name has no address");
        loop {
            attempts.extend(positions.next().map(attempt));
            match timeout(HEAD_START, attempts.next()).await {
                Ok(Some(Ok((position, socket)))) => {
                    self.next_address.store(position + 1, Ordering::Relaxed);
                    return Ok(socket);
                }
                // A refused certificate says more than a refused connection.
                Ok(Some(Err(error))) if tls_error_in(&failure).is_none() => failure = error,
                Ok(None) => return Err(failure),
                Ok(Some(Err(_))) | Err(_) => {}
            }
        }
    }

    async fn shake_hands(&self, stream: TcpStream) -> Result<Box<dyn Socket>, BoxError> {
        stream.set_nodelay(true)?;
        #[cfg(target_os = "linux")]
        let _is_supported = socket2::SockRef::from(&stream).set_tcp_notsent_lowat(MAX_UNSENT_BYTES);
        let count = || -> Inspector {
            let traffic = self.traffic.clone();
            Box::new(move |bytes| traffic.add(bytes.len()))
        };
        let socket = InspectReader::new(InspectWriter::new(stream, count()), count());
        Ok(match &self.tls {
            Some((tls, name)) => Box::new(tls.connect(name.clone(), socket).await?),
            None => Box::new(socket),
        })
    }
}

fn tls_error_in(error: &BoxError) -> Option<&rustls::Error> {
    error.downcast_ref::<io::Error>()?.get_ref()?.downcast_ref()
}
