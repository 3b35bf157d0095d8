//! Black-box test tools for the end-to-end suites. None of this is linked into a node.
//!
//! - [`proxy`] (`s3-proxy`) injects faults between a node and an S3 server.
//! - [`ledger`] records acknowledged writes and verifies them against any node on the same bucket.
//! - [`front`] gives clients one address for many nodes.
//! - [`stopwatch`] runs actions of known duration and measures the delay that faults cause.

pub mod front;
pub mod ledger;
pub mod proxy;
pub mod stopwatch;
