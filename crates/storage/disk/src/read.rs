//! Pins, opens and reads stored files. Data in the kernel's caches is read on the async thread,
//! everything else on a blocking thread.

use std::{
    fmt,
    fs::{self, File},
    io,
    os::unix::fs::FileExt as _,
    path::Path,
    sync::Arc,
};

use bbb_store::{Error, Result};
use bytes::Bytes;

use super::{
    Disk, SMALL_BLOB_BYTES, blocking,
    checksums::Checksums,
    file,
    index::{Key, Slot},
    instance::is_absent,
    layout::FileKind,
    os,
};

/// The result of opening a stored file.
pub(super) enum Opened {
    /// The content of a small blob or a result.
    Bytes(Bytes),
    /// The open file of a large blob.
    File(File),
    /// The file is missing or changed, and needs a check.
    Changed,
}

/// Protects an entry from eviction until dropped.
pub(super) struct Pin {
    disk: Arc<Disk>,
    slot: Slot,
}

impl Pin {
    /// The store of the entry.
    pub(super) fn disk(&self) -> &Disk {
        &self.disk
    }

    /// The entry's key.
    pub(super) fn key(&self) -> Result<Key> {
        let key = self.disk.index().pinned_key(self.slot);
        key.ok_or_else(|| {
            Error::unavailable("naming a pinned file", io::ErrorKind::NotFound.into())
        })
    }
}

impl Drop for Pin {
    fn drop(&mut self) {
        self.disk.index().unpin(self.slot);
    }
}

impl fmt::Debug for Pin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Pin").field(&self.slot).finish()
    }
}

impl Disk {
    /// Pins an entry. Returns `None` if it is gone or unverified.
    pub(super) fn pin(self: &Arc<Self>, key: &Key) -> Option<Pin> {
        let mut index = self.index();
        let slot = index.find(key).filter(|known| known.is_verified)?.slot;
        index.pin(slot);
        drop(index);
        Some(Pin { disk: Arc::clone(self), slot })
    }

    /// Opens an entry's file. A small one is read, and verified against `checksums`, which a blob
    /// has until it is known to be on the device. Drops a damaged file.
    pub(super) async fn open_entry(
        self: &Arc<Self>,
        key: Key,
        checksums: Option<Arc<Checksums>>,
    ) -> Result<Opened> {
        let path = self.path(&key);
        if let Some(opened) = self.open_from_kernel_caches(&key, &path, checksums.as_deref()) {
            return Ok(opened);
        }
        let disk = Arc::clone(self);
        blocking("reading a file", move || {
            disk.open_blocking(&key, &path, checksums.as_deref())
                .or_else(|error| disk.drop_if_damaged(&key, error).map(|()| Opened::Changed))
                .map_err(|error| Error::unavailable(format!("reading {}", path.display()), error))
        })
        .await
    }

    /// Opens and reads from the kernel's caches only. Returns `None` if the blocking path is
    /// needed.
    fn open_from_kernel_caches(
        &self,
        key: &Key,
        path: &Path,
        checksums: Option<&Checksums>,
    ) -> Option<Opened> {
        let file = os::open_cached(path)?;
        let metadata = file.metadata().ok()?;
        if !self.is_expected(key, &metadata) {
            return Some(Opened::Changed);
        }
        if metadata.len() > SMALL_BLOB_BYTES {
            return (key.kind != FileKind::Result).then_some(Opened::File(file));
        }
        let mut bytes = vec![0; metadata.len() as usize];
        let count = os::read_cached(&file, &mut bytes)?;
        let is_right = count == bytes.len()
            && checksums.is_none_or(|checksums| checksums.verify(&file, 0, &bytes).is_ok());
        is_right.then(|| Opened::Bytes(bytes.into()))
    }

    /// Opens an entry's file. Returns `None` if it is missing or changed.
    pub(super) fn open_expected(
        &self,
        key: &Key,
        path: &Path,
    ) -> io::Result<Option<(File, fs::Metadata)>> {
        let file = match file::open(path) {
            Ok(file) => file,
            Err(error) if is_absent(&error) => return Ok(None),
            Err(error) if error.raw_os_error() == Some(rustix::io::Errno::LOOP.raw_os_error()) => {
                return Ok(None);
            }
            Err(error) => return Err(error),
        };
        let metadata = file.metadata()?;
        Ok(self.is_expected(key, &metadata).then_some((file, metadata)))
    }

    fn open_blocking(
        &self,
        key: &Key,
        path: &Path,
        checksums: Option<&Checksums>,
    ) -> io::Result<Opened> {
        let Some((file, metadata)) = self.open_expected(key, path)? else {
            return Ok(Opened::Changed);
        };
        if key.kind != FileKind::Result && metadata.len() > SMALL_BLOB_BYTES {
            return Ok(Opened::File(file));
        }
        let mut bytes = vec![0; metadata.len() as usize];
        file.read_exact_at(&mut bytes, 0)?;
        if let Some(checksums) = checksums {
            checksums.verify(&file, 0, &bytes)?;
        }
        Ok(Opened::Bytes(bytes.into()))
    }

    /// Whether a file's metadata shows it as unchanged. A blob must have its size and the fixed
    /// modification time of a stored file or of a staged input. Results rely on their checksum
    /// instead.
    pub(super) fn is_expected(&self, key: &Key, metadata: &fs::Metadata) -> bool {
        match key.kind {
            FileKind::Result => metadata.is_file(),
            FileKind::Blob | FileKind::Executable => {
                file::is_sealed(metadata, key.digest.size_bytes(), self.seal_mtime)
                    || self.is_intact_input(key, metadata)
            }
        }
    }
}

/// The first `size_bytes` of a small file, if reading them needs nothing but the kernel's caches.
pub(super) fn read_from_kernel_caches(path: &Path, size_bytes: u64) -> Option<Bytes> {
    if size_bytes > SMALL_BLOB_BYTES {
        return None;
    }
    let mut bytes = vec![0; size_bytes as usize];
    let count = os::read_cached(&os::open_cached(path)?, &mut bytes)?;
    (count == bytes.len()).then(|| bytes.into())
}
