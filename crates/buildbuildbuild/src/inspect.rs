//! The subcommands `why`, `replay` and `report`, which read actions and builds from a running node.

pub(crate) mod connection;
mod digest;
mod remote_cas;
pub mod replay;
pub mod report;
pub mod why;
