//! Maps an instance name to its folder and index keys, and looks up its entries, for `blobs`,
//! `records` and `links`. An instance gets no folder or ID before its first write.

use std::{
    collections::HashMap,
    fmt,
    path::Path,
    sync::{Arc, OnceLock, PoisonError, RwLock},
};

use bbb_digest::{Digest, InstanceName};
use bbb_store::{Error, Result, segment};

use super::{
    Disk, blocking,
    file::is_damage,
    index::{InstanceId, Key},
    layout::{ESCAPE, FileKind},
};

/// Interns the folder names of the instances that have been written to.
#[derive(Debug, Default)]
pub(super) struct InstanceFolders(RwLock<InternTable>);

#[derive(Debug, Default)]
struct InternTable {
    by_segment: HashMap<Arc<str>, InstanceId>,
    by_id: Vec<Arc<str>>,
}

impl InstanceFolders {
    /// The ID of an instance, if it has one.
    pub(super) fn known(&self, segment: &str) -> Option<InstanceId> {
        self.0.read().unwrap_or_else(PoisonError::into_inner).by_segment.get(segment).copied()
    }

    /// The ID of an instance, assigned if necessary.
    pub(super) fn intern(&self, segment: &str) -> InstanceId {
        if let Some(id) = self.known(segment) {
            return id;
        }
        let mut instance_folders = self.0.write().unwrap_or_else(PoisonError::into_inner);
        let InternTable { by_segment, by_id } = &mut *instance_folders;
        *by_segment.entry(segment.into()).or_insert_with_key(|name| {
            by_id.push(Arc::clone(name));
            InstanceId(by_id.len() as u32 - 1)
        })
    }

    /// The folder name for an ID. All IDs come from [`Self::intern`], so none is unknown.
    pub(super) fn get(&self, id: InstanceId) -> Arc<str> {
        let instance_folders = self.0.read().unwrap_or_else(PoisonError::into_inner);
        instance_folders.by_id.get(id.0 as usize).cloned().unwrap_or_default()
    }

    /// All folder names, in ID order.
    pub(super) fn all(&self) -> Vec<Arc<str>> {
        self.0.read().unwrap_or_else(PoisonError::into_inner).by_id.clone()
    }
}

/// A handle to one instance's entries in the store.
#[derive(Debug)]
pub(super) struct DiskInstance {
    pub(super) disk: Arc<Disk>,
    name: InstanceName,
    segment: String,
    id: OnceLock<InstanceId>,
}

impl DiskInstance {
    pub(super) fn new(disk: &Arc<Disk>, name: &InstanceName) -> Self {
        let disk = Arc::clone(disk);
        let segment = segment(name, ESCAPE);
        Self { disk, name: name.clone(), segment, id: OnceLock::new() }
    }

    /// A view of an instance's internal records. Clients cannot reach it, because no instance name
    /// escapes to this folder name.
    pub(super) fn internal(disk: &Arc<Disk>, name: &InstanceName, suffix: &str) -> Self {
        let segment = format!("{}{ESCAPE}{suffix}", segment(name, ESCAPE));
        Self { segment, ..Self::new(disk, name) }
    }

    /// The instance's folder name: the instance name, escaped to one path segment.
    pub(super) fn segment(&self) -> &str {
        &self.segment
    }

    /// The ID of the instance, if anything was ever written in it.
    pub(super) fn id(&self) -> Option<InstanceId> {
        self.id.get().copied().or_else(|| {
            let id = self.disk.instance_folders.known(&self.segment)?;
            Some(*self.id.get_or_init(|| id))
        })
    }

    /// The key of an entry, if the instance has an ID.
    pub(super) fn key(&self, kind: FileKind, digest: Digest) -> Option<Key> {
        Some(Key { instance: self.id()?, kind, digest })
    }

    /// The key of an entry that is about to be written.
    pub(super) fn key_to_write(&self, kind: FileKind, digest: Digest) -> Key {
        let id = *self.id.get_or_init(|| self.disk.instance_folders.intern(&self.segment));
        Key { instance: id, kind, digest }
    }

    /// Finds an intact entry and marks it as used. Checks the file if the entry is unverified.
    /// Until the index has all files after startup, an index miss is checked on disk.
    pub(super) async fn find(&self, kind: FileKind, digest: Digest) -> Result<Option<Key>> {
        self.look_up(kind, digest, /* is_read */ false).await
    }

    /// Like [`Self::find`], and counts the entry as read in the eviction statistics.
    pub(super) async fn find_to_read(&self, kind: FileKind, digest: Digest) -> Result<Option<Key>> {
        self.look_up(kind, digest, /* is_read */ true).await
    }

    async fn look_up(&self, kind: FileKind, digest: Digest, is_read: bool) -> Result<Option<Key>> {
        // Read this before the index, or an entry that is loaded in between would be reported as
        // missing.
        let is_complete = self.disk.is_index_complete();
        if let Some(key) = self.key(kind, digest) {
            // Another program has recently deleted files, so check that this one still exists.
            if self.disk.repair.index_may_be_stale() {
                let disk = Arc::clone(&self.disk);
                let look = move || {
                    disk.drop_if_deleted(&key);
                    Ok(())
                };
                blocking("looking for a file", look).await?;
            }
            let known = if is_read {
                self.disk.index().read_entry(&key)
            } else {
                self.disk.index().use_entry(&key)
            };
            match known {
                Some(known) if known.is_verified => return Ok(Some(key)),
                Some(_) => return Ok(self.disk.check(key).await?.then_some(key)),
                None => {}
            }
        }
        if is_complete {
            return Ok(None);
        }
        let path = self.disk.layout.entry(&self.segment, kind, digest);
        let found = blocking("looking for a file", move || match path.symlink_metadata() {
            Ok(_) => Ok(true),
            Err(error) if is_absent(&error) => Ok(false),
            // Counts as found, so that the check below drops the damaged file.
            Err(error) if is_damage(&error) => Ok(true),
            Err(error) => Err(Error::unavailable(format!("looking for {}", path.display()), error)),
        });
        if !found.await? {
            return Ok(None);
        }
        let key = self.key_to_write(kind, digest);
        Ok(self.disk.check(key).await?.then_some(key))
    }
}

/// Whether a file is simply not there.
pub(super) fn is_absent(error: &std::io::Error) -> bool {
    matches!(error.kind(), std::io::ErrorKind::NotFound | std::io::ErrorKind::NotADirectory)
}

/// Whether nothing is at `path`.
pub(super) fn is_gone(path: &Path) -> bool {
    path.symlink_metadata().is_err_and(|error| is_absent(&error))
}

impl fmt::Display for DiskInstance {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}[{}]", self.disk, self.name)
    }
}
