//! Gets single input blobs from the store for `fill`: as a file to link to, or as content to copy.

use std::{path::PathBuf, sync::Arc};

use bbb_digest::Digest;
use bbb_store::{
    Blob, Content, Encoding, Error as Storage, LocalFiles, PinnedBlob, Stores, Wanted,
};
use bytes::Bytes;
use futures::TryStreamExt as _;
use tokio::io::AsyncWriteExt as _;

use crate::{error::Error, tree_writer::FileContent};

/// Pins a file to link to. Returns `None` if the store lacks the blob or the space for it, in which
/// case the caller copies it.
pub(crate) async fn pin(
    links: &dyn LocalFiles,
    digest: Digest,
    executable: bool,
) -> Result<Option<Arc<dyn PinnedBlob>>, Error> {
    match links.pin(digest, executable).await {
        Ok(file) => Ok(Some(file)),
        Err(Storage::Missing(_) | Storage::Full { .. }) => Ok(None),
        Err(error) => Err(Error::storage(format!("fetch the input {digest}"), error)),
    }
}

/// The content of a blob, and whether it had to be downloaded. A streamed blob is written to the path that `spool_path` gives.
pub(crate) async fn fetch_content(
    stores: &Stores,
    digest: Digest,
    spool_path: impl FnOnce() -> PathBuf,
) -> Result<(FileContent, bool), Error> {
    if digest.is_empty() {
        return Ok((FileContent::Bytes(Bytes::new()), false));
    }
    let unreadable = |error| Error::storage(format!("fetch the input {digest}"), error);
    let blob = stores.cas.get(digest, Wanted::ALL).await.map_err(unreadable)?;
    let was_downloaded = matches!(blob.content, Content::Stream(_));
    let content = match (blob.encoding, blob.content) {
        (Encoding::Identity, Content::Bytes(bytes)) => FileContent::Bytes(bytes),
        (Encoding::Identity, Content::File(file)) => FileContent::Stored(file),
        (encoding, content) => {
            let blob = Blob { size_bytes: blob.size_bytes, encoding, content };
            let path = spool_path();
            let fault = |error| Error::fault(format!("write {}", path.display()), error);
            if let Some(folder) = path.parent() {
                tokio::fs::create_dir_all(folder).await.map_err(fault)?;
            }
            let mut file = tokio::fs::File::create_new(&path).await.map_err(fault)?;
            let mut stream = blob.into_stream();
            let mut written = 0;
            while let Some(bytes) = stream.try_next().await.map_err(unreadable)? {
                file.write_all(&bytes).await.map_err(fault)?;
                written += bytes.len() as u64;
            }
            file.flush().await.map_err(fault)?;
            // Closed here, not some time later, so that no action finds it open for writing.
            drop(file.into_std().await);
            if written != digest.size_bytes() {
                let what = format!("fetched {written} bytes for the input {digest}");
                return Err(Error::Unable(what));
            }
            FileContent::Spooled(path)
        }
    };
    Ok((content, was_downloaded))
}
