//! Connects to Google Cloud Storage and Azure Blob Storage, through their own APIs.
//!
//! This module lists the environment variables that a node reads for them, and adapts error
//! messages to them. `google` and `azure` build the clients. `docs/reference/google-and-azure.md`
//! has the order of credentials.

mod azure;
mod google;

use std::collections::HashMap;

use http::Uri;

use crate::{BucketError, BucketSettings, Cloud, ObjectClients, settings::process_variables};

/// What an environment variable of a [`Cloud`] holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CloudVariable {
    /// A value that may be shown.
    Setting,
    /// A credential.
    Secret,
    /// The path of a file with credentials.
    File,
    /// A credential that is valid for about an hour.
    Token,
    /// A setting that works only for one user's login, or in one container.
    Session,
}

impl CloudVariable {
    /// The cloud and the kind of a variable. `None` if a node does not read it.
    pub fn named(name: &str) -> Option<(Cloud, Self)> {
        let google = google::VARIABLES.iter().map(|variable| (Cloud::Google, variable));
        let azure = azure::VARIABLES.iter().map(|variable| (Cloud::Azure, variable));
        google
            .chain(azure)
            .find_map(|(cloud, &(known, kind))| (known == name).then_some((cloud, kind)))
    }

    /// Whether the value must not be shown.
    pub fn is_secret(self) -> bool {
        matches!(self, Self::Secret | Self::Token)
    }
}

impl Cloud {
    /// Builds the clients for a bucket or container. Sends no request.
    pub fn connect(
        self,
        environment: &CloudEnvironment,
        bucket: &str,
        settings: &BucketSettings,
    ) -> Result<ObjectClients, BucketError> {
        let endpoint = settings.endpoint.as_deref().map(|flag| {
            server_url(flag).ok_or_else(|| BucketError::Endpoint { endpoint: flag.to_owned() })
        });
        let endpoint = endpoint.transpose()?;
        let connected = match self {
            Self::Google => google::connect(environment, bucket, endpoint),
            Self::Azure => azure::connect(environment, bucket, endpoint),
        };
        connected.map_err(|what| BucketError::CloudSettings { cloud: self, what })
    }

    /// Replaces the advice for S3 in the error of a request by that for this cloud.
    pub fn explain(self, environment: &CloudEnvironment, error: BucketError) -> BucketError {
        let (source, address) = match self {
            Self::Google => (google::credential_source(environment), "--endpoint"),
            Self::Azure => {
                (azure::credential_source(environment), "AZURE_STORAGE_ACCOUNT, --endpoint")
            }
        };
        let credentials = source.unwrap_or_else(|| {
            let variable = self.key_variable();
            format!(
                "the machine's identity (used because {variable} and its alternatives are not set)"
            )
        });
        // A step may end in the name of S3's permission, as in "read (s3:GetObject)". That part is
        // cut off.
        let verb = |step: &'static str| step.split_once(" (").map_or(step, |(verb, _)| verb);
        let (location, problem, what) = match error {
            BucketError::NoBucket { location, what } => {
                let noun = if self == Self::Azure { "container" } else { "bucket" };
                (location, format!("there is no such {noun}; check {address} and --bucket"), what)
            }
            BucketError::Refused { location, step, what } => {
                let (verb, role) = (verb(step), self.role());
                (location, format!("may not {verb}; check {credentials} and grant '{role}'"), what)
            }
            BucketError::Credentials { location, what } => {
                (location, format!("cannot get credentials; check {credentials}"), what)
            }
            BucketError::Unreachable { location, step, what } => {
                let verb = verb(step);
                (
                    location,
                    format!("cannot {verb}; check {address}, the network and {credentials}"),
                    what,
                )
            }
            other => return other,
        };
        BucketError::CloudRequest { location, problem, what }
    }
}

/// The variables of both clouds and `HOME`, trimmed and without the empty ones.
pub struct CloudEnvironment(HashMap<String, String>);

impl CloudEnvironment {
    pub(crate) fn of_process() -> Self {
        Self::new(process_variables())
    }

    /// Reads `variables` instead of those of the process.
    pub fn new(variables: impl Iterator<Item = (String, String)>) -> Self {
        let known =
            variables.filter(|(name, _)| name == "HOME" || CloudVariable::named(name).is_some());
        let trimmed = known.map(|(name, value)| (name, value.trim().to_owned()));
        Self(trimmed.filter(|(_, value)| !value.is_empty()).collect())
    }

    fn get(&self, name: &str) -> Option<&str> {
        self.0.get(name).map(String::as_str)
    }
}

/// Parses an HTTP or HTTPS URL that may have a path, but no query.
fn server_url(text: &str) -> Option<Uri> {
    let url: Uri = text.parse().ok()?;
    let has_host = url.host().is_some_and(|host| !host.is_empty());
    (matches!(url.scheme_str()?, "http" | "https") && has_host && url.query().is_none())
        .then_some(url)
}
