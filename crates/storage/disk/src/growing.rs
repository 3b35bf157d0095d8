//! The operations that the tiered store needs beyond `Cas`: reading a blob while it is written,
//! spooling its compressed form, storing verified bytes, and updating the LRU order.

use std::{
    fs::File,
    io,
    os::unix::fs::FileExt as _,
    sync::{Arc, Mutex, PoisonError},
};

use bbb_digest::{Digest, InstanceName};
use bbb_store::{
    Error, FileGuard, PinnedFile, Result,
    checked::{Checked, Hashing},
    segment,
};
use bytes::Bytes;

use super::{
    Disk, Reservation, blocking,
    checksums::Checksums,
    file::{self, Temporary},
    guard::ReadGuard,
    hashing::UploadHash,
    index::{Key, charge},
    layout::{ESCAPE, Kind},
    write::Upload,
};

/// How many entries are marked as used per acquisition of the index lock.
const TOUCHES_AT_ONCE: usize = 512;

/// A blob that can be read while it is being written. Dropping it before [`Self::finish`] unlinks
/// its file.
pub struct Growing {
    disk: Arc<Disk>,
    key: Key,
    upload: Upload,
    reader: PinnedFile,
}

impl Disk {
    /// Starts to write a blob, and reserves its full size.
    ///
    /// # Errors
    /// [`Error::Full`] if there is no space, [`Error::Unavailable`] on any fault.
    pub async fn grow(
        self: &Arc<Self>,
        instance: &InstanceName,
        digest: Digest,
    ) -> Result<Growing> {
        self.grow_with(instance, digest, Hashing::Needed).await
    }

    /// Like [`Self::grow`]. With [`Hashing::Skipped`], the caller must verify all bytes before [`Growing::finish`].
    ///
    /// # Errors
    /// As [`Self::grow`].
    pub async fn grow_with(
        self: &Arc<Self>,
        instance: &InstanceName,
        digest: Digest,
        hashing: Hashing,
    ) -> Result<Growing> {
        self.refuse_when_closed()?;
        let hash = self.lanes.begin(digest, hashing);
        let upload = Upload::begin(self, digest, hash, charge(digest.size_bytes())).await?;
        let path = upload.temporary.path().to_owned();
        let opened = path.clone();
        let file = blocking("opening a file", move || {
            file::open(&opened)
                .map_err(|error| Error::unavailable(format!("opening {}", opened.display()), error))
        });
        let checksums = Some(Arc::clone(&upload.unconfirmed.checksums));
        let guard = ReadGuard { pin: None, checksums };
        let reader = guard.attach(Arc::new(file.await?), path, 0..digest.size_bytes());
        let key = self.blob_key(instance, digest);
        Ok(Growing { disk: Arc::clone(self), key, upload, reader })
    }

    /// Creates a temporary file for data that is not a blob.
    ///
    /// # Errors
    /// [`Error::Unavailable`] if it cannot be created.
    pub async fn spool(self: &Arc<Self>) -> Result<Spool> {
        let room = Mutex::new(self.reserve(0).await?);
        let disk = Arc::clone(self);
        blocking("creating a file", move || {
            let made = Temporary::create(&disk).and_then(|(to, temporary)| {
                let path = Arc::new(temporary.path().to_owned());
                let file = Arc::new(file::open(&path)?);
                let held = Arc::new(SpoolFile {
                    room,
                    checksums: Checksums::default(),
                    _temporary: temporary,
                });
                let pin = Arc::clone(&held) as _;
                let reader = PinnedFile { file, path, range: 0..0, pin, fallback: None };
                Ok(Spool { disk: Arc::clone(&disk), to: Arc::new(to), held, reader })
            });
            made.map_err(|error| Error::unavailable("creating a file", error))
        })
        .await
    }

    /// Stores a small blob whose digest the caller has verified.
    ///
    /// # Errors
    /// As [`Cas::put`](bbb_store::Cas::put).
    pub async fn keep(self: &Arc<Self>, instance: &InstanceName, checked: &Checked) -> Result<()> {
        self.refuse_when_closed()?;
        let key = self.blob_key(instance, checked.digest());
        self.store_bytes(key, vec![checked.bytes().clone()], UploadHash::Skipped).await
    }

    /// Marks the given blobs as used, if the index has them.
    pub fn touch(&self, instance: &InstanceName, digests: &[Digest]) {
        let Some(instance) = self.segments.known(&segment(instance, ESCAPE)) else { return };
        for digests in digests.chunks(TOUCHES_AT_ONCE) {
            let mut index = self.index();
            for digest in digests {
                index.use_entry(&Key { instance, kind: Kind::Blob, digest: *digest });
            }
        }
    }

    /// Counts a blob as read, because it was served while it was being stored.
    pub fn mark_read(&self, instance: &InstanceName, digest: Digest) {
        let key = self.blob_key(instance, digest);
        self.index().read_entry(&key);
    }

    fn blob_key(&self, instance: &InstanceName, digest: Digest) -> Key {
        let instance = self.segments.intern(&segment(instance, ESCAPE));
        Key { instance, kind: Kind::Blob, digest }
    }
}

impl Growing {
    /// The growing file. The caller must tell its readers how much has been appended.
    pub fn reader(&self) -> &PinnedFile {
        &self.reader
    }

    /// Appends to the blob.
    ///
    /// # Errors
    /// [`Error::Full`] or [`Error::Unavailable`]. Earlier bytes stay readable through open readers.
    pub async fn append(self, pieces: Vec<Bytes>) -> Result<Self> {
        let Self { disk, key, upload, reader } = self;
        let upload = disk.append(key, upload, pieces).await?;
        Ok(Self { disk, key, upload, reader })
    }

    /// Verifies the digest, adds the blob to the store and returns its pinned file.
    ///
    /// # Errors
    /// [`Error::Mismatch`] if the digest differs, [`Error::Unavailable`] on any fault.
    pub async fn finish(self) -> Result<PinnedFile> {
        let Self { disk, key, upload, reader } = self;
        let checksums = Some(Arc::clone(&upload.unconfirmed.checksums));
        disk.finish(key, upload).await?;
        // There is no pin if the blob was evicted at once; the open file is still whole.
        let guard = ReadGuard { pin: disk.pin(&key), checksums };
        Ok(guard.attach(reader.file, disk.path(&key), reader.range))
    }
}

/// A temporary file that can be read while it grows. It is deleted when the spool and all readers
/// are dropped.
pub struct Spool {
    disk: Arc<Disk>,
    to: Arc<File>,
    held: Arc<SpoolFile>,
    reader: PinnedFile,
}

/// The reservation and file that a spool shares with its readers.
struct SpoolFile {
    room: Mutex<Reservation>,
    checksums: Checksums,
    _temporary: Temporary,
}

impl FileGuard for SpoolFile {
    fn is_confirmed(&self) -> bool {
        false
    }

    fn verify(&self, file: &File, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.checksums.verify(file, offset, bytes)
    }

    fn read_failed(&self, _: &File, _: &io::Error) -> Option<Error> {
        None
    }
}

impl Spool {
    /// Appends to the file.
    ///
    /// # Errors
    /// [`Error::Full`] or [`Error::Unavailable`] if the write fails.
    pub async fn append(&mut self, bytes: Bytes) -> Result<()> {
        let room = self.disk.reserve(bytes.len() as u64).await?;
        self.held.room.lock().unwrap_or_else(PoisonError::into_inner).absorb(room);
        let to = Arc::clone(&self.to);
        let at = self.reader.range.end;
        self.reader.range.end += bytes.len() as u64;
        let path = Arc::clone(&self.reader.path);
        let held = Arc::clone(&self.held);
        blocking("writing a file", move || {
            to.write_all_at(&bytes, at)
                .map(|()| held.checksums.append(&bytes))
                .map_err(|error| Error::unavailable(format!("writing {}", path.display()), error))
        })
        .await
    }

    /// The file, as far as it was written.
    pub fn reader(&self) -> &PinnedFile {
        &self.reader
    }
}
