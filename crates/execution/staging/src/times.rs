//! [`InputTimes`]: the modification times of inputs that declare none.
//!
//! Many tools take a file for unchanged if it has the same size and time as before. Where their
//! caches outlive an action, the time must therefore follow the content.

use std::time::{Duration, SystemTime};

use bbb_digest::Digest;
use bbb_disk::input_mtime;

/// Derived times lie between 1981 and 2021. Zip archives cannot hold times before 1980, and
/// `configure` refuses files from the future.
const EARLIEST: Duration = Duration::from_secs(347_155_200);
const SPAN_NANOS: u64 = 40 * 365 * 86_400 * 1_000_000_000;

/// How inputs get their modification times.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum InputTimes {
    /// One time for all inputs of all actions.
    Constant,
    /// Each entry's time follows from its own content, so that actions can share it.
    OfEntry,
    /// All entries have the time that follows from this action, so that `make` finds none newer
    /// than another. Not for overlays.
    OfAction(Digest),
}

impl InputTimes {
    /// The time of an entry whose content has `digest`.
    pub(crate) fn of(self, digest: Digest) -> SystemTime {
        let digest = match self {
            Self::Constant => return input_mtime(),
            Self::OfEntry => digest,
            Self::OfAction(action) => action,
        };
        let number = digest.hash().first_chunk().copied().map_or(0, u64::from_be_bytes);
        SystemTime::UNIX_EPOCH + EARLIEST + Duration::from_nanos(number % SPAN_NANOS)
    }
}
