//! Tries each kind of request on a bucket and measures it, for `buildbuildbuild doctor`.
//!
//! Unlike [`Bucket::open`](super::Bucket::open), an inspection goes on after a refusal, and registers nothing. It
//! writes two objects below `meta/probe` and deletes them; the collector removes any that it may not delete.

use std::{
    sync::Arc,
    time::{Duration, SystemTime},
};

use bbb_bucket_client::{
    BucketError, BucketSettings, connect,
    retry::Failure,
    stats::Request,
    store::{Part, Store},
};
use bbb_bucket_layout::{
    format::{Format, VERSION_NAME, Version},
    keys::Keys,
};
use bytes::Bytes;
use futures::TryStreamExt as _;
use object_store::{ObjectStoreExt as _, path::Path};
use tokio::time::Instant;

use super::{RetentionFinding, retention};

/// The time for each request with its retries.
const DEADLINE: Duration = Duration::from_secs(5);
const LATENCY_SAMPLES: usize = 5;
/// The size of the object that throughput is measured with.
const LARGE_BYTES: usize = 8 << 20;
/// The time for each transfer of that object.
const LARGE_DEADLINE: Duration = Duration::from_secs(40);

/// What a bucket allows, and how fast it is.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Inspection {
    /// The requests that failed: the permission that each needs, and the server's answer.
    pub refusals: Vec<(&'static str, String)>,
    /// The median duration of a HEAD request.
    pub latency: Option<Duration>,
    /// The speed of one upload and of one download, in bytes per second.
    pub throughput: Option<(f64, f64)>,
    /// How far this machine's clock is ahead of the bucket's, in seconds; good to about one.
    pub clock_ahead_s: Option<f64>,
    /// Whether no node has used the bucket yet.
    pub is_new: bool,
    /// Whether it is known to lack [`BucketSettings::initial_setting`].
    pub lacks_initial_setting: bool,
    /// The bucket's format, if it has one that could be read.
    pub format: Option<Format>,
    /// The findings about lifecycle rules and versioning; `None` for a folder.
    pub retention: Option<Vec<RetentionFinding>>,
}

/// Inspects the bucket of `settings`.
///
/// # Errors
/// If the bucket cannot be reached, does not exist, is full, or has an unknown layout.
pub async fn inspect(settings: &BucketSettings) -> Result<Inspection, BucketError> {
    let objects = connect::connect(settings)?;
    let keys = Keys::new(&settings.location.prefix());
    let mut inspector = Inspector {
        store: Arc::new(Store::new(objects.clone(), DEADLINE)),
        location: settings.location.to_string(),
        found: Inspection::default(),
    };
    let name = format!("probe/{:032x}", rand::random::<u128>());
    let [key, copy] = ["", "-copy"].map(|suffix| keys.meta(&format!("{name}{suffix}")));
    let inspected = async {
        inspector.read_version(&keys.meta(VERSION_NAME)).await?;
        if let Some((name, _)) = settings.initial_setting {
            let read = inspector.store.get(&keys.meta(name), Part::All, 64, None).await;
            inspector.found.lacks_initial_setting = matches!(read, Err(Failure::Missing));
        }
        if inspector.try_requests(&key, &copy, &keys.meta("probe")).await? {
            inspector.measure(&Store::new(objects, LARGE_DEADLINE), &key).await;
        }
        Ok(())
    };
    inspected.await.map_err(|error: BucketError| error.explained_by(settings))?;
    let deleted = inspector.store.delete(&key).await.and(inspector.store.delete(&copy).await);
    inspector.note("s3:DeleteObject", deleted)?;
    let retention = retention::check(
        &inspector.store.objects,
        settings,
        inspector.found.format.unwrap_or(Format::Two),
    )
    .await;
    Ok(Inspection { retention: retention.map(|checked| checked.findings), ..inspector.found })
}

struct Inspector {
    store: Arc<Store>,
    location: String,
    found: Inspection,
}

impl Inspector {
    async fn read_version(&mut self, key: &Path) -> Result<(), BucketError> {
        match Version::read(&self.store, key).await {
            Ok(Version::Known(format)) => self.found.format = Some(format),
            Ok(Version::Unknown(found)) => {
                return Err(BucketError::Version { location: self.location.clone(), found });
            }
            Ok(Version::Absent) => self.found.is_new = true,
            // Either of two permissions may be missing. Later requests tell which.
            Err(Failure::Refused(_)) => {}
            Err(failure) => return Err(BucketError::of(&self.location, "read", failure)),
        }
        Ok(())
    }

    /// Returns whether `key` could be written and read.
    async fn try_requests(
        &mut self,
        key: &Path,
        copy: &Path,
        folder: &Path,
    ) -> Result<bool, BucketError> {
        let store = Arc::clone(&self.store);
        let listed = std::pin::pin!(store.list(folder.clone())).try_next().await;
        self.note("s3:ListBucket", listed)?;
        let written = store.put(key, "probe".into()).await;
        let written_at = SystemTime::now();
        if self.note("s3:PutObject", written)?.is_none() {
            return Ok(false);
        }
        let read = store.get(key, Part::All, 64, None).await;
        let Some(read) = self.note("s3:GetObject", read)? else { return Ok(false) };
        self.found.clock_ahead_s =
            Some(match written_at.duration_since(read.meta.last_modified.into()) {
                Ok(ahead) => ahead.as_secs_f64(),
                Err(behind) => -behind.duration().as_secs_f64(),
            });
        self.note("s3:PutObject (copy)", store.copy(key, copy).await)?;
        let abort = || async { store.objects.store.put_multipart(copy).await?.abort().await };
        self.note("s3:AbortMultipartUpload", store.run(Request::Multipart, 0, abort).await)?;
        Ok(true)
    }

    /// Leaves out a figure whose requests fail. `slow_store` has the deadline for the large object.
    async fn measure(&mut self, slow_store: &Store, key: &Path) {
        let mut latencies = Vec::new();
        for _ in 0..LATENCY_SAMPLES {
            latencies.extend(timed(self.store.head(key)).await);
        }
        latencies.sort_unstable();
        self.found.latency = latencies.get(latencies.len() / 2).copied();
        let content = Bytes::from(vec![0x5a; LARGE_BYTES]);
        let upload = timed(slow_store.put(key, content.into())).await;
        let download = timed(slow_store.get(key, Part::All, LARGE_BYTES as u64, None)).await;
        let rate = |time: Duration| LARGE_BYTES as f64 / time.as_secs_f64();
        self.found.throughput = upload.map(rate).zip(download.map(rate));
    }

    /// Notes a refusal. Any other failure ends the inspection.
    fn note<T>(
        &mut self,
        permission: &'static str,
        outcome: Result<T, Failure>,
    ) -> Result<Option<T>, BucketError> {
        match outcome {
            Ok(value) => Ok(Some(value)),
            Err(Failure::Refused(answer)) => {
                self.found.refusals.push((permission, answer));
                Ok(None)
            }
            Err(failure) => Err(BucketError::of(&self.location, "inspect the bucket", failure)),
        }
    }
}

async fn timed<T>(request: impl Future<Output = Result<T, Failure>>) -> Option<Duration> {
    let began = Instant::now();
    request.await.ok().map(|_| began.elapsed())
}
