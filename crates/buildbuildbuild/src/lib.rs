//! The implementation of the `buildbuildbuild` binary. [`flags`] parses the command line and
//! [`node`] assembles a node from the other crates. [`init`], [`doctor`] and [`mod@bench`] are
//! subcommands; `bbb-client` has the others. `operator` has the routes for operators, and `health`
//! the *findings*: health problems with a remedy, such as a full disk.

mod assets;
pub mod bench;
pub mod bucket_command;
mod build_events;
mod containers;
mod distrust;
pub mod doctor;
mod estimates;
mod exposure;
pub mod flags;
mod forget;
mod health;
mod identities;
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
mod namespaces;
pub mod node;
mod open_files;
mod operator;
pub mod process;
mod propagation;
pub mod replay;
mod route_rules;
mod sampling;
mod scheduler_handle;
mod service_manager;
mod services;
mod shutdown;
mod speedup;
pub mod summary;
mod task_groups;
mod terminated;
mod web_ui;
