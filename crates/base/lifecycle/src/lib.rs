//! Ownership and shutdown of background tasks, and signal handling.
//!
//! Every background task of a node belongs to a [`TaskGroup`]. The node's `shutdown.rs` defines the
//! order in which groups shut down. A panic is logged, stops the task's group and resolves
//! [`TaskGroup::failed`], so that a broken node does not appear healthy.
//!
//! A simulation can suspend and kill tasks through a [`TaskHost`].
//!
//! This crate knows nothing about what the tasks do.

mod group;
mod host;
mod signals;

pub use group::{Stop, TaskGroup};
pub use host::{BoxedTask, TaskHost, replace_host};
pub use signals::{Signals, SignalsError};
