//! The startup check of `Bucket::open`: tests permissions, detects the bucket's format, and
//! initialises a new bucket. A node that cannot use its bucket exits with a one-line error.

use std::{pin::pin, sync::Arc, time::Duration};

use bbb_bucket_client::{
    BucketError, BucketLocation, BucketSettings, ObjectClients,
    retry::Failure,
    store::{BucketClient, LIST_PAGE, ReadRange},
};
use bbb_bucket_layout::{
    format::{Format, VERSION_NAME, Version},
    keys::ObjectKeys,
};
use bbb_bucket_packs::Packs;
use futures::{StreamExt as _, TryStreamExt as _};
use object_store::{PutPayload, path::Path};
use tokio::time::{self, Instant};

/// The read limit for the probe object.
const MAX_PROBE_BYTES: u64 = 64;
/// The timeout of the whole check.
const PROBE_TIMEOUT: Duration = Duration::from_secs(10);

/// Checks a bucket, and sets it up if it is new. Returns its format.
pub(super) async fn probe(
    objects: &ObjectClients,
    settings: &BucketSettings,
) -> Result<Format, BucketError> {
    let probe = Probe {
        store: Arc::new(BucketClient::new(objects.clone(), PROBE_TIMEOUT)),
        keys: ObjectKeys::new(&settings.location.prefix()),
        location: &settings.location,
        settings,
    };
    let began = Instant::now();
    match time::timeout(PROBE_TIMEOUT, probe.run()).await {
        Ok(probed) => probed,
        Err(_) => Err(BucketError::Unreachable {
            location: settings.location.to_string(),
            step: "probe the bucket",
            what: format!("no answer within {} s", began.elapsed().as_secs()),
        }),
    }
}

struct Probe<'a> {
    store: Arc<BucketClient>,
    settings: &'a BucketSettings,
    keys: ObjectKeys,
    location: &'a BucketLocation,
}

impl Probe<'_> {
    async fn run(&self) -> Result<Format, BucketError> {
        let token: [u8; 16] = rand::random();
        let name: String = token.iter().map(|byte| format!("{byte:02x}")).collect();
        let key = self.keys.meta(&format!("probe/{name}"));
        // Without the list permission, S3 answers 403 for a missing object, and the cache could
        // never report a miss.
        match self.store.get(&key, ReadRange::All, MAX_PROBE_BYTES, None).await {
            Err(Failure::Missing) => {}
            Ok(_) => {
                return Err(BucketError::ReadBackMismatch { location: self.location.to_string() });
            }
            Err(failure) => {
                let error = self.error("look for an object (s3:ListBucket)", failure);
                return Err(error.attributed(&self.store.objects, &key).await);
            }
        }
        match self.try_writes(&key, &token).await {
            Ok(()) => self.format().await,
            // Start despite the full bucket, because only a running node can free space.
            Err(BucketError::Full { .. }) if matches!(self.format().await, Ok(Format::Two)) => {
                Ok(Format::Two)
            }
            Err(error) => Err(error),
        }
    }

    /// Writes, reads back and deletes a test object that holds the random `token`.
    async fn try_writes(&self, key: &Path, token: &[u8]) -> Result<(), BucketError> {
        self.write(key, token.to_vec().into()).await?;
        self.check_token(key, token).await?;
        let deleted = self.store.delete(key).await;
        deleted.map_err(|failure| self.error("delete (s3:DeleteObject)", failure))
    }

    /// Reads the token back. Retries a mismatch once, in case of corruption in transit.
    async fn check_token(&self, key: &Path, token: &[u8]) -> Result<(), BucketError> {
        for _ in 0..2 {
            let read = self.store.get(key, ReadRange::All, MAX_PROBE_BYTES, None).await;
            let read = read.map_err(|failure| self.error("read (s3:GetObject)", failure))?;
            if read.bytes == token {
                return Ok(());
            }
        }
        Err(BucketError::ReadBackMismatch { location: self.location.to_string() })
    }

    async fn write(&self, key: &Path, body: PutPayload) -> Result<(), BucketError> {
        let written = self.store.put_shared(key, body).await;
        written.map_err(|failure| self.error("write (s3:PutObject)", failure))
    }

    /// Reads the bucket's format. Without a version object, infers it from the contents, and sets
    /// up an empty bucket in format 2.
    async fn format(&self) -> Result<Format, BucketError> {
        let key = self.keys.meta(VERSION_NAME);
        let version = Version::read(&self.store, &key).await;
        match version.map_err(|failure| self.error("read (s3:GetObject)", failure))? {
            Version::Known(format) => return Ok(format),
            Version::Unknown(found) => {
                return Err(BucketError::Version { location: self.location.to_string(), found });
            }
            Version::Absent => {}
        }
        let has_data = Packs::has_data(&self.store, self.settings).await;
        if has_data.map_err(|failure| self.error("list (s3:ListBucket)", failure))? {
            return Ok(Format::Two);
        }
        let is_old = self.has_format_1().await;
        let is_old = is_old.map_err(|failure| self.error("list (s3:ListBucket)", failure))?;
        let format = if is_old { Format::One } else { Format::Two };
        if format == Format::Two {
            tracing::info!(
                bucket = %self.location,
                "Starting a new bucket; if it should hold data, check --bucket{}",
                if self.location.is_folder() { " and that its share is mounted" } else { "" }
            );
            if let Some((name, value)) = self.settings.initial_setting {
                self.write(&self.keys.meta(name), value.into()).await?;
            }
            let created = Packs::create(&self.store, self.settings).await;
            created.map_err(|failure| self.error("write (s3:PutObject)", failure))?;
        }
        self.write(&key, format.text().into()).await.map(|()| format)
    }

    /// Whether a bucket without a version object has objects of format 1.
    async fn has_format_1(&self) -> Result<bool, Failure> {
        if Packs::exists(&self.store, self.settings).await? {
            return Ok(false);
        }
        // The keys of blobs and results sort before `meta`, so the first page is enough.
        let mut listed = pin!(self.store.list(self.keys.folder()).take(LIST_PAGE));
        while let Some(meta) = listed.try_next().await? {
            if self.keys.parse(&meta.location).is_some() {
                return Ok(true);
            }
        }
        Ok(false)
    }

    fn error(&self, step: &'static str, failure: Failure) -> BucketError {
        BucketError::of(&self.location.to_string(), step, failure)
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;
    use std::sync::Arc;

    use bbb_test_bucket::{Faults, TestBucket};
    use object_store::{ObjectStore as _, ObjectStoreExt as _, memory::InMemory};

    use super::*;

    fn settings() -> BucketSettings {
        BucketSettings::new("s3://builds/a".parse().unwrap())
    }

    #[tokio::test]
    async fn probe_leaves_only_the_version_object_and_rejects_other_versions() {
        let memory = Arc::new(InMemory::new());
        let objects = ObjectClients::basic(Arc::clone(&memory) as _);
        for _ in 0..2 {
            assert_eq!(probe(&objects, &settings()).await.unwrap(), Format::Two);
        }
        let left = memory.list_with_delimiter(Some(&Path::from("a/v1/meta"))).await.unwrap();
        assert_eq!(left.objects.len(), 1);
        assert_eq!(left.objects[0].location.to_string(), "a/v1/meta/version");
        memory.put(&left.objects[0].location, "something else".into()).await.unwrap();
        let error = probe(&objects, &settings()).await.unwrap_err();
        assert_matches!(error, BucketError::Version { .. }, "{error}");
    }

    #[tokio::test]
    async fn corruption_in_transit_is_not_a_version_mismatch() {
        let memory = Arc::new(InMemory::new());
        for seed in 0..200 {
            let faulty = TestBucket::new(Arc::clone(&memory), seed);
            faulty.set(Faults { wrong_bytes: 0.15, ..Faults::default() });
            let tried = probe(&ObjectClients::basic(faulty), &settings()).await;
            assert!(!matches!(tried, Err(BucketError::Version { .. })), "seed {seed}: {tried:?}");
        }
    }
}
