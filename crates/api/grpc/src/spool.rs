//! Scratch files for the data of slow clients, so that a call holds memory only while the node
//! works on it.
//!
//! The files count against the disk store's limit. None is kept open, so spools need no descriptors
//! while they wait. A checksum covers each, because the disk may lose a write.

use std::{
    fs::{self, File, OpenOptions},
    io, mem,
    os::unix::fs::{FileExt as _, OpenOptionsExt as _},
    path::PathBuf,
    sync::{
        Arc, Mutex,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use bbb_disk::Disk;
use bbb_sync::lock;
use bytes::Bytes;
use flate2::Crc;
use futures::{StreamExt as _, stream, stream::BoxStream};
use tokio::{runtime::Handle, time::Instant};

/// All spools together take at most the disk store's limit divided by this.
const QUOTA_DIVISOR: u64 = 2;

/// Spools older than `NEW_SPOOL_AGE` leave 1/`HEADROOM_DIVISOR` of that space free, for calls that
/// end soon.
const NEW_SPOOL_AGE: Duration = Duration::from_secs(2);
const HEADROOM_DIVISOR: u64 = 4;

/// The unit in which a spool takes space. It also bounds the number of files.
const ALLOCATION_BYTES: u64 = 64 << 10;

/// The space that all spools of a node share. The default has none, so every append fails.
#[derive(Clone, Debug, Default)]
pub(crate) struct SpoolSpace(Option<Arc<SpoolDisk>>);

#[derive(Debug)]
struct SpoolDisk {
    disk: Arc<Disk>,
    quota: bbb_sync::Budget,
}

/// Bytes in a scratch file. A clone is a snapshot that must only be read. The file is deleted with
/// the last clone.
#[derive(Clone, Debug)]
pub(crate) struct Spool {
    space: SpoolSpace,
    /// Created by the first append.
    file: Option<Arc<SpoolFile>>,
    len_bytes: u64,
    checksum: Option<Arc<Crc>>,
}

#[derive(Debug)]
struct SpoolFile {
    path: PathBuf,
    created: Instant,
    charge: Mutex<Charge>,
}

/// The disk space that one file has reserved, in the spool quota and in the disk store.
#[derive(Debug, Default)]
struct Charge {
    quota: bbb_sync::Reservation,
    store: Option<bbb_disk::Reservation>,
}

impl SpoolSpace {
    /// Space in the scratch folder of `disk`.
    pub(crate) fn new(disk: Arc<Disk>) -> Self {
        let quota = bbb_sync::Budget::new(disk.external_entries().limit_bytes() / QUOTA_DIVISOR);
        Self(Some(Arc::new(SpoolDisk { disk, quota })))
    }

    /// Whether appends can succeed at all.
    pub(crate) fn exists(&self) -> bool {
        self.0.is_some()
    }

    /// An empty spool.
    pub(crate) fn spool(&self) -> Spool {
        Spool { space: self.clone(), file: None, len_bytes: 0, checksum: None }
    }
}

impl Spool {
    /// The number of bytes appended.
    pub(crate) fn len_bytes(&self) -> u64 {
        self.len_bytes
    }

    /// Appends all pieces or none. After a cancelled append, only the same bytes may be appended.
    ///
    /// # Errors
    /// If there is no space, or the disk fails. Earlier bytes stay readable.
    pub(crate) async fn append(&mut self, pieces: Vec<Bytes>) -> io::Result<()> {
        let spool_disk = self.space.0.as_ref().ok_or(io::ErrorKind::Unsupported)?;
        let end = self.len_bytes + pieces.iter().map(|piece| piece.len() as u64).sum::<u64>();
        if end == self.len_bytes {
            return Ok(());
        }
        let file = Arc::clone(self.file.get_or_insert_with(|| SpoolFile::new(spool_disk)));
        file.charge_up_to(end, spool_disk).await?;
        let offset = self.len_bytes;
        let mut checksum = Crc::new();
        if let Some(earlier) = &self.checksum {
            checksum.combine(earlier);
        }
        let checksum = blocking(move || {
            file.write(offset, &pieces)?;
            pieces.iter().for_each(|piece| checksum.update(piece));
            Ok(checksum)
        });
        self.checksum = Some(Arc::new(checksum.await?));
        self.len_bytes = end;
        Ok(())
    }

    /// The content, in pieces of up to `piece_bytes`. The last piece is withheld if the file has
    /// changed.
    pub(crate) fn stream(&self, piece_bytes: u64) -> BoxStream<'static, io::Result<Bytes>> {
        let len_bytes = self.len_bytes;
        let (Some(file), Some(expected)) = (self.file.clone(), &self.checksum) else {
            return stream::empty().boxed();
        };
        let expected = expected.sum();
        stream::try_unfold((0, Crc::new()), move |(start, mut checksum): (u64, Crc)| {
            let file = Arc::clone(&file);
            let end = len_bytes.min(start.saturating_add(piece_bytes));
            let read = move || {
                let mut piece = vec![0; (end - start) as usize];
                File::open(&file.path)?.read_exact_at(&mut piece, start)?;
                checksum.update(&piece);
                if end == len_bytes && checksum.sum() != expected {
                    return Err(io::Error::other("the file has changed since it was written"));
                }
                Ok(Some((Bytes::from(piece), (end, checksum))))
            };
            async move { if start == end { Ok(None) } else { blocking(read).await } }
        })
        .boxed()
    }
}

impl SpoolFile {
    fn new(spool_disk: &SpoolDisk) -> Arc<Self> {
        static NUMBER: AtomicU64 = AtomicU64::new(0);
        let name = format!("spool-{}", NUMBER.fetch_add(1, Ordering::Relaxed));
        let path = spool_disk.disk.scratch().join(name);
        Arc::new(Self { path, created: Instant::now(), charge: Mutex::default() })
    }

    async fn charge_up_to(&self, len_bytes: u64, spool_disk: &SpoolDisk) -> io::Result<()> {
        let charged = lock(&self.charge).store.as_ref().map_or(0, bbb_disk::Reservation::bytes);
        let extra_bytes = len_bytes.next_multiple_of(ALLOCATION_BYTES).saturating_sub(charged);
        if extra_bytes == 0 {
            return Ok(());
        }
        let is_new = self.created.elapsed() < NEW_SPOOL_AGE;
        let headroom = if is_new { 0 } else { spool_disk.quota.total_bytes() / HEADROOM_DIVISOR };
        let fits = spool_disk.quota.free_bytes() >= extra_bytes + headroom;
        let quota = fits.then(|| spool_disk.quota.try_reserve(extra_bytes)).flatten();
        let quota = quota.ok_or(io::ErrorKind::QuotaExceeded)?;
        let mut store = spool_disk.disk.reserve(extra_bytes).await.map_err(io::Error::other)?;
        let mut charge = lock(&self.charge);
        charge.quota.merge(quota);
        if let Some(earlier) = charge.store.take() {
            store.absorb(earlier);
        }
        charge.store = Some(store);
        Ok(())
    }

    fn write(&self, mut offset: u64, pieces: &[Bytes]) -> io::Result<()> {
        let mut options = OpenOptions::new();
        let file = options.write(true).create(true).truncate(false).mode(0o600).open(&self.path)?;
        for piece in pieces {
            file.write_all_at(piece, offset)?;
            offset += piece.len() as u64;
        }
        Ok(())
    }
}

impl Drop for SpoolFile {
    fn drop(&mut self) {
        let path = mem::take(&mut self.path);
        let charge = mem::take(&mut *lock(&self.charge));
        // A file that cannot be deleted now goes at the next start, with the whole folder.
        let delete = move || {
            let _ = fs::remove_file(path);
            drop(charge);
        };
        match Handle::try_current() {
            Ok(_) => drop(bbb_sync::spawn_blocking(delete)),
            Err(_) => delete(),
        }
    }
}

async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    bbb_sync::spawn_blocking(work).await.map_err(io::Error::other)?
}

#[cfg(test)]
mod tests {
    use bbb_disk::DiskSettings;
    use bbb_lifecycle::TaskGroup;
    use futures::TryStreamExt as _;

    use super::*;

    fn space(folder: &tempfile::TempDir, tasks: &TaskGroup) -> SpoolSpace {
        SpoolSpace::new(Disk::open(DiskSettings::new(folder.path(), 8 << 20), tasks).unwrap())
    }

    async fn read(spool: &Spool) -> io::Result<Vec<Bytes>> {
        spool.stream(4).try_collect().await
    }

    #[tokio::test]
    async fn returns_what_was_appended_unless_the_file_changed() {
        let folder = tempfile::tempdir().unwrap();
        let tasks = TaskGroup::new("test");
        let mut spool = space(&folder, &tasks).spool();
        spool.append(vec!["ab".into(), "c".into()]).await.unwrap();
        let snapshot = spool.clone();
        spool.append(vec!["def".into()]).await.unwrap();
        assert_eq!(read(&spool).await.unwrap(), ["abcd", "ef"]);
        assert_eq!(read(&snapshot).await.unwrap(), ["abc"]);
        fs::write(&spool.file.as_ref().unwrap().path, "abXdef").unwrap();
        assert!(read(&spool).await.is_err());
    }

    #[tokio::test(start_paused = true)]
    async fn old_spools_leave_space_for_new_ones_and_free_it_with_their_file() {
        let folder = tempfile::tempdir().unwrap();
        let tasks = TaskGroup::new("test");
        let space = space(&folder, &tasks);
        let mebibyte = || vec![Bytes::from(vec![7; 1 << 20])];
        // Spools may take 4 MiB of the store's 8, and old ones only 3.
        let mut old = space.spool();
        for _ in 0..3 {
            old.append(mebibyte()).await.unwrap();
        }
        tokio::time::advance(NEW_SPOOL_AGE).await;
        assert!(old.append(vec!["x".into()]).await.is_err());
        let mut new = space.spool();
        new.append(mebibyte()).await.unwrap();
        assert!(new.append(vec!["x".into()]).await.is_err(), "half of the store is taken");
        drop((old, new));
        let spool_disk = space.0.unwrap();
        drop(spool_disk.quota.reserve(u64::MAX).await);
        assert_eq!(fs::read_dir(spool_disk.disk.scratch()).unwrap().count(), 0);
    }
}
