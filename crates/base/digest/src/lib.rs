//! Blob digests, digest functions and instance names.
//!
//! A [`Digest`] is a small `Copy` value that is valid by construction: its hash has the length of
//! its function and its size is not negative. It can be used as a key or in a file name without
//! further checks.
//!
//! This crate is in the lowest layer and does not depend on messages, files, time or tokio.

mod digest;
mod function;

mod instance;
mod sha256;
mod sha256tree;

pub use digest::{Digest, DigestError, Hasher, MAX_BLOB_SIZE_BYTES, hashed_bytes};
pub use function::Function;

pub use instance::{InstanceName, InstanceNameError};
pub use sha256::{LANES, MIN_LANES};
