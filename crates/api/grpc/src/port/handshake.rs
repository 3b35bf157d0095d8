//! Identifies an accepted connection for the acceptor: completes any TLS handshake, detects the
//! HTTP version, and selects the router for clients or for nodes.

use std::{io, sync::Arc};

use axum::{
    Router,
    extract::Request,
    response::{IntoResponse as _, Response},
};
use http::StatusCode;
use tokio::{io::AsyncWriteExt as _, net::TcpStream};
use tokio_rustls::{
    LazyConfigAcceptor,
    rustls::{self, ServerConfig, server::Acceptor},
    server::TlsStream,
};

use super::{
    connection::Version,
    sniff::{Opening, Rewound, opening},
    windows::Side,
};
use crate::{
    client::CertificateName,
    status,
    tls::{ClientTls, common_name},
    wire::{is_grpc, refuse},
};

/// A fatal TLS alert that says that no protocol is agreed upon (RFC 8446, section 6: `handshake_failure`).
const ALERT: [u8; 7] = [21, 3, 3, 0, 2, 2, 40];

/// The routers and TLS configurations of a port.
pub(super) struct Routers {
    /// The router for plaintext connections. If clients must use TLS, it returns only an error that
    /// says so.
    plain: Router,
    /// The router for clients over TLS.
    clients: Option<(Router, Arc<ClientTls>)>,
    /// The router for other nodes.
    nodes: Option<(Router, Arc<ServerConfig>)>,
}

/// An identified connection.
pub(super) struct Identified {
    pub(super) side: Side,
    pub(super) version: Version,
    pub(super) served: Router,
    pub(super) certificate_name: Option<CertificateName>,
    pub(super) io: Io,
}

/// The byte stream that carries HTTP.
pub(super) enum Io {
    Plain(Rewound<TcpStream>),
    Tls(Box<Rewound<TlsStream<Rewound<TcpStream>>>>),
}

/// Why a connection was refused.
#[derive(Debug, thiserror::Error)]
pub(super) enum Refused {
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

impl Refused {
    /// Classifies a handshake error. Only rustls errors count as failed handshakes; others are I/O
    /// failures.
    fn by_tls(error: io::Error, failed: fn(io::Error) -> Self) -> Self {
        if error.get_ref().is_some_and(|cause| cause.is::<rustls::Error>()) {
            failed(error)
        } else {
            Self::Broken(error)
        }
    }
}

impl Identified {
    pub(super) fn is_plain(&self) -> bool {
        matches!(self.io, Io::Plain(_))
    }
}

impl Routers {
    pub(super) fn new(
        clients: Router,
        client_tls: Option<Arc<ClientTls>>,
        nodes: Option<(Router, Arc<ServerConfig>)>,
    ) -> Self {
        match client_tls {
            None => Self { plain: clients, clients: None, nodes },
            Some(tls) => Self {
                plain: Router::new().fallback(use_tls),
                clients: Some((clients, tls)),
                nodes,
            },
        }
    }

    /// Whether clients must use TLS.
    pub(super) fn requires_tls(&self) -> bool {
        self.clients.is_some()
    }

    /// Identifies a connection. The caller must apply a timeout.
    pub(super) async fn identify(&self, stream: TcpStream) -> Result<Identified, Refused> {
        // Nagle's algorithm would delay small responses.
        stream.set_nodelay(true).map_err(Refused::Broken)?;
        let (opening, stream) = opening(stream).await.map_err(Refused::Broken)?;
        let version = match opening {
            Opening::Tls => return self.identify_tls(stream).await,
            Opening::Http1 => Version::Http1,
            Opening::Http2 => Version::Http2,
        };
        let served = self.plain.clone();
        Ok(Identified {
            side: Side::Clients,
            version,
            served,
            certificate_name: None,
            io: Io::Plain(stream),
        })
    }

    async fn identify_tls(&self, stream: Rewound<TcpStream>) -> Result<Identified, Refused> {
        let hello = LazyConfigAcceptor::new(Acceptor::default(), stream).await;
        let mut hello = hello.map_err(|error| Refused::by_tls(error, Refused::Client))?;
        let offered = hello.client_hello().alpn().map(|offered| offered.map(<[u8]>::to_vec));
        let offered: Vec<_> = offered.into_iter().flatten().collect();
        let of_nodes = |(_, tls): &&(Router, Arc<ServerConfig>)| {
            tls.alpn_protocols.iter().any(|protocol| offered.contains(protocol))
        };
        type Failed = fn(io::Error) -> Refused;
        let (side, served, tls, failed): (_, _, _, Failed) =
            match (self.nodes.as_ref().filter(of_nodes), &self.clients) {
                (Some((served, tls)), _) => (Side::Nodes, served, Arc::clone(tls), Refused::Node),
                (None, Some((served, tls))) => {
                    (Side::Clients, served, tls.config(), Refused::Client)
                }
                (None, None) => {
                    // Best effort: the client may be gone.
                    let _ = hello.io.write_all(&ALERT).await;
                    return Err(Refused::NoTls);
                }
            };
        let stream = hello.into_stream(tls).await;
        let stream = stream.map_err(|error| Refused::by_tls(error, failed))?;
        let certificate = stream.get_ref().1.peer_certificates().and_then(<[_]>::first);
        let name = certificate.and_then(|certificate| common_name(certificate));
        let certificate_name = name.map(|name| CertificateName(name.into()));
        let (opening, stream) = opening(stream).await.map_err(Refused::Broken)?;
        let version = match opening {
            Opening::Http2 => Version::Http2,
            Opening::Http1 | Opening::Tls => Version::Http1,
        };
        let io = Io::Tls(Box::new(stream));
        Ok(Identified { side, version, served: served.clone(), certificate_name, io })
    }
}

/// The response to a plaintext request when TLS is required.
async fn use_tls(request: Request) -> Response {
    let what = "this port speaks TLS: use grpcs:// or https://";
    if is_grpc(request.headers()) {
        refuse(status::unauthenticated(what))
    } else {
        (StatusCode::BAD_REQUEST, format!("{what}\n")).into_response()
    }
}
