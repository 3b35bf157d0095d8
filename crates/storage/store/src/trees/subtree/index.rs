//! Indexes all subtrees in memory by digest, so that `Trees` shares them instead of rereading them.
//! Recently requested trees are also retained in LRU order until their memory is needed.
//!
//! Only roots are retained. A root keeps its descendants alive, however rarely they are requested.

use std::{
    collections::{BTreeMap, HashMap},
    sync::{Arc, Mutex, MutexGuard, PoisonError, Weak},
};

use bbb_digest::{Digest, InstanceName};

use super::Subtree;
use crate::trees::CachedPages;

/// Includes the instance name, to keep instances isolated.
type Key = (InstanceName, Digest);

/// An upper bound on the memory of one index entry, including its LRU entry.
pub(in crate::trees) const INDEX_ENTRY_BYTES: u64 = 512;

#[derive(Debug, Default)]
pub(in crate::trees) struct SubtreeIndex {
    state: Mutex<TreeIndexState>,
}

#[derive(Debug, Default)]
struct TreeIndexState {
    entries: HashMap<Key, IndexEntry>,
    /// The retained roots, least recently used first.
    lru: BTreeMap<u64, Key>,
    /// Counts uses of roots, and so gives the keys of `lru`.
    clock: u64,
    /// The number of readers waiting for memory. Nothing is retained while there are any.
    waiting: usize,
}

#[derive(Debug, Default)]
struct IndexEntry {
    subtree: Weak<Subtree>,
    retained: Option<Retained>,
}

#[derive(Debug)]
struct Retained {
    subtree: Arc<Subtree>,
    last_used: u64,
    /// The cached `GetTree` response, once a client has requested it.
    pages: Option<Arc<CachedPages>>,
}

// Dropping a subtree takes the lock, so no method may drop one while holding it.
impl SubtreeIndex {
    /// Returns the subtree if it is in memory.
    pub(in crate::trees) fn find(
        &self,
        instance: &InstanceName,
        digest: Digest,
    ) -> Option<Arc<Subtree>> {
        self.state().entries.get(&(instance.clone(), digest))?.subtree.upgrade()
    }

    /// Like `find`, and retains the subtree as the most recently used.
    pub(in crate::trees) fn find_and_retain(
        &self,
        instance: &InstanceName,
        digest: Digest,
    ) -> Option<Arc<Subtree>> {
        let mut state = self.state();
        let key = (instance.clone(), digest);
        let subtree = state.entries.get(&key)?.subtree.upgrade()?;
        state.retain_root(key, &subtree);
        Some(subtree)
    }

    /// Retains a newly read tree.
    pub(in crate::trees) fn retain_root(&self, subtree: &Arc<Subtree>) {
        let key = (subtree.instance().clone(), subtree.digest());
        self.state().retain_root(key, subtree);
    }

    /// The pages of a retained root.
    pub(in crate::trees) fn pages(
        &self,
        instance: &InstanceName,
        root: Digest,
    ) -> Option<Arc<CachedPages>> {
        self.state().entries.get(&(instance.clone(), root))?.retained.as_ref()?.pages.clone()
    }

    /// Stores the pages of a root, if it is still retained.
    pub(in crate::trees) fn cache_pages(
        &self,
        instance: &InstanceName,
        root: Digest,
        pages: Arc<CachedPages>,
    ) {
        let mut state = self.state();
        let entry = state.entries.get_mut(&(instance.clone(), root));
        if let Some(retained) = entry.and_then(|entry| entry.retained.as_mut()) {
            retained.pages = Some(pages);
        }
    }

    /// Returns an equal subtree if one is in memory. Otherwise indexes and returns `new`.
    pub(in crate::trees) fn intern(&self, new: Subtree) -> Arc<Subtree> {
        let new = Arc::new(new);
        let key = (new.instance().clone(), new.digest());
        let existing = {
            let mut state = self.state();
            let slot = state.entries.entry(key).or_default();
            let existing = slot.subtree.upgrade();
            if existing.is_none() {
                slot.subtree = Arc::downgrade(&new);
            }
            existing
        };
        existing.unwrap_or(new)
    }

    /// Removes the entry of a dropped subtree.
    pub(in crate::trees) fn unregister(&self, instance: &InstanceName, digest: Digest) {
        let mut state = self.state();
        let key = (instance.clone(), digest);
        // The subtree may have been loaded again in the meantime.
        if state.entries.get(&key).is_some_and(|slot| slot.subtree.strong_count() == 0) {
            state.entries.remove(&key);
        }
    }

    /// Releases the least recently used root. Returns false if none is retained.
    pub(in crate::trees) fn evict_oldest(&self) -> bool {
        // Bound to a name, so that the subtree is dropped after the lock is released.
        let retained = self.state().take_oldest();
        retained.is_some()
    }

    /// Releases all roots, and retains none until the guard is dropped.
    pub(in crate::trees) fn pause_retention(&self) -> RetentionPause<'_> {
        self.state().waiting += 1;
        while self.evict_oldest() {}
        RetentionPause(self)
    }

    fn state(&self) -> MutexGuard<'_, TreeIndexState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The numbers of live subtrees and of retained roots.
    #[cfg(test)]
    pub(in crate::trees) fn counts(&self) -> (usize, usize) {
        let state = self.state();
        (state.entries.len(), state.lru.len())
    }
}

impl TreeIndexState {
    fn retain_root(&mut self, key: Key, subtree: &Arc<Subtree>) {
        if self.waiting > 0 {
            return;
        }
        let Some(slot) = self.entries.get_mut(&key) else { return };
        self.clock += 1;
        match &mut slot.retained {
            Some(retained) => {
                self.lru.remove(&retained.last_used);
                retained.last_used = self.clock;
            }
            none => {
                let subtree = Arc::clone(subtree);
                *none = Some(Retained { subtree, last_used: self.clock, pages: None });
            }
        }
        self.lru.insert(self.clock, key);
    }

    fn take_oldest(&mut self) -> Option<Arc<Subtree>> {
        let (_, key) = self.lru.pop_first()?;
        let retained = self.entries.get_mut(&key)?.retained.take()?;
        Some(retained.subtree)
    }
}

/// Suspends retention while a reader waits for memory.
#[derive(Debug)]
pub(in crate::trees) struct RetentionPause<'a>(&'a SubtreeIndex);

impl Drop for RetentionPause<'_> {
    fn drop(&mut self) {
        self.0.state().waiting -= 1;
    }
}
