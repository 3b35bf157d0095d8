//! The layout of the store's folder. The rest of the crate builds its paths through this module.
//!
//! ```text
//! VERSION  STATE  LOCK  SYNCED  SENTINEL  snapshot
//! cas/<instance>/<function>/<xx>/<hash>-<size>      blobs, mode 0444
//! cas/<instance>/<function>/<xx>/<hash>-<size>.x    executable copies, mode 0555
//! ac/<instance>/<function>/<xx>/<hash>-<size>       results, by the digest of the action
//! ac/<instance>%log/<function>/<xx>/<hash>-<size>   pages of logs, by a digest of their names
//! ac/<instance>%asset/<function>/<xx>/<hash>-<size> records of remote assets, by a digest of their identifiers
//! tmp/                                              files that are being written
//! scratch/                                          files of other components; emptied at startup
//! trash/                                            old tmp/ and scratch/, until deleted
//! queue/                                            pending write-backs
//! ```
//!
//! `STATE` records how the previous process ended. The modification time of `SYNCED` is the time up
//! to which files are known to be on the device. `SENTINEL` detects tmp cleaners, and `snapshot` is
//! the saved index. `<xx>` is the first byte of the hash.

use std::{
    fmt::Write as _,
    path::{Path, PathBuf},
    sync::atomic::{AtomicU64, Ordering},
};

use bbb_digest::{Digest, Function};

/// The kinds of files that are keyed by a digest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[repr(u8)]
pub(super) enum FileKind {
    /// The result of an action.
    Result = 0,
    /// A blob.
    Blob = 1,
    /// An executable copy of a blob.
    Executable = 2,
}

impl FileKind {
    pub(super) const ALL: [Self; 3] = [Self::Result, Self::Blob, Self::Executable];

    const fn folder(self) -> &'static str {
        match self {
            Self::Result => "ac",
            Self::Blob | Self::Executable => "cas",
        }
    }

    const fn suffix(self) -> &'static str {
        match self {
            Self::Result | Self::Blob => "",
            Self::Executable => ".x",
        }
    }
}

/// The folders that hold entries, results first.
pub(super) const ENTRY_FOLDERS: [&str; 2] = ["ac", "cas"];

/// Escapes the bytes of an instance name that are unsafe in file names.
pub(super) const ESCAPE: char = '%';

/// Temporary files are spread over this many folders, because the kernel serializes changes to one
/// folder.
const TMP_FOLDERS: u64 = 16;

/// Builds the paths below the store's folder.
#[derive(Debug)]
pub(super) struct Layout {
    root: PathBuf,
    temporary: AtomicU64,
}

impl Layout {
    pub(super) fn new(root: PathBuf) -> Self {
        Self { root, temporary: AtomicU64::new(0) }
    }

    pub(super) fn root(&self) -> &Path {
        &self.root
    }

    pub(super) fn version(&self) -> PathBuf {
        self.root.join("VERSION")
    }

    pub(super) fn state(&self) -> PathBuf {
        self.root.join("STATE")
    }

    pub(super) fn lock(&self) -> PathBuf {
        self.root.join("LOCK")
    }

    pub(super) fn blobs(&self) -> PathBuf {
        self.root.join(FileKind::Blob.folder())
    }

    pub(super) fn synced(&self) -> PathBuf {
        self.root.join("SYNCED")
    }

    /// The folders that hold the entries of an instance.
    pub(super) fn instance_folders(&self, instance: &str) -> [PathBuf; 2] {
        ENTRY_FOLDERS.map(|folder| self.root.join(folder).join(instance))
    }

    pub(super) fn snapshot(&self) -> PathBuf {
        self.root.join("snapshot")
    }

    pub(super) fn scratch(&self) -> PathBuf {
        self.root.join("scratch")
    }

    pub(super) fn queue(&self) -> PathBuf {
        self.root.join("queue")
    }

    pub(super) fn tmp(&self) -> PathBuf {
        self.root.join("tmp")
    }

    pub(super) fn trash(&self) -> PathBuf {
        self.root.join("trash")
    }

    pub(super) fn sentinel(&self) -> PathBuf {
        self.root.join("SENTINEL")
    }

    /// The paths that a tmp cleaner is sure to delete: a file as old as any in the store, and a
    /// folder that is empty while the store runs.
    pub(super) fn sentinels(&self) -> [PathBuf; 2] {
        [self.sentinel(), self.trash()]
    }

    /// The folders that every open store has.
    pub(super) fn own_folders(&self) -> impl Iterator<Item = PathBuf> {
        (0..TMP_FOLDERS).map(|number| self.tmp_folder(number)).chain([self.scratch(), self.trash()])
    }

    /// A temporary path that is unique since the store was opened.
    pub(super) fn temporary(&self) -> PathBuf {
        let number = self.temporary.fetch_add(1, Ordering::Relaxed);
        self.tmp_folder(number % TMP_FOLDERS).join(number.to_string())
    }

    /// One of the folders of temporary files.
    pub(super) fn tmp_folder(&self, number: u64) -> PathBuf {
        self.root.join("tmp").join(number.to_string())
    }

    /// The path of an entry. `instance` must be escaped by [`segment`](bbb_store::segment).
    pub(super) fn entry(&self, instance: &str, kind: FileKind, digest: Digest) -> PathBuf {
        let hex = digest.hex();
        let hex = hex.as_str();
        let root = self.root.as_os_str();
        let mut path = String::with_capacity(64 + instance.len() + hex.len());
        let function = digest.function();
        let folder = kind.folder();
        let suffix = kind.suffix();
        // Writing to a string cannot fail.
        let _ = write!(
            path,
            "{folder}/{instance}/{function}/{}/{hex}-{}",
            &hex[..2],
            digest.size_bytes()
        );
        path.push_str(suffix);
        let mut whole = PathBuf::with_capacity(root.len() + 1 + path.len());
        whole.push(root);
        whole.push(path);
        whole
    }
}

/// Parses an entry's file name. `folder` is `cas` or `ac`.
pub(super) fn parse_name(
    folder: &str,
    function: Function,
    name: &str,
) -> Option<(FileKind, Digest)> {
    let (kind, stem) = match (folder, name.strip_suffix(FileKind::Executable.suffix())) {
        ("cas", Some(stem)) => (FileKind::Executable, stem),
        ("cas", None) => (FileKind::Blob, name),
        ("ac", None) => (FileKind::Result, name),
        _ => return None,
    };
    let (hex, size) = stem.split_once('-')?;
    // Accept only the canonical size: no sign, no leading zeros.
    let size_bytes: i64 = size.parse().ok().filter(|parsed: &i64| parsed.to_string() == size)?;
    Some((kind, Digest::parse(function, hex, size_bytes).ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn file_names_round_trip() {
        let layout = Layout::new("/store".into());
        for function in Function::ALL {
            for kind in FileKind::ALL {
                let digest = Digest::of(function, b"hello");
                let path = layout.entry("%", kind, digest);
                let folder = path.strip_prefix("/store").unwrap().iter().next().unwrap();
                let name = path.file_name().unwrap().to_str().unwrap();
                let parsed = parse_name(folder.to_str().unwrap(), function, name);
                assert_eq!(parsed, Some((kind, digest)), "{}", path.display());
            }
        }
    }

    #[test]
    fn foreign_names_do_not_parse() {
        let hex = Digest::of(Function::Sha256, b"x").hex();
        for name in [
            "",
            "x",
            &format!("{hex}"),
            &format!("{hex}-01"),
            &format!("{hex}-+1"),
            &format!("{hex}--1"),
            &format!("{hex}-1.y"),
        ] {
            assert_eq!(parse_name("cas", Function::Sha256, name), None, "{name}");
        }
        assert_eq!(parse_name("ac", Function::Sha256, &format!("{hex}-1.x")), None);
    }
}
