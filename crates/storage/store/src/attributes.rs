//! Encodes the mtimes, modes and hard links of a folder that `cache save` or `run --save` stores.
//! They are a blob of their own beside the [listing](crate::saved_tree), which so stays the same
//! while the content does.
//!
//! The blob is a stored format. It has one item for each file, folder and link at or below the
//! saved paths, in the order of their paths, which are compared name by name.

use std::{
    collections::HashMap,
    fs::{File, Metadata, Permissions},
    io,
    os::unix::fs::{MetadataExt as _, PermissionsExt as _},
    path::Path,
    time::{Duration, SystemTime},
};

use bbb_digest::{Digest, Function};
use prost::Message as _;
use rustix::fs::{AtFlags, CWD, Timespec, Timestamps, UTIME_OMIT, utimensat};

/// The blob takes no more than this for each item.
pub const MAX_ITEM_BYTES: u64 = 64;
/// The mode bits that are saved: all but setuid, setgid and the sticky bit.
pub const PERMISSIONS: u32 = 0o777;

/// The content of the blob.
#[derive(Debug, PartialEq, Eq)]
pub struct AttributeList {
    /// One for each item.
    pub items: Vec<Attributes>,
    /// `None` in an entry of version 2.
    pub layout: Option<Layout>,
}

/// The bundles of a save, in order.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Layout {
    /// Those of its listing.
    pub listing: Vec<Digest>,
    /// Those of its small files.
    pub contents: Vec<Digest>,
}

/// The attributes of one file, folder or symlink.
#[derive(Debug, PartialEq, Eq)]
pub struct Attributes {
    /// Those that it is restored with.
    pub mode_and_mtime: ModeAndMtime,
    /// The index of an earlier item that is the same file.
    pub hard_link: Option<usize>,
}

/// The permission bits and the modification time of a file or folder.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ModeAndMtime {
    /// The permission bits.
    pub mode: u32,
    /// The mtime.
    pub modified: SystemTime,
}

impl ModeAndMtime {
    /// Gives both to an open file or folder.
    pub fn apply(self, file: &File) -> io::Result<()> {
        file.set_modified(self.modified)?;
        file.set_permissions(Permissions::from_mode(self.mode))
    }
}

#[derive(prost::Message)]
struct StoredList {
    /// Version 3 has none here. So a reader of version 2 refuses it, and never takes the root
    /// `Directory` for the saved tree.
    #[prost(message, repeated, tag = "1")]
    version_2: Vec<StoredItem>,
    #[prost(message, optional, tag = "2")]
    version_3: Option<StoredVersion3>,
}

#[derive(prost::Message)]
struct StoredVersion3 {
    #[prost(message, repeated, tag = "1")]
    listing: Vec<StoredDigest>,
    #[prost(message, repeated, tag = "2")]
    contents: Vec<StoredDigest>,
    #[prost(message, repeated, tag = "3")]
    items: Vec<StoredItem>,
}

#[derive(prost::Message)]
struct StoredDigest {
    /// A SHA-256.
    #[prost(bytes = "vec", tag = "1")]
    hash: Vec<u8>,
    #[prost(uint64, tag = "2")]
    size_bytes: u64,
}

#[derive(prost::Message)]
struct StoredItem {
    /// Since 1970. An earlier time is stored as zero.
    #[prost(uint64, tag = "1")]
    modified_ns: u64,
    #[prost(uint32, tag = "2")]
    mode: u32,
    #[prost(uint32, optional, tag = "3")]
    hard_link: Option<u32>,
}

/// The blob for the items with this metadata.
pub fn encode<'a>(items: impl Iterator<Item = &'a Metadata>, layout: &Layout) -> Vec<u8> {
    let mut inodes = HashMap::new();
    let item = |(index, metadata): (u32, &Metadata)| {
        let is_linked = metadata.is_file() && metadata.nlink() > 1;
        let inode = (metadata.dev(), metadata.ino());
        let first = is_linked.then(|| *inodes.entry(inode).or_insert(index));
        let modified = metadata.modified().map(since_epoch).unwrap_or_default();
        StoredItem {
            modified_ns: u64::try_from(modified.as_nanos()).unwrap_or(u64::MAX),
            mode: metadata.mode() & PERMISSIONS,
            hard_link: first.filter(|first| *first != index),
        }
    };
    let stored = StoredVersion3 {
        items: (0..).zip(items).map(item).collect(),
        listing: encode_digests(&layout.listing),
        contents: encode_digests(&layout.contents),
    };
    StoredList { version_2: Vec::new(), version_3: Some(stored) }.encode_to_vec()
}

/// `None` if the blob is malformed.
pub fn decode(blob: &[u8]) -> Option<AttributeList> {
    let stored = StoredList::decode(blob).ok()?;
    let Some(StoredVersion3 { listing, contents, items }) = stored.version_3 else {
        return Some(AttributeList { items: decode_items(stored.version_2)?, layout: None });
    };
    let layout =
        Layout { listing: decode_digests(&listing)?, contents: decode_digests(&contents)? };
    Some(AttributeList { items: decode_items(items)?, layout: Some(layout) })
}

fn decode_items(items: Vec<StoredItem>) -> Option<Vec<Attributes>> {
    let parse = |(index, item): (usize, StoredItem)| {
        let modified = SystemTime::UNIX_EPOCH + Duration::from_nanos(item.modified_ns);
        let mode_and_mtime = ModeAndMtime { mode: item.mode & PERMISSIONS, modified };
        let hard_link = item.hard_link.map(|first| first as usize);
        hard_link
            .is_none_or(|first| first < index)
            .then_some(Attributes { mode_and_mtime, hard_link })
    };
    items.into_iter().enumerate().map(parse).collect()
}

fn encode_digests(digests: &[Digest]) -> Vec<StoredDigest> {
    let encode = |digest: &Digest| StoredDigest {
        hash: digest.hash().to_vec(),
        size_bytes: digest.size_bytes(),
    };
    digests.iter().map(encode).collect()
}

fn decode_digests(stored: &[StoredDigest]) -> Option<Vec<Digest>> {
    let decode = |digest: &StoredDigest| {
        Digest::from_raw(Function::Sha256, &digest.hash, digest.size_bytes).ok()
    };
    stored.iter().map(decode).collect()
}

/// Sets the mtime of `path`, and of a symlink itself.
pub fn set_modified(path: &Path, modified: SystemTime) -> io::Result<()> {
    let last_modification = Timespec::try_from(since_epoch(modified)).map_err(io::Error::other)?;
    let last_access = Timespec { tv_sec: 0, tv_nsec: UTIME_OMIT };
    let times = Timestamps { last_access, last_modification };
    Ok(utimensat(CWD, path, &times, AtFlags::SYMLINK_NOFOLLOW)?)
}

/// Zero for a time before 1970.
pub fn since_epoch(time: SystemTime) -> Duration {
    time.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_stored_form_never_changes() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let folder = tempfile::tempdir().unwrap();
        std::fs::hard_link(&file, folder.path().join("twin")).unwrap();
        let mode_and_mtime = ModeAndMtime {
            mode: 0o640,
            modified: SystemTime::UNIX_EPOCH + Duration::from_nanos(7),
        };
        mode_and_mtime.apply(file.as_file()).unwrap();
        let blob = encode([&file.as_file().metadata().unwrap(); 2].into_iter(), &Layout::default());
        let version_2 = b"\x0a\x05\x08\x07\x10\xa0\x03\x0a\x07\x08\x07\x10\xa0\x03\x18\x00";
        let version_3 = b"\x12\x10\x1a\x05\x08\x07\x10\xa0\x03\x1a\x07\x08\x07\x10\xa0\x03\x18\x00";
        assert_eq!(blob, version_3);
        let items = || [None, Some(0)].map(|hard_link| Attributes { mode_and_mtime, hard_link });
        let list = |layout| Some(AttributeList { items: items().into(), layout });
        assert_eq!(decode(version_2), list(None));
        assert_eq!(decode(version_3), list(Some(Layout::default())));
    }

    #[test]
    fn refuses_a_wrong_link_and_drops_set_user_id() {
        assert_eq!(decode(b"\x0a\x02\x18\x00"), None);
        assert_eq!(decode(b"\x0a\x03\x10\xff\x1f").unwrap().items[0].mode_and_mtime.mode, 0o777);
    }
}
