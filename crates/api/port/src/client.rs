//! Identifies the sender of a request, for access rules and telemetry.

use std::{net::SocketAddr, sync::Arc};

use bbb_telemetry::{Client, TraceParent};
use http::{Extensions, HeaderMap, header::USER_AGENT};
use sha2::{Digest as _, Sha256};

use crate::tls::common_name;

/// An extension of every request: the other end of its connection.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Remote {
    pub(crate) address: SocketAddr,
    pub(crate) is_own_machine: bool,
}

/// An extension of the requests of a connection whose client has a verified certificate.
#[derive(Clone, Debug)]
pub(crate) struct ClientCertificate {
    name: Option<Arc<str>>,
    fingerprint: [u8; 32],
}

impl ClientCertificate {
    /// Describes a certificate in DER.
    pub(crate) fn new(certificate: &[u8]) -> Self {
        Self { name: common_name(certificate), fingerprint: Sha256::digest(certificate).into() }
    }
}

/// The sender of a request with these headers and extensions.
pub fn of(headers: &HeaderMap, extensions: &Extensions) -> Client {
    let remote = extensions.get::<Remote>();
    let trace_parent = headers.get("traceparent").and_then(|value| value.to_str().ok());
    let certificate = extensions.get::<ClientCertificate>();
    Client {
        address: remote.map(|remote| remote.address.ip()),
        is_own_machine: remote.is_some_and(|remote| remote.is_own_machine),
        certificate_name: certificate.and_then(|it| it.name.clone()),
        certificate_fingerprint: certificate.map(|it| it.fingerprint),
        trace_parent: trace_parent.and_then(TraceParent::parse),
        connection: extensions.get().cloned(),
        has_secrets: headers.contains_key(bbb_telemetry::HAS_SECRETS_HEADER),
    }
}

/// Whether the client uses grpc-go, the only sign that a lookup may come from the Please build
/// tool.
pub(crate) fn is_go(headers: &HeaderMap) -> bool {
    headers.get(USER_AGENT).is_some_and(|agent| agent.as_bytes().starts_with(b"grpc-go/"))
}
