//! Derives the disk's health findings, which nodes and external workers report: failed writes, low
//! free space even while nothing is written, and deletions by other programs.

use std::{collections::BTreeMap, path::Path};

use rustix::fs::StatVfsMountFlags;

use crate::{Disk, DiskHealth, DiskStats};

/// With fewer free bytes, writes succeed only if the store evicts.
const EXHAUSTED_BYTES: u64 = 1 << 20;
/// A file system is full if even an empty store would leave fewer bytes free.
const USABLE_BYTES: u64 = 16 << 20;
/// A file system is nearly full below `--cache_size` divided by this, or below [`MAX_MARGIN_BYTES`]
/// if that is less.
const MARGIN_DIVISOR: u64 = 50;
const MAX_MARGIN_BYTES: u64 = 1 << 30;

/// A kind of health finding about a disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum DiskProblem {
    /// Writes fail although there is space.
    Failing,
    /// Eviction cannot free enough space.
    Full,
    /// Large writes can fail.
    NearlyFull,
    /// Another program has recently deleted from the store.
    FilesDeleted,
}

impl DiskProblem {
    /// Every kind.
    pub const ALL: [Self; 4] = [Self::Failing, Self::Full, Self::NearlyFull, Self::FilesDeleted];

    /// Its name in JSON and in metrics.
    pub const fn id(self) -> &'static str {
        match self {
            Self::Failing => "disk_failing",
            Self::Full => "disk_full",
            Self::NearlyFull => "disk_nearly_full",
            Self::FilesDeleted => "files_deleted",
        }
    }
}

impl Disk {
    /// The current problems with their causes. Blocks.
    pub fn findings(&self) -> BTreeMap<DiskProblem, String> {
        let write_problem =
            problem(self.health(), FreeSpace::of(self.dir()), &self.stats(), self.dir());
        let deletion = self.recent_deletion().map(|entries| {
            let folder = self.dir().display();
            let cause =
                format!("files or folders of {folder} were deleted; cache entries lost: {entries}");
            (DiskProblem::FilesDeleted, cause)
        });
        write_problem.into_iter().chain(deletion).collect()
    }
}

/// The relevant results of `statvfs`.
#[derive(Clone, Copy)]
struct FreeSpace {
    /// Zero if the file system has run out of inodes.
    free_bytes: u64,
    is_read_only: bool,
}

impl FreeSpace {
    /// `None` if the file system does not answer, or reports no sizes.
    fn of(folder: &Path) -> Option<Self> {
        let stat = rustix::fs::statvfs(folder).ok().filter(|stat| stat.f_blocks > 0)?;
        let has_inodes = stat.f_files == 0 || stat.f_favail > 0;
        Some(Self {
            free_bytes: if has_inodes { stat.f_bavail.saturating_mul(stat.f_frsize) } else { 0 },
            is_read_only: stat.f_flag.contains(StatVfsMountFlags::RDONLY),
        })
    }
}

/// The problem that affects writes, if any, with its cause. A store that can evict still takes
/// writes on a file system without free space. It must stay in service, because a `--cache_size`
/// that is too large fills the disks of all nodes alike.
fn problem(
    state: DiskHealth,
    space: Option<FreeSpace>,
    stats: &DiskStats,
    folder: &Path,
) -> Option<(DiskProblem, String)> {
    let FreeSpace { free_bytes, is_read_only } = match state {
        DiskHealth::Failing(cause) => return Some((DiskProblem::Failing, cause)),
        DiskHealth::Full(cause) => return Some((DiskProblem::Full, cause)),
        DiskHealth::Healthy => space?,
    };
    let file_system = format!("the file system of {}", folder.display());
    if is_read_only {
        return Some((DiskProblem::Failing, format!("{file_system} has become read-only")));
    }
    let free = format!("{} MiB", free_bytes >> 20);
    // `taken_bytes` tells what eviction could free only once the index is complete.
    if free_bytes < EXHAUSTED_BYTES && stats.is_complete && stats.taken_bytes < USABLE_BYTES {
        let cause = format!("{file_system} has {free} free, and the cache has too little to evict");
        return Some((DiskProblem::Full, cause));
    }
    let margin_bytes =
        (stats.limit_bytes / MARGIN_DIVISOR).clamp(EXHAUSTED_BYTES, MAX_MARGIN_BYTES);
    (free_bytes < margin_bytes).then(|| {
        (
            DiskProblem::NearlyFull,
            format!("{file_system} has {free} free, so large outputs can fail"),
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const GIB: u64 = 1 << 30;

    #[test]
    fn a_disk_is_full_only_if_eviction_cannot_help() {
        let found = |free_bytes, is_read_only, taken_bytes| {
            let limit_bytes = 10 * GIB;
            let stats =
                DiskStats { taken_bytes, limit_bytes, is_complete: true, ..DiskStats::default() };
            let space = Some(FreeSpace { free_bytes, is_read_only });
            let found = problem(DiskHealth::Healthy, space, &stats, Path::new("/c"));
            found.map(|(kind, _)| kind.id())
        };
        assert_eq!(found(GIB, false, 0), None);
        assert_eq!(found(100 << 20, false, 0), Some("disk_nearly_full"));
        assert_eq!(found(0, false, GIB), Some("disk_nearly_full"));
        assert_eq!(found(0, false, 4096), Some("disk_full"));
        assert_eq!(found(GIB, true, GIB), Some("disk_failing"));
    }
}
