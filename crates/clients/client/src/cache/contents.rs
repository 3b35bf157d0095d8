//! The first step of `cache restore`: downloads the directory trees and attributes that were saved
//! under a key, and merges them into one list of files, folders and symlinks. `restore` then writes
//! that list to the disk.

use std::{
    path::Path,
    time::{Duration, SystemTime},
};

use anyhow::Context as _;
use bbb_digest::Digest;

use super::{INVALID_ENTRY, RestoreConflict, Saved, attributes, scan::TreeScan};
use crate::{
    file_tree::{EntryKind, Tree, TreeEntry, TreeReader},
    progress::Progress,
    remote_cas::RemoteCas,
};

/// The time of files that were saved without one: 2 January 1980. Every source is newer, so make
/// and Cargo build again. Zip archives cannot hold a time before 1980.
const UNKNOWN_TIME: Duration = Duration::from_hours(3653 * 24);

/// Everything at or below the saved paths. The parent of an item is a folder among them, or lies
/// above those paths.
///
/// Each of `saves` replaces what the earlier ones have at its paths. Directories that `local` has
/// are not downloaded. `max_items` bounds the items of all saves together.
pub(super) async fn read(
    cas: &RemoteCas,
    saves: &[Saved],
    local: &TreeScan,
    progress: &Progress,
    max_items: usize,
) -> anyhow::Result<Tree> {
    let reader = TreeReader { cas, known: &local.blobs, progress };
    let mut all = Tree::new();
    for saved in saves {
        let root = saved.root.digest().context(INVALID_ENTRY)?;
        let mut contents =
            reader.list(Path::new(""), root, max_items.saturating_sub(all.len())).await?;
        contents.retain(|path, item| {
            *item = undated(item.kind.clone());
            saved.paths.cover(path)
        });
        anyhow::ensure!(saved.paths.iter().all(|path| contents.contains_key(path)), INVALID_ENTRY);
        if let Some(blob) = &saved.attributes {
            add_attributes(&reader, blob.digest().context(INVALID_ENTRY)?, &mut contents).await?;
        }
        all.retain(|path, _| !saved.paths.cover(path));
        // If this save lies inside an earlier one, every path between the two must be a folder.
        // Otherwise the restore could write through a saved symlink.
        for parent in saved.paths.outermost().flat_map(|path| path.ancestors().skip(1)) {
            if parent.ancestors().any(|ancestor| all.contains_key(ancestor)) {
                let item = all.entry(parent.to_owned()).or_insert(undated(EntryKind::Folder));
                let reason = || format!("{parent:?} is a folder in only some saves of the key");
                anyhow::ensure!(item.kind == EntryKind::Folder, RestoreConflict(reason()));
            }
        }
        all.append(&mut contents);
    }
    Ok(all)
}

/// The size of all files.
pub(super) fn size_bytes(contents: &Tree) -> u64 {
    let size = |item: &TreeEntry| match item.kind {
        EntryKind::File { digest, .. } => digest.size_bytes(),
        EntryKind::Symlink(_) | EntryKind::Folder => 0,
    };
    contents.values().map(size).fold(0, u64::saturating_add)
}

fn undated(kind: EntryKind) -> TreeEntry {
    TreeEntry { modified: Some(SystemTime::UNIX_EPOCH + UNKNOWN_TIME), ..kind.into() }
}

async fn add_attributes(
    reader: &TreeReader<'_>,
    digest: Digest,
    contents: &mut Tree,
) -> anyhow::Result<()> {
    let max_bytes = contents.len() as u64 * attributes::MAX_ITEM_BYTES;
    let messages = reader.messages([digest].into(), max_bytes).await?;
    let list = attributes::decode(&messages[&digest], contents.len()).context(INVALID_ENTRY)?;
    let (paths, items): (Vec<_>, Vec<_>) = contents.iter_mut().unzip();
    for (item, attributes) in items.into_iter().zip(list) {
        item.mode = Some(attributes.mode_and_mtime.mode);
        item.modified = Some(attributes.mode_and_mtime.modified);
        item.hard_link = attributes.hard_link.map(|first| paths[first].clone());
    }
    Ok(())
}
