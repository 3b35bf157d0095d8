//! The pages and their JSON.
//!
//! A handler takes a `Visit`, gathers a view that can be serialized, and passes it to
//! `Visit::answer` with the function that draws it. So HTML and JSON always have the same content.
//!
//! A *row* is a fact that the cluster recorded about a build, test, action or node. Pages read rows from the *index*,
//! this node's SQLite copy of them.

mod access;
mod action;
mod action_failure;
mod addressed_blob;
mod analytics;
mod build;
mod build_list;
mod cluster;
mod conclusion;
mod connect;
mod diff;
mod error;
mod excerpt;
mod files;
mod listings;
mod live;
mod markdown;
mod memo;
mod raw;
mod router;
mod routes;
mod s3_server;
mod search;
mod secrets;
mod session;
mod single_sign_on;
mod site;
mod target;
mod test_case;
mod tokens;
mod urls;
mod visit;

pub use access::Access;
pub use memo::BuildMemos;
pub use router::router;
pub use s3_server::S3Server;
pub use site::{Cluster, Endpoint, Finding, Node, Site};
