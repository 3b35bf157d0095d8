//! Tests with several nodes in one process that share an in-memory bucket. Each has its own disk,
//! gRPC services and real TLS connections.
#![expect(clippy::unwrap_used, clippy::expect_used, reason = "tests")]

mod announcements;
mod assets;
mod batches;
mod faults;
mod images;
mod introductions;
mod link;
mod reads;
#[path = "../../../../storage/registry/tests/registry/server.rs"]
mod registry;
mod results;
mod rig;
mod seams;
mod work;
mod write_back;
