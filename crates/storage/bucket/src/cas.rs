//! Implements `Cas` for one instance.

use bbb_bucket_packs::ReadOutcome;
use bbb_digest::Digest;
use bbb_dyn_async::dyn_async;
use bbb_store::{
    Blob, Cas, Content, Encoding, Error, ReadOptions, Result, Source, SourceStream,
    checked::Hashing,
};
use bytes::Bytes;

use super::{bucket::unavailable, stores::InstanceStore};

impl InstanceStore {
    async fn store(&self, digest: Digest, source: Source, hashing: Hashing) -> Result<()> {
        if digest.is_empty() {
            return Ok(());
        }
        if digest.size_bytes() == 0 {
            let found = "no bytes, which have a different hash".to_owned();
            return Err(Error::Mismatch { expected: digest, found });
        }
        self.bucket.packs.blobs(&self.instance).put(digest, source, hashing).await
    }
}

#[dyn_async]
#[deny(clippy::missing_trait_methods)]
impl Cas for InstanceStore {
    async fn get(&self, digest: Digest, wanted: ReadOptions) -> Result<Blob> {
        if digest.is_empty() {
            let content = Content::Bytes(Bytes::new());
            return Ok(Blob { size_bytes: 0, encoding: Encoding::Identity, content });
        }
        if digest.size_bytes() == 0 {
            return Err(Error::Missing(digest));
        }
        let packs = &self.bucket.packs;
        let entry = match packs.blobs(&self.instance).get(digest, wanted).await? {
            ReadOutcome::Packed(blob) => return Ok(blob),
            // The blob predates an upgrade, and is still an object of format 1.
            ReadOutcome::Loose(entry) => entry,
        };
        let read = self.bucket.format1.get_blob(&self.instance, digest, wanted).await;
        if let Err(Error::Missing(_)) = read {
            self.bucket.confirm_miss().await?;
            packs.discard(entry).await;
        }
        read
    }

    async fn put(&self, digest: Digest, source: Source) -> Result<()> {
        self.store(digest, source, Hashing::Needed).await
    }

    async fn put_verified(&self, digest: Digest, stream: SourceStream) -> Result<()> {
        self.store(digest, stream.into(), Hashing::Skipped).await
    }

    async fn find_missing(&self, digests: &[Digest]) -> Result<Vec<Digest>> {
        let missing = self.bucket.packs.blobs(&self.instance).find_missing(digests).await;
        missing.map_err(|failure| unavailable("looking up blobs", failure))
    }

    fn verifies_reads(&self) -> bool {
        true
    }
}
