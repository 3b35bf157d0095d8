//! Bucket format 1: each blob or record is one object, whose `Last-Modified` is the only record of
//! its use. `docs/internals/bucket.md` explains the design.
//!
//! [`Format1`] is one node's state. `object` has the byte layout, and `lifetime` *renews* the
//! objects in use, by copying them, and deletes the rest. After an upgrade the objects stay in
//! place, and only reads come here. The crate does not know packs.

mod check;
mod compress;
mod decompress;
mod existence;
mod existence_cache;
mod fetch;
mod format1;
#[allow(clippy::panic, reason = "a check that fails panics")]
pub mod hostile;
mod identity_check;
mod lifetime;
mod lost_body;
mod object;
mod put;
mod quarantine;
mod read;
mod record_objects;
mod same_key;
mod write;

pub use format1::Format1;
pub use read::BlobObject;
