//! Identifies the sender of a request, for access rules and telemetry.

use std::sync::Arc;

use bbb_telemetry::{Client, TraceParent};
use http::{Extensions, HeaderMap, header::USER_AGENT};
use tonic::transport::server::TcpConnectInfo;

/// An extension of the requests of a connection whose client has a verified certificate: its common name.
#[derive(Clone, Debug)]
pub(crate) struct CertificateName(pub(crate) Arc<str>);

/// The sender of a request with these headers and extensions.
pub fn of(headers: &HeaderMap, extensions: &Extensions) -> Client {
    let address = extensions.get().and_then(TcpConnectInfo::remote_addr);
    let trace_parent = headers.get("traceparent").and_then(|value| value.to_str().ok());
    Client {
        address: address.map(|address| address.ip()),
        certificate_name: extensions.get().map(|CertificateName(name)| Arc::clone(name)),
        trace_parent: trace_parent.and_then(TraceParent::parse),
        connection: extensions.get().cloned(),
    }
}

/// Whether the client is written in Go. Nothing else tells that a lookup comes from Please.
pub(crate) fn is_go(headers: &HeaderMap) -> bool {
    headers.get(USER_AGENT).is_some_and(|agent| agent.as_bytes().starts_with(b"grpc-go/"))
}
