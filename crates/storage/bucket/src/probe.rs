//! The startup check that `Bucket::open` runs. A node that cannot use its bucket exits with a
//! one-line error.

use std::time::Duration;

use object_store::{PutPayload, path::Path};
use tokio::time::{self, Instant};

use super::{
    BucketError, BucketLocation, BucketSettings, Objects,
    aws::AwsEnvironment,
    cloud::CloudEnvironment,
    keys::Keys,
    prefix,
    retry::Failure,
    store::{Part, Store},
};

/// The timeout of the whole check.
const PROBE_TIMEOUT: Duration = Duration::from_secs(10);

/// The most reads of the version object before a mismatch is reported.
const MAX_VERSION_READS: usize = 4;

/// The content of the layout's version object.
pub(super) const VERSION: &[u8] = b"buildbuildbuild bucket 1\n";

/// The name of the version object, below `meta`.
pub(super) const VERSION_NAME: &str = "version";

impl BucketError {
    /// The error for a request that failed during `step`.
    pub(super) fn of(location: &str, step: &'static str, failure: Failure) -> Self {
        let location = location.to_owned();
        match failure {
            Failure::NoBucket(what) => Self::NoBucket { location, what },
            Failure::Refused(what) => Self::Refused { location, step, what },
            Failure::Full(what) => Self::Full { location, step, what },
            other => Self::Unreachable { location, step, what: other.to_string() },
        }
    }

    /// Attributes a refusal or timeout to missing credentials, if an S3 bucket has none configured. Gives the errors of
    /// other clouds their own advice.
    pub(super) fn explained_by(self, settings: &BucketSettings) -> Self {
        if let Some(cloud) = settings.location.cloud() {
            return cloud.explain(&CloudEnvironment::of_process(), self);
        }
        let lacks_keys = matches!(settings.location, BucketLocation::S3 { .. })
            && !AwsEnvironment::of_process().names_keys();
        match self {
            Self::Refused { what, .. } | Self::Unreachable { what, .. } if lacks_keys => {
                Self::NoKeys { what }
            }
            other => other,
        }
    }
}

/// Checks a bucket and returns whether it supports conditional writes.
pub(super) async fn probe(
    objects: &Objects,
    settings: &BucketSettings,
) -> Result<bool, BucketError> {
    let probe = Probe {
        store: Store::new(objects.clone(), PROBE_TIMEOUT),
        keys: Keys::new(&prefix(&settings.location)),
        location: &settings.location,
    };
    let began = Instant::now();
    match time::timeout(PROBE_TIMEOUT, probe.run()).await {
        Ok(honours_conditions) => honours_conditions,
        Err(_) => Err(BucketError::Unreachable {
            location: settings.location.to_string(),
            step: "probe the bucket",
            what: format!("no answer within {} s", began.elapsed().as_secs()),
        }),
    }
}

struct Probe<'a> {
    store: Store,
    keys: Keys,
    location: &'a BucketLocation,
}

impl Probe<'_> {
    async fn run(&self) -> Result<bool, BucketError> {
        let token: [u8; 16] = rand::random();
        let name: String = token.iter().map(|byte| format!("{byte:02x}")).collect();
        let key = self.keys.meta(&format!("probe/{name}"));
        let body = || PutPayload::from(token.to_vec());
        // Without the list permission, S3 answers 403 for a missing object, and the cache could
        // never report a miss.
        match self.store.get(&key, Part::All, 64, None).await {
            Err(Failure::Missing) => {}
            Ok(_) => return Err(BucketError::Forgetful { location: self.location.to_string() }),
            Err(failure) => return Err(self.error("look for an object (s3:ListBucket)", failure)),
        }
        self.write(&key, body()).await?;
        self.check_token(&key, &token).await?;
        let honours_conditions = self.try_condition(&key, body()).await?;
        let deleted = self.store.delete(&key).await;
        deleted.map_err(|failure| self.error("delete (s3:DeleteObject)", failure))?;
        self.check_version().await?;
        Ok(honours_conditions)
    }

    /// Reads the token back. Retries a mismatch once, in case of corruption in transit.
    async fn check_token(&self, key: &Path, token: &[u8]) -> Result<(), BucketError> {
        for _ in 0..2 {
            let read = self.store.get(key, Part::All, 64, None).await;
            let read = read.map_err(|failure| self.error("read (s3:GetObject)", failure))?;
            if read.bytes == token {
                return Ok(());
            }
        }
        Err(BucketError::Forgetful { location: self.location.to_string() })
    }

    async fn write(&self, key: &Path, body: PutPayload) -> Result<(), BucketError> {
        let written = self.store.put_shared(key, body).await;
        written.map_err(|failure| self.error("write (s3:PutObject)", failure))
    }

    async fn try_condition(&self, key: &Path, body: PutPayload) -> Result<bool, BucketError> {
        match self.store.create(key, body).await {
            Err(Failure::Condition) => Ok(true),
            Ok(()) => Ok(false),
            // The server does not implement conditional writes.
            Err(Failure::Refused(what)) => {
                tracing::debug!(what, "The bucket refuses conditional writes");
                Ok(false)
            }
            Err(failure) => Err(self.error("write conditionally", failure)),
        }
    }

    async fn check_version(&self) -> Result<(), BucketError> {
        let key = self.keys.meta(VERSION_NAME);
        let mut before = None;
        for _ in 0..MAX_VERSION_READS {
            match self.store.get(&key, Part::All, 256, None).await {
                Ok(found) if found.bytes == VERSION => return Ok(()),
                // Two identical reads rule out corruption in transit.
                Ok(found) if before.as_ref() == Some(&found.bytes) => break,
                Ok(found) => before = Some(found.bytes),
                Err(Failure::Missing) => {
                    tracing::info!(
                        bucket = %self.location,
                        "Starting a new bucket; if it should hold data, check --bucket and that its share is mounted"
                    );
                    return self.write(&key, PutPayload::from_static(VERSION)).await;
                }
                Err(failure) => return Err(self.error("read (s3:GetObject)", failure)),
            }
        }
        let found = before.unwrap_or_default();
        Err(BucketError::Version {
            location: self.location.to_string(),
            found: String::from_utf8_lossy(&found).trim().to_owned(),
        })
    }

    fn error(&self, step: &'static str, failure: Failure) -> BucketError {
        BucketError::of(&self.location.to_string(), step, failure)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use object_store::{ObjectStore as _, ObjectStoreExt as _, memory::InMemory};

    use crate::faulty::{Faults, Faulty};

    use super::*;

    fn settings() -> BucketSettings {
        BucketSettings::new("s3://builds/a".parse().unwrap())
    }

    #[tokio::test]
    async fn probe_leaves_only_the_version_object_and_rejects_other_versions() {
        let memory = Arc::new(InMemory::new());
        let objects = Objects::with_parts(Arc::clone(&memory));
        for _ in 0..2 {
            assert!(probe(&objects, &settings()).await.unwrap());
        }
        let left = memory.list_with_delimiter(Some(&Path::from("a/v1/meta"))).await.unwrap();
        assert_eq!(left.objects.len(), 1);
        assert_eq!(left.objects[0].location.to_string(), "a/v1/meta/version");
        memory.put(&left.objects[0].location, "something else".into()).await.unwrap();
        let error = probe(&objects, &settings()).await.unwrap_err();
        assert!(matches!(error, BucketError::Version { .. }), "{error}");
    }

    #[tokio::test]
    async fn corruption_in_transit_is_not_a_version_mismatch() {
        let memory = Arc::new(InMemory::new());
        for seed in 0..200 {
            let faulty = Arc::new(Faulty::new(Arc::clone(&memory), seed));
            faulty.set(Faults { wrong_bytes: 0.15, ..Faults::default() });
            let tried = probe(&Objects::with_parts(faulty), &settings()).await;
            assert!(!matches!(tried, Err(BucketError::Version { .. })), "seed {seed}: {tried:?}");
        }
    }
}
