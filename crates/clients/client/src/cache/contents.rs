//! The first step of `cache restore`: downloads the directory trees and attributes that were saved
//! under a key, and merges them into one list of files, folders and symlinks. `restore` then writes
//! that list to the disk.

use std::{
    collections::{BTreeMap, HashMap, HashSet},
    path::PathBuf,
};

use anyhow::Context as _;
use bbb_digest::{Digest, Function};
use bbb_reapi::Directory;
use bbb_store::MAX_MESSAGE_BYTES;

use super::{INVALID_ENTRY, RestoreConflict, Saved, attributes, scan::TreeScan};
use crate::{
    destination::ModeAndMtime,
    progress::Progress,
    remote_cas::{LocalBlob, RemoteCas},
};

/// Everything at or below the saved paths. The parent of an item is a folder among them, or lies
/// above those paths.
pub(super) type Contents = BTreeMap<PathBuf, SavedItem>;

pub(super) struct SavedItem {
    pub(super) kind: SavedItemKind,
    /// `None` if the save has no attributes.
    pub(super) mode_and_mtime: Option<ModeAndMtime>,
    /// An earlier path that was the same file. A later save may have replaced it.
    pub(super) hard_link: Option<PathBuf>,
}

#[derive(PartialEq, Eq)]
pub(super) enum SavedItemKind {
    File { digest: Digest, is_executable: bool },
    Symlink(String),
    Folder,
}

/// Each of `saves` replaces what the earlier ones have at its paths. Directories that `local` has
/// are not downloaded. `max_items` bounds the expanded tree, because a few `Directory` messages
/// that name the same child many times can describe a tree of any size.
pub(super) async fn read(
    blobs: &RemoteCas,
    saves: &[Saved],
    local: &TreeScan,
    progress: &Progress,
    max_items: usize,
) -> anyhow::Result<Contents> {
    let reader = TreeReader { blobs, local, progress, max_items };
    let mut all = Contents::new();
    for saved in saves {
        let mut contents =
            reader.tree(saved.root.digest().context(INVALID_ENTRY)?, all.len()).await?;
        contents.retain(|path, _| saved.paths.cover(path));
        anyhow::ensure!(saved.paths.iter().all(|it| contents.contains_key(it)), INVALID_ENTRY);
        if let Some(blob) = &saved.attributes {
            reader.add_attributes(blob.digest().context(INVALID_ENTRY)?, &mut contents).await?;
        }
        all.retain(|path, _| !saved.paths.cover(path));
        // If this save lies inside an earlier one, every path between the two must be a folder.
        // Otherwise the restore could write through a saved symlink.
        for parent in saved.paths.outermost().flat_map(|path| path.ancestors().skip(1)) {
            if parent.ancestors().any(|it| all.contains_key(it)) {
                let item =
                    all.entry(parent.to_owned()).or_insert(SavedItem::new(SavedItemKind::Folder));
                let reason = || format!("{parent:?} is a folder in only some saves of the key");
                anyhow::ensure!(item.kind == SavedItemKind::Folder, RestoreConflict(reason()));
            }
        }
        all.append(&mut contents);
    }
    Ok(all)
}

impl SavedItem {
    fn new(kind: SavedItemKind) -> Self {
        Self { kind, mode_and_mtime: None, hard_link: None }
    }

    pub(super) fn size_bytes(&self) -> u64 {
        match self.kind {
            SavedItemKind::File { digest, .. } => digest.size_bytes(),
            SavedItemKind::Symlink(_) | SavedItemKind::Folder => 0,
        }
    }
}

struct TreeReader<'a> {
    blobs: &'a RemoteCas,
    local: &'a TreeScan,
    progress: &'a Progress,
    max_items: usize,
}

impl TreeReader<'_> {
    /// Lists a tree level by level. `earlier_items`, the count from earlier saves, counts against
    /// `max_items`.
    async fn tree(&self, root: Digest, earlier_items: usize) -> anyhow::Result<Contents> {
        let mut items = Vec::new();
        let mut level = vec![(PathBuf::new(), root)];
        while !level.is_empty() {
            let digests = level.iter().map(|(_, digest)| *digest).collect();
            let messages = self.messages(digests, MAX_MESSAGE_BYTES).await?;
            for (folder, digest) in std::mem::take(&mut level) {
                let directory = Directory::decode(Function::Sha256, &messages[&digest]);
                let directory = directory.context(INVALID_ENTRY)?;
                for file in &directory.files {
                    let kind = SavedItemKind::File {
                        digest: file.digest,
                        is_executable: file.is_executable,
                    };
                    items.push((folder.join(file.name.as_str()), kind));
                }
                for link in &directory.symlinks {
                    let kind = SavedItemKind::Symlink(link.target.clone());
                    items.push((folder.join(link.name.as_str()), kind));
                }
                let children = directory.directories.iter();
                level.extend(children.map(|it| (folder.join(it.name.as_str()), it.digest)));
                items.push((folder, SavedItemKind::Folder));
                let count = earlier_items + items.len() + level.len();
                let limit = self.max_items;
                anyhow::ensure!(count <= limit, "the entry has over {limit} files");
            }
        }
        Ok(items.into_iter().map(|(path, kind)| (path, SavedItem::new(kind))).collect())
    }

    async fn add_attributes(&self, digest: Digest, contents: &mut Contents) -> anyhow::Result<()> {
        let max_bytes = contents.len() as u64 * attributes::MAX_ITEM_BYTES;
        let messages = self.messages([digest].into(), max_bytes).await?;
        let list = attributes::decode(&messages[&digest], contents.len()).context(INVALID_ENTRY)?;
        let (paths, items): (Vec<_>, Vec<_>) = contents.iter_mut().unzip();
        for (item, attributes) in items.into_iter().zip(list) {
            item.mode_and_mtime = Some(attributes.mode_and_mtime);
            item.hard_link = attributes.hard_link.map(|first| paths[first].clone());
        }
        Ok(())
    }

    async fn messages(
        &self,
        digests: HashSet<Digest>,
        max_bytes: u64,
    ) -> anyhow::Result<HashMap<Digest, Vec<u8>>> {
        let mut messages = HashMap::new();
        let mut missing = Vec::new();
        for digest in digests {
            anyhow::ensure!(
                digest.size_bytes() <= max_bytes,
                "the entry has a list that is too large"
            );
            if let Some(LocalBlob::Bytes(bytes)) = self.local.blobs.get(&digest) {
                messages.insert(digest, bytes.to_vec());
            } else {
                missing.push(digest);
            }
        }
        let size_bytes = missing.iter().map(Digest::size_bytes).sum();
        self.progress.expect_bytes(size_bytes);
        messages.extend(self.blobs.read(missing).await?);
        self.progress.advance(size_bytes);
        Ok(messages)
    }
}
