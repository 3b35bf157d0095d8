//! Tries each kind of request on a bucket and measures it, for `buildbuildbuild doctor`.
//!
//! Unlike [`Bucket::open`](super::Bucket::open), an inspection goes on after a refusal, and leaves
//! no trace of a node in the bucket. It writes two objects below `meta/probe` and deletes them;
//! without the permission to delete, it leaves them to garbage collection.

use std::{
    sync::Arc,
    time::{Duration, SystemTime},
};

use bbb_bucket_client::{
    BucketError, BucketSettings, connect,
    retry::Failure,
    stats::Request,
    store::{BucketClient, ReadRange},
};
use bbb_bucket_layout::{
    format::{VERSION_NAME, Version},
    keys::ObjectKeys,
};
use bytes::Bytes;
use futures::TryStreamExt as _;
use object_store::{ObjectStoreExt as _, path::Path};
use tokio::time::Instant;

use super::{RetentionFinding, retention};

/// The time for each request with its retries.
const DEADLINE: Duration = Duration::from_secs(5);
/// The read limit for the small probe object and for a setting.
const MAX_SMALL_BYTES: u64 = 64;
const LATENCY_SAMPLES: usize = 5;
/// The size of the object that throughput is measured with.
const LARGE_BYTES: usize = 8 << 20;
/// The time for each transfer of that object.
const LARGE_DEADLINE: Duration = Duration::from_secs(40);

/// The permissions, latency and throughput of a bucket.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Inspection {
    /// The requests that failed: the permission that each needs, and the server's answer.
    pub refusals: Vec<(&'static str, String)>,
    /// The median duration of a HEAD request.
    pub latency: Option<Duration>,
    /// The speed of one upload and of one download, in bytes per second.
    pub throughput: Option<(f64, f64)>,
    /// How far this machine's clock is ahead of the bucket's, in seconds; accurate to about a
    /// second.
    pub clock_ahead_s: Option<f64>,
    /// Whether no node has used the bucket yet.
    pub is_new: bool,
    /// Whether the bucket is known to lack [`BucketSettings::initial_setting`].
    pub lacks_initial_setting: bool,
    /// The findings about lifecycle rules and versioning; `None` for a folder.
    pub retention: Option<Vec<RetentionFinding>>,
}

/// Inspects the bucket of `settings`.
///
/// # Errors
/// If there are no credentials, or the bucket cannot be reached, does not exist, is full, or has an
/// unknown layout.
pub async fn inspect(settings: &BucketSettings) -> Result<Inspection, BucketError> {
    let objects = connect::connect(settings)?;
    let keys = ObjectKeys::new(&settings.location.prefix());
    let mut inspector = Inspector {
        store: Arc::new(BucketClient::new(objects.clone(), DEADLINE)),
        location: settings.location.to_string(),
        inspection: Inspection::default(),
    };
    let name = format!("probe/{:032x}", rand::random::<u128>());
    let [key, copy] = ["", "-copy"].map(|suffix| keys.meta(&format!("{name}{suffix}")));
    let inspected = async {
        inspector.read_version(&keys.meta(VERSION_NAME)).await?;
        if let Some((name, _)) = settings.initial_setting {
            let read =
                inspector.store.get(&keys.meta(name), ReadRange::All, MAX_SMALL_BYTES, None).await;
            inspector.inspection.lacks_initial_setting = matches!(read, Err(Failure::Missing));
        }
        if inspector.try_requests(&key, &copy, &keys.meta("probe")).await? {
            inspector.measure(&BucketClient::new(objects, LARGE_DEADLINE), &key).await;
        }
        Ok(())
    };
    inspected.await.map_err(|error: BucketError| error.explained_by(settings))?;
    let deleted = inspector.store.delete(&key).await.and(inspector.store.delete(&copy).await);
    inspector.record_refusal("s3:DeleteObject", deleted)?;
    let retention = retention::check(&inspector.store.objects, settings).await;
    Ok(Inspection { retention: retention.map(|checked| checked.findings), ..inspector.inspection })
}

struct Inspector {
    store: Arc<BucketClient>,
    location: String,
    inspection: Inspection,
}

impl Inspector {
    async fn read_version(&mut self, key: &Path) -> Result<(), BucketError> {
        match Version::read(&self.store, key).await {
            Ok(Version::Known(_)) => {}
            Ok(Version::Unknown(found)) => {
                return Err(BucketError::Version { location: self.location.clone(), found });
            }
            Ok(Version::Absent) => self.inspection.is_new = true,
            Err(failure) => {
                let error = BucketError::of(&self.location, "read", failure);
                match error.attributed(&self.store.objects, key).await {
                    // Later requests tell whether the permission to read or to list is missing.
                    BucketError::Refused { .. } => {}
                    error => return Err(error),
                }
            }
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
        self.record_refusal("s3:ListBucket", listed)?;
        let written = store.put(key, "probe".into()).await;
        let written_at = SystemTime::now();
        if self.record_refusal("s3:PutObject", written)?.is_none() {
            return Ok(false);
        }
        let read = store.get(key, ReadRange::All, MAX_SMALL_BYTES, None).await;
        let Some(read) = self.record_refusal("s3:GetObject", read)? else { return Ok(false) };
        self.inspection.clock_ahead_s =
            Some(match written_at.duration_since(read.meta.last_modified.into()) {
                Ok(ahead) => ahead.as_secs_f64(),
                Err(behind) => -behind.duration().as_secs_f64(),
            });
        self.record_refusal("s3:PutObject (copy)", store.copy(key, copy).await)?;
        let abort = || async { store.objects.store.put_multipart(copy).await?.abort().await };
        self.record_refusal(
            "s3:AbortMultipartUpload",
            store.run(Request::Multipart, /* body_bytes */ 0, abort).await,
        )?;
        Ok(true)
    }

    /// Measures latency and throughput. A figure whose requests fail stays `None`. `slow_store` has
    /// the deadline for the large object.
    async fn measure(&mut self, slow_store: &BucketClient, key: &Path) {
        let mut latencies = Vec::new();
        for _ in 0..LATENCY_SAMPLES {
            latencies.extend(timed(self.store.head(key)).await);
        }
        latencies.sort_unstable();
        self.inspection.latency = latencies.get(latencies.len() / 2).copied();
        let content = Bytes::from(vec![0x5a; LARGE_BYTES]);
        let upload = timed(slow_store.put(key, content.into())).await;
        let download = timed(slow_store.get(key, ReadRange::All, LARGE_BYTES as u64, None)).await;
        let rate = |time: Duration| LARGE_BYTES as f64 / time.as_secs_f64();
        self.inspection.throughput = upload.map(rate).zip(download.map(rate));
    }

    /// Records a refusal as a missing `permission`. Any other failure ends the inspection.
    fn record_refusal<T>(
        &mut self,
        permission: &'static str,
        outcome: Result<T, Failure>,
    ) -> Result<Option<T>, BucketError> {
        match outcome {
            Ok(value) => Ok(Some(value)),
            Err(Failure::Refused(answer)) => {
                self.inspection.refusals.push((permission, answer));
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
