//! Brings a tree of files from the cluster to this machine, for `cache restore`, `run --apply`,
//! `run --output` and `replay`. This module lists a REAPI directory tree, and [`TreeWriter`] writes
//! it. The callers decide which entries to write, and with which modes and times.

mod writer;

use std::{
    collections::{BTreeMap, HashMap, HashSet},
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
    time::SystemTime,
};

use bbb_digest::Digest;
use bbb_reapi::Directory;
use bbb_store::MAX_MESSAGE_BYTES;
pub(crate) use bbb_store::saved_tree::EntryKind;

pub(crate) use self::writer::{TreeWriter, with_executable_bits};
use crate::{
    progress::Progress,
    remote_cas::{LocalBlob, RemoteCas},
};

/// A folder sorts before its entries.
pub(crate) type Tree = BTreeMap<PathBuf, TreeEntry>;

/// What a path is to hold.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct TreeEntry {
    pub(crate) kind: EntryKind,
    /// The permission bits. With `None`, the umask decides.
    pub(crate) mode: Option<u32>,
    /// With `None`, the entry has the time at which it was downloaded or made.
    pub(crate) modified: Option<SystemTime>,
    /// An earlier path that is the same file.
    pub(crate) hard_link: Option<PathBuf>,
}

/// Downloads the messages that describe trees.
pub(crate) struct TreeReader<'a> {
    pub(crate) cas: &'a RemoteCas,
    /// Messages that need no download.
    pub(crate) known: &'a HashMap<Digest, LocalBlob>,
    pub(crate) progress: &'a Progress,
}

impl From<EntryKind> for TreeEntry {
    fn from(kind: EntryKind) -> Self {
        Self { kind, mode: None, modified: None, hard_link: None }
    }
}

impl TreeEntry {
    /// A file with the mode that a worker gives an input.
    pub(crate) fn file(digest: Digest, is_executable: bool) -> Self {
        let mode = Some(if is_executable { 0o755 } else { 0o644 });
        Self { mode, ..EntryKind::File { digest, is_executable }.into() }
    }
}

impl TreeReader<'_> {
    /// Lists the tree `root` as the folder `top`. `max_entries` bounds the list, because a few
    /// messages that name the same child many times can describe a tree of any size.
    pub(crate) async fn list(
        &self,
        top: &Path,
        root: Digest,
        max_entries: usize,
    ) -> anyhow::Result<Tree> {
        let mut entries = Tree::new();
        let mut level = vec![(top.to_owned(), root)];
        while !level.is_empty() {
            let digests = level.iter().map(|(_, digest)| *digest).collect();
            let messages = self.messages(digests, MAX_MESSAGE_BYTES).await?;
            for (folder, digest) in std::mem::take(&mut level) {
                let directory = Directory::decode(digest.function(), &messages[&digest])?;
                entries.insert(folder.clone(), EntryKind::Folder.into());
                for file in directory.files {
                    let mut entry = TreeEntry::file(file.digest, file.is_executable);
                    entry.mode = file.properties.unix_mode.or(entry.mode);
                    entry.modified = file.properties.mtime;
                    entries.insert(folder.join(file.name.as_str()), entry);
                }
                for link in directory.symlinks {
                    let path = folder.join(link.name.as_str());
                    entries.insert(path, EntryKind::Symlink(link.target).into());
                }
                for child in directory.directories {
                    level.push((folder.join(child.name.as_str()), child.digest));
                }
                let count = entries.len() + level.len();
                anyhow::ensure!(count <= max_entries, "the tree has over {max_entries} entries");
            }
        }
        Ok(entries)
    }

    /// Reads blobs of at most `max_bytes` each into memory.
    pub(crate) async fn messages(
        &self,
        digests: HashSet<Digest>,
        max_bytes: u64,
    ) -> anyhow::Result<HashMap<Digest, Vec<u8>>> {
        let mut messages = HashMap::new();
        let mut missing = Vec::new();
        for digest in digests {
            anyhow::ensure!(digest.size_bytes() <= max_bytes, "the list {digest} is too large");
            if let Some(LocalBlob::Bytes(bytes)) = self.known.get(&digest) {
                messages.insert(digest, bytes.to_vec());
            } else {
                missing.push(digest);
            }
        }
        let size_bytes = missing.iter().map(Digest::size_bytes).sum();
        self.progress.expect_bytes(size_bytes);
        messages.extend(self.cas.read(missing).await?);
        self.progress.advance(size_bytes);
        Ok(messages)
    }
}

/// Fails if one of the `written` entries has replaced another. That happens where names ignore case
/// or Unicode form, as on macOS.
pub(crate) fn ensure_distinct(written: &Tree) -> anyhow::Result<()> {
    let mut paths = HashMap::new();
    for (path, _) in written.iter().filter(|(_, entry)| entry.kind != EntryKind::Folder) {
        let Ok(file) = path.symlink_metadata() else { continue };
        if let Some(other) = paths.insert((file.dev(), file.ino()), path) {
            anyhow::bail!(
                "{other:?} and {path:?} are one file on this file system, so one has replaced the other"
            );
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn two_names_of_one_written_file_are_refused() {
        let folder = tempfile::tempdir().unwrap();
        let link = |name: &str| {
            let path = folder.path().join(name);
            let _exists = std::os::unix::fs::symlink(".", &path);
            (path, EntryKind::Symlink(".".into()).into())
        };
        let written = ["a", "alias", "alias/a"].map(link);
        ensure_distinct(&written[..2].iter().cloned().collect()).unwrap();
        let refusal = ensure_distinct(&written.into()).unwrap_err().to_string();
        assert!(refusal.contains("alias/a\" are one file"), "{refusal}");
    }
}
