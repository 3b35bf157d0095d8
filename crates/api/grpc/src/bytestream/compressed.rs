//! Caches the zstd form of recently read blobs, for `read`. Many machines download the same
//! outputs, and compressing a blob costs several times as much as sending it.
//!
//! The caller first gets the blob from its store, so this cache never serves a blob that the store
//! no longer has.

use std::sync::{Arc, Mutex};

use bbb_digest::{Digest, InstanceName};
use bbb_store::{Blob, Content, Encoding, Error, Result, blocking, zstd};
use bbb_sync::{SingleFlight, lock};
use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use hashlink::LruCache;

use crate::{Budget, Reservation};

/// Larger blobs are compressed while they are sent, so that their first reader does not wait.
const MAX_BLOB_BYTES: u64 = 4 << 20;

/// Smaller blobs are compressed on the async thread, in a fraction of a millisecond.
const MAX_INLINE_BYTES: usize = 64 << 10;

/// The memory of an entry besides its bytes, without the instance's name.
const ENTRY_BYTES: usize = 256;

/// Includes the instance, because a client could forge a blob with the same SHA-1 as a blob of
/// another instance.
pub(super) type BlobKey = (InstanceName, Digest);

pub(super) type Pieces = zstd::ByteStream<Error>;

/// Compressed blobs within a memory limit. Clones share them.
#[derive(Clone, Debug)]
pub(crate) struct CompressedBlobs {
    limit_bytes: u64,
    frames: Arc<Mutex<Frames>>,
    compressions: Arc<SingleFlight<BlobKey, Result<Bytes, Arc<Error>>>>,
}

/// The least recently used go first, because the readers of a build want its new outputs.
#[derive(Debug)]
struct Frames {
    by_key: LruCache<BlobKey, Bytes>,
    taken_bytes: u64,
}

impl CompressedBlobs {
    pub(crate) fn new(limit_bytes: u64) -> Self {
        let frames = Mutex::new(Frames { by_key: LruCache::new_unbounded(), taken_bytes: 0 });
        Self { limit_bytes, frames: Arc::new(frames), compressions: Arc::default() }
    }

    /// One frame must not displace all others.
    fn admits(&self, frame_bytes: usize) -> bool {
        frame_bytes as u64 <= self.limit_bytes / 2
    }

    fn cached(&self, key: &BlobKey) -> Option<Bytes> {
        lock(&self.frames).by_key.get(key).cloned()
    }

    fn insert(&self, key: BlobKey, frame: Bytes) {
        let weight = |(instance, _): &BlobKey, frame: &Bytes| {
            (ENTRY_BYTES + instance.as_str().len() + frame.len()) as u64
        };
        let mut frames = lock(&self.frames);
        if !self.admits(frame.len()) || frames.by_key.contains_key(&key) {
            return;
        }
        frames.taken_bytes += weight(&key, &frame);
        frames.by_key.insert(key, frame);
        while frames.taken_bytes > self.limit_bytes
            && let Some((key, frame)) = frames.by_key.remove_lru()
        {
            frames.taken_bytes -= weight(&key, &frame);
        }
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
        if let Some(frame) = self.cached(&key) {
            return Ok(frame);
        }
        let cache = self.clone();
        let (compression, _) = self.compressions.join_or_start(key.clone(), async move {
            let frame = compress(blob).await?;
            cache.insert(key, frame.clone());
            Ok(frame)
        });
        compression.await.map_err(|error| error.duplicate())
    }

    /// The cached frame, if `budget` can spare the memory until its reader drops it.
    pub(super) fn get(&self, key: &BlobKey, budget: &Budget) -> Option<Bytes> {
        let frame = self.cached(key)?;
        Some(budget.try_reserve_spare(frame.len() as u64)?.holding(frame))
    }

    /// Passes on the pieces of a blob's frame, and caches a copy once they have ended without an
    /// error. It gives up a copy that outgrows half of the cache, or what `budget` can spare.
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
                    cache.insert(key, bytes.into_boxed_slice().into());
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
        if !self.cache.admits(self.bytes.len() + piece.len()) {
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
        let cache = CompressedBlobs::new(64 << 20);
        let frame = Bytes::from(vec![0; 512 << 10]);
        let count_misses = |blobs: std::ops::Range<u32>| {
            let digests = blobs.map(|number| Digest::of(Function::Sha1, &number.to_le_bytes()));
            let keys = digests.map(|digest| (InstanceName::default(), digest));
            let missed = keys.filter(|key| cache.cached(key).is_none());
            missed.map(|key| cache.insert(key, frame.clone())).count()
        };
        for outputs in [0..50, 50..100, 100..200, 200..300, 300..400] {
            let misses = [(); 2].map(|()| count_misses(outputs.clone()));
            assert_eq!(misses, [outputs.len(), 0], "{outputs:?}");
        }
        assert_eq!(lock(&cache.frames).by_key.len(), 127);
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
