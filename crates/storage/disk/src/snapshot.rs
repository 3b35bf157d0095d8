//! Reads and writes the index snapshot, which preserves the LRU order across restarts. It is
//! written periodically and at a clean stop.
//!
//! The file holds a magic line, the instances' folder names, the entries from least to most
//! recently used, their count and total size, and a BLAKE3 checksum. Numbers are little-endian.
//! Each entry is checked against its file before it is served. A snapshot that is damaged or of
//! another version is ignored.
//!
//! The file is streamed through a buffer, never held in memory whole.

use std::{
    fs::{self, File},
    io::{self, BufReader, BufWriter, Read, Write},
    os::unix::fs::FileExt as _,
    path::Path,
    sync::Arc,
};

use bbb_digest::{Digest, Function};
use bbb_lifecycle::Stop;
use bbb_store::blocking_io;
use tokio::time;

use super::{
    Disk,
    index::{InstanceId, Key},
    instance::InstanceFolders,
    layout::FileKind,
};

const MAGIC: &[u8] = b"bbb snapshot 2\n";

const CHECKSUM_LEN: usize = 32;

/// The numbers of entries and bytes, and the checksum.
const FOOTER_LEN: usize = 2 * size_of::<u64>() + CHECKSUM_LEN;

/// The length of an entry with the shortest hash: kind, function, instance, size, charged bytes,
/// hash.
const MIN_ENTRY_LEN: u64 = 1 + 1 + 4 + 8 + 8 + 20;

/// How much of the file is read or written at a time.
const BUFFER_BYTES: usize = 256 << 10;

/// The digest functions, indexed by their code in the file.
const FUNCTIONS: [Function; 7] = [
    Function::Sha256,
    Function::Sha1,
    Function::Sha384,
    Function::Sha512,
    Function::Sha256Tree,
    Function::Blake3,
    Function::GitSha1,
];

/// How many slots are read while the index is locked.
const SLOTS_AT_ONCE: u32 = 2048;

/// An open snapshot of which only the footer has been read.
#[derive(Debug)]
pub(super) struct Snapshot {
    file: File,
    /// Where the footer begins.
    body_len: u64,
    /// The entry count from the footer; not yet verified.
    pub(super) entries: u64,
    /// The total size of the entries, each rounded up to whole blocks. From the footer; not yet
    /// verified.
    pub(super) charged_bytes: u64,
}

impl Snapshot {
    /// Opens the snapshot at `path`, if it exists and has a plausible footer.
    pub(super) fn find(path: &Path) -> Option<Self> {
        match Self::open(path) {
            Ok(snapshot) => Some(snapshot),
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            Err(error) => {
                tracing::warn!(
                    id = "snapshot_unreadable", path = %path.display(), %error,
                    "Failed to open the index snapshot; scanning all files. If this happens at every start, check the disk"
                );
                None
            }
        }
    }

    fn open(path: &Path) -> io::Result<Self> {
        let file = File::open(path)?;
        let len = file.metadata()?.len();
        let body_len = len.checked_sub(FOOTER_LEN as u64).ok_or_else(damaged)?;
        let mut footer = [0; FOOTER_LEN];
        file.read_exact_at(&mut footer, body_len)?;
        let mut footer = footer.as_slice();
        let entries = read_array(&mut footer)?;
        let charged_bytes = read_array(&mut footer)?;
        let entries = u64::from_le_bytes(entries);
        let charged_bytes = u64::from_le_bytes(charged_bytes);
        // The count sizes allocations before the checksum is verified, so bound it by the file's
        // length.
        if entries > body_len / MIN_ENTRY_LEN {
            return Err(damaged());
        }
        Ok(Self { file, body_len, entries, charged_bytes })
    }

    /// Verifies the checksum.
    ///
    /// # Errors
    /// If it does not match, or the file cannot be read.
    pub(super) fn check(self) -> io::Result<Self> {
        let mut hasher = blake3::Hasher::new();
        let mut offset = 0;
        let mut buffer = vec![0; BUFFER_BYTES];
        let hashed_len = self.body_len + (FOOTER_LEN - CHECKSUM_LEN) as u64;
        while offset < hashed_len {
            let len = buffer.len().min((hashed_len - offset) as usize);
            self.file.read_exact_at(&mut buffer[..len], offset)?;
            hasher.update(&buffer[..len]);
            offset += len as u64;
        }
        let mut checksum = [0; CHECKSUM_LEN];
        self.file.read_exact_at(&mut checksum, hashed_len)?;
        if *hasher.finalize().as_bytes() == checksum { Ok(self) } else { Err(damaged()) }
    }

    /// Returns a reader of the entries and their charged bytes, least recently used first.
    ///
    /// # Errors
    /// If the file cannot be read or is of another version.
    pub(super) fn entries(self, instance_folders: &InstanceFolders) -> io::Result<Entries<'_>> {
        let mut body = BufReader::with_capacity(BUFFER_BYTES, self.file).take(self.body_len);
        let mut magic = [0; MAGIC.len()];
        body.read_exact(&mut magic)?;
        if magic != MAGIC {
            return Err(damaged());
        }
        let count = u32::from_le_bytes(read_array(&mut body)?);
        let mut instances = Vec::new();
        for _ in 0..count {
            let mut name = vec![0; usize::from(u16::from_le_bytes(read_array(&mut body)?))];
            body.read_exact(&mut name)?;
            let name = std::str::from_utf8(&name).map_err(|_| damaged())?;
            instances.push((name.to_owned(), None));
        }
        Ok(Entries { body, instance_folders, instances })
    }
}

/// Reads the entries of a snapshot incrementally.
#[derive(Debug)]
pub(super) struct Entries<'a> {
    body: io::Take<BufReader<File>>,
    instance_folders: &'a InstanceFolders,
    /// An instance gets its number with its first entry, so that the names of unused instances are
    /// forgotten.
    instances: Vec<(String, Option<InstanceId>)>,
}

impl Entries<'_> {
    /// Reads up to `max` entries. Returns an empty vector at the end.
    ///
    /// # Errors
    /// If the file cannot be read or is malformed.
    pub(super) fn next(&mut self, max: usize) -> io::Result<Vec<(Key, u64)>> {
        let mut entries = Vec::with_capacity(max);
        while entries.len() < max && !self.is_at_end() {
            entries.push(self.entry()?);
        }
        Ok(entries)
    }

    fn is_at_end(&self) -> bool {
        self.body.limit() == 0
    }

    fn entry(&mut self) -> io::Result<(Key, u64)> {
        let body = &mut self.body;
        let [kind, function] = read_array(body)?;
        let kind = *FileKind::ALL.get(usize::from(kind)).ok_or_else(damaged)?;
        let function = *FUNCTIONS.get(usize::from(function)).ok_or_else(damaged)?;
        let instance = u32::from_le_bytes(read_array(body)?) as usize;
        let (name, id) = self.instances.get_mut(instance).ok_or_else(damaged)?;
        let instance = *id.get_or_insert_with(|| self.instance_folders.intern(name));
        let size_bytes = u64::from_le_bytes(read_array(body)?);
        let charged_bytes = u64::from_le_bytes(read_array(body)?);
        let mut hash = [0; 64];
        let hash = &mut hash[..function.hash_len()];
        body.read_exact(hash)?;
        let digest = Digest::from_raw(function, hash, size_bytes).map_err(|_| damaged())?;
        Ok((Key { instance, kind, digest }, charged_bytes))
    }
}

fn read_array<const LEN: usize>(from: &mut impl Read) -> io::Result<[u8; LEN]> {
    let mut bytes = [0; LEN];
    from.read_exact(&mut bytes)?;
    Ok(bytes)
}

fn damaged() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, "it is damaged or of another version")
}

impl Disk {
    /// Writes the snapshot periodically, until `stop` is requested.
    pub(super) async fn snapshot_at_intervals(self: Arc<Self>, stop: Stop) {
        // A partly loaded index must not overwrite the previous snapshot.
        if self.wait_for_snapshot_load().await.is_err() {
            return;
        }
        let mut written_at = self.index().now();
        loop {
            tokio::select! {
                () = stop.requested() => return,
                () = time::sleep(self.settings.snapshot_interval) => {}
            }
            let now = self.index().now();
            // The index's clock counts uses, so the LRU order is unchanged.
            if now == written_at {
                continue;
            }
            let disk = Arc::clone(&self);
            let written = blocking_io("writing the snapshot", move || disk.write_snapshot());
            match written.await {
                Ok(()) => written_at = now,
                Err(error) => {
                    tracing::warn!(
                        id = "snapshot_write_failed", %error,
                        "Failed to write the index snapshot; a crash would lose recent LRU order. Check the free space and the permissions of --cache_dir"
                    );
                }
            }
        }
    }

    /// Writes the snapshot; blocks.
    pub(super) fn write_snapshot(&self) -> io::Result<()> {
        let path = self.layout.snapshot();
        let new = path.with_extension("new");
        let mut file = Checksummed {
            file: BufWriter::with_capacity(BUFFER_BYTES, File::create(&new)?),
            hash: blake3::Hasher::new(),
        };
        let order = self.lru_order();
        file.write_all(MAGIC)?;
        // Read after the order, so that it covers the instances of all those entries.
        let instance_folders = self.instance_folders.all();
        file.write_all(&(instance_folders.len() as u32).to_le_bytes())?;
        for segment in &instance_folders {
            file.write_all(&(segment.len() as u16).to_le_bytes())?;
            file.write_all(segment.as_bytes())?;
        }
        let mut count = 0_u64;
        let mut charged_bytes = 0_u64;
        for slots in order.chunks(SLOTS_AT_ONCE as usize) {
            let entries: Vec<(Key, u64)> = {
                let index = self.index();
                let entry = |(_, slot): &(u64, u32)| {
                    index.at(*slot).map(|entry| (entry.key, entry.charged_bytes))
                };
                slots.iter().filter_map(entry).collect()
            };
            for (key, bytes) in entries {
                if (key.instance.0 as usize) < instance_folders.len() {
                    write_entry(&mut file, &key, bytes)?;
                    count += 1;
                    charged_bytes = charged_bytes.saturating_add(bytes);
                }
            }
        }
        file.write_all(&count.to_le_bytes())?;
        file.write_all(&charged_bytes.to_le_bytes())?;
        let checksum = *file.hash.finalize().as_bytes();
        file.file.write_all(&checksum)?;
        file.file.into_inner().map_err(io::IntoInnerError::into_error)?;
        fs::rename(&new, &path)
    }

    /// The stamp (time of last use) and slot of each entry, least recently used first.
    fn lru_order(&self) -> Vec<(u64, u32)> {
        let slots = self.index().slots();
        let mut order = Vec::with_capacity(slots as usize);
        for first in (0..slots).step_by(SLOTS_AT_ONCE as usize) {
            let index = self.index();
            order.extend(
                (first..first + SLOTS_AT_ONCE).filter_map(|slot| Some((index.stamp(slot)?, slot))),
            );
        }
        order.sort_unstable();
        order
    }
}

fn write_entry(file: &mut impl Write, key: &Key, charged_bytes: u64) -> io::Result<()> {
    let function = FUNCTIONS.iter().position(|function| *function == key.digest.function());
    file.write_all(&[key.kind as u8, function.unwrap_or(usize::MAX) as u8])?;
    file.write_all(&key.instance.0.to_le_bytes())?;
    file.write_all(&key.digest.size_bytes().to_le_bytes())?;
    file.write_all(&charged_bytes.to_le_bytes())?;
    file.write_all(key.digest.hash())
}

struct Checksummed {
    file: BufWriter<File>,
    hash: blake3::Hasher,
}

impl Write for Checksummed {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let count = self.file.write(bytes)?;
        self.hash.update(&bytes[..count]);
        Ok(count)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}
