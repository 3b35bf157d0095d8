//! Runs hostile and odd commands for real, with namespaces and without, as whoever runs the tests
//! and, if that is root, once more as a user without privileges (`unprivileged`).

#![expect(
    clippy::panic,
    clippy::unwrap_used,
    reason = "a rig for tests; clippy sees tests only by their attribute"
)]

mod bridge;
mod containers;
mod control;
mod devices;
mod ending;
mod hidden;
mod host_view;
mod images;
mod isolation;
mod limits;
mod machine;
mod nesting;
mod out_of_memory;
mod rig;
mod running;
mod spawning;
mod streams;
mod top_layer;
mod unprivileged;
