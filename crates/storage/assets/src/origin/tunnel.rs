//! Opens a CONNECT tunnel (RFC 9110, section 9.3.6) for `OriginClient`, and passes it to `reqwest`.
//!
//! `reqwest` can open tunnels, but discards the status with which a proxy refuses one. That status
//! decides whether the fetch is retried and what the client sees. `reqwest` also accepts no
//! established stream, so a relay copies between the tunnel and a Unix socket.

use std::{future::poll_fn, io, net::SocketAddr, pin::pin};

use bbb_sync::with_causes;
use bytes::Bytes;
use futures::{FutureExt as _, future::BoxFuture};
use http::{HeaderValue, Request, header};
use http_body_util::Empty;
use hyper::{client::conn::http1, upgrade::Upgraded};
use hyper_util::rt::TokioIo;
use tokio::{
    io::copy_bidirectional_with_sizes,
    net::{TcpStream, UnixListener, UnixStream},
    time,
};
use url::Url;

use super::{error::HopError, timeouts::Timeouts};

/// The relay's buffer for each direction.
const RELAY_BUFFER_BYTES: usize = 64 << 10;

/// An open tunnel to an origin.
pub(super) struct Tunnel {
    /// A name in Linux's abstract namespace, which accepts one connection from this process.
    pub(super) socket: String,
    /// Copies between that connection and the tunnel. Dropping it closes both.
    pub(super) relay: IoDriver,
}

/// I/O that has no task, and makes progress only within [`IoDriver::drive`].
#[derive(Default)]
pub(super) struct IoDriver(Option<BoxFuture<'static, ()>>);

impl IoDriver {
    /// Ignores the result of `io`: its failure closes a connection, which the awaited work reports.
    fn new(io: impl Future + Send + 'static) -> Self {
        Self(Some(io.map(drop).boxed()))
    }

    /// Awaits `work` while polling the I/O.
    pub(super) async fn drive<T>(&mut self, work: impl Future<Output = T>) -> T {
        let mut work = pin!(work);
        poll_fn(|cx| {
            if self.0.as_mut().is_some_and(|io| io.as_mut().poll(cx).is_ready()) {
                self.0 = None;
            }
            work.as_mut().poll(cx)
        })
        .await
    }
}

/// Opens a tunnel to the origin of `url` through the proxy at `proxy`.
pub(super) async fn open(
    proxy: SocketAddr,
    authorization: Option<HeaderValue>,
    url: &Url,
    timeouts: &Timeouts,
) -> Result<Tunnel, HopError> {
    let stream = time::timeout(timeouts.connect, TcpStream::connect(proxy)).await;
    let stream = stream.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()));
    let stream = stream.map_err(|error| HopError::NotConnected(error.to_string()))?;
    let tunnel =
        time::timeout(timeouts.handshake, request_tunnel(stream, authorization, url)).await;
    let tunnel = tunnel
        .map_err(|_| HopError::Timeout("the tunnel through the proxy", timeouts.handshake))??;
    let socket = format!("\0buildbuildbuild-tunnel-{:032x}", rand::random::<u128>());
    let listener = UnixListener::bind(&socket).map_err(|error| {
        HopError::Transient(format!("cannot create a Unix socket for the tunnel: {error}"))
    })?;
    Ok(Tunnel { socket, relay: IoDriver::new(relay(listener, tunnel)) })
}

async fn request_tunnel(
    stream: TcpStream,
    authorization: Option<HeaderValue>,
    url: &Url,
) -> Result<Upgraded, HopError> {
    let host = url.host_str().unwrap_or_default();
    let authority = format!("{host}:{}", url.port_or_known_default().unwrap_or_default());
    let mut request = Request::connect(&authority).header(header::HOST, &authority);
    if let Some(authorization) = authorization {
        request = request.header(header::PROXY_AUTHORIZATION, authorization);
    }
    let request = request.body(Empty::<Bytes>::new()).map_err(|error| {
        HopError::Permanent(format!("cannot open a tunnel to {host} through the proxy: {error}"))
    })?;
    let failed = |error: hyper::Error| {
        HopError::Transient(format!("sending the request to the proxy: {}", with_causes(&error)))
    };
    let (mut sender, connection) = http1::handshake(TokioIo::new(stream)).await.map_err(failed)?;
    let mut connection = IoDriver::new(connection.with_upgrades());
    let response = connection.drive(sender.send_request(request)).await.map_err(failed)?;
    if !response.status().is_success() {
        return Err(HopError::Proxy(response.status()));
    }
    connection.drive(hyper::upgrade::on(response)).await.map_err(failed)
}

async fn relay(listener: UnixListener, tunnel: Upgraded) -> io::Result<()> {
    let mut client = accept_from(listener, std::process::id()).await?;
    let mut tunnel = TokioIo::new(tunnel);
    copy_bidirectional_with_sizes(&mut client, &mut tunnel, RELAY_BUFFER_BYTES, RELAY_BUFFER_BYTES)
        .await
        .map(drop)
}

/// Accepts one connection from the process `pid`, and closes others. Any process in the network
/// namespace, such as an action, can connect to an abstract socket.
async fn accept_from(listener: UnixListener, pid: u32) -> io::Result<UnixStream> {
    loop {
        let (client, _) = listener.accept().await?;
        if client.peer_cred()?.pid() == Some(pid.cast_signed()) {
            return Ok(client);
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncReadExt as _;

    use super::*;

    #[tokio::test]
    async fn connection_of_another_process_is_closed() {
        let folder = tempfile::tempdir().unwrap();
        let socket = folder.path().join("socket");
        let listener = UnixListener::bind(&socket).unwrap();
        let mut client = UnixStream::connect(&socket).await.unwrap();
        tokio::select! {
            _ = accept_from(listener, std::process::id() + 1) => panic!("the listener has ended"),
            read = client.read_u8() => assert_eq!(read.unwrap_err().kind(), io::ErrorKind::UnexpectedEof),
        }
    }
}
