//! The Remote Asset API's backend: downloads files, unpacks archives and fetches Git repositories,
//! and records these assets by URI and qualifiers.
//!
//! An origin is the server that an asset's URL names. A record maps a URI and qualifiers to content
//! in the CAS, and expires like an action result. The fetch policy says which addresses may be
//! contacted.
//!
//! Guarantees:
//! - A returned asset is complete and in the CAS.
//! - Error pages and content with a wrong checksum are never stored.
//! - Every address is checked against the fetch policy before connecting.
//! - Client credentials are never logged or stored.
//! - All external input is bounded in size and time.
//!
//! This crate knows nothing about gRPC, other nodes or client identity.

mod assets;
mod credentials;
mod directory;
mod download;
mod failure;
mod fetch_policy;
mod flight;
mod freshness;
mod git;
mod host_pattern;
mod key;
mod kind;
mod origin;
mod public;
mod qualifiers;
mod record;
mod redirects;
mod request;
mod retry;
mod sri;
mod transfer;
mod uri;

pub use assets::Assets;
pub use credentials::Credentials;
pub use download::PartialDownload;
pub use failure::{FetchError, FetchStatus, UriFetchError};
pub use fetch_policy::{FetchPolicy, IsOwn, Refused};
pub use host_pattern::{HostPattern, HostPatternError};
pub use kind::AssetKind;
pub use origin::{OriginClient, Resolver, Timeouts, system_lookup};
pub use public::{closed_ranges, is_public};
pub use qualifiers::Qualifiers;
pub use record::{AssetRecord, AssetSource, Validators};
pub use request::{AssetFetch, AssetPush, FoundAsset};
pub use retry::Rejection;
pub use sri::Integrity;
pub use transfer::{Document, Transfer, TransferError};
pub use uri::AssetUri;
