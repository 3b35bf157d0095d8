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
    pub(crate) limit_bytes: Option<u64>,
    /// Set if the file system was full. Otherwise the store's limit was reached.
    pub(crate) full: Option<DiskSample>,
    /// Whether `usage` is that of stdout or stderr, which have a lower limit.
    is_log: bool,
}

impl DiskExcess {
    pub(super) fn new(
        usage: FolderUsage,
        limit_bytes: Option<u64>,
        full: Option<DiskSample>,
    ) -> Self {
        Self { usage, limit_bytes, full, is_log: false }
    }

    /// A stream has reached its limit of `bytes`.
    pub(crate) fn of_log(bytes: u64) -> Self {
        Self {
            is_log: true,
            ..Self::new(FolderUsage { bytes, ..FolderUsage::default() }, None, None)
        }
    }

    /// Set if outputs of this length are too much for a store of `limit_bytes`.
    pub(crate) fn of_outputs(bytes: u64, files: u64, limit_bytes: Option<u64>) -> Option<Self> {
        Some(Self::new(FolderUsage { bytes, files, is_incomplete: false }, limit_bytes, None))
            .filter(|it| it.evidence() == Evidence::OwnLimit)
    }

    /// What helps an action that is at fault.
    pub const fn remedy(&self) -> &'static str {
        match self.full {
            _ if self.is_log => "let it print less",
            Some(_) => "let it write less, or give the workers larger disks",
            None => "let it write less, or raise --cache_size",
        }
    }

    /// What shows that the action is the cause, as opposed to this worker being short of space.
    pub(crate) fn evidence(&self) -> Evidence {
        let FolderUsage { bytes, files, .. } = self.usage;
        let all_files = self.full.and_then(|disk| disk.all_files);
        if self.is_log
            || bytes > allowed_bytes(self.limit_bytes)
            || all_files.is_some_and(|all| is_most(files, all))
        {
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
        let disk_bytes = self.full.map(|disk| disk.all_bytes);
        self.limit_bytes.into_iter().chain(disk_bytes).min().unwrap_or(u64::MAX)
    }
}

impl fmt::Display for DiskExcess {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let FolderUsage { bytes, files, is_incomplete } = self.usage;
        if self.is_log {
            return write!(
                f,
                "the action printed more than {}, the limit for stdout and stderr on this worker",
                format_bytes(bytes)
            );
        }
        let least = if is_incomplete { "at least " } else { "" };
        write!(f, "the action wrote {least}{} in {files} files, ", format_bytes(bytes))?;
        match self.full {
            Some(disk) => {
                write!(
                    f,
                    "and the worker's disk was full: {} were free",
                    format_bytes(disk.free_bytes)
                )?;
                if disk.all_files.is_some() {
                    write!(f, ", and {} files", disk.free_files)?;
                }
            }
            None if self.evidence() == Evidence::OwnLimit => {
                f.write_str("more than half of the worker's space")?;
            }
            None => f.write_str("and the worker had no more space")?,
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
