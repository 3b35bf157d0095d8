//! Turns a request that failed while opening a bucket into a [`BucketError`] that tells the
//! operator which flag, variable or permission to check.

use std::time::Duration;

use object_store::{ObjectStoreExt as _, path::Path};
use tokio::time::timeout;

use crate::{
    BucketError, BucketSettings, aws::AwsEnvironment, cloud::CloudEnvironment,
    credentials::credentials_failure, retry::Failure, store::ObjectClients,
};

/// The limit for repeating a refused request. A failure to get credentials comes from a cache.
const REPEAT_TIMEOUT: Duration = Duration::from_secs(1);

impl BucketError {
    /// The error for a request that failed during `step`.
    pub fn of(location: &str, step: &'static str, failure: Failure) -> Self {
        let location = location.to_owned();
        match failure {
            Failure::NoBucket(what) => Self::NoBucket { location, what },
            Failure::WrongRegion(what) => Self::WrongRegion { location, what },
            Failure::Refused(what) => Self::Refused { location, step, what },
            Failure::Full(what) => Self::Full { location, step, what },
            other => Self::Unreachable { location, step, what: other.to_string() },
        }
    }

    /// Tells whether the bucket has refused a read of `key`, or the issuer of the credentials has.
    /// It repeats the request, because a [`Failure`] keeps only the text of its cause.
    pub async fn attributed(self, objects: &ObjectClients, key: &Path) -> Self {
        if let Self::Refused { location, .. } = &self
            && let Ok(Err(error)) = timeout(REPEAT_TIMEOUT, objects.store.head(key)).await
            && let Some(what) = credentials_failure(&error)
        {
            return Self::Credentials { location: location.clone(), what };
        }
        self
    }

    /// Adapts the advice for Google, Azure or a folder, and for S3 without configured credentials.
    pub fn explained_by(self, settings: &BucketSettings) -> Self {
        if let Some(cloud) = settings.location.cloud() {
            return cloud.explain(&CloudEnvironment::of_process(), self);
        }
        if settings.location.is_folder() {
            return self.of_folder();
        }
        let has_keys = AwsEnvironment::of_process().has_configured_credentials();
        if has_keys { self } else { self.without_configured_keys() }
    }

    fn of_folder(self) -> Self {
        match self {
            Self::Refused { location, step, what } | Self::Unreachable { location, step, what } => {
                // The permission of S3 follows the verb.
                let step = step.split_once(" (").map_or(step, |(verb, _)| verb);
                Self::FolderFails { location, step, what }
            }
            other => other,
        }
    }

    /// Without configured credentials, the node uses the machine's role, so a refusal concerns that
    /// role. A timeout most likely means that there is no metadata service.
    fn without_configured_keys(self) -> Self {
        match self {
            Self::Refused { location, step, what } => Self::RoleRefused { location, step, what },
            Self::Unreachable { what, .. } | Self::Credentials { what, .. } => {
                Self::NoKeys { what }
            }
            other => other,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn refused_role_and_wrong_region_are_not_reported_as_missing_keys() {
        let says = |failure| {
            BucketError::of("s3://a", "read", failure).without_configured_keys().to_string()
        };
        assert!(
            says(Failure::Refused("403".into())).contains("may not read; check the machine's role")
        );
        assert_eq!(says(Failure::WrongRegion("advice".into())), "--bucket=s3://a: advice");
        assert!(says(Failure::unknown("timeout")).starts_with("found no keys"));
    }
}
