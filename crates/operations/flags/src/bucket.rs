//! `--bucket` and the flags that configure it: the S3 server, compression, expiry and write-back.

use std::time::Duration;

use bbb_bucket::{BucketLocation, BucketSettings};

use super::{error::FlagError, machine::Machine, raw::Flags};

/// `--bucket` and related flags.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BucketFlags {
    /// A bucket with its prefix, or a folder.
    pub location: BucketLocation,
    /// The region of an S3 bucket.
    pub region: String,
    /// The URL of an S3 server other than Amazon's, or of an emulator of Google or Azure.
    pub endpoint: Option<String>,
    /// Whether the bucket is part of the endpoint's host name.
    pub virtual_hosted_style: bool,
    /// Whether blobs are written as zstd frames.
    pub compress: bool,
    /// `--expire_after`. An unused entry is sure to be retained for half of this time. `None`
    /// disables expiry.
    pub expire_after: Option<Duration>,
    /// The size beyond which the least recently used entries expire.
    pub size_bytes: Option<u64>,
    /// Whether writes are acknowledged before they are in the bucket.
    pub write_back: bool,
}

impl BucketFlags {
    /// The settings of the bucket store, with its default limits.
    pub fn settings(&self) -> BucketSettings {
        BucketSettings {
            region: self.region.clone(),
            endpoint: self.endpoint.clone(),
            virtual_hosted_style: self.virtual_hosted_style,
            compress: self.compress,
            expire_after: self.expire_after,
            limit_bytes: self.size_bytes,
            ..BucketSettings::new(self.location.clone())
        }
    }
}

const DEFAULT_REGION: &str = "us-east-1";

const FLAGS_FOR_S3: [&str; 2] = ["region", "virtual_hosted_style"];
const FLAGS_THAT_NEED_A_BUCKET: [&str; 6] =
    ["endpoint", "region", "virtual_hosted_style", "expire_after", "bucket_size", "write_back"];

/// Refuses a flag that would have no effect, without a bucket or with this kind of bucket.
pub(super) fn resolve(flags: &Flags, machine: &Machine) -> Result<Option<BucketFlags>, FlagError> {
    let refuse = |what| Err(FlagError::Contradiction(what));
    let Some(location) = &flags.bucket else {
        return match flags.sources.first_of(&FLAGS_THAT_NEED_A_BUCKET) {
            Some(flag) => refuse(format!("--{flag} needs --bucket: give both or neither")),
            None => Ok(None),
        };
    };
    if let Some(cloud) = location.cloud()
        && let Some(flag) = flags.sources.first_of(&FLAGS_FOR_S3)
    {
        return refuse(format!("--{flag} is for S3, not for {cloud}: leave it out"));
    }
    let region = flags.region.as_deref().or(machine.aws_region.as_deref());
    Ok(Some(BucketFlags {
        location: location.clone(),
        region: region.unwrap_or(DEFAULT_REGION).trim().to_owned(),
        endpoint: flags.endpoint.clone(),
        virtual_hosted_style: flags.virtual_hosted_style,
        compress: flags.compress,
        expire_after: flags.expire_after,
        size_bytes: flags.bucket_size,
        write_back: flags.write_back,
    }))
}
