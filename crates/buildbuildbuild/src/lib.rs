//! The implementation of the `buildbuildbuild` binary.
//!
//! | module | its job |
//! |---|---|
//! | [`commands`] | the subcommands that need a node's settings; `bbb-deploy` and `bbb-client` have the others |
//! | [`node`] | assembles a node from the other crates, and stops it |
//! | `operator` | the HTTP routes for operators and their subcommands |
//! | `sandbox` | what the worker, `doctor` and `replay` need to start a sandbox on this machine |
//! | [`process`] | the node's own process: its log, its limits, and systemd |

pub mod commands;
pub mod node;
mod operator;
pub mod process;
mod sandbox;
