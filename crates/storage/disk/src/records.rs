//! Implements `Records` for one instance on the local disk. Each record is a file of the kind
//! `Result`.
//!
//! A file holds a magic line, a checksum and the encoded `ActionResult`. The checksum also covers
//! the instance and the action digest, and is verified whenever the file is read.

use std::{
    fmt, fs,
    io::{self, Read as _, Write as _},
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use bbb_digest::{Digest, InstanceName};
use bbb_dyn_async::dyn_async;
use bbb_store::{ActionResult, Error, Records, Result, Section};
use prost::Message as _;
use quick_cache::sync::GuardResult;

use super::{
    Disk, Reservation, blocking,
    file::{self, TempFile},
    index::Key,
    instance::{DiskInstance, is_absent},
    layout::FileKind,
    read::Opened,
};

/// The first bytes of a result file, with the format version.
const MAGIC: &[u8] = b"bbb result 1\n";

const CHECKSUM_LEN: usize = 32;

/// The most attempts to read a result whose file changes concurrently.
const MAX_ATTEMPTS: usize = 4;

/// A reader does not wait for another reader of the same result.
const NO_WAIT: Option<Duration> = Some(Duration::ZERO);

/// The sections of one instance, in the order of [`Section::ALL`].
#[derive(Debug)]
pub(super) struct DiskRecords([DiskInstance; Section::ALL.len()]);

impl DiskRecords {
    pub(super) fn new(disk: &Arc<Disk>, instance: &InstanceName) -> Self {
        Self(Section::ALL.map(|section| match section {
            Section::Results => DiskInstance::new(disk, instance),
            Section::LogPages => DiskInstance::internal(disk, instance, "log"),
            Section::Records => DiskInstance::internal(disk, instance, "asset"),
        }))
    }

    fn folder(&self, section: Section) -> &DiskInstance {
        &self.0[section as usize]
    }
}

#[dyn_async]
#[deny(clippy::missing_trait_methods)]
impl Records for DiskRecords {
    async fn get_message(
        &self,
        section: Section,
        action: Digest,
    ) -> Result<Option<Arc<ActionResult>>> {
        let instance = self.folder(section);
        let disk = &instance.disk;
        for _ in 0..MAX_ATTEMPTS {
            let Some(key) = instance.find_to_read(FileKind::Result, action).await? else {
                break;
            };
            let hit = |result| {
                disk.counters.result_hits.fetch_add(1, Ordering::Relaxed);
                Ok(Some(result))
            };
            // Take the cache placeholder before opening the file. A concurrent put invalidates it,
            // so that a stale result is not cached.
            let placeholder =
                match disk.results.get_value_or_guard(&(key.instance, action), NO_WAIT) {
                    GuardResult::Value(result) => return hit(result),
                    GuardResult::Guard(placeholder) => Some(placeholder),
                    GuardResult::Timeout => None,
                };
            match disk.open_entry(key, /* checksums */ None).await? {
                Opened::Bytes(bytes) => match decode(instance.segment(), action, &bytes) {
                    Some(result) => {
                        let result = Arc::new(result);
                        if let Some(placeholder) = placeholder {
                            // Fails if a put has invalidated the placeholder.
                            let _ = placeholder.insert(Arc::clone(&result));
                        }
                        return hit(result);
                    }
                    None => instance.drop_unreadable(key).await?,
                },
                Opened::File(_) | Opened::Changed => disk.mark_unverified(&key),
            }
        }
        disk.counters.result_misses.fetch_add(1, Ordering::Relaxed);
        Ok(None)
    }

    async fn put_message(
        &self,
        section: Section,
        action: Digest,
        result: ActionResult,
    ) -> Result<()> {
        let instance = self.folder(section);
        let result = Arc::new(result);
        let disk = &instance.disk;
        disk.refuse_when_closed()?;
        let key = instance.key_to_write(FileKind::Result, action);
        let bytes = encode(instance.segment(), action, &result);
        disk.write_file(action, bytes.len() as u64, move |disk, reservation| {
            Ok(disk.write_result(&key, &bytes, Arc::clone(&result), reservation))
        })
        .await
    }

    async fn delete_message(&self, section: Section, digest: Digest) -> Result<()> {
        let instance = self.folder(section);
        let disk = Arc::clone(&instance.disk);
        disk.refuse_when_closed()?;
        let Some(key) = instance.find(FileKind::Result, digest).await? else { return Ok(()) };
        blocking("deleting a record", move || {
            let path = disk.path(&key);
            let _path_lock = disk.path_lock(digest);
            if let Err(error) = fs::remove_file(&path)
                && !is_absent(&error)
            {
                return Err(Error::unavailable(format!("deleting {}", path.display()), error));
            }
            disk.index().remove(&key);
            disk.forget_in_memory(&key);
            disk.schedule_sync();
            Ok(())
        })
        .await
    }
}

impl DiskInstance {
    /// Drops a result that cannot be decoded, unless it was replaced meanwhile.
    async fn drop_unreadable(&self, key: Key) -> Result<()> {
        let disk = Arc::clone(&self.disk);
        let segment = self.segment().to_owned();
        blocking("dropping a result", move || {
            let path = disk.path(&key);
            let read = || {
                let mut file = file::open(&path)?;
                let metadata = file.metadata()?;
                let mut bytes = Vec::new();
                file.read_to_end(&mut bytes)?;
                Ok((file, metadata, bytes))
            };
            match read() {
                // Keep the file open, so that its inode number cannot be reused.
                Ok((_file, metadata, bytes)) if decode(&segment, key.digest, &bytes).is_none() => {
                    disk.drop_damaged(&key, Some(&metadata));
                    Ok(())
                }
                Ok(_) => Ok(()),
                Err(error) if is_absent(&error) => Ok(()),
                Err(error) => Err(Error::unavailable(format!("reading {}", path.display()), error)),
            }
        })
        .await
    }
}

impl Disk {
    fn write_result(
        &self,
        key: &Key,
        bytes: &[u8],
        result: Arc<ActionResult>,
        reservation: Reservation,
    ) -> io::Result<()> {
        let (mut file, temporary) = TempFile::create(self)?;
        file.write_all(bytes)?;
        file::seal(&file, key.kind, self.seal_mtime)?;
        drop(file);
        self.commit(key, bytes.len() as u64, &temporary, None, reservation, || {
            self.results.insert((key.instance, key.digest), result);
        })
    }
}

/// Encodes a result file for the instance whose folder name is `segment`.
pub(super) fn encode(segment: &str, action: Digest, result: &ActionResult) -> Vec<u8> {
    let start = MAGIC.len() + CHECKSUM_LEN;
    let mut bytes = Vec::with_capacity(start + result.encoded_len());
    bytes.extend_from_slice(MAGIC);
    bytes.extend_from_slice(&[0; CHECKSUM_LEN]);
    // Encoding into a vector cannot fail.
    let _ = result.encode(&mut bytes);
    let checksum = checksum(segment, action, &bytes[start..]);
    bytes[MAGIC.len()..start].copy_from_slice(checksum.as_bytes());
    bytes
}

/// Decodes a result file. Returns `None` if it is damaged or belongs to another instance or action.
pub(super) fn decode(segment: &str, action: Digest, bytes: &[u8]) -> Option<ActionResult> {
    let (found, payload) = bytes.strip_prefix(MAGIC)?.split_at_checked(CHECKSUM_LEN)?;
    if checksum(segment, action, payload).as_bytes() == found {
        ActionResult::decode(payload).ok()
    } else {
        None
    }
}

fn checksum(segment: &str, action: Digest, payload: &[u8]) -> blake3::Hash {
    let mut hasher = blake3::Hasher::new_derive_key("buildbuildbuild result on disk 1");
    for part in [segment.as_bytes(), action.function().name().as_bytes(), action.hash()] {
        hasher.update(&(part.len() as u64).to_le_bytes());
        hasher.update(part);
    }
    hasher.update(&action.size_bytes().to_le_bytes());
    hasher.update(payload);
    hasher.finalize()
}

impl fmt::Display for DiskRecords {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self.folder(Section::Results), f)
    }
}

#[cfg(test)]
mod tests {
    use bbb_digest::Function;

    use super::*;

    #[test]
    fn result_decodes_only_if_intact_and_under_its_own_key() {
        let action = Digest::of(Function::Sha256, b"action");
        let other = Digest::of(Function::Sha256, b"other");
        let result =
            ActionResult { exit_code: 7, stdout_raw: b"out".to_vec(), ..Default::default() };
        let bytes = encode("%", action, &result);
        assert_eq!(decode("%", action, &bytes), Some(result));
        assert_eq!(decode("a", action, &bytes), None);
        assert_eq!(decode("%", other, &bytes), None);
        assert_eq!(decode("%", action, &bytes[..bytes.len() - 1]), None);
        for at in 0..bytes.len() {
            let mut damaged = bytes.clone();
            damaged[at] ^= 1;
            assert_eq!(decode("%", action, &damaged), None, "byte {at}");
        }
    }
}
