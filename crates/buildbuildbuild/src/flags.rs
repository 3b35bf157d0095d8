//! Parses the command line into raw [`Flags`] and validated [`Settings`].
//!
//! Errors are found before anything is bound or written. Each is a one-line [`Refusal`] that names
//! the flag, its value and the fix.

mod argv;
mod bucket;
mod cluster;
mod defaults;
mod events;
mod fetch;
mod folders;
mod hosts;
mod oversize;
mod pages;
mod raw;
mod refusal;
mod settings;
#[cfg(test)]
mod tests;
mod tls;
mod units;
mod values;

pub use argv::{Invocation, parse};
pub use bucket::BucketFlags;
pub use cluster::ClusterFlags;
pub use defaults::{Machine, remember_cache_size, remember_default_cache_size};
pub use events::EventFlags;
pub use fetch::FetchFlags;
pub use pages::{PagesFlags, PagesMode};
pub use raw::{Flags, Tool};
pub use refusal::Refusal;
pub use settings::{KeepExecRoot, LogFormat, SandboxChoice, Settings};
pub use tls::TlsFlags;
pub use units::{format_bytes, format_duration};
pub use values::RequiredHeader;
