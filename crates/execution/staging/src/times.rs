//! [`InputTimes`]: the modification times of inputs that declare none.
//!
//! Many tools take two files for equal if they have the same size and time, and `make` regenerates
//! a file that is older than its source. No choice suits both, so the worker makes one for each
//! command.

use std::time::{Duration, SystemTime};

use bbb_digest::Digest;
use bbb_disk::input_mtime;

/// Derived times lie between 1981 and 2021. Zip archives cannot hold times before 1980, and
/// `configure` refuses files from the future.
const EARLIEST: Duration = Duration::from_secs(347_155_200);
const SPAN_NANOS: u64 = 40 * 365 * 86_400 * 1_000_000_000;

/// The directories below which Bazel and Buck2 put generated files, and how much later those are.
const GENERATED: [&str; 2] = ["bazel-out", "buck-out"];
const GENERATED_DELAY: Duration = Duration::from_hours(24);

/// How inputs get their modification times.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum InputTimes {
    /// All sources have one time, so that `make` finds none newer than another.
    Uniform {
        /// Set if that time follows from this action, and is not constant. Not for overlays.
        action: Option<Digest>,
        /// Whether generated inputs have one later time, as in a local build.
        has_generated_later: bool,
    },
    /// The time of a file or symlink follows from its content. That of directories is constant, so
    /// that it shows nothing of the inputs that a reused command has not read.
    OfFile,
    /// The time of each entry follows from its content, also that of a directory.
    OfEntry,
}

impl InputTimes {
    /// One time for all inputs of all actions.
    pub const CONSTANT: Self = Self::Uniform { action: None, has_generated_later: false };

    /// `None` if an entry with these times cannot go to another action as it is.
    pub(crate) fn if_shareable(self) -> Option<Self> {
        (!matches!(self, Self::Uniform { action: Some(_), .. })).then_some(self)
    }

    /// The time of a file or symlink with `content` in the directory `parent`.
    pub(crate) fn of_file(self, parent: &str, content: Digest) -> SystemTime {
        let Self::Uniform { action, has_generated_later } = self else { return derive(content) };
        let time = action.map_or_else(input_mtime, derive);
        if has_generated_later && holds_generated(parent) { time + GENERATED_DELAY } else { time }
    }

    /// The time of the directory at `path`.
    pub(crate) fn of_directory(self, path: &str, content: Digest) -> SystemTime {
        if self == Self::OfFile { input_mtime() } else { self.of_file(path, content) }
    }
}

/// Whether the entries of `directory` are generated. Bazel's is not at the top with
/// `--experimental_sibling_repository_layout`.
pub(crate) fn holds_generated(directory: &str) -> bool {
    directory.split('/').any(|name| GENERATED.contains(&name))
}

fn derive(digest: Digest) -> SystemTime {
    let number = digest.hash().first_chunk().copied().map_or(0, u64::from_be_bytes);
    SystemTime::UNIX_EPOCH + EARLIEST + Duration::from_nanos(number % SPAN_NANOS)
}
