//! Describes why an action was killed for its disk usage, and decides whether that is the action's
//! own failure or a fault of the worker.

use std::fmt;

use bbb_platform::decimal::format_bytes;

use crate::folder::free_space::DiskSample;

use super::measure::FolderUsage;

/// An action may use 1/N of the capacity. With more, it is assumed to fail on any worker.
const OWN_SHARE: u64 = 2;

/// How much one action may write beside a store of `limit_bytes`.
pub(super) fn allowed_bytes(limit_bytes: Option<u64>) -> u64 {
    limit_bytes.map_or(u64::MAX, |bytes| bytes / OWN_SHARE)
}

/// An action used more disk space or inodes than were available.
#[derive(Clone, Copy, Debug)]
pub(crate) struct DiskExcess {
    /// The last measured usage.
    pub(crate) usage: FolderUsage,
    /// The store's size limit, if writes count against one.
    pub(crate) limit_bytes: Option<u64>,
    /// Set if the file system was full. Otherwise the store's limit was reached.
    pub(crate) full: Option<DiskSample>,
    /// Whether `usage` is that of stdout or stderr, which have a lower limit.
    is_log: bool,
    /// The free space of a disk that became full, before the action's last attempt.
    last_free_bytes: Option<u64>,
}

impl DiskExcess {
    pub(super) fn new(
        usage: FolderUsage,
        limit_bytes: Option<u64>,
        full: Option<DiskSample>,
    ) -> Self {
        Self { usage, limit_bytes, full, is_log: false, last_free_bytes: None }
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
            .filter(Self::is_actions_fault)
    }

    /// Adds the state of the disk `before` the command, if no other worker will try the action. It
    /// is then at fault if it has taken most of the free space.
    pub(crate) fn on_last_attempt(self, before: Option<DiskSample>) -> Self {
        Self { last_free_bytes: self.full.and(before).map(|disk| disk.free_bytes), ..self }
    }

    /// What helps an action that is at fault.
    pub(crate) const fn remedy(&self) -> &'static str {
        match self.full {
            _ if self.is_log => "let it print less",
            Some(_) => "let it write less, or give the workers larger disks",
            None => "let it write less, or raise --cache_size",
        }
    }

    /// Whether the action would also fail elsewhere, as opposed to this worker being short of
    /// space.
    pub(crate) fn is_actions_fault(&self) -> bool {
        let is_most = |part: u64, all: Option<u64>| all.is_some_and(|all| part > all / OWN_SHARE);
        let all_files = self.full.and_then(|disk| disk.all_files);
        is_most(self.usage.bytes, self.limit_bytes)
            || is_most(self.usage.files, all_files)
            || is_most(self.usage.bytes, self.last_free_bytes)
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
            None if self.is_actions_fault() => {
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
    fn action_is_at_fault_above_half_of_capacity() {
        let usage = |bytes, files| FolderUsage { bytes, files, is_incomplete: false };
        let full = DiskSample {
            all_bytes: 100,
            free_bytes: 1,
            used_bytes: 99,
            all_files: Some(1000),
            free_files: 7,
        };
        let excess = DiskExcess::new(usage(60, 9), Some(100), None);
        assert!(excess.is_actions_fault());
        assert!(!DiskExcess { usage: usage(50, 9), ..excess }.is_actions_fault());
        assert!(
            !DiskExcess { usage: usage(50, 501), ..excess }.is_actions_fault(),
            "files are no matter"
        );
        let excess = DiskExcess { usage: usage(50, 501), full: Some(full), ..excess };
        assert!(excess.is_actions_fault());
        assert!(
            !DiskExcess { usage: usage(90, 9), limit_bytes: None, ..excess }.is_actions_fault()
        );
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
