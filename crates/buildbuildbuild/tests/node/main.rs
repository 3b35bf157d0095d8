//! Tests against node processes of the real binary.

#![expect(
    clippy::panic,
    clippy::unwrap_used,
    reason = "a rig for tests; clippy sees tests only by their attribute"
)]

mod bucket;
mod build_events;
mod clients;
mod distrust;
mod flags;
mod forget;
mod histories;
mod lifecycle;
mod limits;
mod metrics;
mod properties;
mod recording;
mod released_stores;
mod rig;
mod summary;
