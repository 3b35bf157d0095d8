//! Scripted clients: the calls of each build tool, against real node processes.
//!
//! A script sends what the tool's source code sends, and reads only the fields that the tool reads.
//! The scripts stand in for tools and versions that the end-to-end suites do not install.
//! `docs/internals/testing.md` lists them.

#![expect(deprecated, reason = "current clients still use deprecated fields of the API")]

mod action;
mod bazel;
mod bazel_downloader;
mod bazel_uploads;
mod buck2;
mod client;
mod load;
mod pants;
mod recc;
mod reclient;
mod siso;
