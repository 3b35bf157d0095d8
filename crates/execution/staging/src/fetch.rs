//! Gets the blob of one input file from the CAS for `fill`: as bytes, as a pinned file of the local
//! store, or as a temporary download.

use std::{
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use bbb_digest::{Digest, InstanceName};
use bbb_store::{
    Blob, Content, Encoding, Error as Storage, LocalFiles, PinnedBlob, ReadOptions, Stores,
};
use bytes::Bytes;
use futures::TryStreamExt as _;
use tokio::io::AsyncWriteExt as _;

use crate::{error::Error, tree_writer::FileContent};

/// Numbers the temporary files of downloads. The digest is no unique name, because lazy reads may
/// fetch one blob twice at once.
static NEXT_DOWNLOAD: AtomicU64 = AtomicU64::new(0);

/// Where the inputs of an action come from.
#[derive(Clone, Debug)]
pub struct BlobSources {
    /// The action's instance. Instances share no staged files.
    pub instance: InstanceName,
    /// The stores of that instance.
    pub stores: Stores,
    /// The instance's blobs as local files, if this machine has a disk store.
    pub files: Option<Arc<dyn LocalFiles>>,
    /// How many large blobs are transferred at once.
    pub concurrency: usize,
}

impl BlobSources {
    /// Brings a blob into this machine's store and keeps it there. `None` if that cannot be done;
    /// [`Self::content`] then streams it, or finds it missing.
    pub(crate) async fn pin(
        &self,
        digest: Digest,
        is_executable: bool,
    ) -> Result<Option<Arc<dyn PinnedBlob>>, Error> {
        let Some(files) = &self.files else { return Ok(None) };
        match files.pin(digest, is_executable).await {
            Ok(file) => Ok(Some(file)),
            Err(Storage::Missing(_) | Storage::Full { .. }) => Ok(None),
            Err(error) => Err(Error::of_fetch(digest, error)),
        }
    }

    /// The content of a blob. One that comes as a stream is written into the folder `downloads`.
    pub(crate) async fn content(
        &self,
        digest: Digest,
        downloads: impl FnOnce() -> PathBuf,
    ) -> Result<FileContent, Error> {
        if digest.is_empty() {
            return Ok(FileContent::Bytes(Bytes::new()));
        }
        let blob = self.stores.cas.get(digest, ReadOptions::ALL).await;
        let Blob { size_bytes, encoding, content } =
            blob.map_err(|error| Error::of_fetch(digest, error))?;
        match (encoding, content) {
            (Encoding::Identity, Content::Bytes(bytes)) => Ok(FileContent::Bytes(bytes)),
            (Encoding::Identity, Content::File(file)) => Ok(FileContent::Stored(file)),
            (encoding, content) => {
                let blob = Blob { size_bytes, encoding, content };
                download(digest, blob, &downloads()).await.map(FileContent::Downloaded)
            }
        }
    }
}

async fn download(digest: Digest, blob: Blob, folder: &Path) -> Result<PathBuf, Error> {
    let path = folder.join(NEXT_DOWNLOAD.fetch_add(1, Ordering::Relaxed).to_string());
    let fault = |error| Error::fault(format!("write {}", path.display()), error);
    tokio::fs::create_dir_all(folder).await.map_err(fault)?;
    let mut file = tokio::fs::File::create_new(&path).await.map_err(fault)?;
    let mut stream = blob.into_stream();
    let mut written = 0;
    while let Some(bytes) = stream.try_next().await.map_err(|it| Error::of_fetch(digest, it))? {
        file.write_all(&bytes).await.map_err(fault)?;
        written += bytes.len() as u64;
    }
    file.flush().await.map_err(fault)?;
    if written != digest.size_bytes() {
        return Err(Error::fault(
            format!("fetch the input {digest}"),
            format!("got {written} bytes"),
        ));
    }
    Ok(path)
}
