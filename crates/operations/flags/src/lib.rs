//! Parses the command line, `BBB_` variables and `--config` into [`Flags`], and resolves those into
//! the [`Settings`] of a node on this machine.
//!
//! Errors are found before anything is bound or written. Each is a one-line [`FlagError`] that
//! names the flag, its value and the fix. The crate starts no part of a node.

mod access;
mod actions;
mod argv;
mod bucket;
mod cache_size;
mod cluster;
mod error;
mod folders;
mod hosts;
mod images;
mod machine;
pub mod machine_list;
mod node_name;
mod oversize;
mod print;
mod raw;
pub mod roster;
mod service;
mod settings;
mod sources;
mod spec;
mod subcommand;
pub mod test_timers;
#[cfg(test)]
mod tests;
mod tls;
mod units;
mod values;
mod web_ui;
mod worker;

pub use access::AccessFlags;
pub use actions::ActionFlags;
pub use argv::{CommandLine, parse_in, whole_command};
pub use bucket::BucketFlags;
pub use cache_size::{free_bytes, remember_default_cache_size};
pub use cluster::ClusterFlags;
pub use error::FlagError;
pub use images::ImageFlags;
pub use machine::Machine;
pub use print::{describe, without_secret};
pub use raw::Flags;
pub use service::ServiceNeeds;
pub use settings::{
    DEFAULT_BES_KEEP, DEFAULT_INSIGHT_KEEP, EventFlags, FetchFlags, PlacementFlags, Settings,
};
pub use sources::{
    Environment, Origin, RawSetting, Sources, is_library_variable, read_bytes, read_text,
    variable_of,
};
pub use subcommand::{
    BenchArgs, BucketAction, BucketArgs, DeployArgs, DoctorArgs, InitArgs, Subcommand, WORKER_FLAGS,
};
pub use units::{format_duration, parse_bytes};
pub use values::{LogFormat, RequiredHeader, SandboxNetwork, Slots, WebUiMode, WebhookUrl};
pub use web_ui::WebUiFlags;
