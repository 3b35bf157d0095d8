//! Implements `Cas` and `Existence` for one instance, in whichever format the bucket has.
//!
//! A node may not have noticed an upgrade yet. So it checks the format after a miss and after a
//! write in format 1.

use bbb_bucket_format1::BlobObject;
use bbb_bucket_layout::keys::ObjectKind;
use bbb_bucket_packs::ReadOutcome;
use bbb_digest::Digest;
use bbb_dyn_async::dyn_async;
use bbb_store::{
    Blob, Cas, Content, Encoding, Error, Existence, ReadOptions, Result, Source, SourceStream,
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
        if let Some(packs) = self.bucket.packs() {
            return packs.blobs(&self.instance).put(digest, source, hashing).await;
        }
        self.object(digest).write(source, hashing).await?;
        self.bucket
            .index_loose_object(ObjectKind::Blob, &self.instance, digest, /* exists */ true)
            .await
    }

    fn object(&self, digest: Digest) -> BlobObject {
        BlobObject::new(&self.bucket.format1, &self.instance, digest)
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
        // `packs()` is `None` in format 1. `confirm_miss` refreshes the format, and fails if the
        // bucket itself is gone.
        if self.bucket.packs().is_none() {
            match self.object(digest).read(wanted).await {
                Err(Error::Missing(_)) => self.bucket.confirm_miss().await?,
                read => return read,
            }
        }
        let packs = self.bucket.packs().ok_or(Error::Missing(digest))?;
        let entry = match packs.blobs(&self.instance).get(digest, wanted).await? {
            ReadOutcome::Packed(blob) => return Ok(blob),
            // The blob predates the upgrade, and is still an object of format 1.
            ReadOutcome::Loose(entry) => entry,
        };
        let read = self.object(digest).read(wanted).await;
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
        Existence::find_missing(self, digests).await
    }

    fn verifies_reads(&self) -> bool {
        true
    }
}

#[dyn_async]
#[deny(clippy::missing_trait_methods)]
impl Existence for InstanceStore {
    async fn find_missing(&self, digests: &[Digest]) -> Result<Vec<Digest>> {
        let packs = match self.bucket.packs() {
            Some(packs) => packs,
            None => {
                let missing =
                    Box::pin(self.bucket.format1.find_missing(&self.instance, digests)).await?;
                // The lookup may have revealed an upgrade. The index then decides.
                let Some(packs) = self.bucket.packs() else { return Ok(missing) };
                packs
            }
        };
        let missing = packs.blobs(&self.instance).find_missing(digests).await;
        missing.map_err(|failure| unavailable("looking up blobs", failure))
    }

    fn unknown(&self, digests: &[Digest]) -> Vec<Digest> {
        match self.bucket.packs() {
            Some(packs) => packs.unknown(&self.instance, digests),
            None => self.bucket.format1.unknown(&self.instance, digests),
        }
    }

    fn record_written(&self, digests: &[Digest]) {
        if self.bucket.packs().is_none() {
            self.bucket.format1.record_written(&self.instance, digests);
        }
    }

    fn record_missing(&self, digest: Digest) {
        self.bucket.format1.record_missing(&self.instance, digest);
    }
}
