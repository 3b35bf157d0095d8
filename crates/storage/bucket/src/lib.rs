//! The bucket tier: stores blobs and results in an object store or in a folder
//! that all nodes share. Nodes use it as the backing store behind their local cache.
//!
//! Guarantees:
//! - An acknowledged write is in the bucket.
//! - Every byte is verified after download, before it is returned.
//! - A bucket fault is never reported as a miss.
//! - All buffers count against one memory budget.
//! - An operation ends within its deadline.
//!
//! This crate opens a bucket, upgrades one of format 1 (`maintenance.rs`), and passes each call to
//! `bbb-bucket-packs` (`cas.rs`, `records.rs`). `bbb-bucket-format1` reads the objects that an
//! upgrade has left in place, and `bbb-bucket-client` sends all requests. Other crates import all
//! that they need from here. The crate does not know the disk store.

mod bucket;
mod cas;
mod cluster_key;
mod identity_check;
mod index;
pub mod inspection;
mod journal;
mod maintenance;
mod marks;
mod open;
mod probe;
mod records;
mod retention;
mod retention_finding;
mod shared_settings;
mod stores;
#[cfg(test)]
mod tests;

pub use bbb_bucket_client::{
    BucketError, BucketLocation, BucketSettings, BucketStats, Cloud, CloudVariable, LocationError,
    ObjectClients, RecentAttempts, S3_ENDPOINT_VARIABLES, aws_endpoint, aws_region,
    folder::{bucket_names, remove_leftovers},
    peer_reads::BucketPeers,
};
pub use bbb_bucket_layout::{
    format::Format,
    policy::MIN_EXPIRE_AFTER,
    report::{CheckReport, MaintenanceProgress},
};
pub use bbb_bucket_packs::{
    Announcement, Announcer, BucketFindings, GUARANTEED_LIFETIME_WITH_LIMIT, SeriesPosition,
};
pub use bucket::Bucket;
pub use cluster_key::stored_cluster_key;
pub use maintenance::{Maintenance, MaintenanceError};
pub use marks::{MarkError, NodeMark};
pub use retention_finding::{RetentionFinding, RetentionKind};
