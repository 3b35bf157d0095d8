//! Tests of `Assets` with a real disk store, against servers on loopback.

#![expect(clippy::unwrap_used, clippy::panic, reason = "a test")]

mod cloning;
mod fetching;
mod rig;
mod unpacking;

/// The `--fetch_allow` list that permits the tests' servers.
const LOOPBACK: &[&str] = &["127.0.0.1"];
