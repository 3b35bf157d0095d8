//! Converts between the `work.proto` messages of [`crate::proto`] and the scheduler's domain types.
//!
//! Incoming messages are validated only here. A malformed message fails its call or closes its
//! stream.

mod estimates;
mod read;
mod runs;
mod write;

pub(super) use read::{Malformed, Read, read};
pub(super) use write::{Write, id, outcome_bytes};

#[cfg(test)]
mod tests;
