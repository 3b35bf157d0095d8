//! The stored form of the folders that `cache save` and `run --save` keep (ADR 158).
//!
//! - The *listing* has an item for each file, folder and symlink, in the order of their paths,
//!   which are compared name by name. It is cut into [bundles](crate::bundle).
//! - The small files are bundled in that order too, each content once. A larger file is a blob.
//! - The blob of the [attributes](crate::attributes) also has the [`Layout`], which names the
//!   bundles.
//! - The entry's root `Directory` leads to all of these blobs, so that the cache keeps them. A
//!   restore does not read it.
//!
//! An entry without a layout is of an earlier version. Its root `Directory` is the saved tree.

use std::{
    collections::{BTreeSet, HashMap},
    fs::Metadata,
    path::{Path, PathBuf},
};

use bbb_digest::{Digest, Function};
use bbb_reapi::{FileName, ToProto as _, proto::reapi};
use bytes::Bytes;
use prost::Message as _;

use crate::{
    attributes::{self, Layout},
    bundle::{Bundle, Bundler, MAX_BUNDLE_BYTES, MAX_MEMBER_BYTES, Place},
};

/// The longest path of an item, which is Linux's `PATH_MAX`.
const MAX_PATH_BYTES: usize = 4096;

/// A listing may take this much for each item that its reader allows.
const LISTING_BYTES_PER_ITEM: u64 = 256;

/// What is at a path.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum EntryKind {
    /// A regular file.
    File {
        /// The digest of its content.
        digest: Digest,
        /// Whether it has the executable bit.
        is_executable: bool,
    },
    /// A symlink with this target.
    Symlink(String),
    /// A folder.
    Folder,
}

/// A relative path, and what is there. The top of a save has the empty path.
pub type Item = (PathBuf, EntryKind);

/// What a save stores beside the content of its files.
#[derive(Debug)]
pub struct EncodedSave {
    /// The root `Directory` of the entry.
    pub root: Digest,
    /// The blob with the attributes and the layout.
    pub attributes: Digest,
    /// These two, the other `Directory` messages, and the listing.
    pub blobs: HashMap<Digest, Bytes>,
}

/// One bundle of the listing. Joined messages of this type are one such message.
#[derive(prost::Message)]
struct StoredListing {
    #[prost(message, repeated, tag = "1")]
    items: Vec<StoredItem>,
}

/// A folder, unless it has a hash or a target.
#[derive(prost::Message)]
struct StoredItem {
    /// The number of names in its path.
    #[prost(uint32, tag = "1")]
    depth: u32,
    #[prost(string, tag = "2")]
    name: String,
    /// The SHA-256 of a file.
    #[prost(bytes = "vec", optional, tag = "3")]
    hash: Option<Vec<u8>>,
    #[prost(uint64, tag = "4")]
    size_bytes: u64,
    #[prost(bool, tag = "5")]
    is_executable: bool,
    #[prost(string, optional, tag = "6")]
    target: Option<String>,
}

/// Encodes `items`, which are in the order of their paths and have names in UTF-8. `contents` are
/// the bundles that a [`Bundler`] has made of their small files, in that order.
pub fn encode<'a>(
    items: &[Item],
    contents: Vec<Digest>,
    metadata: impl Iterator<Item = &'a Metadata>,
) -> EncodedSave {
    let listing = encode_listing(items);
    let layout = Layout { listing: listing.iter().map(|bundle| bundle.digest).collect(), contents };
    let large_files = files(items).filter(|file| !is_bundled(*file) && !file.is_empty());
    let kept = large_files.chain(layout.listing.iter().chain(&layout.contents).copied());
    let mut blobs = HashMap::new();
    let root = add_keeping_tree(kept, &mut blobs);
    let attributes = add_blob(attributes::encode(metadata, &layout), &mut blobs);
    blobs.extend(listing.into_iter().map(|bundle| (bundle.digest, bundle.bytes.into())));
    EncodedSave { root, attributes, blobs }
}

/// Whether a save has this file in a bundle.
pub fn is_bundled(file: Digest) -> bool {
    (1..=MAX_MEMBER_BYTES).contains(&file.size_bytes())
}

impl Layout {
    /// Whether the listing is small enough to be read for a save of `max_items`.
    pub fn is_within(&self, max_items: usize) -> bool {
        let mut bundles = self.listing.iter().chain(&self.contents);
        bundles.all(|bundle| bundle.size_bytes() <= MAX_BUNDLE_BYTES)
            && self.listing.iter().map(Digest::size_bytes).sum::<u64>()
                <= MAX_BUNDLE_BYTES.max(max_items as u64 * LISTING_BYTES_PER_ITEM)
    }

    /// The place of each small file among `items`. `None` if the bundles do not match those.
    pub fn places(&self, items: &[Item]) -> Option<HashMap<Digest, Place>> {
        let mut places = HashMap::new();
        let mut bundles = self.contents.iter().peekable();
        let mut offset = 0;
        for file in files(items).filter(|file| is_bundled(*file)) {
            if places.contains_key(&file) {
                continue;
            }
            let bundle = **bundles.peek()?;
            places.insert(file, Place { bundle, offset });
            offset += file.size_bytes();
            if offset == bundle.size_bytes() {
                bundles.next();
                offset = 0;
            }
        }
        bundles.next().is_none().then_some(places)
    }
}

/// The items in the bundles of a listing. `None` if it is malformed or has over `max_items`.
///
/// No path is repeated or leaves the top, and the parent of each is a folder before it.
pub fn decode_listing<'a>(
    bundles: impl Iterator<Item = &'a [u8]>,
    max_items: usize,
) -> Option<Vec<Item>> {
    let mut items = vec![(PathBuf::new(), EntryKind::Folder)];
    // The positions in `items` of the folders around the next item, outermost first.
    let mut folders = vec![0];
    for bundle in bundles {
        for item in StoredListing::decode(bundle).ok()?.items {
            let depth = item.depth as usize;
            let (parent, _) = &items[*folders.get(depth.checked_sub(1)?)?];
            let path = parent.join(FileName::new(&item.name).ok()?.as_str());
            let (previous, _) = items.last()?;
            if path <= *previous
                || path.as_os_str().len() > MAX_PATH_BYTES
                || items.len() >= max_items
            {
                return None;
            }
            let kind = item.into_kind()?;
            folders.truncate(depth);
            if kind == EntryKind::Folder {
                folders.push(items.len());
            }
            items.push((path, kind));
        }
    }
    Some(items)
}

fn files(items: &[Item]) -> impl Iterator<Item = Digest> {
    items.iter().filter_map(|(_, kind)| match kind {
        EntryKind::File { digest, .. } => Some(*digest),
        EntryKind::Symlink(_) | EntryKind::Folder => None,
    })
}

/// Leaves out the top, which every save has.
fn encode_listing(items: &[Item]) -> Vec<Bundle> {
    let mut bundler = Bundler::default();
    let mut bundles = Vec::new();
    for (path, kind) in items.iter().filter(|(path, _)| !path.as_os_str().is_empty()) {
        let encoded = StoredListing { items: vec![StoredItem::of(path, kind)] }.encode_to_vec();
        // The bundler skips a repeated digest, and two folders may have equal items.
        let unique = Digest::of(Function::Sha256, path.as_os_str().as_encoded_bytes());
        bundles.extend(bundler.add(unique, &encoded));
    }
    bundles.extend(bundler.finish());
    bundles
}

/// Adds a tree that has each of `kept` as a file, and returns its root. The last byte of a hash
/// decides where a folder ends, so a new blob changes only one folder and the root.
fn add_keeping_tree(
    kept: impl Iterator<Item = Digest>,
    blobs: &mut HashMap<Digest, Bytes>,
) -> Digest {
    let kept = Vec::from_iter(BTreeSet::from_iter(kept));
    let mut root = reapi::Directory::default();
    for group in kept.split_inclusive(|blob| blob.hash().last() == Some(&0)) {
        let file = |(index, blob): (usize, &Digest)| reapi::FileNode {
            name: format!("{index:07}"),
            digest: Some(blob.to_proto()),
            ..Default::default()
        };
        let files = group.iter().enumerate().map(file).collect();
        let folder = reapi::Directory { files, ..Default::default() };
        root.directories.push(reapi::DirectoryNode {
            name: format!("blobs-{:07}", root.directories.len()),
            digest: Some(add_blob(folder.encode_to_vec(), blobs).to_proto()),
        });
    }
    add_blob(root.encode_to_vec(), blobs)
}

fn add_blob(bytes: Vec<u8>, blobs: &mut HashMap<Digest, Bytes>) -> Digest {
    let digest = Digest::of(Function::Sha256, &bytes);
    blobs.insert(digest, bytes.into());
    digest
}

impl StoredItem {
    fn of(path: &Path, kind: &EntryKind) -> Self {
        let name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
        let mut item = Self { depth: path.iter().count() as u32, name, ..Self::default() };
        match kind {
            EntryKind::File { digest, is_executable } => {
                item.hash = Some(digest.hash().to_vec());
                item.size_bytes = digest.size_bytes();
                item.is_executable = *is_executable;
            }
            EntryKind::Symlink(target) => item.target = Some(target.clone()),
            EntryKind::Folder => {}
        }
        item
    }

    fn into_kind(self) -> Option<EntryKind> {
        match (self.hash, self.target) {
            (Some(hash), None) => {
                let digest = Digest::from_raw(Function::Sha256, &hash, self.size_bytes).ok()?;
                Some(EntryKind::File { digest, is_executable: self.is_executable })
            }
            (None, Some(target)) => {
                let is_valid = !target.is_empty() && !target.contains('\0');
                is_valid.then_some(EntryKind::Symlink(target))
            }
            (None, None) => Some(EntryKind::Folder),
            (Some(_), Some(_)) => None,
        }
    }
}

/// Reads arbitrary bytes as a listing, and checks the promises of [`decode_listing`]. For the
/// property test and the fuzz target.
///
/// # Panics
/// If one is broken.
pub fn check_listing(bytes: &[u8]) {
    let items = decode_listing([bytes].into_iter(), 1000).unwrap_or_default();
    let mut folders = BTreeSet::from([Path::new("")]);
    for [(previous, _), (path, kind)] in items.array_windows() {
        assert!(previous < path);
        assert!(path.components().all(|name| matches!(name, std::path::Component::Normal(_))));
        assert!(path.parent().is_some_and(|parent| folders.contains(parent)));
        if *kind == EntryKind::Folder {
            folders.insert(path);
        }
    }
}

#[cfg(test)]
mod tests;
