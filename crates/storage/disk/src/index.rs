//! The in-memory index of the store: its entries, their sizes and their LRU order.
//!
//! It does no I/O and its methods are fast, so `Disk` guards it with a single lock. An entry takes
//! 72 bytes, plus 16 in the heap and about 8 in the hash table.
//!
//! The LRU order is exact and covers all kinds of entries. Each use stamps the entry with the next
//! value of a counter. A min-heap has one node per entry, whose stamp is updated only when the node
//! reaches the top. A node that stays on top is therefore the least recently used. A pinned entry
//! that reaches the top leaves the heap, and returns with its stamp when its last pin is released.

mod ceiling;
mod entry;
mod external;

use std::{
    cmp::Reverse,
    collections::{BinaryHeap, HashSet, binary_heap::PeekMut},
    hash::BuildHasher as _,
};

use bbb_digest::Digest;
use hashbrown::{DefaultHashBuilder, HashTable};

use super::{
    evictions::{Eviction, EvictionLog},
    layout::FileKind,
};
use entry::IndexEntry;
pub(super) use entry::{BLOCK_BYTES, InstanceId, Key, size_on_disk};
use external::ExternalEntries;
pub(super) use external::{ExternalId, RemoveCallback};

/// The position of an entry in the index. Stays valid while the entry is pinned.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Slot(u32);

/// The result of a lookup.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct IndexHit {
    pub(super) slot: Slot,
    /// Whether this process has written the file or found it intact.
    pub(super) is_verified: bool,
}

/// An entry that was looked up by its slot number.
pub(super) struct SlotEntry {
    pub(super) key: Key,
    pub(super) charged_bytes: u64,
    pub(super) known: IndexHit,
}

/// All entries of the store, and its space accounting.
#[derive(Default)]
pub(super) struct Index {
    /// The entries by slot number, in chunks of [`CHUNK_LEN`].
    entries: Vec<Box<[IndexEntry]>>,
    /// The vacant slots.
    free_slots: Vec<u32>,
    /// Finds the slot of a key.
    table: HashTable<u32>,
    /// The min-heap of `(stamp, slot)`.
    order: BinaryHeap<Reverse<(u64, u32)>>,
    hasher: DefaultHashBuilder,
    /// The counter that stamps are taken from.
    clock: u64,
    limit_bytes: u64,
    /// The usage up to which reservations succeed. Above the limit only while shrinking to it.
    ceiling_bytes: u64,
    used_bytes: u64,
    reserved_bytes: u64,
    /// The size of the snapshot's entries that are not loaded yet.
    unloaded_bytes: u64,
    /// How many snapshot entries are loaded, which is also the stamp of the last one.
    loaded_entries: u64,
    counts: [u64; FileKind::ALL.len()],
    /// How many entries each instance has, by its number.
    instance_counts: Vec<u32>,
    pub(super) evictions: EvictionLog,
    /// The victims whose files are not deleted yet. These are at most one batch.
    evicting: HashSet<Key>,
    externals: ExternalEntries,
}

/// An item chosen for eviction. Its bytes stay reserved until [`Index::release`].
pub(super) struct Victim {
    pub(super) what: VictimKind,
    pub(super) bytes: u64,
}

/// An item that has left the index but is still on disk.
pub(super) enum VictimKind {
    /// The file of an entry.
    File(Key),
    /// The callback that deletes another component's files, such as a staged input tree.
    ExternalEntry(RemoveCallback),
}

/// The entry's file is known to be intact.
const VERIFIED: u8 = 1;
/// The startup scan or a later access has seen the file.
const SEEN: u8 = 2;
/// The entry was removed. Its slot is freed once it has no pins and no heap node.
const DEAD: u8 = 4;
/// The entry reached the top of the heap while pinned, and has no heap node.
const OFF_HEAP: u8 = 8;
/// This process wrote the entry and has not read it since.
const UNREAD: u8 = 16;

const CHUNK_LEN: usize = 4096;

impl Index {
    /// Creates an empty index with a size limit.
    pub(super) fn new(limit_bytes: u64) -> Self {
        Self { limit_bytes, ceiling_bytes: limit_bytes, ..Self::default() }
    }

    pub(super) const fn limit_bytes(&self) -> u64 {
        self.limit_bytes
    }

    /// The total size of entries, external entries, reservations and snapshot entries still to be
    /// loaded.
    pub(super) const fn taken_bytes(&self) -> u64 {
        self.used_bytes.saturating_add(self.reserved_bytes).saturating_add(self.unloaded_bytes)
    }

    /// How many entries of a kind there are.
    pub(super) const fn count(&self, kind: FileKind) -> u64 {
        self.counts[kind as usize]
    }

    /// Whether an instance has no entries.
    pub(super) fn is_unused(&self, instance: InstanceId) -> bool {
        self.instance_counts.get(instance.0 as usize).is_none_or(|count| *count == 0)
    }

    /// Looks up an entry without marking it as used.
    pub(super) fn find(&self, key: &Key) -> Option<IndexHit> {
        let hash = hash_of(&self.hasher, key);
        let slot = *self.table.find(hash, |slot| self.entry(*slot).is(key))?;
        Some(IndexHit { slot: Slot(slot), is_verified: self.entry(slot).flags & VERIFIED != 0 })
    }

    /// Finds the digest of the blob that matches `key`, ignoring the size.
    pub(super) fn find_by_hash(&self, key: &Key) -> Option<Digest> {
        let slots = self.table.iter_hash(hash_of(&self.hasher, key));
        let is_match = |found: &Key| {
            (found.instance, found.kind) == (key.instance, key.kind)
                && found.digest.function() == key.digest.function()
                && found.digest.hash() == key.digest.hash()
        };
        slots.filter_map(|slot| self.entry(*slot).key()).find(is_match).map(|found| found.digest)
    }

    /// Finds an entry and counts it as used if it is verified.
    pub(super) fn use_entry(&mut self, key: &Key) -> Option<IndexHit> {
        let known = self.find(key)?;
        if known.is_verified {
            self.touch(known.slot);
        }
        Some(known)
    }

    /// Like [`Self::use_entry`], and counts the entry as read.
    pub(super) fn read_entry(&mut self, key: &Key) -> Option<IndexHit> {
        self.use_entry(key).inspect(|known| self.set_unread(known.slot, /* unread */ false))
    }

    /// Marks whether an entry is still unread after its write.
    pub(super) fn set_unread(&mut self, slot: Slot, unread: bool) {
        let entry = self.entry_mut(slot.0);
        entry.flags = entry.flags & !UNREAD | if unread { UNREAD } else { 0 };
    }

    /// Counts an entry as used now.
    pub(super) fn touch(&mut self, slot: Slot) {
        self.clock += 1;
        let clock = self.clock;
        self.entry_mut(slot.0).stamp = clock;
    }

    /// The key of an entry that is pinned, removed or not.
    pub(super) fn pinned_key(&self, slot: Slot) -> Option<Key> {
        self.entry(slot.0).key()
    }

    /// Protects an entry from eviction until [`Self::unpin`].
    pub(super) fn pin(&mut self, slot: Slot) {
        self.entry_mut(slot.0).pins += 1;
    }

    /// Releases one pin.
    pub(super) fn unpin(&mut self, slot: Slot) {
        let entry = self.entry_mut(slot.0);
        entry.pins = entry.pins.saturating_sub(1);
        if entry.pins > 0 || entry.flags & OFF_HEAP == 0 {
            return;
        }
        entry.flags &= !OFF_HEAP;
        let stamp = entry.stamp;
        let is_dead = entry.flags & DEAD != 0;
        if is_dead {
            self.free_slots.push(slot.0);
        } else {
            self.order.push(Reverse((stamp, slot.0)));
        }
    }

    /// Adds or updates an entry as the most recently used. `size_bytes` is the size of its file.
    pub(super) fn insert(&mut self, key: &Key, size_bytes: u64, is_verified: bool) -> Slot {
        self.clock += 1;
        self.insert_at(key, size_bytes, is_verified, self.clock)
    }

    /// Adds or updates an entry that was last used at `stamp`.
    fn insert_at(&mut self, key: &Key, size_bytes: u64, is_verified: bool, stamp: u64) -> Slot {
        let hash = hash_of(&self.hasher, key);
        let slot = match self.table.find(hash, |slot| self.entry(*slot).is(key)) {
            Some(slot) => *slot,
            None => {
                let slot = self.allocate_slot(IndexEntry::new(key));
                let Self { table, entries, hasher, .. } = self;
                table.insert_unique(hash, slot, |slot| hash_at(entries, hasher, *slot));
                self.order.push(Reverse((stamp, slot)));
                self.counts[key.kind as usize] += 1;
                let instance = key.instance.0 as usize;
                self.instance_counts.resize(self.instance_counts.len().max(instance + 1), 0);
                self.instance_counts[instance] += 1;
                slot
            }
        };
        let blocks = u32::try_from(size_on_disk(size_bytes) / BLOCK_BYTES).unwrap_or(u32::MAX);
        let entry = self.entry_mut(slot);
        let before = entry.size_on_disk();
        entry.blocks = blocks;
        entry.stamp = entry.stamp.max(stamp);
        entry.flags = entry.flags & OFF_HEAP | SEEN | if is_verified { VERIFIED } else { 0 };
        let after = entry.size_on_disk();
        self.used_bytes = self.used_bytes - before + after;
        Slot(slot)
    }

    /// Adds an unknown file that the startup scan found. It ranks as older than everything used
    /// since the store was opened, and results rank as older than blobs.
    pub(super) fn adopt(
        &mut self,
        key: &Key,
        size_bytes: u64,
        is_verified: bool,
        opened_at: u64,
    ) -> Slot {
        let stamp =
            if key.kind == FileKind::Result { opened_at.saturating_sub(1) } else { opened_at };
        self.insert_at(key, size_bytes, is_verified, stamp)
    }

    /// Prepares to load a snapshot. Its bytes count against the limit at once, and all later uses
    /// rank as newer than its entries.
    pub(super) fn begin_snapshot_load(&mut self, entries: u64, charged_bytes: u64) {
        self.clock += entries;
        self.unloaded_bytes = charged_bytes;
        // Avoids rehashing under the lock during the load.
        let count = usize::try_from(entries).unwrap_or(usize::MAX);
        let Self { table, entries, hasher, order, .. } = self;
        table.reserve(count, |slot| hash_at(entries, hasher, *slot));
        order.reserve(count);
    }

    /// Adds the next snapshot entry as unverified, in LRU order, unless it is already indexed.
    pub(super) fn insert_from_snapshot(&mut self, key: &Key, charged_bytes: u64) {
        self.unloaded_bytes = self.unloaded_bytes.saturating_sub(charged_bytes);
        self.loaded_entries += 1;
        if self.find(key).is_none() {
            let slot = self.insert_at(
                key,
                charged_bytes,
                /* is_verified */ false,
                self.loaded_entries,
            );
            self.entry_mut(slot.0).flags = 0;
        }
    }

    /// Ends the loading of the snapshot, whether or not it succeeded.
    pub(super) fn end_snapshot_load(&mut self) {
        self.unloaded_bytes = 0;
    }

    /// Returns a stamp between those of the snapshot's entries and all later uses.
    pub(super) fn stamp_opening(&mut self) -> u64 {
        // Two stamps, because `adopt` ranks results one below blobs.
        self.clock += 2;
        self.clock
    }

    /// Marks whether an entry's file is as expected.
    pub(super) fn set_verified(&mut self, slot: Slot, is_verified: bool) {
        let entry = self.entry_mut(slot.0);
        entry.flags =
            entry.flags & (DEAD | OFF_HEAP) | SEEN | if is_verified { VERIFIED } else { 0 };
    }

    /// Whether the startup scan or a later access has seen the file.
    pub(super) fn is_seen(&self, slot: Slot) -> bool {
        self.entry(slot.0).flags & SEEN != 0
    }

    /// Forgets an entry, pinned or not. Returns whether it was known.
    pub(super) fn remove(&mut self, key: &Key) -> bool {
        let Some(IndexHit { slot: Slot(slot), .. }) = self.find(key) else { return false };
        self.unlink(slot, key);
        let entry = self.entry_mut(slot);
        entry.flags = entry.flags & OFF_HEAP | DEAD;
        true
    }

    /// Removes the least recently used item that is not pinned. Its bytes stay reserved until
    /// [`Self::release`], because it is still on disk.
    pub(super) fn take_victim(&mut self) -> Option<Victim> {
        let entry = self.oldest_entry();
        let external_entry = self.externals.oldest();
        if external_entry
            .is_some_and(|external_entry| entry.is_none_or(|(stamp, _)| external_entry < stamp))
        {
            let (on_evict, bytes) = self.take_external()?;
            return Some(Victim { what: VictimKind::ExternalEntry(on_evict), bytes });
        }
        let (_, slot) = entry?;
        self.order.pop();
        let key = self.entry(slot).key()?;
        let bytes = self.entry(slot).size_on_disk();
        if key.kind != FileKind::Executable {
            self.evictions.add(Eviction {
                digest: Some(key.digest),
                is_result: key.kind == FileKind::Result,
                never_read: self.entry(slot).flags & UNREAD != 0,
                entries: 1,
                bytes,
            });
        }
        self.unlink(slot, &key);
        self.free_slots.push(slot);
        self.reserved_bytes += bytes;
        self.evicting.insert(key);
        Some(Victim { what: VictimKind::File(key), bytes })
    }

    /// Whether `key` is a victim whose file is about to be deleted.
    pub(super) fn is_being_evicted(&self, key: &Key) -> bool {
        self.evicting.contains(key)
    }

    /// Ends the eviction of a file, and releases its space.
    pub(super) fn finish_eviction(&mut self, key: &Key, bytes: u64) {
        self.evicting.remove(key);
        self.release_evicted(bytes);
    }

    /// Moves the least recently used unpinned entry to the top of the heap. Returns its stamp and
    /// slot.
    fn oldest_entry(&mut self) -> Option<(u64, u32)> {
        loop {
            let mut top = self.order.peek_mut()?;
            let Reverse((stamp, slot)) = *top;
            let entry = &mut self.entries[slot as usize / CHUNK_LEN][slot as usize % CHUNK_LEN];
            // The entry was used after its node was pushed: the node sinks to its current place.
            if entry.stamp != stamp {
                *top = Reverse((entry.stamp, slot));
            } else if entry.pins > 0 {
                entry.flags |= OFF_HEAP;
                PeekMut::pop(top);
            } else if entry.flags & DEAD != 0 {
                PeekMut::pop(top);
                self.free_slots.push(slot);
            } else {
                return Some((stamp, slot));
            }
        }
    }

    /// The latest stamp.
    pub(super) const fn now(&self) -> u64 {
        self.clock
    }

    /// Reserves space if it is available.
    pub(super) fn reserve(&mut self, bytes: u64) -> bool {
        let fits = self.taken_bytes().saturating_add(bytes) <= self.ceiling_bytes;
        if fits {
            self.reserved_bytes += bytes;
        }
        fits
    }

    /// Releases reserved space.
    pub(super) fn release(&mut self, bytes: u64) {
        self.reserved_bytes = self.reserved_bytes.saturating_sub(bytes);
    }

    /// The number of slots, for iterating with [`Self::at`].
    pub(super) fn slots(&self) -> u32 {
        (self.entries.len() * CHUNK_LEN) as u32
    }

    /// When the entry in a slot was used last.
    pub(super) fn stamp(&self, slot: u32) -> Option<u64> {
        let entry = self.entries.get(slot as usize / CHUNK_LEN)?.get(slot as usize % CHUNK_LEN)?;
        (entry.blocks != 0).then_some(entry.stamp)
    }

    /// The entry in a slot, unless the slot is vacant.
    pub(super) fn at(&self, slot: u32) -> Option<SlotEntry> {
        let entry = self.entries.get(slot as usize / CHUNK_LEN)?.get(slot as usize % CHUNK_LEN)?;
        if entry.blocks == 0 || entry.flags & DEAD != 0 {
            return None;
        }
        let known = IndexHit { slot: Slot(slot), is_verified: entry.flags & VERIFIED != 0 };
        Some(SlotEntry { key: entry.key()?, charged_bytes: entry.size_on_disk(), known })
    }

    /// Removes an entry from the hash table and the totals.
    fn unlink(&mut self, slot: u32, key: &Key) {
        let hash = hash_of(&self.hasher, key);
        if let Ok(found) = self.table.find_entry(hash, |other| *other == slot) {
            found.remove();
        }
        let entry = self.entry_mut(slot);
        let bytes = entry.size_on_disk();
        entry.blocks = 0;
        self.used_bytes -= bytes;
        self.counts[key.kind as usize] -= 1;
        self.instance_counts[key.instance.0 as usize] -= 1;
    }

    fn allocate_slot(&mut self, entry: IndexEntry) -> u32 {
        if self.free_slots.is_empty() {
            let first = self.slots();
            let vacant = entry.clone();
            debug_assert_eq!(vacant.blocks, 0, "a new entry marks a slot as vacant");
            self.entries.push(vec![vacant; CHUNK_LEN].into_boxed_slice());
            self.free_slots.extend((first..first + CHUNK_LEN as u32).rev());
        }
        let slot = self.free_slots.pop().unwrap_or_default();
        *self.entry_mut(slot) = entry;
        slot
    }

    fn entry(&self, slot: u32) -> &IndexEntry {
        &self.entries[slot as usize / CHUNK_LEN][slot as usize % CHUNK_LEN]
    }

    fn entry_mut(&mut self, slot: u32) -> &mut IndexEntry {
        &mut self.entries[slot as usize / CHUNK_LEN][slot as usize % CHUNK_LEN]
    }
}

fn hash_of(hasher: &DefaultHashBuilder, key: &Key) -> u64 {
    // A blob's size is left out for `find_by_hash`. A result's size counts, or clients could cause
    // collisions with keys that differ only in size.
    let size_bytes = if key.kind == FileKind::Blob { 0 } else { key.digest.size_bytes() };
    hasher.hash_one((key.instance.0, key.kind as u8, key.digest.hash(), size_bytes))
}

fn hash_at(entries: &[Box<[IndexEntry]>], hasher: &DefaultHashBuilder, slot: u32) -> u64 {
    let entry = &entries[slot as usize / CHUNK_LEN][slot as usize % CHUNK_LEN];
    entry.key().map_or(0, |key| hash_of(hasher, &key))
}

#[cfg(test)]
mod tests;
