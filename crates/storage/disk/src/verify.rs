//! Checks files that may have changed, for reads, the startup scan and the scrubber. It compares
//! size and modification time first, hashes the file if those are not conclusive, and drops damaged
//! entries.
//!
//! A file that may not have reached the device, because of a failed or missing sync, is *suspect*,
//! and is hashed whatever its metadata says.

use std::{fs, io, os::unix::fs::MetadataExt as _, sync::Arc, sync::atomic::Ordering};

use bbb_digest::Digest;
use bbb_store::{Error, Result};

use super::{Disk, blocking, file, index::Key, instance::is_absent, layout::FileKind, stripe_of};

/// The result of checking a file's metadata.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum MetadataCheck {
    /// The file is unchanged, and its entry is now marked as verified.
    Good,
    /// The file must be hashed.
    NeedsHash,
    /// The file is missing, and its entry was removed.
    Absent,
}

impl Disk {
    /// Checks the metadata of an unverified or unindexed file. Marks an intact entry as used.
    /// `segment` is the instance's folder name.
    pub(super) fn check_metadata(
        &self,
        segment: &str,
        kind: FileKind,
        digest: Digest,
    ) -> io::Result<MetadataCheck> {
        let path = self.layout.entry(segment, kind, digest);
        let _path_lock = self.path_lock(digest);
        let metadata = match path.symlink_metadata() {
            Ok(metadata) => metadata,
            Err(error) if is_absent(&error) => {
                if let Some(instance) = self.instance_folders.known(segment) {
                    self.drop_deleted(&Key { instance, kind, digest });
                }
                return Ok(MetadataCheck::Absent);
            }
            Err(error) if file::is_damage(&error) => return Ok(MetadataCheck::NeedsHash),
            Err(error) => return Err(error),
        };
        let key = Key { instance: self.instance_folders.intern(segment), kind, digest };
        let is_good = self.needs_no_hash(&key, &metadata);
        let mut index = self.index();
        match index.find(&key) {
            Some(known) if is_good => {
                index.set_verified(known.slot, /* is_verified */ true);
                index.touch(known.slot);
            }
            Some(_) => {}
            None => {
                index.insert(&key, metadata.len(), is_good);
            }
        }
        Ok(if is_good { MetadataCheck::Good } else { MetadataCheck::NeedsHash })
    }

    /// Whether an unverified entry can be trusted by its file's metadata alone.
    pub(super) fn needs_no_hash(&self, key: &Key, metadata: &fs::Metadata) -> bool {
        self.is_expected(key, metadata)
            && (key.kind == FileKind::Result || !self.write_out.is_suspect(metadata))
    }

    /// Checks an entry's file and marks the entry as used. If the file is missing or damaged,
    /// removes the entry and returns `false`.
    pub(super) async fn check(self: &Arc<Self>, key: Key) -> Result<bool> {
        let is_good = self.check_without_touch(key).await?;
        if is_good {
            self.index().use_entry(&key);
        }
        Ok(is_good)
    }

    /// Like [`Self::check`], without marking the entry as used.
    pub(super) async fn check_without_touch(self: &Arc<Self>, key: Key) -> Result<bool> {
        // Hashing can take long, so concurrent callers wait here and share one check.
        let _guard = self.check_locks[stripe_of(key.digest)].lock().await;
        if self.index().find(&key).is_some_and(|known| known.is_verified) {
            return Ok(true);
        }
        let disk = Arc::clone(self);
        blocking("checking a file", move || {
            disk.check_blocking(&key).map_err(|error| {
                Error::unavailable(format!("checking {}", disk.path(&key).display()), error)
            })
        })
        .await
    }

    /// Checks a file; blocks. The entry need not be in the index yet.
    pub(super) fn check_blocking(&self, key: &Key) -> io::Result<bool> {
        self.check_file(key).or_else(|error| self.drop_if_damaged(key, error).map(|()| false))
    }

    fn check_file(&self, key: &Key) -> io::Result<bool> {
        let path = self.path(key);
        let opened = match file::open(&path) {
            Ok(opened) => opened,
            Err(error) if is_absent(&error) => {
                let _path_lock = self.path_lock(key.digest);
                // A concurrent put may have recreated the file.
                if !path.exists() {
                    self.drop_deleted(key);
                }
                return Ok(false);
            }
            // The store never creates symlinks.
            Err(error) if error.raw_os_error() == Some(rustix::io::Errno::LOOP.raw_os_error()) => {
                self.drop_damaged(key, None);
                return Ok(false);
            }
            Err(error) => return Err(error),
        };
        let metadata = opened.metadata()?;
        let is_good = match key.kind {
            // A result's checksum is verified whenever its file is read.
            FileKind::Result => metadata.is_file(),
            FileKind::Blob | FileKind::Executable if self.write_out.is_suspect(&metadata) => {
                let is_right = file::matches_digest_on_device(&opened, key.digest)?;
                if is_right && !self.is_expected(key, &metadata) {
                    self.seal_again(&opened, key)?;
                }
                is_right
            }
            FileKind::Blob | FileKind::Executable => {
                let is_sealed =
                    file::is_sealed(&metadata, key.digest.size_bytes(), self.seal_mtime);
                if !is_sealed && file::matches_digest(&opened, key.digest)? {
                    self.seal_again(&opened, key)?;
                    true
                } else {
                    is_sealed
                }
            }
        };
        if !is_good {
            self.drop_damaged(key, Some(&metadata));
            return Ok(false);
        }
        let _path_lock = self.path_lock(key.digest);
        if !path.exists() {
            return Ok(false);
        }
        let mut index = self.index();
        match index.find(key) {
            Some(known) => index.set_verified(known.slot, /* is_verified */ true),
            None => {
                index.insert(key, metadata.len(), /* is_verified */ true);
            }
        }
        Ok(true)
    }

    /// Gives a file whose hash is right the mode and modification time that mark it as verified.
    /// The error is wrapped, so that callers do not take it for damage.
    pub(super) fn seal_again(&self, file: &fs::File, key: &Key) -> io::Result<()> {
        file::seal(file, key.kind, self.seal_mtime).map_err(io::Error::other)
    }

    /// Drops an entry if `error`, from reading its file, means damage. Returns any other error.
    pub(super) fn drop_if_damaged(&self, key: &Key, error: io::Error) -> io::Result<()> {
        if !file::is_damage(&error) {
            return Err(error);
        }
        self.drop_unreadable(key, None, &error);
        Ok(())
    }

    /// Like [`Self::drop_damaged`], and logs the read error.
    pub(super) fn drop_unreadable(
        &self,
        key: &Key,
        seen: Option<&fs::Metadata>,
        error: &io::Error,
    ) {
        tracing::warn!(
            id = "file_unreadable", path = %self.path(key).display(), %error,
            "Failed to read a stored file; dropping it from the local cache. Check the kernel log, and replace the disk if this repeats"
        );
        self.drop_damaged(key, seen);
    }

    /// Drops an entry whose file is damaged. If `seen` is the damaged file's metadata, a file that
    /// has replaced it meanwhile is kept.
    pub(super) fn drop_damaged(&self, key: &Key, seen: Option<&fs::Metadata>) {
        let path = self.path(key);
        let _path_lock = self.path_lock(key.digest);
        let now = path.symlink_metadata();
        let is_same = match (&now, seen) {
            (Ok(now), Some(seen)) => now.ino() == seen.ino(),
            (Ok(_), None) => true,
            (Err(error), _) => !is_absent(error),
        };
        if !is_same {
            return;
        }
        self.index().remove(key);
        self.forget_in_memory(key);
        self.counters.damaged.fetch_add(1, Ordering::Relaxed);
        let removed = if now.is_ok_and(|now| now.is_dir()) {
            fs::remove_dir_all(&path)
        } else {
            fs::remove_file(&path)
        };
        match removed {
            Ok(()) => {
                tracing::warn!(
                    id = "file_damaged", path = %path.display(),
                    "Deleted a damaged file; if this repeats, check the disk of --cache_dir, and that no other program changes its files"
                );
            }
            Err(error) => {
                tracing::error!(
                    id = "damaged_file_kept", path = %path.display(), %error,
                    "Failed to delete a damaged file; stop the node, repair the file system or the permissions of --cache_dir, and delete the file"
                );
                // The file looks intact from outside, so neither this process nor the next may go
                // by its metadata. Reporting a lost write makes this process hash unverified files.
                self.write_out_failed(&error);
            }
        }
    }

    /// Notes that an entry's file was found changed or gone, so that it is checked before its next
    /// use.
    pub(super) fn mark_unverified(&self, key: &Key) {
        let mut index = self.index();
        if let Some(known) = index.find(key) {
            index.set_verified(known.slot, /* is_verified */ false);
        }
    }

    /// Removes an entry from the memory caches.
    pub(super) fn forget_in_memory(&self, key: &Key) {
        match key.kind {
            FileKind::Blob => self.small_blobs.remove((key.instance, key.digest)),
            FileKind::Result => drop(self.results.remove(&(key.instance, key.digest))),
            FileKind::Executable => {}
        }
    }
}
