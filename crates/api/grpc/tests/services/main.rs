//! Tests the services with real gRPC clients over loopback, against in-memory stores.

#![allow(
    clippy::expect_used,
    clippy::panic,
    clippy::unwrap_used,
    reason = "what supports tests may fail as they do"
)]

mod access;
mod action_cache;
mod asset;
mod bytestream;
mod cas;
#[path = "../../../port/src/tls/tests/certificates.rs"]
mod certificates;
mod disk;
mod one_port;
mod port;
mod replies;
mod resume;
mod slow;
mod split;
mod support;
