//! Implements `Cas` for one instance in the bucket, and the existence checks and expiry-safe writes
//! that it needs.

use std::{collections::HashSet, fmt, future::Future, sync::Arc};

use async_trait::async_trait;
use bbb_digest::{Digest, InstanceName};
use bbb_store::{
    Blob, Cas, Content, Encoding, Error, Result, Source, SourceStream, Wanted, checked::Hashing,
};
use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use object_store::{ObjectMeta, PutPayload, path::Path};

use super::{Bucket, existence::Id, keys::Kind, lifetime::Used, read::BlobObject, retry::Failure};

/// How often an object is written if a delete meant for its expired predecessor removes it.
const MAX_WRITES: u32 = 3;

/// Concurrent HEAD requests per transfer that an operation is allowed. HEADs cost much less than
/// transfers.
const HEADS_PER_TRANSFER: usize = 8;

/// The blobs of one instance.
#[derive(Clone, Debug)]
pub(super) struct BucketCas {
    bucket: Arc<Bucket>,
    instance: InstanceName,
}

impl BucketCas {
    pub(super) fn new(bucket: &Arc<Bucket>, instance: &InstanceName) -> Self {
        Self { bucket: Arc::clone(bucket), instance: instance.clone() }
    }

    async fn store(&self, digest: Digest, source: Source, hashing: Hashing) -> Result<()> {
        if digest.is_empty() {
            return Ok(());
        }
        if digest.size_bytes() == 0 {
            let found = "no bytes, which have a different hash".to_owned();
            return Err(Error::Mismatch { expected: digest, found });
        }
        self.place(digest).write(source, hashing).await
    }

    fn place(&self, digest: Digest) -> BlobObject {
        let key = self.bucket.keys.entry(Kind::Blob, &self.instance, digest);
        let id = Id::of(&key);
        BlobObject { bucket: Arc::clone(&self.bucket), digest, key, id }
    }
}

#[async_trait]
#[deny(clippy::missing_trait_methods)]
impl Cas for BucketCas {
    async fn get(&self, digest: Digest, wanted: Wanted) -> Result<Blob> {
        if digest.is_empty() {
            let content = Content::Bytes(Bytes::new());
            return Ok(Blob { size_bytes: 0, encoding: Encoding::Identity, content });
        }
        if digest.size_bytes() == 0 {
            return Err(Error::Missing(digest));
        }
        self.place(digest).read(wanted).await
    }

    async fn put(&self, digest: Digest, source: Source) -> Result<()> {
        self.store(digest, source, Hashing::Needed).await
    }

    async fn put_verified(&self, digest: Digest, stream: SourceStream) -> Result<()> {
        self.store(digest, stream.into(), Hashing::Skipped).await
    }

    async fn find_missing(&self, digests: &[Digest]) -> Result<Vec<Digest>> {
        let mut seen = HashSet::with_capacity(digests.len());
        let unknown: Vec<BlobObject> = digests
            .iter()
            .filter(|digest| !digest.is_empty() && seen.insert(**digest))
            .map(|digest| self.place(*digest))
            .filter(|place| !self.bucket.existence.is_known(place.id))
            .collect();
        let looks = stream::iter(unknown).map(|place| async move {
            let BlobObject { bucket, digest, key, id } = place;
            // A digest of size 0 with any hash but the empty blob's cannot exist.
            let is_there = digest.size_bytes() > 0 && bucket.exists(key, id).await?;
            Ok((!is_there).then_some(digest))
        });
        let at_once = self.bucket.settings.concurrency.max(1) * HEADS_PER_TRANSFER;
        looks
            .buffer_unordered(at_once)
            .try_filter_map(|missing| async move { Ok(missing) })
            .try_collect()
            .await
    }

    fn verifies_reads(&self) -> bool {
        true
    }
}

impl Bucket {
    /// Records that the bucket has just acknowledged another node's writes of these blobs, which
    /// saves existence checks.
    pub fn note_written(&self, instance: &InstanceName, digests: &[Digest]) {
        for digest in digests {
            self.existence.saw(Id::of(&self.keys.entry(Kind::Blob, instance, *digest)));
        }
    }

    /// Removes a blob from the existence cache, because another node has just found it missing.
    pub fn note_missing(&self, instance: &InstanceName, digest: Digest) {
        self.existence.gone(Id::of(&self.keys.entry(Kind::Blob, instance, digest)));
    }

    /// Returns the digests that are not in the existence cache. Sends no request.
    pub fn unknown(&self, instance: &InstanceName, digests: &[Digest]) -> Vec<Digest> {
        let is_known = |digest: &Digest| {
            let key = self.keys.entry(Kind::Blob, instance, *digest);
            digest.is_empty() || self.existence.is_known(Id::of(&key))
        };
        digests.iter().filter(|digest| !is_known(digest)).copied().collect()
    }

    /// Makes an object safe to report as present, renewing it if needed. Returns `false` if it
    /// counts as missing.
    pub(super) async fn hold(&self, kind: Kind, meta: &ObjectMeta) -> Result<bool> {
        let Some(lifetime) = &self.lifetime else { return Ok(true) };
        lifetime.hold(kind, meta, self.settings.deadline).await.map_err(|failure| {
            let what = format!("keeping {} from expiring", meta.location);
            Error::unavailable(what, std::io::Error::other(failure))
        })
    }

    /// Whether an object must be renewed on its next use.
    pub(super) fn is_aging(&self, kind: Kind, meta: &ObjectMeta) -> bool {
        self.lifetime.as_ref().is_some_and(|lifetime| lifetime.is_aging(kind, meta))
    }

    /// Whether an object is young enough to report as present without renewal.
    pub(super) fn is_fresh(&self, kind: Kind, meta: &ObjectMeta) -> bool {
        self.lifetime.as_ref().is_none_or(|lifetime| lifetime.is_fresh(kind, meta))
    }

    /// Records a read of an object. Returns `false` if the object has expired.
    pub(super) async fn used(&self, kind: Kind, id: Id, meta: &ObjectMeta) -> bool {
        let used = match &self.lifetime {
            Some(lifetime) => lifetime.used(kind, meta).await,
            None => Used::Alive,
        };
        if used == Used::Alive {
            self.existence.saw(id);
        }
        used != Used::Dead
    }

    /// Runs `write`, which makes an object visible, and checks that no concurrent delete removed
    /// it. Returns `false` if the object must be written again.
    pub(super) async fn keep<F>(&self, kind: Kind, key: &Path, write: F) -> Result<bool, Failure>
    where
        F: Future<Output = Result<(), Failure>>,
    {
        let Some(lifetime) = &self.lifetime else { return write.await.map(|()| true) };
        let begun = lifetime.begin_write();
        write.await?;
        lifetime.end_write(kind, key, begun).await
    }

    /// Writes a whole object, together with concurrent writes of the same key.
    pub(super) async fn put(
        &self,
        kind: Kind,
        key: &Path,
        object: PutPayload,
    ) -> Result<(), Failure> {
        let send = |object| self.put_until_kept(kind, key, object);
        self.writes.write(kind, key, object, self.settings.deadline, send).await
    }

    /// Repeats a write if a concurrent delete removed the object.
    async fn put_until_kept(
        &self,
        kind: Kind,
        key: &Path,
        object: PutPayload,
    ) -> Result<(), Failure> {
        // A collector does not delete the new object again once its deletion window is over.
        for _ in 0..MAX_WRITES {
            let put = async {
                match kind {
                    Kind::Blob => self.store.put_shared(key, object.clone()).await,
                    Kind::Result | Kind::Log | Kind::Asset => {
                        self.store.put(key, object.clone()).await
                    }
                }
            };
            if self.keep(kind, key, put).await? {
                return Ok(());
            }
        }
        Err(Failure::unknown("the object was deleted each time that it was written"))
    }

    /// Whether an object exists, according to the existence cache or else a HEAD request.
    pub(super) async fn exists(self: &Arc<Self>, key: Path, id: Id) -> Result<bool> {
        if self.existence.is_known(id) {
            return Ok(true);
        }
        let (is_there, is_late) = self.existence.look(id, self.look(key.clone(), id)).await?;
        if is_there || !is_late {
            return Ok(is_there);
        }
        // The shared lookup began before this call and may have missed a write that was
        // acknowledged in between. Any further lookup begins after this call.
        self.existence.look(id, self.look(key, id)).await.map(|(is_there, _)| is_there)
    }

    /// Sends a HEAD request for a blob and updates the existence cache.
    fn look(
        self: &Arc<Self>,
        key: Path,
        id: Id,
    ) -> impl Future<Output = Result<bool>> + Send + use<> {
        let bucket = Arc::clone(self);
        async move {
            match bucket.store.head(&key).await {
                Ok(meta) => {
                    let is_held = bucket.hold(Kind::Blob, &meta).await?;
                    if is_held {
                        bucket.existence.saw(id);
                    }
                    Ok(is_held)
                }
                Err(Failure::Missing) => {
                    bucket.existence.gone(id);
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

impl fmt::Display for BucketCas {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}[{}]", self.bucket, self.instance)
    }
}
