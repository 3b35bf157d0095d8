//! Ownership and shutdown of background tasks, and signal handling.
//!
//! Every background task of a node belongs to a [`TaskGroup`]. `node.rs` defines the order in which
//! groups shut down. A panic is logged, stops the task's group and resolves [`TaskGroup::failed`],
//! so that a broken node does not appear healthy.
//!
//! In simulations, each node's tasks form a [`Process`], which can be suspended and killed.
//!
//! This crate knows nothing about what the tasks do.

mod group;
mod process;
mod signals;

pub use group::{Stop, TaskGroup};
pub use process::{DeterministicQueue, Process};
pub use signals::{Signals, SignalsError};
