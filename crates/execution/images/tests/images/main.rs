//! Unpacks layers into real folders, and caches images beside a real disk store.

#![expect(
    clippy::unwrap_used,
    reason = "a rig for tests; clippy sees tests only by their attribute"
)]

mod cache;
mod layer;
mod tree;
