//! Joins small files into *bundles*, because a store spends far more on a blob than on its bytes.
//! Saves and `run --apply` use them.
//!
//! A bundle is the content of its members, one after the other. The digest of a member decides
//! whether its bundle ends there, so a new or changed file alters only the bundles around it.

use std::{
    collections::HashSet,
    io::{self, Read as _},
    mem,
    path::Path,
};

use bbb_digest::{Digest, Function};

use crate::source::open_regular;

/// A larger file is a blob of its own. This is part of the stored format of saves.
pub const MAX_MEMBER_BYTES: u64 = 16 << 10;

/// The largest bundle.
pub const MAX_BUNDLE_BYTES: u64 = 256 << 10;

/// The average size of a bundle, if each member counts [`MEMBER_OVERHEAD_BYTES`] more.
const USUAL_BUNDLE_BYTES: u64 = 64 << 10;
const MEMBER_OVERHEAD_BYTES: u64 = 64;

/// Fills one bundle after the other.
#[derive(Debug, Default)]
pub struct Bundler {
    /// The members of the open bundle, and of all before it.
    known: HashSet<Digest>,
    members: Vec<Digest>,
    bytes: Vec<u8>,
}

/// A finished bundle.
#[derive(Debug)]
pub struct Bundle {
    /// The SHA-256 digest of `bytes`.
    pub digest: Digest,
    /// The content of the members.
    pub bytes: Vec<u8>,
    /// The digests of the members, in order.
    pub members: Vec<Digest>,
}

/// Where the content of a file is in a bundle.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Place {
    /// The digest of the bundle.
    pub bundle: Digest,
    /// The position of the file's first byte.
    pub offset: u64,
}

impl Bundler {
    /// Adds `content` of at most [`MAX_MEMBER_BYTES`], unless `digest` is empty or was added
    /// before. Returns the open bundle if it ends with this member.
    pub fn add(&mut self, digest: Digest, content: &[u8]) -> Option<Bundle> {
        if digest.is_empty() || !self.known.insert(digest) {
            return None;
        }
        self.members.push(digest);
        self.bytes.extend_from_slice(content);
        let is_full = self.bytes.len() as u64 + MAX_MEMBER_BYTES > MAX_BUNDLE_BYTES;
        if is_full || ends_bundle(digest) { self.finish() } else { None }
    }

    /// Ends the open bundle. `None` if it has no member.
    pub fn finish(&mut self) -> Option<Bundle> {
        if self.members.is_empty() {
            return None;
        }
        let bytes = mem::take(&mut self.bytes);
        let members = mem::take(&mut self.members);
        Some(Bundle { digest: Digest::of(Function::Sha256, &bytes), bytes, members })
    }
}

impl Bundle {
    /// Each member with its place.
    pub fn places(&self) -> impl Iterator<Item = (Digest, Place)> {
        let mut offset = 0;
        self.members.iter().map(move |member| {
            let place = Place { bundle: self.digest, offset };
            offset += member.size_bytes();
            (*member, place)
        })
    }
}

impl Place {
    /// The content of `file` in the bytes of the bundle. `None` if something else is there.
    pub fn content(self, file: Digest, bundle: &[u8]) -> Option<&[u8]> {
        let rest = bundle.get(usize::try_from(self.offset).ok()?..)?;
        let content = rest.get(..usize::try_from(file.size_bytes()).ok()?)?;
        (Digest::of(file.function(), content) == file).then_some(content)
    }
}

/// Reads a regular file without following a symlink. Returns `None` if it is too large for a
/// bundle. Blocks.
///
/// # Errors
/// If the file cannot be read.
pub fn read_member(path: &Path) -> io::Result<Option<Vec<u8>>> {
    let file = open_regular(path)?;
    let metadata = file.metadata()?;
    if !metadata.is_file() {
        return Err(io::Error::new(io::ErrorKind::InvalidInput, "is not a regular file"));
    }
    let mut content = Vec::with_capacity(metadata.len().min(MAX_MEMBER_BYTES) as usize + 1);
    file.take(MAX_MEMBER_BYTES + 1).read_to_end(&mut content)?;
    Ok((content.len() as u64 <= MAX_MEMBER_BYTES).then_some(content))
}

/// A member ends its bundle with a probability that grows with its size.
fn ends_bundle(member: Digest) -> bool {
    let random = member.hash().first_chunk().map_or(0, |bytes| u64::from_le_bytes(*bytes));
    random % USUAL_BUNDLE_BYTES < member.size_bytes() + MEMBER_OVERHEAD_BYTES
}
