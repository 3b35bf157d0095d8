//! The HTTPS proxy of an action's Docker daemon. It connects to nothing: it terminates the TLS of
//! each `CONNECT` tunnel itself, and answers as the registry that the daemon has asked for.

use std::{
    convert::Infallible,
    future, io,
    sync::{Arc, Mutex},
};

use axum::{BoxError, response::IntoResponse as _};
use bbb_sync::lock;
use futures::{StreamExt as _, stream::FuturesUnordered};
use http::{Method, Request, StatusCode, uri};
use hyper::{body::Incoming, server::conn::http1, service::service_fn, upgrade::Upgraded};
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::{
    net::{TcpListener, TcpStream},
    sync::mpsc,
};

use crate::{ca::ProxyCa, pulls::Pulls, registry_api};

/// The limit for one action. Further connections wait in the listener's queue.
const MAX_CONNECTIONS: usize = 64;

/// Serves the listener that the sandbox sends, until the future is dropped.
pub(crate) async fn serve(
    mut listeners: mpsc::Receiver<std::net::TcpListener>,
    ca: &ProxyCa,
    pulls: &Arc<Pulls>,
) -> io::Result<()> {
    let Some(listener) = listeners.recv().await else { return Ok(()) };
    listener.set_nonblocking(true)?;
    let listener = TcpListener::from_std(listener)?;
    let mut connections = FuturesUnordered::new();
    loop {
        tokio::select! {
            accepted = listener.accept(), if connections.len() < MAX_CONNECTIONS => match accepted {
                Ok((stream, _)) => connections.push(serve_connection(stream, ca, pulls)),
                Err(error) if error.kind() == io::ErrorKind::ConnectionAborted => {}
                // The action has destroyed the socket, which is no fault of the worker.
                Err(error) if error.kind() == io::ErrorKind::InvalidInput => return Ok(()),
                Err(error) => return Err(error),
            },
            Some(ended) = connections.next() => if let Err(error) = ended {
                tracing::debug!(%error, "A connection of an action's Docker daemon has failed");
            },
        }
    }
}

async fn serve_connection(
    stream: TcpStream,
    ca: &ProxyCa,
    pulls: &Arc<Pulls>,
) -> Result<(), BoxError> {
    stream.set_nodelay(true)?;
    let (target, tunnel) = accept_tunnel(stream).await?;
    let tls = ca.acceptor(target.host())?.accept(TokioIo::new(tunnel)).await?;
    let registry = target.as_str().strip_suffix(":443").unwrap_or(target.as_str());
    let answer = |request: Request<Incoming>| async move {
        let (head, _) = request.into_parts();
        Ok::<_, Infallible>(registry_api::answer(pulls, registry, &head).await)
    };
    Ok(http_server().serve_connection(TokioIo::new(tls), service_fn(answer)).await?)
}

/// Answers a `CONNECT`, and returns its target with the rest of the connection.
async fn accept_tunnel(stream: TcpStream) -> Result<(uri::Authority, Upgraded), BoxError> {
    let accepted = Mutex::new(None);
    let answer = |request: Request<Incoming>| {
        let status = match request.uri().authority().cloned() {
            Some(target) if request.method() == Method::CONNECT => {
                *lock(&accepted) = Some((target, hyper::upgrade::on(request)));
                StatusCode::OK
            }
            _ => StatusCode::METHOD_NOT_ALLOWED,
        };
        future::ready(Ok::<_, Infallible>(status.into_response()))
    };
    http_server()
        .serve_connection(TokioIo::new(stream), service_fn(answer))
        .with_upgrades()
        .await?;
    let accepted = lock(&accepted).take();
    let (target, upgrade) = accepted.ok_or_else(|| io::Error::other("it has sent no CONNECT"))?;
    Ok((target, upgrade.await?))
}

/// With a timer, hyper closes a connection that has been idle for 30 s.
fn http_server() -> http1::Builder {
    let mut server = http1::Builder::new();
    server.timer(TokioTimer::new());
    server
}
