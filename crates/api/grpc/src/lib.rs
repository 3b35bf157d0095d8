//! The public gRPC services, one module each.
//!
//! A service parses each request once into validated types, calls the lower crates, and encodes
//! their results. RPC messages do not reach those crates.
//!
//! Memory stays within a [`Budget`] whatever a client sends. An error for a malformed request names
//! the invalid field. A storage fault is UNAVAILABLE, never NOT_FOUND.
//!
//! [`Services`] is the router for clients or for other nodes. `bbb-port` chooses between the two by a
//! connection's handshake.
//!
//! The crate does not know where blobs are stored, how actions run or how nodes authenticate.

mod access;
pub mod action_cache;
pub mod asset;
pub mod build_events;
pub mod bytestream;
pub mod capabilities;
pub mod cas;
mod context;
pub mod execution;
mod inline;
pub mod limits;
pub mod logstream;
mod methods;
pub mod operations;
pub mod reflection;
mod request_metadata;
mod services;
mod spool;
pub mod status;
pub mod wire;

pub use access::{AccessRules, RequiredHeader, RequiredHeaderError};
pub use context::ServiceContext;
pub use limits::{Budget, Reservation};
pub use services::{Budgets, Services, Settings};
