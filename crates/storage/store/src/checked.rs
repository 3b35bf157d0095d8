//! Verifies blobs for the stores, without stalling the async runtime.

use std::convert::identity;

use bbb_digest::{Digest, Hasher};
use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _, stream, stream::BoxStream};

use crate::{Blob, Content, Error, ReadOptions, Result, blocking::blocking};

/// The largest input that is hashed inline, which takes a fraction of a millisecond.
const MAX_INLINE_HASH_BYTES: usize = 128 << 10;

/// Whether a store hashes a blob while writing it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Hashing {
    /// The store verifies the hash, as in [`Cas::put`](crate::Cas::put).
    Needed,
    /// The caller verifies the hash, as in [`Cas::put_verified`](crate::Cas::put_verified).
    Skipped,
}

/// A whole blob in memory whose hash was checked.
#[derive(Clone, Debug)]
pub struct VerifiedBlob {
    digest: Digest,
    bytes: Bytes,
}

impl VerifiedBlob {
    /// Verifies `bytes` against `digest`. Large blobs are hashed on a blocking thread.
    ///
    /// # Errors
    /// [`Error::Mismatch`] if the size or hash differs.
    pub async fn new(digest: Digest, bytes: Bytes) -> Result<Self> {
        check_size(digest, bytes.len() as u64)?;
        let hasher = Hasher::new(digest.function(), digest.size_bytes());
        check_hash(digest, hash(hasher, bytes.clone()).await?)?;
        Ok(Self { digest, bytes })
    }

    /// Wraps bytes that this process has verified already, as in a store that [verifies its
    /// reads](crate::Cas::verifies_reads).
    pub fn verified(digest: Digest, bytes: Bytes) -> Self {
        Self { digest, bytes }
    }

    /// The verified digest.
    pub fn digest(&self) -> Digest {
        self.digest
    }

    /// The blob's content.
    pub fn bytes(&self) -> &Bytes {
        &self.bytes
    }
}

/// Checks the size of a whole blob.
///
/// # Errors
/// [`Error::Mismatch`] if it is not the digest's.
pub fn check_size(expected: Digest, size_bytes: u64) -> Result<()> {
    if size_bytes == expected.size_bytes() {
        return Ok(());
    }
    Err(Error::Mismatch { expected, found: format!("{size_bytes} bytes") })
}

/// Checks the digest of what `hasher` was fed.
///
/// # Errors
/// [`Error::Mismatch`] if it is not the expected one.
pub fn check_hash(expected: Digest, hasher: Hasher) -> Result<()> {
    match hasher.finish() {
        found if found == expected => Ok(()),
        found => Err(Error::Mismatch { expected, found: found.to_string() }),
    }
}

/// Verifies a blob from a read that wants all of it: at once if it is in memory, otherwise at the
/// end of its stream. A range cannot be verified, and is returned as it is. The blob must be
/// uncompressed.
///
/// # Errors
/// [`Error::Mismatch`] if a blob in memory does not match.
pub async fn verify_read(blob: Blob, digest: Digest, options: ReadOptions) -> Result<Blob> {
    if options.within(digest.size_bytes()) != (0..digest.size_bytes()) {
        return Ok(blob);
    }
    let content = match blob.content {
        Content::Bytes(bytes) => Content::Bytes(VerifiedBlob::new(digest, bytes).await?.bytes),
        content => {
            Content::Stream(verify(digest, Blob { content, ..blob }.into_stream(), identity))
        }
    };
    Ok(Blob { content, ..blob })
}

/// Passes on the stream of a whole blob, but withholds its last piece unless the digest matches. It
/// then ends with [`Error::Mismatch`], converted by `convert`.
pub fn verify<E: Send + 'static>(
    digest: Digest,
    input: BoxStream<'static, Result<Bytes, E>>,
    convert: impl Fn(Error) -> E + Clone + Send + 'static,
) -> BoxStream<'static, Result<Bytes, E>> {
    let hasher = Hasher::new(digest.function(), digest.size_bytes());
    stream::try_unfold(Some((input, hasher)), move |state| {
        let convert = convert.clone();
        async move {
            let Some((mut input, mut hasher)) = state else { return Ok(None) };
            let mut last = Bytes::new();
            while let Some(piece) = input.try_next().await? {
                if hasher.size_bytes() + piece.len() as u64 > digest.size_bytes() {
                    let found = format!("more than {} bytes", digest.size_bytes());
                    return Err(convert(Error::Mismatch { expected: digest, found }));
                }
                hasher = hash(hasher, piece.clone()).await.map_err(convert.clone())?;
                if hasher.size_bytes() < digest.size_bytes() {
                    return Ok(Some((piece, Some((input, hasher)))));
                }
                if !piece.is_empty() {
                    last = piece;
                }
            }
            check_hash(digest, hasher).map_err(convert)?;
            Ok(Some((last, None)))
        }
    })
    .boxed()
}

/// Feeds `piece` to `hasher`, on a blocking thread if it is large.
///
/// # Errors
/// [`Error::Unavailable`] if the runtime shuts down.
pub async fn hash(mut hasher: Hasher, piece: Bytes) -> Result<Hasher> {
    if piece.len() <= MAX_INLINE_HASH_BYTES {
        hasher.update(&piece);
        return Ok(hasher);
    }
    blocking("hashing", move || {
        hasher.update(&piece);
        Ok(hasher)
    })
    .await
}

#[cfg(test)]
mod tests {
    use bbb_digest::Function;
    use futures::executor::block_on_stream;
    use proptest::{collection::vec, prelude::*};

    use super::*;

    proptest! {
        #[test]
        fn a_stream_reaches_the_size_only_if_it_matches(
            blob in vec(0..2u8, 1..4),
            pieces in vec(vec(0..2u8, 0..3), 0..4),
        ) {
            let digest = Digest::of(Function::Sha256, &blob);
            let input = stream::iter(pieces.clone()).map(|piece| Ok(piece.into())).boxed();
            let (passed, errors): (Vec<_>, Vec<_>) =
                block_on_stream(verify(digest, input, identity)).partition(Result::is_ok);
            let passed: Vec<u8> = passed.into_iter().flatten().flatten().collect();
            if pieces.concat() == blob {
                prop_assert_eq!((passed, errors.len()), (blob, 0));
            } else {
                prop_assert!(passed.len() < blob.len());
                prop_assert!(matches!(errors[..], [Err(Error::Mismatch { .. })]), "{errors:?}");
            }
        }
    }
}
