//! Identifies an accepted connection for the acceptor: completes any TLS handshake, detects the
//! HTTP version, and selects the router for clients or for nodes.

use std::{io, sync::Arc};

use axum::{
    Router,
    extract::Request,
    response::{IntoResponse as _, Response},
};
use http::StatusCode;
use tokio::{
    io::{AsyncWriteExt as _, DuplexStream},
    net::TcpStream,
};
use tokio_rustls::{
    LazyConfigAcceptor,
    rustls::{self, ServerConfig, server::Acceptor},
    server::TlsStream,
};

use crate::{
    application::Routes,
    client::ClientCertificate,
    connection::HttpVersion,
    slots::CallerKind,
    sniff::{Protocol, Rewound, detect_protocol},
    status::{self, is_grpc},
    tls::ClientTls,
};

/// How much unsent data the kernel takes for a socket. It would take megabytes, behind which the
/// pings of HTTP/2 would wait for too long on a slow link. Data in flight does not count.
#[cfg(target_os = "linux")]
const MAX_UNSENT_BYTES: u32 = 256 << 10;

/// A fatal TLS alert that says that no protocol is agreed upon (RFC 8446, section 6:
/// `handshake_failure`).
const HANDSHAKE_FAILURE_ALERT: [u8; 7] = [21, 3, 3, 0, 2, 2, 40];

/// The routers and TLS configurations of a port.
pub(crate) struct Routers {
    /// The router for plaintext connections. If clients must use TLS, it returns only an error that
    /// says so.
    plain: Routes,
    /// The router for clients over TLS.
    clients: Option<(Routes, Arc<ClientTls>)>,
    /// The router for other nodes.
    nodes: Option<(Routes, Arc<ServerConfig>)>,
}

/// An identified connection.
pub(crate) struct IdentifiedConnection {
    pub(crate) caller_kind: CallerKind,
    pub(crate) version: HttpVersion,
    pub(crate) routes: Routes,
    pub(crate) certificate: Option<ClientCertificate>,
    pub(crate) is_own_machine: bool,
    pub(crate) io: Io,
}

/// The byte stream that carries HTTP.
pub(crate) enum Io {
    Plain(Rewound<TcpStream>),
    Tls(Box<Rewound<TlsStream<Rewound<TcpStream>>>>),
    /// From this process.
    Local(DuplexStream),
}

/// Why a connection was refused.
#[derive(Debug, thiserror::Error)]
pub(crate) enum HandshakeError {
    /// The connection failed before it was identified.
    #[error("failed before its protocol was identified")]
    Broken(#[source] io::Error),
    /// A client attempted TLS, which is not configured for clients.
    #[error("uses TLS, which is not enabled for clients")]
    NoTls,
    /// A client failed its handshake.
    #[error("failed its TLS handshake")]
    Client(#[source] io::Error),
    /// Another node failed its handshake.
    #[error("failed its TLS handshake as another node")]
    Node(#[source] io::Error),
}

impl HandshakeError {
    /// Classifies a handshake error. Only rustls errors count as failed handshakes; others are I/O
    /// failures.
    fn classify(error: io::Error, failed: fn(io::Error) -> Self) -> Self {
        if error.get_ref().is_some_and(|cause| cause.is::<rustls::Error>()) {
            failed(error)
        } else {
            Self::Broken(error)
        }
    }
}

impl IdentifiedConnection {
    pub(crate) fn is_plain(&self) -> bool {
        matches!(self.io, Io::Plain(_))
    }
}

impl Routers {
    pub(crate) fn new(
        clients: Routes,
        client_tls: Option<Arc<ClientTls>>,
        nodes: Option<(Routes, Arc<ServerConfig>)>,
    ) -> Self {
        match client_tls {
            None => Self { plain: clients, clients: None, nodes },
            Some(tls) => Self {
                plain: clients.with_router(Router::new().fallback(tls_required_response)),
                clients: Some((clients, tls)),
                nodes,
            },
        }
    }

    /// A connection from this process, which speaks HTTP/2 and needs no TLS.
    pub(crate) fn local(&self, stream: DuplexStream) -> IdentifiedConnection {
        IdentifiedConnection {
            caller_kind: CallerKind::Client,
            version: HttpVersion::Http2,
            routes: self.clients.as_ref().map_or(&self.plain, |(routes, _)| routes).clone(),
            certificate: None,
            is_own_machine: false,
            io: Io::Local(stream),
        }
    }

    /// Whether clients must use TLS.
    pub(crate) fn requires_tls(&self) -> bool {
        self.clients.is_some()
    }

    /// Identifies a connection. The caller must apply a timeout.
    pub(crate) async fn identify(
        &self,
        stream: TcpStream,
    ) -> Result<IdentifiedConnection, HandshakeError> {
        // Nagle's algorithm would delay small responses.
        stream.set_nodelay(true).map_err(HandshakeError::Broken)?;
        let (protocol, stream) = detect_protocol(stream).await.map_err(HandshakeError::Broken)?;
        #[cfg(target_os = "linux")]
        if !matches!(protocol, Protocol::Http1) {
            let socket = socket2::SockRef::from(stream.inner());
            let _only_an_aid = socket.set_tcp_notsent_lowat(MAX_UNSENT_BYTES);
        }
        let version = match protocol {
            Protocol::Tls => return self.identify_tls(stream).await,
            Protocol::Http1 => HttpVersion::Http1,
            Protocol::Http2 => HttpVersion::Http2,
        };
        let routes = self.plain.clone();
        Ok(IdentifiedConnection {
            caller_kind: CallerKind::Client,
            version,
            routes,
            certificate: None,
            is_own_machine: false,
            io: Io::Plain(stream),
        })
    }

    async fn identify_tls(
        &self,
        stream: Rewound<TcpStream>,
    ) -> Result<IdentifiedConnection, HandshakeError> {
        let hello = LazyConfigAcceptor::new(Acceptor::default(), stream).await;
        let mut hello =
            hello.map_err(|error| HandshakeError::classify(error, HandshakeError::Client))?;
        let offered = hello.client_hello().alpn().map(|offered| offered.map(<[u8]>::to_vec));
        let offered: Vec<_> = offered.into_iter().flatten().collect();
        let offers_node_protocol = |(_, tls): &&(Routes, Arc<ServerConfig>)| {
            tls.alpn_protocols.iter().any(|protocol| offered.contains(protocol))
        };
        type Failed = fn(io::Error) -> HandshakeError;
        let (caller_kind, routes, tls, failed): (_, _, _, Failed) =
            match (self.nodes.as_ref().filter(offers_node_protocol), &self.clients) {
                (Some((routes, tls)), _) => {
                    (CallerKind::Node, routes, Arc::clone(tls), HandshakeError::Node)
                }
                (None, Some((routes, tls))) => {
                    (CallerKind::Client, routes, tls.config(), HandshakeError::Client)
                }
                (None, None) => {
                    // Best effort: the client may be gone.
                    let _ = hello.io.write_all(&HANDSHAKE_FAILURE_ALERT).await;
                    return Err(HandshakeError::NoTls);
                }
            };
        let stream = hello.into_stream(tls).await;
        let stream = stream.map_err(|error| HandshakeError::classify(error, failed))?;
        let certificate = stream.get_ref().1.peer_certificates().and_then(<[_]>::first);
        let certificate = certificate.map(|certificate| ClientCertificate::new(certificate));
        let (protocol, stream) = detect_protocol(stream).await.map_err(HandshakeError::Broken)?;
        let version = match protocol {
            Protocol::Http2 => HttpVersion::Http2,
            Protocol::Http1 | Protocol::Tls => HttpVersion::Http1,
        };
        let io = Io::Tls(Box::new(stream));
        Ok(IdentifiedConnection {
            caller_kind,
            version,
            routes: routes.clone(),
            certificate,
            is_own_machine: false,
            io,
        })
    }
}

/// The response to a plaintext request when TLS is required.
async fn tls_required_response(request: Request) -> Response {
    let what = "this port speaks TLS: use grpcs:// or https://";
    if is_grpc(request.headers()) {
        status::unauthenticated(what).into_http()
    } else {
        (StatusCode::BAD_REQUEST, format!("{what}\n")).into_response()
    }
}
