//! Tests of the real clients against servers on loopback, and the helpers that they share.

mod answers;
mod aws;
mod dialects;
mod renewal;

use std::sync::Arc;

use object_store::{ObjectStoreExt as _, path::Path};

use super::*;

fn owned(variables: &[(&str, &str)]) -> impl Iterator<Item = (String, String)> {
    variables.iter().map(|&(name, value)| (name.to_owned(), value.to_owned()))
}

/// An environment for S3 with only these variables.
pub(crate) fn environment(variables: &[(&str, &str)]) -> AwsEnvironment {
    AwsEnvironment::new(owned(variables))
}

/// An environment for Google and Azure with only these variables.
pub(crate) fn variables(variables: &[(&str, &str)]) -> CloudEnvironment {
    CloudEnvironment::new(owned(variables))
}

fn settings() -> BucketSettings {
    BucketSettings::new("s3://builds/prefix".parse().unwrap())
}
