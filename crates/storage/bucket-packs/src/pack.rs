//! The byte format of a pack: one immutable bucket object with many small blobs and records, and
//! the table of their index entries. Does no I/O.
//!
//! ```text
//! pack   = header, table, small records and lists of chunks, other items
//! header = "bbbpack2", length of the head (4), number of entries (4), BLAKE3 of the pack's name, these and the table (32)
//! table  = entries (see `entry.rs`)
//! ```
//!
//! The *head* is everything before the other items. Nodes announce it to each other, or read it
//! from the bucket, to update their index. Numbers are little-endian.

use bbb_bucket_layout::{damage::Damage, keys::ObjectKind};
use bytes::{Buf as _, BufMut as _, Bytes};

use super::entry::{ENTRY_BYTES, Entry, Key, Location, PackId, Value};

const MAGIC: &[u8; 8] = b"bbbpack2";

pub(super) const HEADER_BYTES: usize = 48;

/// The largest item that is part of the head, and the size of all such items.
const MAX_HEAD_ITEM_BYTES: usize = 16 << 10;
const MAX_HEAD_ITEMS_BYTES: usize = 256 << 10;

/// The largest pack that is read: a full one, with the largest record at its end.
pub(super) const MAX_PACK_BYTES: u64 = 96 << 20;

/// An entry to write, and its item if its value has a location. [`Pack::assemble`] sets that
/// location.
#[derive(Clone, Debug)]
pub(super) struct PackInput {
    pub(super) entry: Entry,
    pub(super) item: Bytes,
    /// For a chunk: the key of its blob, and where it begins there. A pack has the chunks of one
    /// blob side by side, so that one request reads them.
    pub(super) chunk_of: Option<(Key, u64)>,
}

impl PackInput {
    pub(super) const fn new(entry: Entry, item: Bytes) -> Self {
        Self { entry, item, chunk_of: None }
    }

    pub(super) fn len(&self) -> u64 {
        (ENTRY_BYTES + self.item.len()) as u64
    }
}

impl From<Entry> for PackInput {
    fn from(entry: Entry) -> Self {
        Self::new(entry, Bytes::new())
    }
}

/// A pack that is ready to be written.
pub(super) struct Pack {
    pub(super) head: PackHead,
    /// The items that follow the head.
    pub(super) rest: Vec<Bytes>,
}

impl Pack {
    pub(super) fn assemble(id: PackId, inputs: Vec<PackInput>) -> Self {
        let mut free_bytes = MAX_HEAD_ITEMS_BYTES;
        let (in_head, mut others): (Vec<_>, Vec<_>) =
            inputs.into_iter().partition(|PackInput { entry, item, .. }| {
                let is_data =
                    entry.kind == ObjectKind::Blob && matches!(entry.value, Value::Packed(_));
                let fits = !is_data && item.len() <= MAX_HEAD_ITEM_BYTES.min(free_bytes);
                if fits {
                    free_bytes -= item.len();
                }
                fits
            });
        others.sort_by_key(|input| input.chunk_of);
        let count = in_head.len() + others.len();
        let mut offset = (HEADER_BYTES + count * ENTRY_BYTES) as u32;
        let head_bytes = offset as usize + MAX_HEAD_ITEMS_BYTES - free_bytes;
        let mut entries = Vec::with_capacity(count);
        let mut table = Vec::with_capacity(count * ENTRY_BYTES);
        for PackInput { entry, item, .. } in in_head.iter().chain(&others) {
            let len = item.len() as u32;
            let entry =
                Entry { value: entry.value.at(Location { pack: id, offset, len }), ..*entry };
            entry.encode(&mut table);
            entries.push(entry);
            offset += len;
        }
        let mut head = Vec::with_capacity(head_bytes);
        head.put_slice(MAGIC);
        head.put_u32_le(head_bytes as u32);
        head.put_u32_le(count as u32);
        let checksum = checksum(id, &head, &table);
        head.put_slice(checksum.as_bytes());
        head.put_slice(&table);
        in_head.iter().for_each(|input| head.put_slice(&input.item));
        let rest = others.into_iter().map(|input| input.item).collect();
        Self { head: PackHead { id, entries, bytes: head.into() }, rest }
    }
}

/// The beginning of a pack.
#[derive(Clone, Debug)]
pub(super) struct PackHead {
    pub(super) id: PackId,
    pub(super) entries: Vec<Entry>,
    pub(super) bytes: Bytes,
}

impl PackHead {
    /// The length of the head of a pack that begins with `start`. It is not verified yet.
    pub(super) fn len(start: &[u8]) -> Option<u64> {
        let len = u64::from(start.strip_prefix(MAGIC)?.try_get_u32_le().ok()?);
        (len <= MAX_PACK_BYTES).then_some(len)
    }

    /// Verifies and parses the head of a pack that begins with `start`. Its items are not verified.
    pub(super) fn parse(id: PackId, start: &Bytes) -> Result<Self, Damage> {
        let len = Self::len(start).ok_or_else(|| Damage::new("has an unknown header"))? as usize;
        let parts = || {
            let (header, rest) = start.get(..len)?.split_at_checked(HEADER_BYTES)?;
            let (fields, stored) = header.split_at(HEADER_BYTES - blake3::OUT_LEN);
            let count = (&fields[MAGIC.len() + 4..]).get_u32_le() as usize;
            Some((fields, stored, rest.get(..count.checked_mul(ENTRY_BYTES)?)?))
        };
        let (fields, stored, table) = parts().ok_or_else(|| Damage::new("is too short"))?;
        if checksum(id, fields, table).as_bytes() != stored {
            return Err(Damage::new("has a table with a wrong checksum"));
        }
        let entries = table.as_chunks().0.iter().map(Entry::decode).collect();
        Ok(Self { id, entries, bytes: start.slice(..len) })
    }

    /// The items that lie inside the head.
    pub(super) fn items(&self) -> impl Iterator<Item = (Location, &[u8])> {
        let locations = self.entries.iter().filter_map(|entry| entry.value.location());
        locations.filter_map(|location| Some((location, slice(&self.bytes, 0, location)?)))
    }
}

/// The item at `location`, within `bytes` that begin at the offset `start` of its pack.
pub(super) fn slice(bytes: &[u8], start: u64, location: Location) -> Option<&[u8]> {
    let range = location.range();
    bytes.get(range.start.checked_sub(start)? as usize..(range.end - start) as usize)
}

fn checksum(id: PackId, fields: &[u8], table: &[u8]) -> blake3::Hash {
    let mut hasher = blake3::Hasher::new_derive_key("buildbuildbuild pack 2");
    hasher.update(&id.series.to_le_bytes()).update(&id.number.to_le_bytes());
    hasher.update(fields).update(table).finalize()
}

/// The size of the pack `id` with this table. An entry that records a use points to another pack.
pub(super) fn size_bytes(id: PackId, table: &[Entry]) -> u64 {
    let items = table.iter().filter_map(|entry| entry.value.location()).filter(|at| at.pack == id);
    (HEADER_BYTES + table.len() * ENTRY_BYTES) as u64
        + items.map(|at| u64::from(at.len)).sum::<u64>()
}
