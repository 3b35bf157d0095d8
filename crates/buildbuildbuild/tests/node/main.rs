//! Tests against node processes of the real binary.

#![expect(
    clippy::panic,
    clippy::unwrap_used,
    reason = "a rig for tests; clippy sees tests only by their attribute"
)]

mod access;
mod bucket;
mod build_events;
mod clients;
mod cold_tools;
mod distrust;
mod doctor;
mod every_flag;
mod exec_root;
mod findings;
mod flags;
mod forget;
mod histories;
mod hosts;
mod identities;
mod init;
mod input_times;
mod isolation;
mod lifecycle;
mod limits;
mod metrics;
mod operator;
mod own_faults;
mod private_copy;
mod properties;
mod recording;
mod released_stores;
mod reuse;
mod rig;
mod sandbox_cache;
mod scheduling;
mod servers;
mod subcommands;
mod summary;
mod tool_caches;
