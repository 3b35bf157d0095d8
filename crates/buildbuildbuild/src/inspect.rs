//! The subcommands `why` and `replay`, which read actions from a running node.

pub(crate) mod connection;
mod digest;
mod remote_cas;
pub mod replay;
pub mod why;
