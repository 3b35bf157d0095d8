//! Describes how much an action had written when space ran out, and whether that makes it the
//! cause.

use std::fmt;

use bbb_platform::decimal::format_bytes;
use bbb_scheduler::Taken;

use crate::{
    folder::free_space::DiskSample,
    run::shortage::{Evidence, is_most},
};

use super::measure::FolderUsage;

/// How much one action may write beside a store of `limit_bytes`.
pub(super) fn allowed_bytes(limit_bytes: Option<u64>) -> u64 {
    limit_bytes.map_or(u64::MAX, |bytes| bytes / 2)
}

/// An action used more disk space or inodes than were available.
#[derive(Clone, Copy, Debug)]
pub struct DiskExcess {
    /// The last measured usage.
    pub(crate) usage: FolderUsage,
    /// The store's size limit, if writes count against one.
    limit_bytes: Option<u64>,
    cause: Cause,
}

/// The space that has run out.
#[derive(Clone, Copy, Debug)]
enum Cause {
    /// Stdout or stderr has reached its own limit.
    LogLimit,
    /// The store has reached its size limit.
    StoreLimit,
    FullDisk(DiskSample),
}

impl DiskExcess {
    /// `full` is set if the file system was full. Otherwise the store's limit was reached.
    pub(super) fn new(
        usage: FolderUsage,
        limit_bytes: Option<u64>,
        full: Option<DiskSample>,
    ) -> Self {
        Self { usage, limit_bytes, cause: full.map_or(Cause::StoreLimit, Cause::FullDisk) }
    }

    /// A stream has reached its limit of `bytes`.
    pub(crate) fn of_log(bytes: u64) -> Self {
        let usage = FolderUsage { bytes, ..FolderUsage::default() };
        Self { usage, limit_bytes: None, cause: Cause::LogLimit }
    }

    /// Whether the file system itself was full.
    pub(crate) const fn is_disk_full(&self) -> bool {
        matches!(self.cause, Cause::FullDisk(_))
    }

    /// Set if outputs of this length are too much for a store of `limit_bytes`.
    pub(crate) fn of_outputs(bytes: u64, files: u64, limit_bytes: Option<u64>) -> Option<Self> {
        Some(Self::new(FolderUsage { bytes, files, is_incomplete: false }, limit_bytes, None))
            .filter(|excess| excess.evidence() == Evidence::OwnLimit)
    }

    /// What helps an action that is at fault.
    pub const fn remedy(&self) -> &'static str {
        match self.cause {
            Cause::LogLimit => "let it print less",
            Cause::StoreLimit => "let it write less, or raise --cache_size",
            Cause::FullDisk(_) => "let it write less, or give the workers larger disks",
        }
    }

    /// What shows that the action is the cause, as opposed to this worker being short of space.
    pub(crate) fn evidence(&self) -> Evidence {
        let FolderUsage { bytes, files, .. } = self.usage;
        let is_at_own_limit = match self.cause {
            Cause::LogLimit => true,
            Cause::StoreLimit => false,
            Cause::FullDisk(disk) => disk.all_files.is_some_and(|all| is_most(files, all)),
        };
        if is_at_own_limit || bytes > allowed_bytes(self.limit_bytes) {
            Evidence::OwnLimit
        } else if is_most(bytes, self.offered_bytes()) {
            Evidence::MostOfWorker
        } else {
            Evidence::None
        }
    }

    /// The action's share of the worker's space.
    pub(crate) fn taken(&self) -> Taken {
        let percent = self.usage.bytes.saturating_mul(100).div_ceil(self.offered_bytes().max(1));
        Taken::Space { percent }
    }

    fn offered_bytes(&self) -> u64 {
        let limit_bytes = self.limit_bytes.unwrap_or(u64::MAX);
        match self.cause {
            Cause::FullDisk(disk) => limit_bytes.min(disk.all_bytes),
            Cause::LogLimit | Cause::StoreLimit => limit_bytes,
        }
    }
}

impl fmt::Display for DiskExcess {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let FolderUsage { bytes, files, is_incomplete } = self.usage;
        let size = format_bytes(bytes);
        let least = if is_incomplete { "at least " } else { "" };
        let wrote = format!("the action wrote {least}{size} in {files} files");
        match self.cause {
            Cause::LogLimit => write!(
                f,
                "the action printed more than {size}, the limit for stdout and stderr on this worker"
            )?,
            Cause::StoreLimit if self.evidence() == Evidence::OwnLimit => {
                write!(f, "{wrote}, more than half of the worker's space")?;
            }
            Cause::StoreLimit => write!(f, "{wrote}, and the worker had no more space")?,
            Cause::FullDisk(disk) => {
                let free = format_bytes(disk.free_bytes);
                write!(f, "{wrote}, and the worker's disk was full: {free} were free")?;
                if disk.all_files.is_some() {
                    write!(f, ", and {} files", disk.free_files)?;
                }
            }
        }
        match self.limit_bytes {
            Some(limit) => write!(f, " (its --cache_size is {})", format_bytes(limit)),
            None => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn over_half_of_the_space_or_the_inodes_is_evidence() {
        let full = DiskSample {
            all_bytes: 100,
            free_bytes: 1,
            used_bytes: 99,
            all_files: Some(1000),
            free_files: 7,
        };
        for (bytes, files, limit_bytes, full, evidence, percent) in [
            (51, 9, Some(100), None, Evidence::OwnLimit, 51),
            (50, 501, Some(100), None, Evidence::None, 50),
            (50, 501, Some(100), Some(full), Evidence::OwnLimit, 50),
            (20, 9, Some(50), Some(full), Evidence::None, 40),
            (51, 9, Some(1000), Some(full), Evidence::MostOfWorker, 51),
            (50, 9, None, Some(full), Evidence::None, 50),
        ] {
            let usage = FolderUsage { bytes, files, is_incomplete: false };
            let excess = DiskExcess::new(usage, limit_bytes, full);
            assert_eq!((excess.evidence(), excess.taken()), (evidence, Taken::Space { percent }));
        }
    }

    #[test]
    fn message_names_usage_and_limit() {
        let usage = FolderUsage { bytes: 1536 << 20, files: 12, is_incomplete: false };
        let limit_bytes = Some(2 << 30);
        let excess = DiskExcess::new(usage, limit_bytes, None);
        assert_eq!(
            excess.to_string(),
            "the action wrote 1.5 GiB in 12 files, more than half of the worker's space (its --cache_size is 2 GiB)"
        );
        let full = DiskSample {
            all_bytes: 100 << 20,
            free_bytes: 1000,
            used_bytes: 99 << 20,
            all_files: Some(1000),
            free_files: 7,
        };
        let usage = FolderUsage { is_incomplete: true, ..usage };
        let excess = DiskExcess::new(usage, None, Some(full));
        assert_eq!(
            excess.to_string(),
            "the action wrote at least 1.5 GiB in 12 files, and the worker's disk was full: 1000 B were free, and 7 files"
        );
    }
}
