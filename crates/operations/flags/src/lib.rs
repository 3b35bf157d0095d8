//! Parses the command line, `BBB_` variables and `--config` into raw [`Flags`] and validated
//! [`Settings`].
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
mod events;
mod fetch;
mod folders;
mod hosts;
mod images;
mod machine;
pub mod machine_list;
mod node_name;
mod oversize;
mod placement;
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
mod traces;
mod units;
mod values;
mod web_ui;
mod webhook;
mod worker;

pub use access::AccessFlags;
pub use actions::ActionFlags;
pub use argv::to_flags;
pub use argv::{CommandLine, parse_in, whole_command};
pub use bucket::BucketFlags;
pub use cache_size::free_bytes;
pub use cache_size::remember_default_cache_size;
pub use cluster::ClusterFlags;
pub use error::FlagError;
pub use events::DEFAULT_BES_KEEP;
pub use events::EventFlags;
pub use fetch::FetchFlags;
pub use images::ImageFlags;
pub use machine::Machine;
pub use print::describe;
pub use print::without_secret;
pub use raw::Flags;
pub use service::ServiceNeeds;
pub use settings::durations::DEFAULT_INSIGHT_KEEP;
pub use settings::{LogFormat, Settings};
pub use sources::{Environment, Sources};
pub use sources::{Origin, RawSetting, is_library_variable, read_bytes, read_text, variable_of};
pub use subcommand::WORKER_FLAGS;
pub use subcommand::{
    BenchArgs, BucketAction, BucketArgs, DeployArgs, DoctorArgs, InitArgs, Subcommand,
};
pub use units::format_duration;
pub use units::parse_bytes;
pub use values::RequiredHeader;
pub use web_ui::{WebUiFlags, WebUiMode};
pub use webhook::WebhookUrl;
