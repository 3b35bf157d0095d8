//! The implementation of the `buildbuildbuild` binary.
//!
//! | module | its job |
//! |---|---|
//! | [`flags`] | parses the command line, the variables and `--config` |
//! | [`commands`] | the subcommands that need a node's settings; `bbb-client` has the others |
//! | [`node`] | assembles a node from the other crates, and stops it |
//! | `operator` | the HTTP routes for operators and their subcommands |
//! | `health` | the *findings*: health problems with a remedy, such as a full disk |
//! | `sandbox` | what the worker, `doctor` and `replay` need to start a sandbox on this machine |
//! | [`process`] | the node's own process: its log, its limits, and systemd |

pub mod commands;
pub mod flags;
mod health;
pub mod node;
mod operator;
pub mod process;
mod roster;
mod sandbox;
