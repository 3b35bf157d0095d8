//! The web UI: server-rendered pages about builds, actions and the cluster, and their JSON forms.
//!
//! `router` checks access and calls a handler with a `PageRequest`. The handler gathers a
//! serializable view model, mostly from the row index, and passes it to `PageRequest::respond` with
//! a function that draws it. So HTML and JSON have the same content, and the serialized field names
//! are a released API.

mod access;
mod action;
mod action_failure;
mod addressed_blob;
mod analytics;
mod build;
mod build_list;
mod cluster;
mod connect;
mod diff;
mod error;
mod excerpt;
mod files;
mod headline;
mod listings;
mod live;
mod markdown;
mod memo;
mod raw;
mod request;
mod router;
mod routes;
mod s3_server;
mod search;
mod secrets;
mod session;
mod share_link;
mod single_sign_on;
mod site;
mod target;
mod test_case;
mod tokens;
mod urls;

pub use access::BrowserAccess;
pub use cluster::runners::RunnerSummary;
pub use memo::BuildMemos;
pub use router::router;
pub use s3_server::S3Server;
pub use site::{BucketUsage, ClusterStatusSource, Finding, GrpcEndpoint, NodeSummary, Site};
pub use tokens::{Invited, TokenSupport};
