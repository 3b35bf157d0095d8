//! The configuration of the bucket tier, which the node fills from its flags.

use std::{env, time::Duration};

use crate::location::BucketLocation;

/// The configuration of a bucket tier.
#[derive(Clone, Debug)]
pub struct BucketSettings {
    /// Where the bucket is.
    pub location: BucketLocation,
    /// The region that requests are signed for.
    pub region: String,
    /// The URL of a server that is not Amazon's.
    pub endpoint: Option<String>,
    /// Whether the bucket's name is part of the host name, not of the path.
    pub virtual_hosted_style: bool,
    /// Whether to compress blobs that arrive uncompressed.
    pub compress: bool,
    /// The memory for all buffers of the tier, in bytes. Values below 32 MiB are raised to that.
    pub buffer_bytes: u64,
    /// How long an operation may take, including retries.
    pub deadline: Duration,
    /// The age at which unused objects expire. `None` means never.
    pub expire_after: Option<Duration>,
    /// The size beyond which the least recently used entries expire. `None` means no limit. Needs
    /// format 2.
    pub limit_bytes: Option<u64>,
    /// The memory for the index of format 2, in bytes.
    pub index_bytes: u64,
    /// The memory for recently seen records of format 2, in bytes.
    pub records_bytes: u64,
    /// The name and value of a shared setting that a new bucket gets before any node can use it.
    pub initial_setting: Option<(&'static str, &'static str)>,
}

impl BucketSettings {
    /// The defaults of the command-line flags.
    pub fn new(location: BucketLocation) -> Self {
        Self {
            location,
            region: "us-east-1".to_owned(),
            endpoint: None,
            virtual_hosted_style: false,
            compress: true,
            buffer_bytes: 256 << 20,
            deadline: Duration::from_secs(50),
            expire_after: None,
            limit_bytes: None,
            index_bytes: 64 << 20,
            records_bytes: 16 << 20,
            initial_setting: None,
        }
    }
}

/// The environment variables of this process, except those that are not UTF-8.
pub(crate) fn process_variables() -> impl Iterator<Item = (String, String)> {
    env::vars_os().filter_map(|(name, value)| name.into_string().ok().zip(value.into_string().ok()))
}
