//! The trait that every blob storage tier and layer implements.

use std::fmt;

use bbb_digest::Digest;
use bbb_dyn_async::dyn_async;
use bytes::Bytes;

use crate::{Blob, Error, ReadOptions, Result, Source, SourceStream};

/// Content-addressed storage.
///
/// An implementation is either a tier, which stores blobs, or a layer, which wraps another `Cas`
/// and adds one policy. `Display` names it in logs. The empty blob always exists.
#[dyn_async]
pub trait Cas: Send + Sync + fmt::Debug + fmt::Display + 'static {
    /// Reads a blob or a range of it. Counts as a use of the blob.
    ///
    /// A whole blob may be returned zstd-encoded if it is stored that way. A range never is.
    ///
    /// # Errors
    /// [`Error::Missing`] if the blob is not stored, [`Error::Unavailable`] on any fault.
    async fn get(&self, digest: Digest, options: ReadOptions) -> Result<Blob>;

    /// Stores a blob. The blob is durable and readable on return.
    ///
    /// A store that already has the blob may return before it has read all of `source`.
    ///
    /// # Errors
    /// [`Error::Mismatch`], [`Error::Unreadable`] or [`Error::Interrupted`] if the source is bad,
    /// [`Error::Full`] if there is no space, [`Error::Unavailable`] on any other fault. A failed
    /// write leaves no partial or unverified blob.
    async fn put(&self, digest: Digest, source: Source) -> Result<()>;

    /// Like [`Self::put`], for uncompressed bytes that the caller hashes, so that the store need
    /// only count them. The stream must reach the blob's size only if it matches `digest`, as one
    /// from [`verify`](crate::checked::verify) does.
    ///
    /// # Errors
    /// As for [`Self::put`].
    async fn put_verified(&self, digest: Digest, stream: SourceStream) -> Result<()> {
        self.put(digest, stream.into()).await
    }

    /// Returns the digests that are not stored, without duplicates. Counts as a use of the others,
    /// which stay readable for the store's guaranteed lifetime.
    ///
    /// # Errors
    /// [`Error::Unavailable`] on any fault.
    async fn find_missing(&self, digests: &[Digest]) -> Result<Vec<Digest>>;

    /// Whether the read of a whole blob delivers its last byte only if the blob matches its digest.
    /// A cache in front of such a store need not hash the blob again.
    fn verifies_reads(&self) -> bool {
        false
    }
}

/// Convenience methods for every [`Cas`].
#[dyn_async]
pub trait CasExt: Cas {
    /// Reads a whole blob of at most `limit_bytes` into memory.
    ///
    /// # Errors
    /// As [`Cas::get`]; [`Error::Full`] if the blob is larger than the limit.
    async fn get_bytes(&self, digest: Digest, limit_bytes: u64) -> Result<Bytes> {
        let size_bytes = digest.size_bytes();
        if size_bytes > limit_bytes {
            let what = format!("blob {digest} is larger than {limit_bytes} bytes");
            return Err(Error::Full { size_bytes, what });
        }
        self.get(digest, ReadOptions::ALL).await?.into_bytes().await
    }
}

impl<C: Cas + ?Sized> CasExt for C {}
