//! Access to a bucket of S3, Google or Azure, or to a shared folder: locations, credentials,
//! connections and retries.
//!
//! [`connect::connect`] builds the clients, and a [`store::BucketClient`] sends requests with them.
//! Each request ends within its deadline, and a fault is never reported as a missing object. The
//! crate does not know what objects contain.

mod advice;
mod attempts;
mod aws;
pub mod budget;
mod cloud;
mod confirmed_heads;
pub mod connect;
mod credentials;
pub mod delete;
mod error;
pub mod folder;
mod hang_up;
pub mod hostile;
mod http_options;
mod list;
mod location;
pub mod peer_reads;
mod provider;
pub mod retry;
mod settings;
pub mod settings_client;
mod shared_write;
pub mod stats;
pub mod store;
#[cfg(test)]
mod tests;
mod transport;
mod wire;

pub use attempts::RecentAttempts;
pub use aws::{AwsEnvironment, S3_ENDPOINT_VARIABLES, aws_endpoint, aws_region};
pub use bbb_bucket_errors as answers;
pub use cloud::{CloudEnvironment, CloudVariable};
pub use error::BucketError;
pub use location::{BucketLocation, LocationError};
pub use provider::Cloud;
pub use settings::BucketSettings;
pub use stats::BucketStats;
pub use store::ObjectClients;
