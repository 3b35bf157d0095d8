//! The messages between schedulers, nodes and workers, and their conversion to and from the
//! scheduler's types.
//!
//! Incoming messages are validated only here. A malformed message fails its call or closes its
//! stream. Members and external workers share the messages about tasks. The crate knows no
//! connections.

mod calls;
mod estimates;
mod executions;
mod findings;
mod operations;
pub mod proto;
mod read;
pub mod release;
mod runners;
#[cfg(test)]
mod tests;
mod write;

pub use operations::{FoundOperation, FromScheduler, ToScheduler};
pub use read::{Malformed, Read, read, read_digest, required};
pub use write::{Write, digest, id, outcome_bytes};

/// The version of the protocol between nodes and external workers, sent in
/// [`proto::Hello::protocol`]. A node refuses any other.
pub const EXTERNAL_PROTOCOL: u32 = 1;

/// How many outputs a worker may send inline in the report of its outcome. That saves a round trip
/// and a write to the bucket.
pub const MAX_INLINE_OUTPUTS: usize = 16;

/// The limit on the sum of their sizes.
pub const MAX_INLINE_OUTPUT_BYTES: u64 = 256 << 10;

/// How much of stdout, and of stderr, an external worker sends before the command ends.
pub const MAX_LIVE_LOG_BYTES: u64 = 16 << 20;

/// The largest message of an external worker's stream: the largest result, and its envelope.
pub const MAX_EXTERNAL_MESSAGE_BYTES: usize = 16 << 20;
