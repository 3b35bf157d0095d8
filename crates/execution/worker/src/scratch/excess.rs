//! Describes why an action was killed for its disk usage.

use std::fmt;

use crate::free_space::{ByteSize, DiskSample};

use super::measure::FolderUsage;

/// An action that used more than 1/N of the capacity is assumed to fail on any worker.
const OWN_SHARE: u64 = 2;

/// An action used more disk space or inodes than were available.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Excess {
    /// The last measured usage.
    pub(crate) taken: FolderUsage,
    /// The store's size limit, if writes count against one.
    pub(crate) limit_bytes: Option<u64>,
    /// Set if the file system was full. Otherwise the store's limit was reached.
    pub(crate) full: Option<DiskSample>,
}

impl Excess {
    /// Whether the action would also fail elsewhere, as opposed to this worker being short of
    /// space.
    pub(crate) fn is_actions_fault(&self) -> bool {
        let is_most = |part: u64, all: Option<u64>| all.is_some_and(|all| part > all / OWN_SHARE);
        let all_files = self.full.and_then(|seen| seen.all_files);
        is_most(self.taken.bytes, self.limit_bytes) || is_most(self.taken.files, all_files)
    }
}

impl fmt::Display for Excess {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let FolderUsage { bytes, files, is_incomplete } = self.taken;
        let least = if is_incomplete { "at least " } else { "" };
        write!(f, "the action wrote {least}{} in {files} files, ", ByteSize(bytes))?;
        match self.full {
            Some(seen) => {
                write!(
                    f,
                    "and the worker's disk was full: {} were free",
                    ByteSize(seen.free_bytes)
                )?;
                if seen.all_files.is_some() {
                    write!(f, ", and {} files", seen.free_files)?;
                }
            }
            None => f.write_str("and the worker had no more space")?,
        }
        match self.limit_bytes {
            Some(limit) => write!(f, " (its --cache_size is {})", ByteSize(limit)),
            None => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn action_is_at_fault_above_half_of_capacity() {
        let taken = |bytes, files| FolderUsage { bytes, files, is_incomplete: false };
        let full = DiskSample {
            all_bytes: 100,
            free_bytes: 1,
            used_bytes: 99,
            all_files: Some(1000),
            free_files: 7,
        };
        let excess = Excess { taken: taken(60, 9), limit_bytes: Some(100), full: None };
        assert!(excess.is_actions_fault());
        assert!(!Excess { taken: taken(50, 9), ..excess }.is_actions_fault());
        assert!(
            !Excess { taken: taken(50, 501), ..excess }.is_actions_fault(),
            "files are no matter"
        );
        let excess = Excess { taken: taken(50, 501), full: Some(full), ..excess };
        assert!(excess.is_actions_fault());
        assert!(!Excess { taken: taken(90, 9), limit_bytes: None, ..excess }.is_actions_fault());
    }

    #[test]
    fn message_names_usage_and_limit() {
        let taken = FolderUsage { bytes: 1536 << 20, files: 12, is_incomplete: false };
        let limit_bytes = Some(2 << 30);
        let excess = Excess { taken, limit_bytes, full: None };
        assert_eq!(
            excess.to_string(),
            "the action wrote 1.5 GiB in 12 files, and the worker had no more space (its --cache_size is 2.0 GiB)"
        );
        let full = DiskSample {
            all_bytes: 100 << 20,
            free_bytes: 1000,
            used_bytes: 99 << 20,
            all_files: Some(1000),
            free_files: 7,
        };
        let taken = FolderUsage { is_incomplete: true, ..taken };
        let excess = Excess { taken, limit_bytes: None, full: Some(full) };
        assert_eq!(
            excess.to_string(),
            "the action wrote at least 1.5 GiB in 12 files, and the worker's disk was full: 1000 bytes were free, and 7 files"
        );
    }
}
