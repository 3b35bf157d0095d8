//! The HTTP client for origins: one GET per connection, only to addresses that the access rules
//! permit.
//!
//! hyper's connection API does not follow redirects, pool connections or resolve names, so this
//! crate decides every destination. Builds fetch few, large files, so pooling would gain little.

mod bounds;
mod connect;
mod error;
mod exchange;
mod proxy;

pub use bounds::Bounds;
pub(crate) use connect::Route;
pub use connect::{LookUp, Origins, system_lookup};
pub(crate) use error::HopError;
pub(crate) use exchange::Answer;
