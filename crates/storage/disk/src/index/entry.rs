//! The key of a stored file, and its in-memory record in the index. The record is compact, because
//! there is one for every file.

use bbb_digest::{Digest, Function};

use crate::layout::FileKind;

/// The assumed block size of the file system. File sizes are rounded up to it.
pub(crate) const BLOCK_BYTES: u64 = 4096;

/// The bytes that a file of this size takes on disk.
pub(crate) const fn size_on_disk(size_bytes: u64) -> u64 {
    match size_bytes {
        0 => BLOCK_BYTES,
        _ => size_bytes.div_ceil(BLOCK_BYTES) * BLOCK_BYTES,
    }
}

/// The ID of an instance that has been written to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct InstanceId(pub(crate) u32);

/// Identifies an entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Key {
    pub(crate) instance: InstanceId,
    pub(crate) kind: FileKind,
    pub(crate) digest: Digest,
}

#[derive(Clone, Debug)]
pub(super) struct IndexEntry {
    hash: [u8; 32],
    /// The rest of hashes that are longer than 32 bytes.
    rest: Option<Box<[u8; 32]>>,
    size_bytes: u64,
    /// The index's clock at the last use.
    pub(super) stamp: u64,
    /// The size on disk in units of [`BLOCK_BYTES`]. 0 marks a vacant or removed entry.
    pub(super) blocks: u32,
    instance: u32,
    pub(super) pins: u32,
    function: Function,
    kind: FileKind,
    /// The bits `VERIFIED`, `SEEN` and so on, from `index.rs`.
    pub(super) flags: u8,
}

impl IndexEntry {
    pub(super) fn new(key: &Key) -> Self {
        let bytes = key.digest.hash();
        let mut hash = [0; 32];
        let mut rest = None;
        match bytes.split_at_checked(32) {
            Some((head, tail)) => {
                hash.copy_from_slice(head);
                if !tail.is_empty() {
                    let mut long = Box::new([0; 32]);
                    long[..tail.len()].copy_from_slice(tail);
                    rest = Some(long);
                }
            }
            None => hash[..bytes.len()].copy_from_slice(bytes),
        }
        let function = key.digest.function();
        let size_bytes = key.digest.size_bytes();
        let instance = key.instance.0;
        let kind = key.kind;
        Self {
            hash,
            rest,
            size_bytes,
            stamp: 0,
            blocks: 0,
            instance,
            pins: 0,
            function,
            kind,
            flags: 0,
        }
    }

    pub(super) fn is(&self, key: &Key) -> bool {
        let bytes = key.digest.hash();
        let len = bytes.len();
        let same_hash = match &self.rest {
            // With a constant length, the comparison needs no call of `memcmp`.
            None if len == 32 => self.hash == bytes[..32],
            None => len < 32 && self.hash[..len] == *bytes,
            Some(rest) => len > 32 && self.hash == bytes[..32] && rest[..len - 32] == bytes[32..],
        };
        same_hash
            && self.size_bytes == key.digest.size_bytes()
            && self.instance == key.instance.0
            && self.function == key.digest.function()
            && self.kind == key.kind
    }

    pub(super) fn key(&self) -> Option<Key> {
        let mut hash = [0; 64];
        hash[..32].copy_from_slice(&self.hash);
        if let Some(rest) = &self.rest {
            hash[32..].copy_from_slice(&rest[..]);
        }
        let hash = &hash[..self.function.hash_len()];
        let digest = Digest::from_raw(self.function, hash, self.size_bytes).ok()?;
        Some(Key { instance: InstanceId(self.instance), kind: self.kind, digest })
    }

    pub(super) const fn size_on_disk(&self) -> u64 {
        self.blocks as u64 * BLOCK_BYTES
    }
}
