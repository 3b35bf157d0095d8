//! Implements `LocalFiles`: pins blobs and hard-links them into other folders on the same file
//! system, for input staging and write-back.
//!
//! File systems limit the links per file (65,000 on ext4). A file at the limit is replaced by a
//! copy, and existing links keep the old inode.

use std::{
    fs::{self, File, OpenOptions},
    io,
    os::unix::fs::MetadataExt as _,
    path::Path,
    sync::Arc,
};

use bbb_digest::Digest;
use bbb_dyn_async::dyn_async;
use bbb_store::{Error, LocalFiles, PinnedBlob, Result};

use super::{
    Disk, Reservation, blocking,
    checksums::Checksums,
    file::{self, TempFile},
    guard::ReadGuard,
    index::Key,
    input::set_input_metadata,
    instance::DiskInstance,
    layout::FileKind,
    read::{Opened, Pin},
    stripe_of,
    write_out::{Unconfirmed, lost_writes},
};

/// The most attempts to link a file that changes concurrently.
const MAX_ATTEMPTS: usize = 4;

/// If a file that hit the link limit now has no more links than this, another thread has replaced
/// it.
const FEW_LINKS: u64 = 1000;

#[dyn_async]
impl LocalFiles for DiskInstance {
    async fn pin(&self, digest: Digest, executable: bool) -> Result<Arc<dyn PinnedBlob>> {
        let kind = if executable { FileKind::Executable } else { FileKind::Blob };
        if digest.is_empty() {
            return Ok(Arc::new(EmptyFile { kind }));
        }
        Ok(Arc::new(self.pin_file(digest, kind).await?))
    }
}

impl DiskInstance {
    /// Pins the file of a blob that is not empty.
    pub(super) async fn pin_file(&self, digest: Digest, kind: FileKind) -> Result<Linkable> {
        let disk = &self.disk;
        for _ in 0..MAX_ATTEMPTS {
            let Some(blob) = self.find_to_read(FileKind::Blob, digest).await? else {
                break;
            };
            let key = Key { kind, ..blob };
            if kind == FileKind::Executable {
                let Some(_source) = disk.pin(&blob) else { continue };
                self.ensure_executable_copy(blob, key).await?;
            }
            let checksums = disk.write_out.checksums(&key);
            let Some(pin) = disk.pin(&key) else { continue };
            if checksums.is_none() || self.is_intact(key, checksums).await? {
                return Ok(Linkable { pin });
            }
        }
        Err(Error::Missing(digest))
    }

    /// Verifies a file that no `syncfs` has confirmed yet, because reads through a link bypass the
    /// store.
    async fn is_intact(&self, key: Key, checksums: Option<Arc<Checksums>>) -> Result<bool> {
        let disk = &self.disk;
        let file = match disk.open_entry(key, checksums.clone()).await? {
            Opened::Bytes(_) => return Ok(true),
            Opened::File(file) => Arc::new(file),
            Opened::Changed => {
                disk.mark_unverified(&key);
                return Ok(false);
            }
        };
        let guard = ReadGuard { path: disk.path(&key), pin: disk.pin(&key), checksums };
        let file = guard.attach(file, 0..key.digest.size_bytes());
        match blocking("verifying a blob", move || file.verify_blocking()).await {
            Err(Error::Missing(_)) => Ok(false),
            verified => verified.map(|()| true),
        }
    }

    /// Creates the executable copy of a blob if it is missing. Hard links share their mode, so one
    /// file cannot serve as both. If the blob's file has changed, marks it as unverified instead.
    async fn ensure_executable_copy(&self, blob: Key, key: Key) -> Result<()> {
        if self.find(FileKind::Executable, key.digest).await?.is_some() {
            return Ok(());
        }
        let disk = &self.disk;
        let _guard = disk.check_locks[stripe_of(key.digest)].lock().await;
        if disk.index().use_entry(&key).is_some_and(|known| known.is_verified) {
            return Ok(());
        }
        let is_copied = disk.retry_when_full(key.digest, || {
            let disk = Arc::clone(disk);
            async move {
                let reservation = disk.reserve_file(key.digest.size_bytes()).await?;
                let copy = move || Ok(disk.copy_blocking(&blob, &key, reservation));
                blocking("copying a blob", copy).await
            }
        });
        if !is_copied.await? {
            disk.mark_unverified(&blob);
        }
        Ok(())
    }
}

impl Disk {
    /// Stores a copy of the entry `from` as `to`. Returns false if the source file is gone, changed
    /// or damaged.
    fn copy_blocking(&self, from: &Key, to: &Key, reservation: Reservation) -> io::Result<bool> {
        let failures = self.write_out.failures();
        let known = self.write_out.checksums(from);
        // A failed sync discards the checksums and marks the entry as unverified. So `None` above
        // means "confirmed" only if the entry is still verified.
        if !self.index().find(from).is_some_and(|known| known.is_verified) {
            return Ok(false);
        }
        let size_bytes = to.digest.size_bytes();
        let source = self.open_expected(from, &self.path(from)).and_then(|opened| {
            let Some((blob, _)) = opened else { return Ok(None) };
            let found = Checksums::of_file(&blob, size_bytes)?;
            known.map_or(Ok(()), |known| known.verify_all(&found))?;
            Ok(Some((blob, Arc::new(found))))
        });
        let source = source.or_else(|error| self.drop_if_damaged(from, error).map(|()| None))?;
        let Some((blob, checksums)) = source else { return Ok(false) };
        let temporary = self.copy_of(blob, to)?;
        let unconfirmed = Unconfirmed { checksums, failures };
        self.commit(to, size_bytes, &temporary, Some(unconfirmed), reservation, || {})?;
        Ok(true)
    }

    /// A temporary copy of a file, with the metadata that marks it as verified.
    fn copy_of(&self, from: File, key: &Key) -> io::Result<TempFile> {
        let (mut to, temporary) = TempFile::create(self)?;
        file::copy(from, &mut to)?;
        file::seal(&to, key.kind, self.seal_mtime)?;
        Ok(temporary)
    }

    /// Replaces a file that has reached the link limit with a copy. The old inode no longer counts
    /// against the size limit, because its share per link is negligible.
    fn replace_with_copy(&self, key: &Key) -> io::Result<()> {
        let path = self.path(key);
        // If the file has changed, the caller's next attempt checks it.
        let Some((at_link_limit, _)) = self.open_expected(key, &path)? else { return Ok(()) };
        let copy = self.copy_of(at_link_limit, key)?;
        // The copy replaces a confirmed file, so it has to be on the device first.
        let written = file::open(copy.path())?;
        written.sync_all()?;
        if !file::matches_digest(&written, key.digest)? {
            return Err(lost_writes());
        }
        let _path_lock = self.path_lock(key.digest);
        if fs::metadata(&path)?.nlink() > FEW_LINKS { copy.put_in_place(&path) } else { Ok(()) }
    }
}

/// A pinned file of the store. It holds only the pin, because staging keeps one for every file of a
/// tree.
#[derive(Debug)]
pub(super) struct Linkable {
    pin: Pin,
}

#[cfg(test)]
pub(super) const LINKABLE_BYTES: usize = size_of::<Linkable>();

impl PinnedBlob for Linkable {
    fn place_at(&self, to: &Path) -> Result<()> {
        let key = self.pin.key()?;
        self.link_as_stored(to)?;
        // Set the input's mode and time through the new link, because a put may have replaced the
        // file at the store's path.
        let prepared = self.pin.disk().prepare_input(&key, to);
        prepared
            .or_else(|error| fs::remove_file(to).and(Err(error)))
            .map_err(|error| Error::unavailable(format!("linking {}", to.display()), error))
    }
}

impl Linkable {
    /// Creates a hard link that no action sees; blocks. The file keeps its time, which saves
    /// hashing it after a restart.
    pub(super) fn link_as_stored(&self, to: &Path) -> Result<()> {
        let disk = self.pin.disk();
        let key = &self.pin.key()?;
        let path = disk.path(key);
        let failed = |error| {
            let what = format!("linking {} to {}", path.display(), to.display());
            Error::unavailable(what, error)
        };
        let mut last_error = io::Error::from(io::ErrorKind::TooManyLinks);
        let mut was_replaced = false;
        for _ in 0..MAX_ATTEMPTS {
            match fs::symlink_metadata(&path) {
                Ok(metadata) if disk.is_expected(key, &metadata) => {}
                Ok(_) | Err(_) => {
                    let is_good = disk.check_blocking(key).map_err(failed)?;
                    if !is_good {
                        return Err(Error::Missing(key.digest));
                    }
                }
            }
            let linked = {
                let _path_lock = was_replaced.then(|| disk.path_lock(key.digest));
                fs::hard_link(&path, to)
            };
            match linked {
                Ok(()) => return Ok(()),
                Err(error) if error.kind() == io::ErrorKind::TooManyLinks => {
                    disk.replace_with_copy(key).map_err(failed)?;
                }
                // A concurrent put replaced the file during the call. Retry under the path lock.
                Err(error) if error.kind() == io::ErrorKind::NotFound => {
                    (last_error, was_replaced) = (error, true);
                }
                Err(error) => return Err(failed(error)),
            }
        }
        Err(failed(last_error))
    }
}

/// The empty blob, which has no stored file.
#[derive(Debug)]
struct EmptyFile {
    kind: FileKind,
}

impl PinnedBlob for EmptyFile {
    fn place_at(&self, to: &Path) -> Result<()> {
        let file: io::Result<File> = OpenOptions::new().write(true).create_new(true).open(to);
        file.and_then(|file| set_input_metadata(&file, self.kind))
            .map_err(|error| Error::unavailable(format!("creating {}", to.display()), error))
    }
}
