//! Caches the zstd form of recently read blobs, for `read`. Many machines download the same
//! outputs, and compressing a blob costs several times as much as sending it.
//!
//! The caller first gets the blob from its store, so this cache never serves a blob that the store
//! no longer has.

use std::sync::Arc;

use bbb_digest::{Digest, InstanceName};
use bbb_store::{Blob, Content, Encoding, Error, Result, blocking, zstd};
use bytes::Bytes;
use quick_cache::{Weighter, sync::Cache};

/// Larger blobs are compressed while they are sent, and not cached.
const MAX_BLOB_BYTES: u64 = 4 << 20;

/// Smaller blobs are compressed on the async thread, in a fraction of a millisecond.
const MAX_INLINE_BYTES: usize = 64 << 10;

/// The memory of an entry besides its bytes, without the instance's name.
const ENTRY_BYTES: usize = 256;

/// Includes the instance, because a client could forge a blob with the same SHA-1 as a blob of
/// another instance.
type BlobKey = (InstanceName, Digest);

/// Compressed blobs within a memory limit. Clones share them.
#[derive(Clone, Debug)]
pub(crate) struct CompressedBlobs(Arc<Cache<BlobKey, Bytes, EntryWeight>>);

#[derive(Clone)]
struct EntryWeight;

impl Weighter<BlobKey, Bytes> for EntryWeight {
    fn weight(&self, (instance, _): &BlobKey, frame: &Bytes) -> u64 {
        (ENTRY_BYTES + instance.as_str().len() + frame.len()) as u64
    }
}

impl CompressedBlobs {
    pub(crate) fn new(limit_bytes: u64) -> Self {
        // A low estimate of the entry count gives the cache few shards, so that each shard can hold
        // the largest blob.
        let entries = (limit_bytes / (MAX_BLOB_BYTES / 16)) as usize;
        Self(Arc::new(Cache::with_weighter(entries.max(1), limit_bytes, EntryWeight)))
    }

    /// The memory that [`Self::get`] needs for this blob, or `None` if the blob must be streamed
    /// instead.
    pub(super) fn needed_bytes(blob: &Blob) -> Option<u64> {
        let is_whole = match &blob.content {
            Content::Bytes(bytes) => bytes.len() as u64 == blob.size_bytes,
            Content::File(file) => file.range == (0..blob.size_bytes),
            Content::Stream(_) => false,
        };
        let qualifies = is_whole && blob.encoding == Encoding::Identity;
        // The blob, zstd's buffer and the copy that is cached.
        (qualifies && blob.size_bytes <= MAX_BLOB_BYTES).then_some(3 * blob.size_bytes)
    }

    /// Returns the blob as one zstd frame. [`Self::needed_bytes`] must be `Some` for it. Concurrent
    /// readers compress it once.
    pub(super) async fn get(&self, key: BlobKey, blob: Blob) -> Result<Bytes> {
        self.0.get_or_insert_async(&key, compress(blob)).await
    }
}

async fn compress(blob: Blob) -> Result<Bytes> {
    let bytes = match blob.content {
        Content::File(file) => file.read(file.range.clone()).await?,
        _ => blob.into_bytes().await?,
    };
    let is_small = bytes.len() <= MAX_INLINE_BYTES;
    let encode = move || match zstd::encode_bytes(&bytes) {
        // The copy drops the unused part of zstd's buffer.
        Ok(frame) => Ok(Bytes::copy_from_slice(&frame)),
        Err(error) => Err(Error::unavailable("compressing a blob", error)),
    };
    if is_small { encode() } else { blocking("compressing a blob", encode).await }
}

#[cfg(test)]
mod tests {
    use bbb_digest::Function;

    use super::*;

    fn blob(bytes: &[u8]) -> Blob {
        let content = Content::Bytes(Bytes::copy_from_slice(bytes));
        Blob { size_bytes: bytes.len() as u64, encoding: Encoding::Identity, content }
    }

    /// Offers `content` under the digest of "one", which shows whether it is used.
    async fn read(cache: &CompressedBlobs, instance: &str, content: &[u8; 3]) -> Bytes {
        let key = (instance.parse().unwrap(), Digest::of(Function::Sha1, b"one"));
        zstd::decode_bytes(&cache.get(key, blob(content)).await.unwrap(), 3).unwrap()
    }

    #[tokio::test]
    async fn a_blob_is_compressed_once_for_each_instance() {
        let cache = CompressedBlobs::new(1 << 20);
        assert_eq!(read(&cache, "a", b"one").await, "one");
        assert_eq!(read(&cache, "a", b"two").await, "one");
        assert_eq!(read(&cache, "b", b"two").await, "two");
    }

    #[tokio::test]
    async fn nothing_is_kept_without_memory() {
        let cache = CompressedBlobs::new(0);
        assert_eq!(read(&cache, "a", b"one").await, "one");
        assert_eq!(read(&cache, "a", b"two").await, "two");
    }

    #[test]
    fn ranges_and_large_blobs_are_streamed() {
        let needed_bytes = |blob| CompressedBlobs::needed_bytes(&blob);
        assert_eq!(needed_bytes(blob(b"one")), Some(9));
        assert_eq!(needed_bytes(Blob { size_bytes: 4, ..blob(b"one") }), None);
        assert_eq!(needed_bytes(Blob { encoding: Encoding::Zstd, ..blob(b"one") }), None);
        assert_eq!(needed_bytes(blob(&vec![0; MAX_BLOB_BYTES as usize + 1])), None);
    }
}
