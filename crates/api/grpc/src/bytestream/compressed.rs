//! Caches the zstd form of recently read blobs, for `read`. Many machines download the same
//! outputs, and compressing a blob costs several times as much as sending it.
//!
//! The caller first gets the blob from its store, so this cache never serves a blob that the store
//! no longer has.

use std::sync::Arc;

use bbb_digest::{Digest, InstanceName};
use bbb_store::{Blob, Content, Encoding, Error, Result, blocking, zstd};
use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use quick_cache::{
    DefaultHashBuilder, OptionsBuilder, Weighter,
    sync::{Cache, DefaultLifecycle},
};

use crate::{Budget, Reservation};

/// Larger blobs are compressed while they are sent, so that their first reader does not wait.
const MAX_BLOB_BYTES: u64 = 4 << 20;

/// Smaller blobs are compressed on the async thread, in a fraction of a millisecond.
const MAX_INLINE_BYTES: usize = 64 << 10;

/// The part of the cache that protects its frames from newer ones. No frame may be larger.
const HOT_SHARE: f64 = 0.5;

/// How many evicted keys the cache remembers for each entry. A blob whose key it remembers may
/// enter the protected part.
const EVICTED_KEYS_PER_ENTRY: f64 = 1.0;

/// The memory of an entry besides its bytes, without the instance's name.
const ENTRY_BYTES: usize = 256;

/// Includes the instance, because a client could forge a blob with the same SHA-1 as a blob of
/// another instance.
pub(super) type BlobKey = (InstanceName, Digest);

pub(super) type Pieces = zstd::ByteStream<Error>;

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
        let mut options = OptionsBuilder::new();
        // A frame must fit into one shard.
        options.shards(1).weight_capacity(limit_bytes);
        options.hot_allocation(HOT_SHARE).ghost_allocation(EVICTED_KEYS_PER_ENTRY);
        #[expect(clippy::expect_used, reason = "the only required option is set")]
        let options = options.build().expect("the options are complete");
        let (hasher, lifecycle) = (DefaultHashBuilder::default(), DefaultLifecycle::default());
        Self(Arc::new(Cache::with_options(options, EntryWeight, hasher, lifecycle)))
    }

    /// Whether this is a whole, uncompressed blob that the node has at hand. No other is cached.
    pub(super) fn accepts(blob: &Blob) -> bool {
        let is_whole = match &blob.content {
            Content::Bytes(bytes) => bytes.len() as u64 == blob.size_bytes,
            Content::File(file) => file.range == (0..blob.size_bytes),
            Content::Stream(_) => false,
        };
        is_whole && blob.encoding == Encoding::Identity
    }

    /// The memory that [`Self::get_or_compress`] needs for this blob, or `None` if the blob must be
    /// streamed instead.
    pub(super) fn needed_bytes(blob: &Blob) -> Option<u64> {
        // The blob, zstd's buffer and the copy that is cached.
        (Self::accepts(blob) && blob.size_bytes <= MAX_BLOB_BYTES).then_some(3 * blob.size_bytes)
    }

    /// Returns the blob as one zstd frame. [`Self::needed_bytes`] must be `Some` for it. Concurrent
    /// readers compress it once.
    pub(super) async fn get_or_compress(&self, key: BlobKey, blob: Blob) -> Result<Bytes> {
        self.0.get_or_insert_async(&key, compress(blob)).await
    }

    /// The cached frame, if `budget` can spare the memory until its reader drops it.
    pub(super) fn get(&self, key: &BlobKey, budget: &Budget) -> Option<Bytes> {
        let frame = self.0.get(key)?;
        Some(budget.try_reserve_spare(frame.len() as u64)?.holding(frame))
    }

    /// Passes on the pieces of a blob's frame, and caches a copy once they have ended without an
    /// error. It gives up a copy that outgrows [`HOT_SHARE`], or what `budget` can spare.
    pub(super) fn record(&self, key: BlobKey, frame: Pieces, budget: &Budget) -> Pieces {
        let copy = FrameCopy {
            cache: self.clone(),
            key,
            budget: budget.clone(),
            bytes: Vec::new(),
            memory: Reservation::default(),
        };
        let pieces = stream::try_unfold((frame, Some(copy)), |(mut frame, copy)| async move {
            let Some(piece) = frame.try_next().await? else {
                if let Some(FrameCopy { cache, key, bytes, .. }) = copy {
                    cache.0.insert(key, bytes.into_boxed_slice().into());
                }
                return Ok(None);
            };
            let copy = copy.and_then(|copy| copy.extended(&piece));
            Ok(Some((piece, (frame, copy))))
        });
        pieces.boxed()
    }
}

/// The part of a frame that its first reader has got so far.
struct FrameCopy {
    cache: CompressedBlobs,
    key: BlobKey,
    budget: Budget,
    bytes: Vec<u8>,
    memory: Reservation,
}

impl FrameCopy {
    fn extended(mut self, piece: &[u8]) -> Option<Self> {
        if (self.bytes.len() + piece.len()) as f64 > self.cache.0.capacity() as f64 * HOT_SHARE {
            return None;
        }
        self.memory.merge(self.budget.try_reserve_spare(piece.len() as u64)?);
        self.bytes.extend_from_slice(piece);
        Some(self)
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
        zstd::decode_bytes(&cache.get_or_compress(key, blob(content)).await.unwrap(), 3).unwrap()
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
    fn a_full_cache_takes_in_the_outputs_of_the_next_build() {
        let CompressedBlobs(cache) = CompressedBlobs::new(64 << 20);
        let frame = Bytes::from(vec![0; 512 << 10]);
        let count_misses = |blobs: std::ops::Range<u32>| {
            let digests = blobs.map(|number| Digest::of(Function::Sha1, &number.to_le_bytes()));
            let keys = digests.map(|digest| (InstanceName::default(), digest));
            let missed = keys.filter(|key| cache.get(key).is_none());
            missed.map(|key| cache.insert(key, frame.clone())).count()
        };
        for small in [0..50, 50..100, 100..150, 150..200] {
            assert_eq!([(); 2].map(|()| count_misses(small.clone())), [50, 0], "{small:?}");
        }
        // Outputs that need over half of the cache displace the older ones in a few rounds.
        for large in [200..300, 300..400] {
            let misses = [(); 8].map(|()| count_misses(large.clone()));
            assert_eq!(misses.last(), Some(&0), "{large:?}: {misses:?}");
        }
    }

    /// Streams `pieces` through a cache of 1 MiB, stops after `count` of them, and returns what the
    /// cache then has.
    async fn recorded(pieces: Vec<Result<Bytes>>, count: usize, budget: &Budget) -> Option<Bytes> {
        let cache = CompressedBlobs::new(1 << 20);
        let key = (InstanceName::default(), Digest::of(Function::Sha1, b"one"));
        let expected: Vec<_> =
            pieces.iter().take(count).map(|it| it.as_ref().ok().cloned()).collect();
        let sent = cache.record(key.clone(), stream::iter(pieces).boxed(), budget);
        assert_eq!(sent.take(count).map(Result::ok).collect::<Vec<_>>().await, expected);
        assert_eq!(budget.free_bytes(), budget.total_bytes());
        cache.get(&key, &Budget::new(1 << 30))
    }

    #[tokio::test]
    async fn a_streamed_frame_is_cached_only_if_it_is_whole_and_fits() {
        let piece = |byte| Ok(Bytes::from(vec![byte; 200 << 10]));
        let (ample, tight) = (Budget::new(1 << 30), Budget::new(600 << 10));
        let whole = recorded(vec![piece(1), piece(2)], 3, &ample).await.unwrap();
        assert!(whole == [piece(1).unwrap(), piece(2).unwrap()].concat());

        let fault = Err(Error::unavailable("reading", std::io::Error::other("a bad block")));
        assert_eq!(recorded(vec![piece(1), fault], 3, &ample).await, None, "a failed read");
        assert_eq!(recorded(vec![piece(1), piece(2)], 1, &ample).await, None, "the client left");
        assert_eq!(
            recorded(vec![piece(1), piece(2), piece(3)], 4, &ample).await,
            None,
            "too large"
        );
        assert_eq!(recorded(vec![piece(1), piece(2)], 3, &tight).await, None, "no spare memory");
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
