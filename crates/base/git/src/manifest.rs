//! What the client tells the worker about the indexes of its repositories.

use serde::{Deserialize, Serialize};

use crate::{ObjectFormat, ObjectId};

/// The file in the input root of a call that holds a list of [`Repository`] as JSON.
pub const MANIFEST_FILE: &str = ".bbb-git.json";

/// The modes of entries.
pub mod mode {
    /// A file that is not executable.
    pub const FILE: u32 = 0o100_644;
    /// An executable file.
    pub const EXECUTABLE: u32 = 0o100_755;
    /// A symlink.
    pub const SYMLINK: u32 = 0o120_000;
    /// The commit of a submodule.
    pub const SUBMODULE: u32 = 0o160_000;
}

/// A checkout or one of its submodules. Its index has each sent file and symlink with that content
/// and mode, apart from the paths that are listed here.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Repository {
    /// The folder that holds `.git`, relative to the input root. Other paths are relative to it.
    pub path: String,
    /// Its hash function.
    pub format: ObjectFormat,
    /// The sent files that the index lacks.
    pub untracked: Vec<String>,
    /// The entries that the sent files do not imply. They include all submodules.
    pub exceptions: Vec<Exception>,
}

/// An entry of the index, without the metadata of its file.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Entry {
    /// Relative to the repository.
    pub path: String,
    /// One of [`mode`].
    pub mode: u32,
    /// The blob, or the commit of a submodule.
    pub object: ObjectId,
    /// What git notes beside that.
    #[serde(default, skip_serializing_if = "Flags::are_usual")]
    pub flags: Flags,
}

/// The flags of an [`Entry`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Flags {
    /// 0, or in a conflict 1 to 3.
    pub stage: u8,
    /// Set by `git update-index --assume-unchanged`.
    pub assumes_unchanged: bool,
    /// Set for the files that a sparse checkout leaves out.
    pub skips_worktree: bool,
    /// Set by `git add --intent-to-add`.
    pub intends_to_add: bool,
}

/// An entry, and how the sent file at its path relates to it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Exception {
    /// The entry.
    pub entry: Entry,
    /// The file.
    pub file: SentFile,
}

/// How a sent file relates to its entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum SentFile {
    /// Its content is the entry's blob.
    Same,
    /// It differs from the blob only by a filter, such as LFS, or by its line endings.
    Converted,
    /// It is changed, or was not sent.
    Other,
}

impl Flags {
    /// Whether none is set.
    pub fn are_usual(&self) -> bool {
        *self == Self::default()
    }
}
