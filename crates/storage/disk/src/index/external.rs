//! The index's records of external entries: files of other components that share the
//! store's limit and LRU order.
//!
//! There are few of them, so the records need not be compact.

use std::collections::{BTreeMap, HashMap};

use super::Index;

/// Deletes an external entry's files. Runs at most once, on a blocking thread, without the index
/// lock.
pub(crate) type RemoveCallback = Box<dyn FnOnce() + Send>;

/// The ID of an external entry; never reused.
pub(crate) type ExternalId = u64;

/// All external entries.
#[derive(Default)]
pub(super) struct ExternalEntries {
    all: HashMap<ExternalId, ExternalEntry>,
    /// The unpinned entries, by the stamp of their last use.
    idle: BTreeMap<u64, ExternalId>,
    last_id: ExternalId,
    bytes: u64,
}

struct ExternalEntry {
    bytes: u64,
    stamp: u64,
    pins: u32,
    /// The owner has dropped the entry. It is removed with its last pin.
    is_gone: bool,
    on_evict: RemoveCallback,
}

impl ExternalEntries {
    /// The stamp of the least recently used unpinned entry.
    pub(super) fn oldest(&self) -> Option<u64> {
        self.idle.first_key_value().map(|(stamp, _)| *stamp)
    }

    fn remove(&mut self, id: ExternalId) -> Option<ExternalEntry> {
        let external = self.all.remove(&id)?;
        self.idle.remove(&external.stamp);
        self.bytes -= external.bytes;
        Some(external)
    }
}

impl Index {
    /// The size of all files and external entries, without reservations.
    pub(crate) const fn stored_bytes(&self) -> u64 {
        self.taken_bytes().saturating_sub(self.reserved_bytes)
    }

    /// Adds an external entry as the most recently used.
    pub(crate) fn add_external(&mut self, bytes: u64, on_evict: RemoveCallback) -> ExternalId {
        self.clock += 1;
        self.used_bytes += bytes;
        let externals = &mut self.externals;
        externals.last_id += 1;
        externals.bytes += bytes;
        let external =
            ExternalEntry { bytes, stamp: self.clock, pins: 0, is_gone: false, on_evict };
        externals.all.insert(externals.last_id, external);
        externals.idle.insert(self.clock, externals.last_id);
        externals.last_id
    }

    /// The size of an external entry; 0 if it was evicted.
    pub(crate) fn external_size(&self, id: ExternalId) -> u64 {
        self.externals.all.get(&id).map_or(0, |external| external.bytes)
    }

    /// Adds `bytes` to an external entry, unless it was evicted.
    pub(crate) fn grow_external(&mut self, id: ExternalId, bytes: u64) {
        let Some(external) = self.externals.all.get_mut(&id) else { return };
        external.bytes += bytes;
        self.externals.bytes += bytes;
        self.used_bytes += bytes;
    }

    /// Lowers the size of an external entry to at most `bytes`.
    pub(crate) fn shrink_external(&mut self, id: ExternalId, bytes: u64) {
        let Some(external) = self.externals.all.get_mut(&id) else { return };
        let freed_bytes = external.bytes.saturating_sub(bytes);
        external.bytes -= freed_bytes;
        self.externals.bytes -= freed_bytes;
        self.used_bytes -= freed_bytes;
    }

    /// Marks an external entry as used. Returns `false` if it was evicted.
    pub(crate) fn touch_external(&mut self, id: ExternalId) -> bool {
        let ExternalEntries { all, idle, .. } = &mut self.externals;
        let Some(external) = all.get_mut(&id) else { return false };
        self.clock += 1;
        let before = std::mem::replace(&mut external.stamp, self.clock);
        if idle.remove(&before).is_some() {
            idle.insert(self.clock, id);
        }
        true
    }

    /// Pins an external entry until [`Self::unpin_external`] and marks it as used. Returns `false`
    /// if it was evicted.
    pub(crate) fn pin_external(&mut self, id: ExternalId) -> bool {
        let exists = self.touch_external(id);
        let ExternalEntries { all, idle, .. } = &mut self.externals;
        if let Some(external) = all.get_mut(&id) {
            external.pins += 1;
            idle.remove(&external.stamp);
        }
        exists
    }

    /// Releases one pin and marks the entry as used. Drop the returned callback outside the index
    /// lock.
    pub(crate) fn unpin_external(&mut self, id: ExternalId) -> Option<RemoveCallback> {
        self.touch_external(id);
        let ExternalEntries { all, idle, .. } = &mut self.externals;
        let external = all.get_mut(&id)?;
        external.pins = external.pins.saturating_sub(1);
        if external.pins > 0 {
            return None;
        }
        if !external.is_gone {
            idle.insert(external.stamp, id);
            return None;
        }
        self.forget_external(id)
    }

    /// Removes an external entry, at once or with its last pin. Drop the returned callback outside
    /// the index lock.
    pub(crate) fn remove_external(&mut self, id: ExternalId) -> Option<RemoveCallback> {
        let external = self.externals.all.get_mut(&id)?;
        if external.pins > 0 {
            external.is_gone = true;
            return None;
        }
        self.forget_external(id)
    }

    /// Removes the least recently used unpinned external entry. Its bytes stay reserved until
    /// [`Self::release`].
    pub(super) fn take_external(&mut self) -> Option<(RemoveCallback, u64)> {
        let (_, id) = self.externals.idle.first_key_value()?;
        let ExternalEntry { bytes, on_evict, .. } = self.externals.remove(*id)?;
        self.used_bytes -= bytes;
        self.reserved_bytes += bytes;
        Some((on_evict, bytes))
    }

    /// The count and total size of the external entries.
    pub(crate) fn externals(&self) -> (u64, u64) {
        (self.externals.all.len() as u64, self.externals.bytes)
    }

    fn forget_external(&mut self, id: ExternalId) -> Option<RemoveCallback> {
        let ExternalEntry { bytes, on_evict, .. } = self.externals.remove(id)?;
        self.used_bytes -= bytes;
        Some(on_evict)
    }
}
