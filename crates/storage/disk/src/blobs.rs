//! Implements `Cas` and `LocalCache` for one instance on the local disk.
//!
//! A file that this process did not write is verified before its blob is first served or reported
//! as present: by size and modification time, and by hash if those are unexpected.

use std::{
    fmt,
    hash::BuildHasher as _,
    io,
    sync::{Arc, atomic::Ordering},
};

use bbb_digest::Digest;
use bbb_dyn_async::dyn_async;
use bbb_store::{
    Blob, Cas, Content, Encoding, Error, GrowingBlob, LocalCache, ReadOptions, Result, Source,
    SourceContent, SourceStream, Spool,
    checked::{Hashing, VerifiedBlob},
};
use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use hashbrown::{DefaultHashBuilder, HashTable, hash_table::Entry};

use super::{
    SMALL_BLOB_BYTES, blocking, growing_blob::GrowingFile, guard::ReadGuard, hashing::UploadHash,
    index::Key, instance::DiskInstance, layout::FileKind, read::Opened, spool::SpoolWriter,
    verify::MetadataCheck,
};

/// The most attempts to read a blob whose file changes concurrently.
const MAX_ATTEMPTS: usize = 4;

/// How many digests are looked up per acquisition of the index lock.
const LOOKUPS_AT_ONCE: usize = 512;

/// How many files of one call are checked at once.
const CONCURRENT_CHECKS: usize = 8;

#[derive(Debug)]
pub(super) struct DiskCas {
    pub(super) instance: DiskInstance,
}

#[dyn_async]
impl Cas for DiskCas {
    async fn get(&self, digest: Digest, range: ReadOptions) -> Result<Blob> {
        let size_bytes = digest.size_bytes();
        let range = range.within(size_bytes);
        let blob = |content| Blob { size_bytes, encoding: Encoding::Identity, content };
        if digest.is_empty() {
            return Ok(blob(Content::Bytes(Bytes::new())));
        }
        let disk = &self.instance.disk;
        let slice = |bytes: Bytes| {
            disk.counters.blob_hits.fetch_add(1, Ordering::Relaxed);
            blob(Content::Bytes(bytes.slice(range.start as usize..range.end as usize)))
        };
        for _ in 0..MAX_ATTEMPTS {
            let Some(key) = self.instance.find_to_read(FileKind::Blob, digest).await? else {
                disk.counters.blob_misses.fetch_add(1, Ordering::Relaxed);
                return Err(Error::Missing(digest));
            };
            if size_bytes <= SMALL_BLOB_BYTES
                && let Some(bytes) = disk.small_blobs.get((key.instance, digest))
            {
                return Ok(slice(bytes));
            }
            // A blob that may not be on the device yet has checksums, against which reads are
            // verified. Get them before the pin: a failed sync in between discards them, but also
            // makes the pin fail.
            let checksums = disk.write_out.checksums(&key);
            let Some(pin) = disk.pin(&key) else { continue };
            match disk.open_entry(key, checksums.clone()).await? {
                Opened::Bytes(bytes) => {
                    disk.small_blobs.insert_read((key.instance, digest), bytes.clone());
                    return Ok(slice(bytes));
                }
                Opened::File(file) => {
                    disk.counters.blob_hits.fetch_add(1, Ordering::Relaxed);
                    let guard = ReadGuard { path: disk.path(&key), pin: Some(pin), checksums };
                    let file = guard.attach(Arc::new(file), range);
                    return Ok(blob(Content::File(file)));
                }
                Opened::Changed => disk.mark_unverified(&key),
            }
        }
        let error = io::Error::other("its file keeps changing");
        Err(Error::unavailable(format!("reading {digest}"), error))
    }

    async fn put(&self, digest: Digest, source: Source) -> Result<()> {
        self.store(digest, source, Hashing::Needed).await
    }

    async fn put_verified(&self, digest: Digest, stream: SourceStream) -> Result<()> {
        self.store(digest, stream.into(), Hashing::Skipped).await
    }

    async fn find_missing(&self, digests: &[Digest]) -> Result<Vec<Digest>> {
        let (mut missing, unverified) = self.look_up(digests);
        if !unverified.is_empty() {
            let unverified = self.check_metadata_of(unverified, &mut missing).await?;
            let checked: Vec<Option<Digest>> = stream::iter(unverified)
                .map(|digest| async move {
                    let found = self.instance.find(FileKind::Blob, digest).await?;
                    Ok::<_, Error>(found.is_none().then_some(digest))
                })
                .buffer_unordered(CONCURRENT_CHECKS)
                .try_collect()
                .await?;
            missing.extend(checked.into_iter().flatten());
        }
        remove_duplicates(&mut missing);
        Ok(missing)
    }
}

#[dyn_async]
#[deny(clippy::missing_trait_methods)]
impl LocalCache for DiskCas {
    fn limit_bytes(&self) -> u64 {
        self.instance.disk.index().limit_bytes()
    }

    fn touch(&self, digests: &[Digest]) {
        let Some(instance) = self.instance.id() else { return };
        for digests in digests.chunks(LOOKUPS_AT_ONCE) {
            let mut index = self.instance.disk.index();
            for digest in digests {
                index.use_entry(&Key { instance, kind: FileKind::Blob, digest: *digest });
            }
        }
    }

    fn mark_read(&self, digest: Digest) {
        if let Some(key) = self.instance.key(FileKind::Blob, digest) {
            self.instance.disk.index().read_entry(&key);
        }
    }

    async fn put_checked(&self, blob: &VerifiedBlob) -> Result<()> {
        self.instance.disk.refuse_when_closed()?;
        let key = self.instance.key_to_write(FileKind::Blob, blob.digest());
        self.instance.disk.store_bytes(key, vec![blob.bytes().clone()], UploadHash::Skipped).await
    }

    async fn begin_blob(&self, digest: Digest, hashing: Hashing) -> Result<Box<dyn GrowingBlob>> {
        self.instance.disk.refuse_when_closed()?;
        let key = self.instance.key_to_write(FileKind::Blob, digest);
        Ok(Box::new(GrowingFile::begin(&self.instance.disk, key, hashing).await?))
    }

    async fn spool(&self) -> Result<Box<dyn Spool>> {
        Ok(Box::new(SpoolWriter::create(&self.instance.disk).await?))
    }
}

impl DiskCas {
    async fn store(&self, digest: Digest, source: Source, hashing: Hashing) -> Result<()> {
        self.instance.disk.refuse_when_closed()?;
        if digest.is_empty() {
            return match source.content {
                SourceContent::Bytes(bytes)
                    if source.encoding == Encoding::Identity && !bytes.is_empty() =>
                {
                    Err(Error::Mismatch {
                        expected: digest,
                        found: format!("{} bytes", bytes.len()),
                    })
                }
                _ => Ok(()),
            };
        }
        if self.instance.find(FileKind::Blob, digest).await?.is_some() {
            return Ok(());
        }
        self.instance
            .disk
            .store(self.instance.key_to_write(FileKind::Blob, digest), source, hashing)
            .await
    }

    /// Returns the digests that the index knows to be missing, and those that need a check on disk:
    /// unverified entries, index misses while the index is still loading, and all entries after
    /// another program has deleted files.
    fn look_up(&self, digests: &[Digest]) -> (Vec<Digest>, Vec<Digest>) {
        let disk = &self.instance.disk;
        let is_complete = disk.is_index_complete();
        let mut missing = Vec::new();
        let mut unverified = Vec::new();
        let count = digests.len();
        for digests in digests.chunks(LOOKUPS_AT_ONCE) {
            let instance = self.instance.id();
            let mut index = disk.index();
            for digest in digests {
                if digest.is_empty() {
                    continue;
                }
                let key = instance.map(|instance| Key {
                    instance,
                    kind: FileKind::Blob,
                    digest: *digest,
                });
                match key.and_then(|key| index.use_entry(&key)) {
                    Some(known) if known.is_verified && !disk.repair.index_may_be_stale() => {}
                    None if is_complete => {
                        if missing.is_empty() {
                            missing.reserve_exact(count);
                        }
                        missing.push(*digest);
                    }
                    Some(_) | None => unverified.push(*digest),
                }
            }
        }
        (missing, unverified)
    }

    /// Checks the metadata of many files in one blocking call. Adds absent blobs to `missing` and
    /// returns those that need hashing.
    async fn check_metadata_of(
        &self,
        unverified: Vec<Digest>,
        missing: &mut Vec<Digest>,
    ) -> Result<Vec<Digest>> {
        let disk = Arc::clone(&self.instance.disk);
        let segment = self.instance.segment().to_owned();
        let (absent, needs_hash) = blocking("looking for files", move || {
            let mut absent = Vec::new();
            let mut needs_hash = Vec::new();
            for digest in unverified {
                match disk.check_metadata(&segment, FileKind::Blob, digest) {
                    Ok(MetadataCheck::Good) => {}
                    Ok(MetadataCheck::NeedsHash) => needs_hash.push(digest),
                    Ok(MetadataCheck::Absent) => absent.push(digest),
                    Err(error) => {
                        return Err(Error::unavailable(format!("looking for {digest}"), error));
                    }
                }
            }
            Ok((absent, needs_hash))
        })
        .await?;
        missing.extend(absent);
        Ok(needs_hash)
    }
}

/// Removes duplicates, keeping the first of each. The table stores indices because digests are
/// large.
fn remove_duplicates(digests: &mut Vec<Digest>) {
    let hasher = DefaultHashBuilder::default();
    let mut firsts = HashTable::<u32>::with_capacity(digests.len());
    let mut unique_count = 0;
    for at in 0..digests.len() {
        let digest = &digests[at];
        let first = |first: &u32| &digests[*first as usize];
        let entry = firsts.entry(
            hasher.hash_one(digest),
            |other| first(other) == digest,
            |other| hasher.hash_one(first(other)),
        );
        if let Entry::Vacant(entry) = entry {
            entry.insert(unique_count as u32);
            if unique_count != at {
                digests[unique_count] = digests[at];
            }
            unique_count += 1;
        }
    }
    digests.truncate(unique_count);
}

impl fmt::Display for DiskCas {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.instance.fmt(f)
    }
}
