//! A list of small records that all nodes share through the bucket, such as tokens and shortcut
//! bans.
//!
//! Each entry is a separate immutable JSON object, so concurrent changes need no conditional writes
//! and cannot undo each other. While the store fails, the known entries stay in force. A node keeps
//! copies of some entries on its disk, so that it can detect and restore entries that were deleted
//! from the bucket while no node ran.
//!
//! The crate does not know what entries mean, or when to synchronize them.

mod folder;
#[cfg(test)]
mod tests;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use bbb_sync::read_confirmed;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use object_store::ObjectStore;
use serde::Serialize;

pub use folder::{Error, ObjectFolder};

const CONCURRENT_REQUESTS: usize = 32;

/// Entries by the names of their objects.
pub type Entries<R> = BTreeMap<String, <R as ListRules>::Entry>;

/// The entry type and policies of one list. By default, every object is an entry that is copied to
/// disk and restored if deleted.
pub trait ListRules: Send + Sync {
    /// The content of an object.
    type Entry: Clone + Serialize + Send + Sync;

    /// Reads an object. `None` leaves it out of the list.
    fn parse(name: &str, bytes: &[u8]) -> Option<Self::Entry>;

    /// Whether this node reads the object at all.
    fn includes(&self, _name: &str) -> bool {
        true
    }

    /// Whether the entry stays in force, and is stored again, if its object is deleted.
    fn survives_deletion(_name: &str, _entry: &Self::Entry) -> bool {
        true
    }

    /// The entries to copy to disk, by file name.
    fn copies(entries: &Entries<Self>) -> BTreeMap<String, &Self::Entry> {
        entries.iter().map(|(name, entry)| (name.clone(), entry)).collect()
    }

    /// Maps the file name of a disk copy to its entry's name. `None` for any other file.
    fn original_of(file: &str) -> Option<&str> {
        Some(file)
    }
}

/// This node's cached state of a list. A failed call may have updated it partly.
pub struct SyncedList<R: ListRules> {
    rules: R,
    store: ObjectFolder,
    disk: Option<ObjectFolder>,
    entries: Entries<R>,
    /// The entries that the last listing lacked.
    gone: Entries<R>,
    /// The objects that failed to parse, so that they are not read again.
    unreadable: BTreeSet<String>,
    /// Whether the disk copies have been loaded. Until then, updating them would delete them.
    has_read_copies: bool,
    has_changed: bool,
}

impl<R: ListRules> SyncedList<R> {
    /// An empty list. Give a `disk` for the copies if `store` is in a bucket.
    pub fn new(rules: R, store: Arc<dyn ObjectStore>, disk: Option<Arc<dyn ObjectStore>>) -> Self {
        Self {
            rules,
            store: ObjectFolder(store),
            disk: disk.map(ObjectFolder),
            entries: BTreeMap::new(),
            gone: BTreeMap::new(),
            unreadable: BTreeSet::new(),
            has_read_copies: false,
            has_changed: false,
        }
    }

    /// The entries in force.
    pub const fn entries(&self) -> &Entries<R> {
        &self.entries
    }

    /// The names of the objects that [`ListRules::parse`] has refused.
    pub const fn unreadable(&self) -> &BTreeSet<String> {
        &self.unreadable
    }

    /// Whether the list has changed since the last call.
    pub fn take_change(&mut self) -> bool {
        std::mem::take(&mut self.has_changed)
    }

    /// The entries whose objects the last [`Self::pull`] has found deleted, even if it failed
    /// afterwards.
    pub const fn gone(&self) -> &Entries<R> {
        &self.gone
    }

    /// Lists the store, drops deleted entries unless [`ListRules::survives_deletion`] holds, and
    /// reads the new ones.
    pub async fn pull(&mut self) -> Result<(), Error> {
        self.gone.clear();
        if let Some(disk) = self.disk.clone().filter(|_| !self.has_read_copies) {
            let files = self.copies_in(&disk).await?;
            self.read(&disk, files, R::original_of).await?;
            self.has_read_copies = true;
        }
        let mut names = self.store.names().await?;
        self.gone = self.entries.extract_if(.., |name, _| !names.contains(name)).collect();
        self.has_changed |= !self.gone.is_empty();
        let staying = self.gone.iter().filter(|(name, entry)| R::survives_deletion(name, entry));
        self.entries.extend(staying.map(|(name, entry)| (name.clone(), entry.clone())));
        names.retain(|name| self.rules.includes(name) && !self.entries.contains_key(name));
        // Skips the objects known to be unreadable, and forgets those that were deleted.
        self.unreadable.retain(|name| names.remove(name));
        let new = names.into_iter().collect();
        let unreadable = self.read(&self.store.clone(), new, |name| Some(name)).await?;
        self.unreadable.extend(unreadable);
        Ok(())
    }

    /// Writes the [deleted](Self::gone) entries that are still in force back to the store. Returns
    /// whether there were any.
    pub async fn restore(&self) -> Result<bool, Error> {
        let mut has_written = false;
        for (name, entry) in &self.gone {
            if self.entries.contains_key(name) {
                self.store.put(name, serde_json::to_vec(entry)?).await?;
                has_written = true;
            }
        }
        Ok(has_written)
    }

    /// Adds an entry to the store, and then to this list.
    pub async fn put(&mut self, name: String, entry: R::Entry) -> Result<(), Error> {
        self.store.put(&name, serde_json::to_vec(&entry)?).await?;
        self.entries.insert(name, entry);
        self.has_changed = true;
        Ok(())
    }

    /// Deletes entries from the store, and then from this list, in any order.
    pub async fn delete(&mut self, names: Vec<String>) -> Result<(), Error> {
        let store = &self.store;
        let delete = |name: String| async move { store.delete(&name).await.map(|()| name) };
        let mut deletes = stream::iter(names).map(delete).buffer_unordered(CONCURRENT_REQUESTS);
        while let Some(name) = deletes.try_next().await? {
            self.entries.remove(&name);
            self.has_changed = true;
        }
        Ok(())
    }

    /// Brings the disk copies up to date. A failure is only logged, because a failing disk has its
    /// own health finding and must not block the list.
    pub async fn update_copies(&self) {
        if let Some(disk) = &self.disk
            && self.has_read_copies
            && let Err(error) = self.write_copies(disk).await
        {
            tracing::info!(%error, "Failed to copy shared records to the disk; will retry");
        }
    }

    async fn write_copies(&self, disk: &ObjectFolder) -> Result<(), Error> {
        let mut missing = R::copies(&self.entries);
        let mut obsolete = self.copies_in(disk).await?;
        obsolete.retain(|file| missing.remove(file).is_none());
        // Write before deleting, so that a crash cannot lose both an entry and its replacement.
        for (file, entry) in missing {
            disk.put(&file, serde_json::to_vec(entry)?).await?;
        }
        for file in obsolete {
            disk.delete(&file).await?;
        }
        Ok(())
    }

    async fn copies_in(&self, disk: &ObjectFolder) -> Result<Vec<String>, Error> {
        let files = disk.names().await?.into_iter();
        Ok(files
            .filter(|file| R::original_of(file).is_some_and(|it| self.rules.includes(it)))
            .collect())
    }

    /// Adds all of `objects` or none, because one entry may cancel another, which must not come
    /// into force alone. Returns the unreadable ones.
    async fn read(
        &mut self,
        folder: &ObjectFolder,
        objects: Vec<String>,
        name_of: fn(&str) -> Option<&str>,
    ) -> Result<Vec<String>, Error> {
        let read = |object: String| async move {
            // An entry is never read again, so corruption in transit would last.
            let bytes = read_confirmed(None, || folder.get(&object)).await?;
            let found = name_of(&object).zip(bytes);
            Ok::<_, Error>(found.map(|(name, bytes)| (name.to_owned(), R::parse(name, &bytes))))
        };
        let reads = stream::iter(objects).map(read).buffer_unordered(CONCURRENT_REQUESTS);
        let new: Vec<_> = reads.try_collect().await?;
        self.has_changed |= !new.is_empty();
        let mut unreadable = Vec::new();
        for (name, entry) in new.into_iter().flatten() {
            match entry {
                Some(entry) => _ = self.entries.insert(name, entry),
                None => unreadable.push(name),
            }
        }
        Ok(unreadable)
    }
}

impl<R: ListRules> std::fmt::Debug for SyncedList<R> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("SyncedList").field("store", &self.store).finish_non_exhaustive()
    }
}
