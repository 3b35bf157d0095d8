//! Writes a blob to a temporary file that readers already have open. The tiers use it to serve a
//! large blob while it is still arriving from the bucket.

use std::{fs::File, sync::Arc};

use bbb_dyn_async::dyn_async;
use bbb_store::{Error, GrowingBlob, PinnedFile, Result, checked::Hashing};
use bytes::Bytes;

use super::{
    Disk, blocking, file,
    guard::ReadGuard,
    index::{Key, size_on_disk},
    write::Upload,
};

/// An upload, and its temporary file opened a second time for reading.
pub(super) struct GrowingFile {
    disk: Arc<Disk>,
    key: Key,
    upload: Upload,
    read_only: Arc<File>,
    reader: PinnedFile,
}

impl GrowingFile {
    /// Creates the file of the blob `key`, with its full size reserved.
    pub(super) async fn begin(disk: &Arc<Disk>, key: Key, hashing: Hashing) -> Result<Self> {
        let size_bytes = key.digest.size_bytes();
        let hash = disk.hashers.begin(key.digest, hashing);
        let upload = Upload::begin(disk, key.digest, hash, size_on_disk(size_bytes)).await?;
        let path = upload.temporary.path().to_owned();
        // The bytes may not be on the device yet, so reads are verified against checksums.
        let checksums = Some(Arc::clone(&upload.unconfirmed.checksums));
        let guard = ReadGuard { path: path.clone(), pin: None, checksums };
        let opening = blocking("opening a file", move || {
            file::open(&path)
                .map_err(|error| Error::unavailable(format!("opening {}", path.display()), error))
        });
        let read_only = Arc::new(opening.await?);
        let reader = guard.attach(Arc::clone(&read_only), 0..size_bytes);
        Ok(Self { disk: Arc::clone(disk), key, upload, read_only, reader })
    }
}

#[dyn_async]
#[deny(clippy::missing_trait_methods)]
impl GrowingBlob for GrowingFile {
    fn reader(&self) -> &PinnedFile {
        &self.reader
    }

    async fn append(mut self: Box<Self>, pieces: Vec<Bytes>) -> Result<Box<dyn GrowingBlob>> {
        self.upload = self.disk.append(self.key, self.upload, pieces).await?;
        Ok(self)
    }

    async fn finish(self: Box<Self>) -> Result<PinnedFile> {
        let Self { disk, key, upload, read_only, reader } = *self;
        let checksums = Some(Arc::clone(&upload.unconfirmed.checksums));
        disk.finish(key, upload).await?;
        // There is no pin if the blob was evicted at once; the open file is still whole.
        let guard = ReadGuard { path: disk.path(&key), pin: disk.pin(&key), checksums };
        Ok(guard.attach(read_only, reader.range))
    }
}
