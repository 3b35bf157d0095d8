//! Why a bucket cannot be opened. Each message names the setting to look at.

use std::{io, path::PathBuf};

use crate::Cloud;

/// Why a bucket cannot be used. Each message is one line and says what to check.
#[derive(Debug, thiserror::Error)]
pub enum BucketError {
    /// The endpoint is not a server URL.
    #[error("--endpoint={endpoint} is not a URL; write http://host:port or https://host")]
    Endpoint {
        /// The configured value.
        endpoint: String,
    },
    /// The flags or environment variables are inconsistent.
    #[error(
        "cannot set up S3; check --region, --endpoint and the AWS_ environment variables: {what}"
    )]
    Settings {
        /// What is wrong.
        what: String,
    },
    /// No credentials are configured, and the metadata service has none or is disabled.
    #[error(
        "found no keys for the bucket; set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or AWS_PROFILE: {what}"
    )]
    NoKeys {
        /// The underlying error.
        what: String,
    },
    /// The service or program that issues the credentials has refused.
    #[error("--bucket={location}: cannot get credentials (docs/reference/aws.md): {what}")]
    Credentials {
        /// Which bucket.
        location: String,
        /// The answer of the service or program.
        what: String,
    },
    /// The profile cannot be read, has wrong settings or has no keys.
    #[error(
        "AWS profile '{name}' cannot be used: {what}; check AWS_PROFILE and the profile's files (docs/reference/aws.md)"
    )]
    Profile {
        /// The profile's name in the AWS configuration files.
        name: String,
        /// What is wrong.
        what: String,
    },
    /// The file of certificate authorities cannot be used.
    #[error("cannot use '{bundle}' of AWS_CA_BUNDLE or of the profile's ca_bundle: {what}")]
    CaBundle {
        /// The configured path.
        bundle: String,
        /// What is wrong.
        what: String,
    },
    /// The environment variables for Google or Azure are wrong.
    #[error("cannot set up {cloud}: {what}")]
    CloudSettings {
        /// Which of the two.
        cloud: Cloud,
        /// Which variable is wrong, and how.
        what: String,
    },
    /// A request to Google or Azure failed: [`Self::NoBucket`], [`Self::Refused`],
    /// [`Self::Credentials`] or [`Self::Unreachable`] in their terms.
    #[error("--bucket={location}: {problem}: {what}")]
    CloudRequest {
        /// Which bucket.
        location: String,
        /// What failed, and what to check.
        problem: String,
        /// The server's error.
        what: String,
    },
    /// The folder of a `file://` bucket cannot be used.
    #[error("--bucket=file://{} cannot be used", folder.display())]
    Folder {
        /// The path in `--bucket`.
        folder: PathBuf,
        /// The underlying error.
        source: io::Error,
    },
    /// The bucket does not exist.
    #[error(
        "--bucket={location}: there is no such bucket; check --bucket, --endpoint and --region: {what}"
    )]
    NoBucket {
        /// Which bucket.
        location: String,
        /// The server's error.
        what: String,
    },
    /// The bucket is in another region than the configured one.
    #[error("--bucket={location}: {what}")]
    WrongRegion {
        /// Which bucket.
        location: String,
        /// What to set, and the server's error.
        what: String,
    },
    /// The server denied a request.
    #[error(
        "--bucket={location}: may not {step}; check the credentials and what they permit, --region and --endpoint: {what}"
    )]
    Refused {
        /// Which bucket.
        location: String,
        /// What was tried.
        step: &'static str,
        /// The server's error.
        what: String,
    },
    /// [`Self::Refused`], while no credentials for S3 are configured.
    #[error(
        "--bucket={location}: may not {step}; check the machine's role, which is used because AWS_ACCESS_KEY_ID, \
         AWS_PROFILE and their alternatives are not set: {what}"
    )]
    RoleRefused {
        /// Which bucket.
        location: String,
        /// What was tried.
        step: &'static str,
        /// The error of the server or the metadata service.
        what: String,
    },
    /// The server does not answer, or answers with errors.
    #[error(
        "--bucket={location}: cannot {step}; check --endpoint, --region and the network: {what}"
    )]
    Unreachable {
        /// Which bucket.
        location: String,
        /// What was tried.
        step: &'static str,
        /// What happened.
        what: String,
    },
    /// [`Self::Refused`] or [`Self::Unreachable`], for a bucket that is a folder.
    #[error(
        "--bucket={location}: cannot {step}; check that the folder is there and that this user may write it: {what}"
    )]
    FolderFails {
        /// Which bucket.
        location: String,
        /// What was tried.
        step: &'static str,
        /// What happened.
        what: String,
    },
    /// `--expire_after` is too short.
    #[error("--expire_after: {what}")]
    ExpireAfter {
        /// What is wrong.
        what: String,
    },
    /// The bucket is full.
    #[error("--bucket={location}: cannot {step}, the bucket is full: {what}")]
    Full {
        /// Which bucket.
        location: String,
        /// What was tried.
        step: &'static str,
        /// The server's error.
        what: String,
    },
    /// A read returned data that was not written.
    #[error(
        "--bucket={location}: a test object read back differently than it was written; check the \
         server and any proxy"
    )]
    ReadBackMismatch {
        /// Which bucket.
        location: String,
    },
    /// The bucket has format 1, and its upgrade was refused or has failed.
    #[error("--bucket={location}: cannot upgrade it from format 1: {what}")]
    Upgrade {
        /// Which bucket.
        location: String,
        /// Why not, and what to do.
        what: String,
    },
    /// The bucket holds another version of the layout.
    #[error(
        "--bucket={location}: has the layout '{found}', but this node supports the formats 1 and 2; use a newer release, or choose another prefix"
    )]
    Version {
        /// Which bucket.
        location: String,
        /// What was found.
        found: String,
    },
}
