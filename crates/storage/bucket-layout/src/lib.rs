//! What both formats of a bucket agree on: the keys below `v1`, the version object, when things
//! expire, the server's clock, and when bytes count as damaged.
//!
//! The crate does not know how either format stores a blob or a record.

pub mod clock;
pub mod clock_jump;
pub mod compression;
pub mod damage;
pub mod expiry_policies;
pub mod format;
pub mod keys;
pub mod leftovers;
pub mod policy;
pub mod report;
