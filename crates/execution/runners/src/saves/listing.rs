//! Reads the list of a save's files, folders and symlinks.

use std::{collections::HashMap, io, path::Path};

use bbb_digest::Digest;
use bbb_store::{
    CasExt as _, Stores, Subtree,
    attributes::{self, AttributeList, Attributes, Layout},
    bundle::{MAX_BUNDLE_BYTES, Place},
    saved_tree::{self, EntryKind, Item},
};
use bbb_worker::{Error, parts::blocking_io};
use futures::{StreamExt as _, TryStreamExt as _, stream};

use super::{MAX_ITEMS, PARTS};

const WHAT: &str = "restore a save";

/// Beside what [`MAX_ITEMS`] counts, a save has its top and its parts.
const MAX_LISTED: usize = MAX_ITEMS as usize + PARTS.len() + 1;

const CONCURRENT_READS: usize = 16;

/// All that a save holds.
pub(super) struct Listing {
    /// In the order of their paths. No path is repeated, and the parent of each is a folder.
    pub(super) items: Vec<Item>,
    /// One for each item.
    pub(super) attributes: Vec<Attributes>,
    /// The files that are in bundles.
    pub(super) places: HashMap<Digest, Place>,
}

impl Listing {
    /// Reads the save with this tree and this blob of attributes.
    pub(super) async fn read(stores: &Stores, [root, list]: [Digest; 2]) -> Result<Self, Error> {
        let list = stores.cas.get_bytes(list, MAX_LISTED as u64 * attributes::MAX_ITEM_BYTES).await;
        let list = list.map_err(|error| Error::fault(WHAT, error))?;
        let decode = move || attributes::decode(&list).ok_or_else(invalid);
        let AttributeList { items: attributes, layout } = blocking_io(WHAT, decode).await?;
        let (items, places) = match layout {
            Some(layout) => read_bundled(stores, layout).await?,
            None => (read_directories(stores, root).await?, HashMap::new()),
        };
        if items.len() != attributes.len() {
            return Err(Error::fault(WHAT, invalid()));
        }
        Ok(Self { items, attributes, places })
    }
}

async fn read_bundled(
    stores: &Stores,
    layout: Layout,
) -> Result<(Vec<Item>, HashMap<Digest, Place>), Error> {
    if !layout.is_within(MAX_LISTED) {
        return Err(Error::fault(WHAT, invalid()));
    }
    let read = |bundle| stores.cas.get_bytes(bundle, MAX_BUNDLE_BYTES);
    let reads = stream::iter(layout.listing.clone()).map(read).buffered(CONCURRENT_READS).boxed();
    let bundles: Vec<_> = reads.try_collect().await.map_err(|error| Error::fault(WHAT, error))?;
    let decode = move || {
        let items = saved_tree::decode_listing(bundles.iter().map(|bytes| &**bytes), MAX_LISTED)?;
        let places = layout.places(&items)?;
        Some((items, places))
    };
    blocking_io(WHAT, move || decode().ok_or_else(invalid)).await
}

/// Lists a save whose entry is of version 2.
async fn read_directories(stores: &Stores, root: Digest) -> Result<Vec<Item>, Error> {
    let tree = stores.trees.subtree(root).await.map_err(|error| Error::fault(WHAT, error))?;
    if tree.totals().nodes >= MAX_LISTED as u64 {
        return Err(Error::fault(WHAT, invalid()));
    }
    let list = move || {
        let mut items = Vec::new();
        add_folder(&tree, Path::new(""), &mut items);
        items.sort_unstable_by(|(one, _), (other, _)| one.cmp(other));
        io::Result::Ok(items)
    };
    blocking_io(WHAT, list).await
}

fn add_folder(tree: &Subtree, path: &Path, items: &mut Vec<Item>) {
    items.push((path.to_owned(), EntryKind::Folder));
    for file in &tree.directory().files {
        let kind = EntryKind::File { digest: file.digest, is_executable: file.is_executable };
        items.push((path.join(file.name.as_str()), kind));
    }
    for link in &tree.directory().symlinks {
        items.push((path.join(link.name.as_str()), EntryKind::Symlink(link.target.clone())));
    }
    for (node, below) in tree.children() {
        add_folder(below, &path.join(node.name.as_str()), items);
    }
}

fn invalid() -> io::Error {
    io::Error::other("its list of files is not valid")
}
