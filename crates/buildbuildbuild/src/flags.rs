//! Parses the command line, `BBB_` variables and `--config` into raw [`Flags`] and validated [`Settings`].
//!
//! Errors are found before anything is bound or written. Each is a one-line [`Refusal`] that names
//! the flag, its value and the fix.

mod access;
mod argv;
mod bucket;
mod cluster;
mod defaults;
mod events;
mod fetch;
mod folders;
mod hidden;
mod hosts;
mod known;
mod literal;
mod network;
mod node_name;
mod oversize;
mod pages;
mod print;
mod raw;
mod refusal;
mod settings;
mod sources;
#[cfg(test)]
mod tests;
mod tls;
mod traces;
mod units;
mod values;

pub use access::AccessFlags;
pub(crate) use argv::to_flags;
pub use argv::{Invocation, parse, parse_in};
pub use bucket::BucketFlags;
pub use cluster::ClusterFlags;
pub(crate) use defaults::free_bytes;
pub use defaults::{Machine, remember_cache_size, remember_default_cache_size};
pub use events::EventFlags;
pub use fetch::FetchFlags;
pub use pages::{PagesFlags, PagesMode};
pub use print::describe;
pub(crate) use print::without_secret;
pub use raw::{Flags, Tool};
pub use refusal::Refusal;
pub use settings::{KeepExecRoot, LogFormat, SandboxChoice, Settings};
pub use sources::{Environment, Sources};
pub(crate) use sources::{Given, Origin, is_for_libraries, read_bytes, read_text, variable_of};
pub use tls::TlsFlags;
pub use units::{format_bytes, format_duration};
pub use values::RequiredHeader;
