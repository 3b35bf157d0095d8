//! The implementation of the `buildbuildbuild` binary. [`flags`] parses the command line and [`node`] assembles a node
//! from the other crates. [`init`], [`doctor`] and [`mod@bench`] are subcommands; `bbb-client` has the others.

mod assets;
pub mod bench;
pub mod bucket_command;
mod build_events;
mod distrust;
pub mod doctor;
mod exposure;
pub mod flags;
mod forget;
mod groups;
mod health;
mod images;
pub mod init;
mod insight;
mod listener;
mod load;
pub mod log_filter;
pub mod log_writer;
mod logs;
mod membership;
mod memory;
pub mod node;
mod open_files;
mod operator;
mod pages;
pub mod process;
pub mod replay;
mod sampling;
mod service_manager;
mod services;
mod shutdown;
mod speedup;
pub mod summary;
mod terminated;
mod work;
