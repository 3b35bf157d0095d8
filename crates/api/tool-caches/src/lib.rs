//! The HTTP cache protocols of build tools, on the node's port and over its stores.
//!
//! Each protocol is one file in `tools`, which maps its requests to *entries*: names for a blob or
//! a tree. An entry is stored as an action result under a key that no action has, so scopes,
//! distrust, write-back and expiry apply to it unchanged. The crate knows neither gRPC nor the
//! bucket.
//!
//! Each layer uses only those below it:
//!
//! | layer | its job |
//! |---|---|
//! | `server`, `path`, `metrics` | find the tool and the caller of a request, and count it |
//! | `tools` | speak the protocols |
//! | `methods` | answer GET, PUT and DELETE of one entry |
//! | `download`, `upload`, `removal` | send, receive and remove content |
//! | `context` | look up and write entries for one caller |

mod context;
mod credential;
mod download;
mod entry;
mod error;
mod methods;
mod metrics;
mod outage;
mod path;
mod range;
mod removal;
mod server;
mod settings;
mod setup;
mod tool;
mod tools;
mod upload;
mod usage;

pub use path::Target;
pub use range::ByteRange;
pub use server::ToolCaches;
pub use settings::{PendingBlobs, SaveList, Settings};
pub use setup::Setup;
pub use tool::Tool;
pub use tools::TOOLS;
