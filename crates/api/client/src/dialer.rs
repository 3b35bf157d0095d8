//! Opens the TCP socket of a client's connection: directly or through a proxy's `CONNECT` tunnel,
//! with or without TLS. The socket counts its bytes, so that `retry` can tell a slow call from a
//! stalled one.

use std::{io, time::Duration};

use bbb_outbound::Proxy;
use http::Uri;
use hyper_util::{
    client::legacy::connect::{HttpConnector, proxy::Tunnel},
    rt::TokioIo,
};
use rustls::pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::TlsConnector;
use tokio_util::io::{InspectReader, InspectWriter};
use tower::{BoxError, ServiceExt as _};

use crate::retry::{ByteCounter, CannotConnect, root_cause};

pub(crate) const CONNECT_TIMEOUT: Duration = Duration::from_secs(20);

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
    /// The connect timeout, which is divided among the host's IP addresses.
    pub(crate) timeout: Duration,
    pub(crate) traffic: ByteCounter,
}

pub(crate) trait Socket: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Socket for T {}

/// Sees the bytes that a socket reads or writes.
type Inspector = Box<dyn FnMut(&[u8]) + Send>;

impl Dialer {
    pub(crate) async fn dial(self) -> Result<TokioIo<Box<dyn Socket>>, CannotConnect> {
        let opened = tokio::time::timeout(self.timeout, self.open()).await;
        let opened = opened.unwrap_or_else(|_| Err("timed out".into()));
        opened.map(TokioIo::new).map_err(|error| {
            let route = self.proxy.as_ref().map(|Proxy { uri, variable, .. }| {
                format!(" through the proxy {uri} ({variable}; no_proxy lists the exceptions)")
            });
            let (server, route) = (&self.server, route.unwrap_or_default());
            let cause = error.downcast_ref::<io::Error>().and_then(io::Error::get_ref);
            let refusal = cause.and_then(|cause| cause.downcast_ref::<rustls::Error>());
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
        let mut tcp = HttpConnector::new();
        tcp.set_nodelay(true);
        tcp.set_connect_timeout(Some(self.timeout));
        let socket = match self.proxy.clone() {
            Some(Proxy { uri, authorization, .. }) => {
                let mut tunnel = Tunnel::new(uri, tcp);
                if let Some(authorization) = authorization {
                    tunnel = tunnel.with_auth(authorization);
                }
                tunnel.oneshot(self.uri.clone()).await?
            }
            None => tcp.oneshot(self.uri.clone()).await?,
        };
        #[cfg(target_os = "linux")]
        let _is_supported =
            socket2::SockRef::from(socket.inner()).set_tcp_notsent_lowat(MAX_UNSENT_BYTES);
        let count = || -> Inspector {
            let traffic = self.traffic.clone();
            Box::new(move |bytes| traffic.add(bytes.len()))
        };
        let socket = InspectReader::new(InspectWriter::new(socket.into_inner(), count()), count());
        Ok(match &self.tls {
            Some((tls, name)) => Box::new(tls.connect(name.clone(), socket).await?),
            None => Box::new(socket),
        })
    }
}
