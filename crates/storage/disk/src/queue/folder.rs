//! The folder of the write-back queue, with one file per pending entry. Only this module
//! builds and parses the file names.
//!
//! ```text
//! <number>-<instance>-<function>-<hash>-<size>.blob     a hard link to the blob
//! <number>-<instance>-<function>-<hash>-<size>.result   the result of the action with that digest
//! <instance>.instance                                   the instance's name
//! ```
//!
//! `<number>` is a hexadecimal sequence number, and `<instance>` is a hash of the instance name.
//! Files appear atomically, by link or rename, so a killed process leaves no partial entry.

use std::{
    collections::{HashMap, HashSet},
    fs,
    io::{self, Write as _},
    path::PathBuf,
    sync::{
        Mutex,
        atomic::{AtomicU64, Ordering},
    },
};

use bbb_digest::{Digest, Function, InstanceName};
use bbb_store::{ActionResult, EntryKind, Error, QueueEntry, Result};
use bbb_sync::lock;

use crate::{links::Linkable, records, write_durably};

/// The name prefix of incomplete files.
const NEW: &str = "new-";

const INSTANCE_SUFFIX: &str = ".instance";

/// The suffix of the temporary file that [`write_durably`] uses for an instance file.
const NEW_INSTANCE_SUFFIX: &str = ".new";

const fn suffix(kind: EntryKind) -> &'static str {
    match kind {
        EntryKind::Blob => ".blob",
        EntryKind::Result => ".result",
    }
}

/// The open folder. Its methods block.
#[derive(Debug)]
pub(super) struct QueueFolder {
    dir: PathBuf,
    next: AtomicU64,
    /// The instances that have an instance file.
    named: Mutex<HashSet<InstanceName>>,
}

impl QueueFolder {
    /// Opens or creates the folder, and returns its entries in order.
    ///
    /// # Errors
    /// If it cannot be read or written.
    pub(super) fn open(dir: PathBuf) -> io::Result<(Self, Vec<QueueEntry>)> {
        fs::create_dir_all(&dir)?;
        let mut names = Vec::new();
        let mut instances = HashMap::new();
        for file in fs::read_dir(&dir)? {
            let file = file?;
            let Ok(name) = file.file_name().into_string() else { continue };
            if name.starts_with(NEW) || name.ends_with(NEW_INSTANCE_SUFFIX) {
                fs::remove_file(file.path())?;
            } else if let Some(id) = name.strip_suffix(INSTANCE_SUFFIX) {
                match fs::read_to_string(file.path())?.parse::<InstanceName>() {
                    Ok(instance) if id_of(&instance) == id => {
                        instances.insert(id.to_owned(), instance);
                    }
                    _ => tracing::error!(
                        id = "write_back_journal_damaged",
                        name,
                        "Damaged instance name in the write-back journal; its pending writes are not \
                     uploaded. Check the disk of --cache_dir"
                    ),
                }
            } else {
                names.push(name);
            }
        }
        let mut entries = Vec::with_capacity(names.len());
        for name in names {
            match parse(&name, &instances) {
                Some(entry) => entries.push(entry),
                None => {
                    tracing::error!(
                        id = "write_back_journal_foreign_file",
                        name,
                        "Ignoring an unrecognized file in the write-back journal; delete it, unless a later release wrote it and will run again"
                    );
                }
            }
        }
        entries.sort_unstable_by_key(|entry| entry.number);
        let next = entries.last().map_or(0, |last| last.number + 1);
        let named = Mutex::new(instances.into_values().collect());
        Ok((Self { dir, next: AtomicU64::new(next), named }, entries))
    }

    /// Creates an entry with the next sequence number.
    pub(super) fn entry(
        &self,
        instance: &InstanceName,
        kind: EntryKind,
        digest: Digest,
    ) -> QueueEntry {
        let number = self.next.fetch_add(1, Ordering::Relaxed);
        QueueEntry { number, instance: instance.clone(), kind, digest }
    }

    /// The path of an entry's file.
    pub(super) fn path(&self, entry: &QueueEntry) -> PathBuf {
        let QueueEntry { number, instance, kind, digest } = entry;
        let function = digest.function();
        let hex = digest.hex();
        let size = digest.size_bytes();
        let id = id_of(instance);
        let suffix = suffix(*kind);
        self.dir.join(format!("{number:016x}-{id}-{function}-{}-{size}{suffix}", hex.as_str()))
    }

    /// The size of an entry's file, or 0 if it cannot be determined.
    pub(super) fn len(&self, entry: &QueueEntry) -> u64 {
        fs::metadata(self.path(entry)).map_or(0, |metadata| metadata.len())
    }

    /// Puts a blob into the folder; blocks.
    pub(super) fn add_blob(&self, entry: &QueueEntry, blob: &Linkable) -> Result<()> {
        self.ensure_instance_file(&entry.instance)?;
        blob.link_as_stored(&self.path(entry))
    }

    /// Puts a result into the folder; blocks.
    pub(super) fn add_result(&self, entry: &QueueEntry, bytes: &[u8]) -> Result<()> {
        self.ensure_instance_file(&entry.instance)?;
        let new = self.dir.join(format!("{NEW}{:016x}", entry.number));
        let written = fs::File::create(&new)
            .and_then(|mut file| file.write_all(bytes))
            .and_then(|()| fs::rename(&new, self.path(entry)));
        written.map_err(|error| {
            let _ = fs::remove_file(&new);
            Error::unavailable(format!("writing {}", new.display()), error)
        })
    }

    /// Reads a result; `None` if it is damaged. Blocks.
    pub(super) fn result(&self, entry: &QueueEntry) -> io::Result<Option<ActionResult>> {
        let bytes = fs::read(self.path(entry))?;
        Ok(records::decode(&id_of(&entry.instance), entry.digest, &bytes))
    }

    /// Removes an entry's file; blocks.
    pub(super) fn remove(&self, entry: &QueueEntry) {
        let path = self.path(entry);
        if let Err(error) = fs::remove_file(&path)
            && error.kind() != io::ErrorKind::NotFound
        {
            tracing::error!(
                id = "write_back_journal_removal_failed", path = %path.display(), %error,
                "Failed to remove a write-back journal file; the next start may upload it again. Check that --cache_dir is writable, and delete the file"
            );
        }
    }

    /// Writes the instance file, which must exist before the instance's first entry.
    fn ensure_instance_file(&self, instance: &InstanceName) -> Result<()> {
        // The lock is held during the write, which happens once per instance unless the file is
        // deleted.
        let mut named = lock(&self.named);
        let path = self.dir.join(format!("{}{INSTANCE_SUFFIX}", id_of(instance)));
        if named.contains(instance) && path.exists() {
            return Ok(());
        }
        // The folder is missing only if it was deleted too.
        let _ = fs::create_dir(&self.dir);
        write_durably(&path, instance.as_str().as_bytes())
            .map_err(|error| Error::unavailable(format!("writing {}", path.display()), error))?;
        named.insert(instance.clone());
        Ok(())
    }
}

/// Encodes a result for the folder.
pub(super) fn encode(instance: &InstanceName, action: Digest, result: &ActionResult) -> Vec<u8> {
    records::encode(&id_of(instance), action, result)
}

fn id_of(instance: &InstanceName) -> String {
    blake3::hash(instance.as_str().as_bytes()).to_hex()[..32].to_owned()
}

fn parse(name: &str, instances: &HashMap<String, InstanceName>) -> Option<QueueEntry> {
    let (kind, stem) = [EntryKind::Blob, EntryKind::Result]
        .into_iter()
        .find_map(|kind| Some((kind, name.strip_suffix(suffix(kind))?)))?;
    let mut parts = stem.split('-');
    let number = u64::from_str_radix(parts.next()?, 16).ok()?;
    let instance = instances.get(parts.next()?)?.clone();
    let function = Function::from_name(parts.next()?)?;
    let hex = parts.next()?;
    let size = parts.next()?.parse().ok()?;
    let digest = Digest::parse(function, hex, size).ok()?;
    match parts.next() {
        None => Some(QueueEntry { number, instance, kind, digest }),
        Some(_) => None,
    }
}

#[cfg(test)]
mod tests {
    use tempfile::TempDir;

    use super::*;

    #[test]
    fn reopened_queue_lists_its_entries_in_order() {
        let dir = TempDir::new().unwrap();
        let open = || QueueFolder::open(dir.path().join("queue")).unwrap();
        let (folder, found) = open();
        assert!(found.is_empty());
        let mut entries = Vec::new();
        for name in ["", "a/b", "ä b", &"x".repeat(255)] {
            let instance: InstanceName = name.parse().unwrap();
            for function in Function::ALL {
                let action = Digest::of(function, b"action");
                let result = ActionResult { exit_code: 7, ..ActionResult::default() };
                let entry = folder.entry(&instance, EntryKind::Result, action);
                folder.add_result(&entry, &encode(&instance, action, &result)).unwrap();
                assert_eq!(folder.result(&entry).unwrap(), Some(result));
                entries.push(entry);
            }
        }
        fs::write(dir.path().join("queue/new-17"), "half").unwrap();
        fs::write(dir.path().join("queue/foreign"), "").unwrap();
        let (folder, found) = open();
        assert_eq!(found, entries);
        assert!(!dir.path().join("queue/new-17").exists());
        let next = folder.entry(&InstanceName::default(), EntryKind::Blob, entries[0].digest);
        assert!(next.number > entries.last().unwrap().number);
        folder.remove(&entries[0]);
        assert_eq!(open().1, entries[1..]);
        let bytes = fs::read(folder.path(&entries[1])).unwrap();
        fs::write(folder.path(&entries[1]), &bytes[..bytes.len() - 1]).unwrap();
        assert_eq!(folder.result(&entries[1]).unwrap(), None);
    }
}
