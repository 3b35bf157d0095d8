//! `--bucket` and the flags that configure it: the S3 server, compression, expiry and write-back.

use std::time::Duration;

use bbb_bucket::{BucketLocation, BucketSettings, MIN_EXPIRE_AFTER};

use super::{
    error::FlagError,
    machine::Machine,
    raw::Flags,
    units::format_duration,
    values::{Zero, parse_boolean, parse_timeout},
};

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

const MIN_BUCKET_BYTES: u64 = 1 << 20;

const DEFAULT_REGION: &str = "us-east-1";

/// Resolves the bucket flags.
///
/// # Errors
/// If a value is invalid, or a flag requires `--bucket` and that is missing.
pub(super) fn resolve(flags: &Flags, machine: &Machine) -> Result<Option<BucketFlags>, FlagError> {
    let empty = [
        ("region", &flags.region, "use a region, like us-east-1"),
        ("autojoin_s3", &flags.autojoin_s3, "use a key, like members"),
    ];
    for (flag, value, advice) in empty {
        if value.as_deref().is_some_and(|value| value.trim().is_empty()) {
            return Err(FlagError::value(flag, "", advice));
        }
    }
    if let Some(endpoint) = flags.endpoint.as_deref() {
        let rest = endpoint.strip_prefix("https://").or_else(|| endpoint.strip_prefix("http://"));
        if rest.is_none_or(str::is_empty) {
            let advice = "use a URL, like https://s3.example.org";
            return Err(FlagError::value("endpoint", endpoint, advice));
        }
    }
    let expire_after = flags.expire_after.as_deref();
    let expire_after = expire_after.map(parse_expiry).transpose()?;
    let compress = parse_boolean("compress", flags.compress.as_deref(), true)?;
    let Some(bucket) = flags.bucket.as_deref() else {
        return refuse_without_bucket(flags).map(|()| None);
    };
    let location = bucket.parse::<BucketLocation>();
    let location =
        location.map_err(|error| FlagError::value("bucket", bucket, error.to_string()))?;
    let for_s3 = [("region", &flags.region), ("virtual_hosted_style", &flags.virtual_hosted_style)];
    if let Some(cloud) = location.cloud()
        && let Some((flag, _)) = for_s3.iter().find(|(_, value)| value.is_some())
    {
        return Err(FlagError::Contradiction(format!(
            "--{flag} is for S3, not for {cloud}: leave it out"
        )));
    }
    let region = flags.region.as_deref().or(machine.aws_region.as_deref());
    Ok(Some(BucketFlags {
        location,
        region: region.unwrap_or(DEFAULT_REGION).trim().to_owned(),
        endpoint: flags.endpoint.clone(),
        virtual_hosted_style: parse_boolean(
            "virtual_hosted_style",
            flags.virtual_hosted_style.as_deref(),
            false,
        )?,
        compress,
        expire_after,
        size_bytes: flags.bucket_size.as_deref().map(parse_limit).transpose()?,
        write_back: parse_boolean("write_back", flags.write_back.as_deref(), false)?,
    }))
}

fn parse_expiry(text: &str) -> Result<Duration, FlagError> {
    let after = parse_timeout("expire_after", Some(text), Duration::ZERO, Zero::Refused)?;
    if after < MIN_EXPIRE_AFTER {
        let min = format_duration(MIN_EXPIRE_AFTER);
        return Err(FlagError::value(
            "expire_after",
            text,
            format!("use at least {min}, like 30d"),
        ));
    }
    Ok(after)
}

fn parse_limit(text: &str) -> Result<u64, FlagError> {
    let bytes = super::units::parse_bytes(text).filter(|bytes| *bytes >= MIN_BUCKET_BYTES);
    bytes.ok_or_else(|| {
        FlagError::value("bucket_size", text, "use a size of at least 1MiB, like 2TB")
    })
}

/// Rejects flags that have no effect without a bucket.
fn refuse_without_bucket(flags: &Flags) -> Result<(), FlagError> {
    let dependent_flags = [
        ("endpoint", flags.endpoint.is_some()),
        ("region", flags.region.is_some()),
        ("virtual_hosted_style", flags.virtual_hosted_style.is_some()),
        ("expire_after", flags.expire_after.is_some()),
        ("bucket_size", flags.bucket_size.is_some()),
        ("write_back", flags.write_back.is_some()),
    ];
    match dependent_flags.iter().find(|(_, is_set)| *is_set) {
        Some((flag, _)) => {
            let what = format!("--{flag} needs --bucket: give both or neither");
            Err(FlagError::Contradiction(what))
        }
        None => Ok(()),
    }
}
