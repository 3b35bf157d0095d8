//! Reads the objects of bucket format 1, in which each blob or record is one object.
//!
//! An upgrade to format 2 adds those objects to the index and leaves them in place, so their reads
//! come here until they expire. [`Format1`] is the entry point, and `object` has the byte layout.
//! The crate writes no blob or record, and knows neither packs nor expiry.

mod check;
mod decompress;
mod fetch;
mod format1;
#[allow(clippy::panic, reason = "a check that fails panics")]
pub mod hostile;
mod lost_body;
mod object;
mod quarantine;
mod read;
mod record_objects;
pub mod samples;
#[cfg(test)]
mod tests;

pub use format1::Format1;
