//! Implements `Cas` for one instance in the bucket. `read`, `write` and `existence` do the work.

use std::{fmt, sync::Arc};

use async_trait::async_trait;
use bbb_digest::{Digest, InstanceName};
use bbb_store::{
    Blob, Cas, Content, Encoding, Error, Existence as _, Result, Source, SourceStream, Wanted,
    checked::Hashing,
};
use bytes::Bytes;

use super::{
    Bucket, existence::HeadExistence, existence_cache::ObjectId, keys::ObjectKind, read::BlobObject,
};

/// The blobs of one instance.
#[derive(Clone, Debug)]
pub(super) struct BucketCas {
    bucket: Arc<Bucket>,
    instance: InstanceName,
    existence: HeadExistence,
}

impl BucketCas {
    pub(super) fn new(bucket: &Arc<Bucket>, instance: &InstanceName) -> Self {
        let existence = HeadExistence { bucket: Arc::clone(bucket), instance: instance.clone() };
        Self { bucket: Arc::clone(bucket), instance: instance.clone(), existence }
    }

    async fn store(&self, digest: Digest, source: Source, hashing: Hashing) -> Result<()> {
        if digest.is_empty() {
            return Ok(());
        }
        if digest.size_bytes() == 0 {
            let found = "no bytes, which have a different hash".to_owned();
            return Err(Error::Mismatch { expected: digest, found });
        }
        self.object(digest).write(source, hashing).await
    }

    fn object(&self, digest: Digest) -> BlobObject {
        let key = self.bucket.keys.entry(ObjectKind::Blob, &self.instance, digest);
        let id = ObjectId::of(&key);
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
        self.object(digest).read(wanted).await
    }

    async fn put(&self, digest: Digest, source: Source) -> Result<()> {
        self.store(digest, source, Hashing::Needed).await
    }

    async fn put_verified(&self, digest: Digest, stream: SourceStream) -> Result<()> {
        self.store(digest, stream.into(), Hashing::Skipped).await
    }

    async fn find_missing(&self, digests: &[Digest]) -> Result<Vec<Digest>> {
        self.existence.find_missing(digests).await
    }

    fn verifies_reads(&self) -> bool {
        true
    }
}

impl fmt::Display for BucketCas {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}[{}]", self.bucket, self.instance)
    }
}
