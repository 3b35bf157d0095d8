//! Samples the free space and inodes of the worker's file system, and defines when it counts as
//! full. `reclaim` evicts by these samples, and `scratch` kills actions by them.

use std::{path::Path, time::Duration};

use crate::error::Error;

/// Free space reserved for the node and for actions that write little.
pub(crate) const RESERVE_BYTES: u64 = 16 << 20;

/// Free inodes reserved, on file systems with an inode limit.
pub(crate) const RESERVE_INODES: u64 = 1024;

/// A file system counts as full below [`RESERVE_BYTES`] or 1/N of its size, whichever is less,
/// because a single write may then fail.
const FULL_BELOW_SHARE: u64 = 64;

/// A file system with an inode limit counts as full below this many free inodes.
const FULL_BELOW_FILES: u64 = 64;

/// A `statvfs` sample. Taking one does not wait for the disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct DiskSample {
    pub(crate) all_bytes: u64,
    /// Space available to unprivileged users.
    pub(crate) free_bytes: u64,
    pub(crate) used_bytes: u64,
    /// The inode limit. `None` if inodes are allocated dynamically.
    pub(crate) all_files: Option<u64>,
    /// Free inodes.
    pub(crate) free_files: u64,
}

impl DiskSample {
    /// Samples the file system of `folder`.
    ///
    /// # Errors
    /// If `statvfs` fails.
    pub(crate) fn of(folder: &Path) -> Result<Self, Error> {
        let disk = rustix::fs::statvfs(folder);
        let disk =
            disk.map_err(|error| Error::fault("check free space in the worker's folder", error))?;
        let bytes = |blocks: u64| blocks.saturating_mul(disk.f_frsize);
        Ok(Self {
            all_bytes: bytes(disk.f_blocks),
            free_bytes: bytes(disk.f_bavail),
            used_bytes: bytes(disk.f_blocks.saturating_sub(disk.f_bfree)),
            all_files: (disk.f_files > 0).then_some(disk.f_files),
            free_files: disk.f_favail,
        })
    }

    /// The shortfall against the reserve after writing `more_bytes`.
    pub(crate) fn shortfall(&self, more_bytes: u64) -> Shortfall {
        let files = match self.all_files {
            Some(_) => RESERVE_INODES.saturating_sub(self.free_files),
            None => 0,
        };
        let bytes = RESERVE_BYTES.saturating_add(more_bytes).saturating_sub(self.free_bytes);
        Shortfall { bytes, files }
    }

    /// Whether fewer bytes or inodes are free than the worker keeps in reserve.
    pub(crate) fn is_below_reserve(&self) -> bool {
        !self.shortfall(/* more_bytes */ 0).is_zero()
    }

    /// A lower bound for the time that writers need to use up all space or all inodes.
    pub(crate) fn time_to_fill(&self) -> Duration {
        const BYTES_PER_MS: u64 = 8 << 20;
        const FILES_PER_MS: u64 = 500;
        let for_files = self.all_files.map_or(u64::MAX, |_| self.free_files / FILES_PER_MS);
        Duration::from_millis(for_files.min(self.free_bytes / BYTES_PER_MS))
    }

    /// Whether writes are likely to fail.
    pub(crate) fn is_full(&self) -> bool {
        let lacks_bytes = self.free_bytes < RESERVE_BYTES.min(self.all_bytes / FULL_BELOW_SHARE);
        lacks_bytes || self.all_files.is_some() && self.free_files < FULL_BELOW_FILES
    }
}

/// A shortfall of space and inodes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Shortfall {
    pub(crate) bytes: u64,
    pub(crate) files: u64,
}

impl Shortfall {
    pub(crate) const fn is_zero(self) -> bool {
        self.bytes == 0 && self.files == 0
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    fn disk(free_bytes: u64, files: Option<u64>) -> DiskSample {
        let free_files = files.unwrap_or(0);
        let all_bytes = 100 << 30;
        let used_bytes = all_bytes - free_bytes;
        DiskSample {
            all_bytes,
            free_bytes,
            used_bytes,
            all_files: files.map(|_| 1 << 20),
            free_files,
        }
    }

    #[test]
    fn shortfall_covers_bytes_and_inodes() {
        assert!(disk(RESERVE_BYTES, Some(RESERVE_INODES)).shortfall(0).is_zero());
        assert_eq!(
            disk(RESERVE_BYTES - 1, Some(RESERVE_INODES)).shortfall(0),
            Shortfall { bytes: 1, files: 0 }
        );
        assert_eq!(
            disk(RESERVE_BYTES, Some(0)).shortfall(5),
            Shortfall { bytes: 5, files: RESERVE_INODES }
        );
        // Some file systems have no inode limit.
        assert!(disk(RESERVE_BYTES, None).shortfall(0).is_zero());
    }

    #[test]
    fn a_file_system_is_full_before_nothing_is_left() {
        assert!(!disk(RESERVE_BYTES, Some(FULL_BELOW_FILES)).is_full());
        assert!(disk(RESERVE_BYTES - 1, None).is_full());
        assert!(disk(1 << 30, Some(FULL_BELOW_FILES - 1)).is_full());
        let small = DiskSample { all_bytes: 64 << 20, ..disk(1 << 20, None) };
        assert!(!small.is_full(), "a small one keeps less free");
    }

    #[test]
    fn missing_folder_is_a_fault_not_a_full_disk() {
        let error = DiskSample::of(Path::new("/nowhere/at/all")).unwrap_err();
        assert_matches!(error, Error::Fault { .. }, "{error}");
    }
}
