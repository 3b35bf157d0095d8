//! Reconciles the index with the store's folder at startup, because the index snapshot may be stale
//! or missing. The scan adds files that the snapshot lacks, checks the metadata of the others, and
//! removes entries whose files are gone. The store serves requests meanwhile.

use std::{fs, io, path::Path, path::PathBuf, sync::Arc};

use bbb_digest::Function;
use bbb_lifecycle::Stop;
use bbb_store::{Error, Result, blocking_io};

use super::{
    Disk, blocking,
    index::{Key, SlotEntry},
    instance::is_absent,
    layout::{ENTRY_FOLDERS, parse_name},
    load::PreviousProcess,
    state,
};

/// How many slots are visited per acquisition of the index lock.
const SLOTS_AT_ONCE: u32 = 2048;

impl Disk {
    /// Loads the snapshot, deletes the previous process's temporary files, scans the folder, and
    /// then scrubs until `stop` is requested.
    pub(super) async fn load_scan_and_scrub(self: Arc<Self>, last: PreviousProcess, stop: Stop) {
        let PreviousProcess { snapshot, was_clean, opened_at } = last;
        if !self.load(snapshot, was_clean, &stop).await {
            return;
        }
        let disk = Arc::clone(&self);
        let emptied = blocking_io("emptying the trash", move || state::empty_trash(&disk.layout));
        if let Err(error) = emptied.await {
            tracing::warn!(
                id = "temporary_files_kept", %error,
                "Failed to delete temporary files of the previous run; they still take space in --cache_dir. Correct their owner, and restart the node"
            );
        }
        match self.scan(opened_at, &stop).await {
            Ok(true) => {
                let stats = self.stats();
                tracing::info!(
                    blobs = stats.blobs,
                    results = stats.results,
                    taken_bytes = stats.taken_bytes,
                    "walked through the disk store"
                );
            }
            Ok(false) => return,
            Err(error) => {
                tracing::error!(
                    id = "disk_scan_failed", %error,
                    "Failed to scan the disk store; index misses are checked on disk, and disk use may exceed --cache_size. Fix the cause and restart the node"
                );
            }
        }
        self.scrub(&stop).await;
    }

    /// Scans the folder. Returns `false` if a stop interrupted it. Continues after an error in a
    /// leaf folder, because files count against the limit only once they are indexed.
    pub(super) async fn scan(self: &Arc<Self>, opened_at: u64, stop: &Stop) -> Result<bool> {
        let mut failed = None;
        for folder in ENTRY_FOLDERS {
            let top = self.dir().join(folder);
            for instance in self.list(&top).await? {
                for function in self.list(&top.join(&instance)).await? {
                    let path = top.join(&instance).join(&function);
                    let Some(function) = Function::from_name(&function) else { continue };
                    for hash_prefix in self.list(&path).await? {
                        if stop.is_requested() {
                            return Ok(false);
                        }
                        let disk = Arc::clone(self);
                        let path = path.join(hash_prefix);
                        let leaf =
                            LeafFolder { folder, instance: instance.clone(), function, opened_at };
                        let scanned = blocking("walking", move || {
                            disk.scan_folder(&leaf, &path).map_err(|error| {
                                Error::unavailable(format!("listing {}", path.display()), error)
                            })
                        });
                        failed = scanned.await.err().or(failed);
                        self.wake_eviction();
                    }
                }
                let disk = Arc::clone(self);
                blocking("removing folders", move || {
                    disk.remove_folders_if_unused(&instance);
                    Ok(())
                })
                .await?;
            }
        }
        if let Some(error) = failed {
            return Err(error);
        }
        self.forget_unseen();
        self.index_complete.store(true, std::sync::atomic::Ordering::Release);
        Ok(true)
    }

    /// The names of the folders in a folder.
    async fn list(self: &Arc<Self>, folder: &Path) -> Result<Vec<String>> {
        let folder: PathBuf = folder.to_owned();
        blocking("listing a folder", move || {
            let failed = |error| Error::unavailable(format!("listing {}", folder.display()), error);
            let entries = match fs::read_dir(&folder) {
                Ok(entries) => entries,
                Err(error) if is_absent(&error) => return Ok(Vec::new()),
                Err(error) => return Err(failed(error)),
            };
            let names: io::Result<Vec<_>> = entries.map(|entry| Ok(entry?.file_name())).collect();
            let names = names.map_err(failed)?;
            if names.is_empty() {
                // A later writer creates the folder again.
                let _ = fs::remove_dir(&folder);
            }
            Ok(names.into_iter().filter_map(|name| name.into_string().ok()).collect())
        })
        .await
    }

    /// Indexes the files of one leaf folder.
    fn scan_folder(&self, leaf: &LeafFolder, path: &Path) -> io::Result<()> {
        let instance = self.instance_folders.intern(&leaf.instance);
        let entries = match fs::read_dir(path) {
            Ok(entries) => entries,
            // Removed with the last entry of its instance.
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            Err(error) if is_absent(&error) => {
                tracing::warn!(
                    id = "foreign_file", path = %path.display(),
                    "Ignoring a file where the disk store expects a folder; that folder's blobs cannot be stored. Delete the file"
                );
                return Ok(());
            }
            Err(error) => return Err(error),
        };
        let mut is_empty = true;
        let mut failed = None;
        for entry in entries {
            let entry = entry?;
            is_empty = false;
            let name = entry.file_name();
            let parsed =
                name.to_str().and_then(|name| parse_name(leaf.folder, leaf.function, name));
            match parsed.filter(|(kind, digest)| {
                self.layout.entry(&leaf.instance, *kind, *digest) == entry.path()
            }) {
                Some((kind, digest)) => {
                    let key = Key { instance, kind, digest };
                    let is_known = self.index().find(&key).is_some_and(|known| known.is_verified);
                    if !is_known {
                        let scanned = self.scan_file(&key, &entry, leaf.opened_at);
                        let scanned = scanned.or_else(|error| self.drop_if_damaged(&key, error));
                        failed = scanned.err().or(failed);
                    }
                }
                None => {
                    tracing::warn!(
                        id = "foreign_file", path = %entry.path().display(),
                        "Ignoring an unrecognized file in the disk store; it is never evicted. Delete it"
                    );
                }
            }
        }
        if is_empty {
            // A later writer creates the folder again.
            let _ = fs::remove_dir(path);
        }
        failed.map_or(Ok(()), Err)
    }

    fn scan_file(&self, key: &Key, entry: &fs::DirEntry, opened_at: u64) -> io::Result<()> {
        let _path_lock = self.path_lock(key.digest);
        let metadata = match entry.metadata() {
            Ok(metadata) => metadata,
            // Evicted since its name was read.
            Err(error) if is_absent(&error) => return Ok(()),
            Err(error) => return Err(error),
        };
        let is_good = self.needs_no_hash(key, &metadata);
        let mut index = self.index();
        match index.find(key) {
            Some(known) if known.is_verified => {}
            Some(known) => index.set_verified(known.slot, is_good),
            None if index.is_being_evicted(key) => {}
            None => {
                index.adopt(key, metadata.len(), is_good, opened_at);
            }
        }
        Ok(())
    }

    /// Removes the snapshot entries whose files the scan did not find.
    fn forget_unseen(&self) {
        let slots = self.index().slots();
        for first in (0..slots).step_by(SLOTS_AT_ONCE as usize) {
            let mut index = self.index();
            for slot in first..first + SLOTS_AT_ONCE {
                if let Some(SlotEntry { key, known, .. }) = index.at(slot)
                    && !index.is_seen(known.slot)
                {
                    index.remove(&key);
                }
            }
        }
    }
}

/// The context for scanning a folder `<cas or ac>/<instance>/<function>/<first byte of the hash>`.
struct LeafFolder {
    folder: &'static str,
    instance: String,
    function: Function,
    /// The index's LRU clock when the store was opened. Newly found files count as last used then.
    opened_at: u64,
}
