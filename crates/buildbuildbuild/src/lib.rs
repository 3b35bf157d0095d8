//! The implementation of the `buildbuildbuild` binary, as a library for in-process tests.

mod assets;
mod build_events;
mod cluster_page;
mod disk_health;
pub mod distrust;
pub mod flags;
pub mod follow;
pub mod forget;
mod groups;
mod insight;
pub mod inspect;
mod listener;
mod load;
pub mod log_writer;
mod logs;
mod membership;
mod memory;
mod metrics;
pub mod node;
mod open_files;
mod pages;
mod sampling;
mod services;
mod shutdown;
pub mod summary;
mod terminated;
mod work;
