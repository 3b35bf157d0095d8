//! Existence checks (`FindMissingBlobs`) for bucket format 1: one HEAD request per blob, plus a
//! renewal if the blob is close to expiry (see `lifetime`). `existence_cache` saves most of these
//! requests.

use std::{collections::HashSet, sync::Arc};

use bbb_bucket_client::retry::Failure;
use bbb_bucket_layout::keys::ObjectKind;
use bbb_digest::{Digest, InstanceName};
use bbb_store::{Error, Result};
use futures::{StreamExt as _, TryStreamExt as _, stream};
use object_store::{ObjectMeta, path::Path};

use super::{existence_cache::ObjectId, format1::Format1, lifetime::ReadVerdict};

/// Concurrent HEAD requests per transfer that an operation is allowed. HEADs cost much less than
/// transfers.
const HEADS_PER_TRANSFER: usize = 8;

impl Format1 {
    /// Returns the blobs that are not stored, without duplicates. The others stay readable for the
    /// guaranteed lifetime.
    pub async fn find_missing(
        self: &Arc<Self>,
        instance: &InstanceName,
        digests: &[Digest],
    ) -> Result<Vec<Digest>> {
        let mut unknown = self.unknown(instance, digests);
        let mut seen = HashSet::with_capacity(unknown.len());
        unknown.retain(|digest| seen.insert(*digest));
        let lookups = stream::iter(unknown).map(|digest| async move {
            let key = self.keys.entry(ObjectKind::Blob, instance, digest);
            let id = ObjectId::of(&key);
            // A digest of size 0 with any hash but the empty blob's cannot exist.
            let exists = digest.size_bytes() > 0 && self.exists(key, id).await?;
            Ok((!exists).then_some(digest))
        });
        lookups
            .buffer_unordered(self.settings.concurrency.max(1) * HEADS_PER_TRANSFER)
            .try_filter_map(|missing| async move { Ok(missing) })
            .try_collect()
            .await
    }

    /// The blobs whose presence cannot be confirmed from memory. Sends no request.
    pub fn unknown(&self, instance: &InstanceName, digests: &[Digest]) -> Vec<Digest> {
        let is_known = |digest: Digest| {
            digest.is_empty() || self.existence.is_known(self.blob_id(instance, digest))
        };
        digests.iter().copied().filter(|digest| !is_known(*digest)).collect()
    }

    /// Adds blobs that were just written to the existence cache.
    pub fn record_written(&self, instance: &InstanceName, digests: &[Digest]) {
        for digest in digests {
            self.existence.record_seen(self.blob_id(instance, *digest));
        }
    }

    /// Removes a blob from the existence cache.
    pub fn record_missing(&self, instance: &InstanceName, digest: Digest) {
        self.existence.record_missing(self.blob_id(instance, digest));
    }

    fn blob_id(&self, instance: &InstanceName, digest: Digest) -> ObjectId {
        ObjectId::of(&self.keys.entry(ObjectKind::Blob, instance, digest))
    }

    /// Makes an object safe to report as present, renewing it if needed. Returns `false` if it
    /// counts as missing.
    pub(super) async fn ensure_alive(&self, kind: ObjectKind, meta: &ObjectMeta) -> Result<bool> {
        let Some(lifetime) = self.lifetime() else { return Ok(true) };
        lifetime.ensure_alive(kind, meta, self.settings.deadline).await.map_err(|failure| {
            let what = format!("keeping {} from expiring", meta.location);
            Error::unavailable(what, std::io::Error::other(failure))
        })
    }

    /// Whether an object must be renewed on its next use.
    pub(super) fn is_aging(&self, kind: ObjectKind, meta: &ObjectMeta) -> bool {
        self.lifetime().is_some_and(|lifetime| lifetime.is_aging(kind, meta))
    }

    /// Whether an object is young enough to report as present without renewal.
    pub(super) fn is_fresh(&self, kind: ObjectKind, meta: &ObjectMeta) -> bool {
        self.lifetime().is_none_or(|lifetime| lifetime.is_fresh(kind, meta))
    }

    /// Records a read of an object. Returns `false` if the object has expired.
    pub(super) async fn record_read(
        &self,
        kind: ObjectKind,
        id: ObjectId,
        meta: &ObjectMeta,
    ) -> bool {
        let used = match self.lifetime() {
            Some(lifetime) => lifetime.record_read(kind, meta).await,
            None => ReadVerdict::Alive,
        };
        if used == ReadVerdict::Alive {
            self.existence.record_seen(id);
        }
        used != ReadVerdict::Dead
    }

    /// Whether an object exists, according to the existence cache or else a HEAD request.
    pub(super) async fn exists(self: &Arc<Self>, key: Path, id: ObjectId) -> Result<bool> {
        if self.existence.is_known(id) {
            return Ok(true);
        }
        let (exists, has_joined) =
            self.existence.look_up(id, self.head_blob(key.clone(), id)).await?;
        if exists || !has_joined {
            return Ok(exists);
        }
        // The shared lookup began before this call and may have missed a write that was
        // acknowledged in between. Any further lookup begins after this call.
        self.existence.look_up(id, self.head_blob(key, id)).await.map(|(exists, _)| exists)
    }

    /// Sends a HEAD request for a blob and updates the existence cache.
    fn head_blob(
        self: &Arc<Self>,
        key: Path,
        id: ObjectId,
    ) -> impl Future<Output = Result<bool>> + Send + use<> {
        let bucket = Arc::clone(self);
        async move {
            match bucket.store.head(&key).await {
                Ok(meta) => {
                    let is_alive = bucket.ensure_alive(ObjectKind::Blob, &meta).await?;
                    if is_alive {
                        bucket.existence.record_seen(id);
                    }
                    Ok(is_alive)
                }
                Err(Failure::Missing) => {
                    bucket.existence.record_missing(id);
                    bucket.confirm_miss().await.map(|()| false)
                }
                Err(failure) => {
                    let what = format!("looking for {key}");
                    Err(Error::unavailable(what, std::io::Error::other(failure)))
                }
            }
        }
    }
}
