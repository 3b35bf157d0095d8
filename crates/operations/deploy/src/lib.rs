//! The subcommands that set up machines: [`init`] writes a folder with a cluster's settings and
//! secrets, and [`deploy`] makes the machines agree with that folder, by ssh.
//!
//! The crate runs on the operator's machine. It knows a node only by its flags, its files and its
//! answers.

pub mod deploy;
pub mod init;
