//! Helpers for `read_through`, `read_once` and `reuse_chunks` that read a blob from the local cache
//! or directly from the backing store, without filling the cache.

use std::{io, sync::Arc};

use bbb_digest::Digest;
use bbb_store::{Blob, Cas, Content, Encoding, Error, ReadOptions, Result, checked::verify_read};
use futures::{StreamExt as _, TryStreamExt as _, stream};

/// Reads a blob from the local cache. A failure counts as a miss.
pub(crate) async fn read_local(
    local: &dyn Cas,
    backing_store: &Arc<dyn Cas>,
    digest: Digest,
    options: ReadOptions,
) -> Option<Blob> {
    match local.get(digest, options).await {
        Ok(blob) => Some(with_fallback(blob, backing_store, digest)),
        Err(Error::Missing(_)) => None,
        Err(error) => {
            tracing::warn!(
                id = "local_read_failed", %digest, %error,
                "Failed to read from the local cache; using the backing store. If this repeats, check the disk of --cache_dir"
            );
            None
        }
    }
}

/// Makes a read of a local file continue from the backing store if the file turns out to be
/// unreadable.
pub(crate) fn with_fallback(mut blob: Blob, backing: &Arc<dyn Cas>, digest: Digest) -> Blob {
    if let Content::File(file) = &mut blob.content {
        let backing = Arc::clone(backing);
        file.fallback = Some(Arc::new(move |range| {
            let backing = Arc::clone(&backing);
            let part = ReadOptions::part(range.start, Some(range.end - range.start));
            let blob = stream::once(async move { read_direct(&backing, digest, part).await });
            blob.map_ok(Blob::into_stream).try_flatten().boxed()
        }));
    }
    blob
}

/// Reads from the backing store without caching. For a whole blob, the last piece is returned only
/// if the digest matches. Ranges are not verified here.
pub(crate) async fn read_direct(
    backing_store: &Arc<dyn Cas>,
    digest: Digest,
    options: ReadOptions,
) -> Result<Blob> {
    let damage = {
        let backing_store = Arc::clone(backing_store);
        move |error| mismatch_as_damage(error, &*backing_store)
    };
    let options = ReadOptions { prefer: Encoding::Identity, ..options };
    let mut blob = backing_store.get(digest, options).await.map_err(&damage)?;
    if !backing_store.verifies_reads() {
        blob = verify_read(blob, digest, options).await.map_err(&damage)?;
    }
    let content = match blob.content {
        Content::Stream(stream) => Content::Stream(stream.map_err(damage).boxed()),
        content => content,
    };
    Ok(Blob { content, ..blob })
}

/// Converts a digest mismatch to `Unavailable`, because in a read it is the backing store's fault
/// and not the client's.
pub(crate) fn mismatch_as_damage(error: Error, backing: &dyn Cas) -> Error {
    let Error::Mismatch { expected: digest, found } = error else { return error };
    tracing::warn!(
        id = "bucket_blob_damaged", %digest, found, %backing,
        "Blob from the backing store does not match its digest; the read fails with UNAVAILABLE. If this repeats for one digest, run `buildbuildbuild bucket check`; for many, check the network and the nodes' memory"
    );
    let source = io::Error::new(io::ErrorKind::InvalidData, format!("found {found}"));
    Error::unavailable(format!("reading {digest}: it is damaged"), source)
}
