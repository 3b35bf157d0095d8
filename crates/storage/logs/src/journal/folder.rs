//! Stores the journal, the periodic backup of live logs, on the local disk, for nodes without a
//! bucket. Entries survive a process crash but not the loss of the disk.

use std::{
    collections::HashMap,
    fs, io,
    path::{Path, PathBuf},
    sync::{Arc, Mutex},
};

use bbb_disk::{ExternalEntries, ExternalEntry};
use bbb_dyn_async::dyn_async;
use bbb_lifecycle::TaskGroup;
use bbb_reapi::LogHost;
use bbb_store::{Error, Result, blocking, blocking_io};
use bbb_sync::lock;
use bytes::Bytes;

use super::{EntryName, JournalStore};

/// The maximum number of entries listed per node.
const MAX_LISTED: usize = 64 << 10;

/// Stores journals in a directory. Entries count against the disk cache's size, and the cache
/// evicts the oldest when it is full.
#[derive(Debug)]
pub struct JournalFolder {
    folder: PathBuf,
    /// Counts the files against the size of the disk cache, which may evict them.
    external_entries: Arc<dyn ExternalEntries>,
    /// The space that each journal entry takes in the disk cache.
    cache_entries: Mutex<HashMap<EntryName, ExternalEntry>>,
}

impl JournalFolder {
    /// Opens `folder`, which nothing else may use. A task in `tasks` registers the entries of
    /// previous processes with the disk cache, whatever node name they used.
    ///
    /// # Errors
    /// If the directory cannot be created.
    pub fn start(
        folder: PathBuf,
        external_entries: Arc<dyn ExternalEntries>,
        tasks: &TaskGroup,
    ) -> io::Result<Arc<Self>> {
        fs::create_dir_all(&folder)?;
        // `hosts` removes empty directories, so it must finish before any write can create one.
        let hosts = hosts(&folder);
        let journals = Arc::new(Self { folder, external_entries, cache_entries: Mutex::default() });
        let for_task = Arc::clone(&journals);
        tasks.spawn_until_stop("log journal accounting", async move {
            if let Err(error) = for_task.register_existing(hosts).await {
                tracing::warn!(
                    id = "log_journal_uncounted", %error,
                    "Failed to count the previous run's log journal against the cache size; disk use may exceed --cache_size. Check the permissions of --cache_dir, and restart the node"
                );
            }
        });
        Ok(journals)
    }

    /// Registers the entries already on disk with the disk cache.
    async fn register_existing(&self, hosts: io::Result<Vec<LogHost>>) -> Result<()> {
        for host in
            hosts.map_err(|error| Error::unavailable("listing log journal entries", error))?
        {
            for entry in self.list(host, 0).await? {
                let path = self.path(&entry);
                let Ok(metadata) = path.symlink_metadata() else { continue };
                self.register(&entry, metadata.len()).await?;
            }
        }
        Ok(())
    }

    async fn register(&self, entry: &EntryName, bytes: u64) -> Result<()> {
        let path = self.path(entry);
        let on_evict = Box::new(move || {
            let _ = fs::remove_file(path);
        });
        let cache_entry = self.external_entries.add(bytes, on_evict).await?;
        lock(&self.cache_entries).insert(*entry, cache_entry);
        Ok(())
    }

    fn path(&self, entry: &EntryName) -> PathBuf {
        self.folder.join(EntryName::folder(entry.host)).join(entry.file())
    }
}

#[dyn_async]
#[deny(clippy::missing_trait_methods)]
impl JournalStore for JournalFolder {
    async fn write(&self, entry: &EntryName, bytes: Bytes) -> Result<()> {
        self.register(entry, bytes.len() as u64).await?;
        let path = self.path(entry);
        let folder = self.folder.join(EntryName::folder(entry.host));
        let write = move || fs::create_dir_all(folder).and_then(|()| fs::write(path, bytes));
        let wrote = blocking_io("writing a log journal entry", write).await;
        if wrote.is_err() {
            self.remove(&[*entry]).await?;
        }
        wrote
    }

    async fn list(&self, host: LogHost, since_ms: u64) -> Result<Vec<EntryName>> {
        let folder = self.folder.join(EntryName::folder(host));
        let list = move || list(&folder, host);
        let mut entries = blocking_io("listing log journal entries", list).await?;
        entries.retain(|entry| entry.at_ms >= since_ms);
        entries.sort_by_key(|entry| entry.at_ms);
        Ok(entries)
    }

    async fn read(&self, entry: &EntryName) -> Result<Option<Bytes>> {
        let path = self.path(entry);
        let read = move || match fs::read(path) {
            Ok(bytes) => Ok(Some(bytes.into())),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error),
        };
        blocking_io("reading a log journal entry", read).await
    }

    async fn remove(&self, entries: &[EntryName]) -> Result<()> {
        let paths: Vec<_> = entries.iter().map(|entry| self.path(entry)).collect();
        let remove = move || {
            for path in paths {
                // The file may already have been evicted.
                let _ = fs::remove_file(path);
            }
            Ok(())
        };
        blocking("removing log journal entries", remove).await?;
        let mut cache_entries = lock(&self.cache_entries);
        let removed: Vec<_> =
            entries.iter().filter_map(|entry| cache_entries.remove(entry)).collect();
        drop(cache_entries);
        drop(removed);
        Ok(())
    }
}

/// Lists the nodes that have entries, and removes empty node directories.
fn hosts(folder: &Path) -> io::Result<Vec<LogHost>> {
    let mut hosts = Vec::new();
    for entry in fs::read_dir(folder)? {
        let entry = entry?;
        let name = entry.file_name();
        let host = name.to_str().and_then(|name| u64::from_str_radix(name, 16).ok());
        // Removal fails for a directory that has entries.
        if fs::remove_dir(entry.path()).is_err() {
            hosts.extend(host.map(LogHost));
        }
    }
    Ok(hosts)
}

fn list(folder: &Path, host: LogHost) -> io::Result<Vec<EntryName>> {
    let listing = match fs::read_dir(folder) {
        Ok(listing) => listing,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        Err(error) => return Err(error),
    };
    let mut entries = Vec::new();
    for file in listing.take(MAX_LISTED) {
        entries.extend(file?.file_name().to_str().and_then(|name| EntryName::parse(host, name)));
    }
    Ok(entries)
}
