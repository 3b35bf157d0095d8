//! Tests of `Registries` with a real disk store, against scripted registries on loopback.

#![expect(clippy::unwrap_used, clippy::panic, reason = "a test")]

mod credential_helpers;
mod freshness;
mod layers;
mod logins;
mod policy;
mod resolving;
mod rig;
mod server;
