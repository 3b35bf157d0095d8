//! Serves clients (plaintext or TLS) and other nodes on one TCP port.
//!
//! The first byte distinguishes TLS from plaintext. ALPN (RFC 7301) distinguishes nodes from
//! clients. Nodes must present a cluster certificate and get the node router; all other connections
//! get the client router. The HTTP version is detected from the first bytes, with or without TLS.
//!
//! Silent and idle connections never keep a new client out. The flow-control windows of all
//! connections share a bounded memory, and grow and shrink with their use.
//!
//! A [`Port`] serves one [`Application`] to clients and another to nodes. The crate knows no
//! service and no store, nor how nodes get their certificates.

mod acceptor;
mod admission;
mod application;
mod call;
pub mod client;
mod coalesce;
mod connection;
mod drain;
mod executor;
mod failure_log;
mod handshake;
pub mod health;
mod http2;
mod inflow;
mod metrics;
mod pending;
mod port;
mod send_file;
mod slots;
mod sniff;
pub mod status;
pub mod tls;
mod window;

pub use acceptor::IsOwnMachine;
pub use admission::{Admission, Usage};
pub use application::{Application, CallKind, CallType, Classify, RequestHandler, Routes};
pub use drain::{CallGuard, Drain, OpenCalls};
pub use failure_log::OnRefusedNode;
pub use health::{GrpcHealth, Health, HealthState};
pub use http2::ReadOnDemand;
pub use inflow::{WaitBudget, WaitPermit};
pub use metrics::CallMetrics;
pub use port::Port;
pub use send_file::FileSender;
pub use tls::{ClientTls, TlsError, TlsFiles};
pub use window::STREAM_WINDOW_BYTES;
