//! Decides which inode each input path gets. Pure: no file is touched here.
//!
//! Programs such as clang, tar and rsync identify files by device and inode, so two paths of one input root must never
//! share an inode. The paths of a blob are numbered, first in the base and then in the layer above it. Path 0 links to
//! the store's file; every other path gets a different file. A *base* is a staged tree that actions share, and a *layer*
//! holds one action's differences from it.

use bbb_digest::Digest;
use bbb_reapi::NodeProperties;

use crate::layer::{Layer, LayerBlob};

/// Duplicates of at least this size link to a cached replica. Smaller ones are cheap enough to copy each time.
const MIN_REPLICA_BYTES: u64 = 128 << 10;

/// The inode of one input path.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Inode {
    /// The store's file.
    Stored,
    /// The replica with this number: a cached copy of the blob with an inode of its own.
    Replica(usize),
    /// A new file.
    Copy,
}

/// The shared inodes that a staged tree uses: a sorted multiset of blob fingerprints, 8 bytes per link.
///
/// A fingerprint collision only makes a layer skip an inode that it could have used.
#[derive(Debug, Default)]
pub(crate) struct UsedInodes(Box<[u64]>);

impl UsedInodes {
    /// The inodes that `layer` uses when it is staged without a base below it.
    pub(crate) fn of(layer: &Layer) -> Self {
        let mut used = Vec::with_capacity(layer.blobs.len());
        for blob in &layer.blobs {
            for (inode, position) in Self::default().assign(layer, blob).zip(&blob.positions) {
                if inode != Inode::Copy {
                    used.push(fingerprint(blob.digest, layer.at(*position).1.is_executable));
                }
            }
        }
        used.sort_unstable();
        Self(used.into())
    }

    /// An inode for each position of `blob`, different from each other and from the used ones.
    pub(crate) fn assign<'a>(
        &self,
        layer: &'a Layer,
        blob: &'a LayerBlob,
    ) -> impl Iterator<Item = Inode> + use<'a> {
        // The store has separate files for the plain and the executable form of a blob.
        let mut counts = [false, true].map(|is_executable| self.count(blob.digest, is_executable));
        blob.positions.iter().map(move |position| {
            let (_, file) = layer.at(*position);
            // A link cannot have its own mode or time.
            if file.properties != NodeProperties::default() {
                return Inode::Copy;
            }
            let count = &mut counts[usize::from(file.is_executable)];
            *count += 1;
            match *count - 1 {
                0 => Inode::Stored,
                number if blob.digest.size_bytes() >= MIN_REPLICA_BYTES => Inode::Replica(number),
                _ => Inode::Copy,
            }
        })
    }

    /// The disk space of those files of `layer` whose inode is `selected`.
    pub(crate) fn disk_bytes(&self, layer: &Layer, selected: fn(&Inode) -> bool) -> u64 {
        let of_blob = |blob: &LayerBlob| {
            let files = self.assign(layer, blob).filter(selected).count();
            blob.disk_bytes().saturating_mul(files as u64)
        };
        layer.blobs.iter().map(of_blob).fold(0, u64::saturating_add)
    }

    fn count(&self, digest: Digest, is_executable: bool) -> usize {
        let wanted = fingerprint(digest, is_executable);
        let start = self.0.partition_point(|used| *used < wanted);
        self.0[start..].partition_point(|used| *used == wanted)
    }
}

fn fingerprint(digest: Digest, is_executable: bool) -> u64 {
    let prefix = digest.hash().first_chunk().copied().unwrap_or_default();
    u64::from_le_bytes(prefix) << 1 | u64::from(is_executable)
}
