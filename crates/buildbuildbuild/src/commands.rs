//! The subcommands that need a node's settings or its sandbox. `bbb-deploy` has `init` and
//! `deploy`, and `bbb-client` has those that only call a node.

pub mod bench;
pub mod bucket;
pub mod doctor;
pub mod replay;
