//! The first step of `cache restore`: downloads the listings and attributes that were saved
//! under a key, and merges them into one list of files, folders and symlinks. `restore` then writes
//! that list to the disk.

use std::{
    collections::HashMap,
    path::Path,
    time::{Duration, SystemTime},
};

use anyhow::Context as _;
use bbb_digest::Digest;
use bbb_store::{
    attributes::{self, AttributeList, Attributes, Layout},
    bundle::{MAX_BUNDLE_BYTES, Place},
    saved_tree::{self, Item},
};

use super::{INVALID_ENTRY, RestoreConflict, Saved, scan::TreeScan};
use crate::{
    file_tree::{EntryKind, Tree, TreeEntry, TreeReader},
    progress::Progress,
    remote_cas::RemoteCas,
};

/// The time of files that were saved without one: 2 January 1980. Every source is newer, so make
/// and Cargo build again. Zip archives cannot hold a time before 1980.
const UNKNOWN_TIME: Duration = Duration::from_hours(3653 * 24);

/// What the saves of one key hold.
#[derive(Default)]
pub(super) struct Contents {
    /// Everything at or below the saved paths. The parent of an item is a folder among them, or
    /// lies above those paths.
    pub(super) tree: Tree,
    /// The files that are in bundles.
    pub(super) places: HashMap<Digest, Place>,
}

/// Each of `saves` replaces what the earlier ones have at its paths. The parts of a listing that
/// `local` has are not downloaded. `max_items` bounds the items of all saves together.
pub(super) async fn read(
    cas: &RemoteCas,
    saves: &[Saved],
    local: &TreeScan,
    progress: &Progress,
    max_items: usize,
) -> anyhow::Result<Contents> {
    let reader = TreeReader { cas, known: &local.blobs, progress };
    let mut all = Tree::new();
    let mut all_places = HashMap::new();
    for saved in saves {
        let Contents { tree: mut contents, places } =
            read_one(&reader, saved, max_items.saturating_sub(all.len())).await?;
        all_places.extend(places);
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
    Ok(Contents { tree: all, places: all_places })
}

impl Contents {
    /// The size of all files.
    pub(super) fn size_bytes(&self) -> u64 {
        let size = |item: &TreeEntry| match item.kind {
            EntryKind::File { digest, .. } => digest.size_bytes(),
            EntryKind::Symlink(_) | EntryKind::Folder => 0,
        };
        self.tree.values().map(size).fold(0, u64::saturating_add)
    }
}

async fn read_one(
    reader: &TreeReader<'_>,
    saved: &Saved,
    max_items: usize,
) -> anyhow::Result<Contents> {
    let attributes = match &saved.attributes {
        Some(blob) => {
            Some(read_attributes(reader, blob.digest().context(INVALID_ENTRY)?, max_items).await?)
        }
        None => None,
    };
    let mut contents = Contents::default();
    let items = match attributes.as_ref().and_then(|list| list.layout.as_ref()) {
        Some(layout) => {
            let items = read_listing(reader, layout, max_items).await?;
            contents.places = layout.places(&items).context(INVALID_ENTRY)?;
            items
        }
        // Versions 1 and 2 of the entries.
        None => {
            let root = saved.root.digest().context(INVALID_ENTRY)?;
            let tree = reader.list(Path::new(""), root, max_items).await?;
            tree.into_iter().map(|(path, entry)| (path, entry.kind)).collect()
        }
    };
    let covered = items.into_iter().filter(|(path, _)| saved.paths.cover(path));
    contents.tree = covered.map(|(path, kind)| (path, undated(kind))).collect();
    anyhow::ensure!(saved.paths.iter().all(|path| contents.tree.contains_key(path)), INVALID_ENTRY);
    if let Some(attributes) = attributes {
        add_attributes(attributes.items, &mut contents.tree)?;
    }
    Ok(contents)
}

async fn read_attributes(
    reader: &TreeReader<'_>,
    digest: Digest,
    max_items: usize,
) -> anyhow::Result<AttributeList> {
    let max_bytes = max_items as u64 * attributes::MAX_ITEM_BYTES;
    let messages = reader.messages([digest].into(), max_bytes).await?;
    attributes::decode(&messages[&digest]).context(INVALID_ENTRY)
}

async fn read_listing(
    reader: &TreeReader<'_>,
    layout: &Layout,
    max_items: usize,
) -> anyhow::Result<Vec<Item>> {
    anyhow::ensure!(layout.is_within(max_items), "the entry has over {max_items} files");
    let bundles =
        reader.messages(layout.listing.iter().copied().collect(), MAX_BUNDLE_BYTES).await?;
    let in_order = layout.listing.iter().map(|bundle| bundles[bundle].as_slice());
    saved_tree::decode_listing(in_order, max_items).context(INVALID_ENTRY)
}

fn undated(kind: EntryKind) -> TreeEntry {
    TreeEntry { modified: Some(SystemTime::UNIX_EPOCH + UNKNOWN_TIME), ..kind.into() }
}

fn add_attributes(list: Vec<Attributes>, contents: &mut Tree) -> anyhow::Result<()> {
    anyhow::ensure!(list.len() == contents.len(), INVALID_ENTRY);
    let (paths, items): (Vec<_>, Vec<_>) = contents.iter_mut().unzip();
    for (item, attributes) in items.into_iter().zip(list) {
        item.mode = Some(attributes.mode_and_mtime.mode);
        item.modified = Some(attributes.mode_and_mtime.modified);
        item.hard_link = attributes.hard_link.map(|first| paths[first].clone());
    }
    Ok(())
}
