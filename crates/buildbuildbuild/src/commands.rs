//! The subcommands that need a node's settings or its sandbox. `bbb-client` has those that only
//! call a node.

pub mod bench;
pub mod bucket;
pub mod deploy;
pub mod doctor;
pub mod init;
pub mod replay;
