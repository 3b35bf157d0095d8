//! The entries of the bucket's index, and their fixed-size encoding. An entry maps the key of a
//! blob or record to its location in a pack, its version and its last use. Does no I/O.
//!
//! Entries of one key [merge](Entry::merge) to the same result in any order, and however often. So
//! packs and runs can be read in any order, and no writer has to see the others' writes first.

use bbb_bucket_layout::keys::{ObjectKind, instance_segment};
use bbb_digest::{Digest, Function, InstanceName};
use bytes::{Buf as _, BufMut as _};

/// The length of an encoded entry.
pub(super) const ENTRY_BYTES: usize = 60;

/// Names a blob or a record of an instance: 16 bytes of a BLAKE3 hash, so keys are evenly
/// distributed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct Key(pub(super) [u8; 16]);

impl Key {
    /// The number of the key's page in a run of `1 << bits` pages.
    pub(super) fn page(self, bits: u32) -> u32 {
        u128::from_be_bytes(self.0).checked_shr(128 - bits).unwrap_or(0) as u32
    }
}

/// Makes the keys of one kind in one instance.
#[derive(Clone, Debug)]
pub(super) struct KeySpace {
    pub(super) kind: ObjectKind,
    /// The instance's name as format 1 spells it, so that the key of an object left from format 1
    /// can be derived from its name.
    pub(super) instance: String,
}

impl KeySpace {
    pub(super) fn new(kind: ObjectKind, instance: &InstanceName) -> Self {
        Self { kind, instance: instance_segment(instance) }
    }

    /// The key of a blob leaves out its size, so that its hash alone finds it.
    pub(super) fn key(&self, digest: Digest) -> Key {
        let size_bytes = if self.kind == ObjectKind::Blob { 0 } else { digest.size_bytes() };
        self.key_of(digest.function(), digest.hash(), size_bytes)
    }

    pub(super) fn key_of(&self, function: Function, hash: &[u8], size_bytes: u64) -> Key {
        let mut hasher = blake3::Hasher::new();
        hasher.update(&[kind_code(self.kind)]).update(&size_bytes.to_le_bytes());
        for part in [function.name().as_bytes(), hash, self.instance.as_bytes()] {
            hasher.update(&(part.len() as u16).to_le_bytes()).update(part);
        }
        let mut key = [0; 16];
        hasher.finalize_xof().fill(&mut key);
        Key(key)
    }
}

/// The random name of a series: the packs that one process writes, numbered from 0.
pub(super) type SeriesId = u64;

/// Names a pack.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct PackId {
    pub(super) series: SeriesId,
    pub(super) number: u32,
}

/// Where an item is stored. The bytes there never change.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct Location {
    pub(super) pack: PackId,
    pub(super) offset: u32,
    pub(super) len: u32,
}

impl Location {
    pub(super) fn range(self) -> std::ops::Range<u64> {
        u64::from(self.offset)..u64::from(self.offset) + u64::from(self.len)
    }
}

/// Where the content of an entry's key is stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Value {
    /// The entry only records a use.
    Use,
    /// A tombstone: the record was deleted, or the item was found damaged.
    Deleted,
    /// The content is a separate object of format 1, from before an upgrade.
    Loose,
    /// The content is an item of a pack.
    Packed(Location),
    /// The content is a large blob, and the item is its chunk list.
    Chunked(Location),
    /// A later release wrote the entry, with this kind code and value code. The entry and its pack
    /// are kept unchanged.
    Unknown([u8; 2], Location),
}

impl Value {
    pub(super) const fn location(self) -> Option<Location> {
        match self {
            Self::Packed(location) | Self::Chunked(location) => Some(location),
            Self::Use | Self::Deleted | Self::Loose | Self::Unknown(..) => None,
        }
    }

    /// The same value with its item at `location`.
    pub(super) const fn at(self, location: Location) -> Self {
        match self {
            Self::Packed(_) => Self::Packed(location),
            Self::Chunked(_) => Self::Chunked(location),
            Self::Unknown(codes, _) => Self::Unknown(codes, location),
            other => other,
        }
    }
}

/// An index entry: one write, deletion or use of a key, or the merge of several.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Entry {
    pub(super) key: Key,
    pub(super) kind: ObjectKind,
    /// Orders the writes of a key: microseconds by the server's clock, and above every version that
    /// the writer knew.
    pub(super) version: u64,
    /// How often this version was copied to another pack or found damaged.
    pub(super) moves: u16,
    pub(super) value: Value,
    /// The size of the blob or of the encoded record.
    pub(super) size_bytes: u64,
    /// The last recorded use, in Unix seconds by the server's clock.
    pub(super) last_used: u32,
}

impl Entry {
    /// Records a use, and says nothing else. It therefore cannot bring back an entry that was
    /// dropped.
    pub(super) const fn of_use(key: Key, kind: ObjectKind, last_used: u32) -> Self {
        Self { key, kind, version: 0, moves: 0, value: Value::Use, size_bytes: 0, last_used }
    }

    /// The entry that replaces this one, but no newer write.
    pub(super) const fn moved_to(self, value: Value) -> Self {
        Self { moves: self.moves.saturating_add(1), value, ..self }
    }

    /// Whether the key has content.
    pub(super) const fn exists(&self) -> bool {
        !matches!(self.value, Value::Use | Value::Deleted | Value::Unknown(..))
    }

    /// Combines two entries of one key: the newer content, and the later use.
    pub(super) fn merge(self, other: Self) -> Self {
        let rank = |entry: &Self| (entry.version, entry.moves, entry.value, entry.size_bytes);
        let newer = if rank(&other) > rank(&self) { other } else { self };
        Self { last_used: self.last_used.max(other.last_used), ..newer }
    }

    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        let kind = kind_code(self.kind);
        let (codes, Location { pack, offset, len }) = match self.value {
            Value::Use => ([kind, b'u'], Location::default()),
            Value::Deleted => ([kind, b'd'], Location::default()),
            Value::Loose => ([kind, b'l'], Location::default()),
            Value::Packed(location) => ([kind, b'p'], location),
            Value::Chunked(location) => ([kind, b'c'], location),
            Value::Unknown(codes, location) => (codes, location),
        };
        out.put_slice(&self.key.0);
        out.put_slice(&codes);
        out.put_u16_le(self.moves);
        out.put_u32_le(self.last_used);
        out.put_u64_le(self.version);
        out.put_u64_le(self.size_bytes);
        out.put_u64_le(pack.series);
        out.put_u32_le(pack.number);
        out.put_u32_le(offset);
        out.put_u32_le(len);
    }

    pub(super) fn decode(encoded: &[u8; ENTRY_BYTES]) -> Self {
        let mut rest = &encoded[..];
        let mut key = Key([0; 16]);
        rest.copy_to_slice(&mut key.0);
        let code = rest.get_u8();
        let kind = ObjectKind::ALL.into_iter().find(|kind| kind_code(*kind) == code);
        let value_code = rest.get_u8();
        let moves = rest.get_u16_le();
        let last_used = rest.get_u32_le();
        let version = rest.get_u64_le();
        let size_bytes = rest.get_u64_le();
        let pack = PackId { series: rest.get_u64_le(), number: rest.get_u32_le() };
        let location = Location { pack, offset: rest.get_u32_le(), len: rest.get_u32_le() };
        let unknown = Value::Unknown([code, value_code], location);
        let value = match value_code {
            _ if kind.is_none() => unknown,
            b'u' => Value::Use,
            b'd' => Value::Deleted,
            b'l' => Value::Loose,
            b'p' => Value::Packed(location),
            b'c' => Value::Chunked(location),
            _ => unknown,
        };
        Self {
            key,
            kind: kind.unwrap_or(ObjectKind::Blob),
            version,
            moves,
            value,
            size_bytes,
            last_used,
        }
    }
}

const fn kind_code(kind: ObjectKind) -> u8 {
    match kind {
        ObjectKind::Blob => b'b',
        ObjectKind::Result => b'r',
        ObjectKind::Log => b'l',
        ObjectKind::Asset => b'a',
    }
}

/// Sorts entries by key, and merges those of one key.
pub(super) fn sort_and_merge(entries: &mut Vec<Entry>) {
    entries.sort_by_key(|entry| entry.key);
    entries.dedup_by(|later, kept| {
        let is_same = later.key == kept.key;
        if is_same {
            *kept = kept.merge(*later);
        }
        is_same
    });
}
