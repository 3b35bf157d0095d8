//! The object store of tests: [`TestBucket`] has a clock, counts requests, and can be slow or fail.
//! It does not know the formats of a bucket.
//!
//! A request crosses the network ([`Conditions`]), meets the test's own [`Script`] and the
//! [`Faults`], and is executed with the server's [`Quirks`]. All of these are off until a test sets
//! them.
//!
//! Simulations repeat a seed only while the random draws keep their order, here and in `faults` and
//! `network`.

mod bucket;
mod faults;
mod network;
mod request;
mod requests;
pub mod s3;
mod server;

pub use bucket::TestBucket;
pub use faults::Faults;
pub use network::Conditions;
pub use request::{Op, Request, Script};
pub use server::{Copies, Quirks};
