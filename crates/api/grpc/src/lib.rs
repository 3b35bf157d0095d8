//! The public gRPC services, one module each.
//!
//! A service parses each request once into validated types, calls the lower crates, and encodes
//! their results. RPC messages do not reach those crates.
//!
//! Memory stays within a [`Budget`] whatever a client sends. An error for a malformed request names
//! the invalid field. A storage fault is UNAVAILABLE, never NOT_FOUND.
//!
//! [`Services`] is the router for clients or for other nodes. `bbb-port` chooses between the two by
//! a connection's handshake.
//!
//! The services get stores only from the [`Gate`](bbb_access::Gate), for the caller and the
//! instance of a request.
//!
//! The crate does not know where blobs are stored, how actions run or how nodes authenticate.

pub mod action_cache;
pub mod asset;
mod budget;
pub mod build_events;
pub mod bytestream;
mod caller;
pub mod capabilities;
pub mod cas;
mod context;
mod early_refusal;
pub mod execution;
mod inline;
pub mod limits;
pub mod logstream;
mod memory;
mod methods;
pub mod operations;
mod outage;
pub mod reflection;
mod request_metadata;
mod router;
mod services;
mod settings;
mod spool;
pub mod status;
pub mod wire;

pub use budget::{Budget, Reservation};
pub use context::ServiceContext;
pub use early_refusal::{RequiredRights, RouteRule};
pub use memory::Budgets;
pub use router::OtherProtocol;
pub use services::Services;
pub use settings::Settings;
