//! Stores blobs from memory, streams and files. Data is hashed and written to a temporary file,
//! which is renamed into place only if the digest matches. Before that it is *sealed*: it gets the
//! mode and modification time that mark it as verified.

use std::{
    fs,
    io::{self, Read as _, Write as _},
    os::unix::fs::MetadataExt as _,
    sync::Arc,
};

use bbb_digest::{Digest, Hasher};
use bbb_store::{
    Encoding, Error, HashedFile, Result, Source, SourceContent,
    checked::{Hashing, check_size},
    zstd,
};
use bytes::{Bytes, BytesMut};
use futures::{StreamExt as _, TryStreamExt as _, stream, stream::BoxStream};

use super::{
    Disk, Reservation, blocking,
    checksums::Checksums,
    file::{self, TempFile},
    hashing::UploadHash,
    index::{Key, size_on_disk},
    space::Evicted,
    write_out::{Unconfirmed, lost_writes},
};

/// How much of a stream is buffered per write. A blob of at most this size is written in one step.
const FLUSH_BYTES: u64 = 1 << 20;

/// Smaller pieces are copied into one buffer. Each may retain a much larger allocation, such as its
/// decode buffer, and a client can send arbitrarily small ones.
const SMALL_PIECE_BYTES: usize = 16 << 10;

/// The most attempts to write on a full file system, where other writers may take the freed space
/// first.
const MAX_ATTEMPTS: usize = 8;

/// An error of the input stream.
enum InputError {
    /// The stream was interrupted.
    Interrupted(io::Error),
    /// The input is not valid zstd.
    InvalidZstd(io::Error),
}

impl InputError {
    fn into_error(self, digest: Digest) -> Error {
        match self {
            Self::Interrupted(source) => Error::Interrupted { digest, source },
            Self::InvalidZstd(error) => Error::Unreadable { digest, what: error.to_string() },
        }
    }
}

impl Disk {
    /// Stores a blob.
    pub(super) async fn store(
        self: &Arc<Self>,
        key: Key,
        source: Source,
        hashing: Hashing,
    ) -> Result<()> {
        let size_bytes = key.digest.size_bytes();
        let limit_bytes = self.settings.limit_bytes;
        if size_on_disk(size_bytes) > limit_bytes {
            let what = format!("the whole store is limited to {limit_bytes} bytes");
            return Err(Error::Full { size_bytes, what });
        }
        let bytes_stream = |bytes| stream::once(async { Ok(bytes) }).boxed();
        let hash = || self.hashers.begin(key.digest, hashing);
        let stream = match source.content {
            SourceContent::File(file) => return self.move_or_copy_in(key, file).await,
            SourceContent::Bytes(bytes) if source.encoding == Encoding::Identity => {
                return self.store_bytes(key, vec![bytes], hash()).await;
            }
            SourceContent::Bytes(bytes) => bytes_stream(bytes),
            SourceContent::Stream(stream) => stream.map_err(InputError::Interrupted).boxed(),
        };
        let stream = match source.encoding {
            Encoding::Identity => stream,
            Encoding::Zstd => zstd::decode(stream, InputError::InvalidZstd),
        };
        // Boxed, so that the future of a small write stays small.
        Box::pin(self.store_stream(key, stream, hash())).await
    }

    /// Stores a blob that is in memory.
    pub(super) async fn store_bytes(
        self: &Arc<Self>,
        key: Key,
        pieces: Vec<Bytes>,
        mut hash: UploadHash,
    ) -> Result<()> {
        let digest = key.digest;
        check_size(digest, pieces.iter().map(|piece| piece.len() as u64).sum())?;
        let pieces = pieces.into();
        self.hashers.submit(&hash, &pieces).await.apply(&mut hash).await?;
        self.write_file(digest, digest.size_bytes(), move |disk, reservation| {
            let mut hash = hash.clone();
            hash.update_if_inline(&pieces);
            hash.verify(digest)?;
            Ok(disk.write_pieces(&key, &pieces, reservation))
        })
        .await
    }

    fn write_pieces(
        &self,
        key: &Key,
        pieces: &[Bytes],
        reservation: Reservation,
    ) -> io::Result<()> {
        let unconfirmed = self.write_out.begin();
        let temporary = TempFile::of_blob(self, pieces)?;
        pieces.iter().for_each(|piece| unconfirmed.checksums.append(piece));
        self.commit(
            key,
            key.digest.size_bytes(),
            &temporary,
            Some(unconfirmed),
            reservation,
            || self.small_blobs.insert_written((key.instance, key.digest), pieces),
        )
    }

    /// Renames a temporary file into place and adds it to the index. `after_insert` runs under the
    /// path lock. `unconfirmed` has the checksums that verify reads until a sync confirms that the
    /// file is on the device. It is `None` for results, which carry their own checksum.
    pub(super) fn commit(
        &self,
        key: &Key,
        size_bytes: u64,
        temporary: &TempFile,
        unconfirmed: Option<Unconfirmed>,
        reservation: Reservation,
        after_insert: impl FnOnce(),
    ) -> io::Result<()> {
        let path = self.path(key);
        let path_lock = self.path_lock(key.digest);
        temporary.put_in_place(&path)?;
        if let Some(unconfirmed) = &unconfirmed {
            self.write_out.register(key, Arc::clone(&unconfirmed.checksums));
        }
        let mut index = self.index();
        reservation.release_locked(&mut index);
        let slot = index.insert(key, size_bytes, /* is_verified */ true);
        index.set_unread(slot, /* unread */ true);
        drop(index);
        // Removes the previous file's cached content, and invalidates the placeholder of a reader
        // that is about to cache it.
        self.forget_in_memory(key);
        after_insert();
        drop(path_lock);
        self.schedule_sync();
        // If a sync failed while this file was being written, the file may have lost data, and no
        // later sync reports that. So hash it now.
        if unconfirmed.is_some_and(|file| file.failures != self.write_out.failures()) {
            self.mark_unverified(key);
            if !self.check_blocking(key)? {
                return Err(lost_writes());
            }
        }
        Ok(())
    }

    /// Runs a write. While the file system is full, evicts and retries a bounded number of times.
    pub(super) async fn retry_when_full<T, F>(
        self: &Arc<Self>,
        digest: Digest,
        mut attempt: impl FnMut() -> F,
    ) -> Result<T>
    where
        F: Future<Output = Result<io::Result<T>>>,
    {
        let mut attempts = 0;
        loop {
            attempts += 1;
            match attempt().await? {
                Ok(written) => return Ok(written),
                Err(error) => self.evict_for_retry(error, digest, attempts).await?,
            }
        }
    }

    /// Handles a failed write. Returns `Ok` if it evicted entries and the write should be retried.
    pub(super) async fn evict_for_retry(
        self: &Arc<Self>,
        error: io::Error,
        digest: Digest,
        attempts: usize,
    ) -> Result<()> {
        let is_full =
            matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded);
        if !is_full {
            if file::is_damage(&error) || error.kind() == io::ErrorKind::ReadOnlyFilesystem {
                self.report_failing(&error);
            }
            return Err(Error::unavailable(format!("writing {digest}"), error));
        }
        let size_bytes = digest.size_bytes();
        if attempts >= MAX_ATTEMPTS
            || self.evict_for_full_disk(size_bytes).await? == Evicted::Nothing
        {
            return Err(self.report_full(size_bytes));
        }
        tracing::warn!(
            id = "file_system_full", %error,
            "File system filled up below --cache_size; evicted more entries. Free space or lower --cache_size"
        );
        Ok(())
    }

    /// Stores a stream of decoded bytes. Fails as soon as it exceeds the digest's size.
    async fn store_stream(
        self: &Arc<Self>,
        key: Key,
        mut stream: BoxStream<'static, Result<Bytes, InputError>>,
        hash: UploadHash,
    ) -> Result<()> {
        let digest = key.digest;
        let mut upload = None;
        let mut received_bytes = 0;
        let mut buffered = WriteBuffer::default();
        while let Some(piece) = stream.next().await {
            let piece = piece.map_err(|error| error.into_error(digest))?;
            received_bytes += piece.len() as u64;
            if received_bytes > digest.size_bytes() {
                let found = format!("more than {} bytes", digest.size_bytes());
                return Err(Error::Mismatch { expected: digest, found });
            }
            buffered.push(piece);
            if buffered.len_bytes >= FLUSH_BYTES && digest.size_bytes() > FLUSH_BYTES {
                let begun = match upload {
                    Some(upload) => upload,
                    None => {
                        Upload::begin(self, digest, hash.clone(), /* reserved_bytes */ 0).await?
                    }
                };
                upload = Some(self.append(key, begun, buffered.take()).await?);
            }
        }
        let pieces = buffered.take();
        let Some(mut upload) = upload else { return self.store_bytes(key, pieces, hash).await };
        if !pieces.is_empty() {
            upload = self.append(key, upload, pieces).await?;
        }
        self.finish(key, upload).await
    }

    /// Appends to an upload, growing its reservation as needed.
    pub(super) async fn append(
        self: &Arc<Self>,
        key: Key,
        mut upload: Upload,
        pieces: Vec<Bytes>,
    ) -> Result<Upload> {
        let len_bytes: u64 = pieces.iter().map(|piece| piece.len() as u64).sum();
        let wanted = upload.size_bytes + len_bytes;
        upload.reservation.grow(wanted.saturating_sub(upload.reservation.bytes())).await?;
        let pieces: Arc<[Bytes]> = pieces.into();
        // An upload that waited for its hash before it wrote would leave its lane empty meanwhile.
        let hashing = self.hashers.submit(&upload.hash, &pieces).await;
        let mut attempts = 0;
        loop {
            attempts += 1;
            let pieces = Arc::clone(&pieces);
            let appended = blocking("writing a blob", move || {
                let written = upload.append(&pieces);
                Ok((upload, written))
            });
            let written;
            (upload, written) = appended.await?;
            match written {
                Ok(()) => return hashing.apply(&mut upload.hash).await.map(|()| upload),
                Err(error) => self.evict_for_retry(error, key.digest, attempts).await?,
            }
        }
    }

    /// Verifies an upload's digest and commits it.
    pub(super) async fn finish(self: &Arc<Self>, key: Key, upload: Upload) -> Result<()> {
        let Upload { file, temporary, hash, mut reservation, unconfirmed, size_bytes } = upload;
        check_size(key.digest, size_bytes)?;
        reservation.grow(size_on_disk(size_bytes).saturating_sub(reservation.bytes())).await?;
        let mtime = self.seal_mtime;
        let temporary = blocking("storing a blob", move || {
            hash.verify(key.digest)?;
            file::seal(&file, key.kind, mtime)
                .map_err(|error| Error::unavailable(format!("storing {}", key.digest), error))?;
            Ok(Arc::new(temporary))
        })
        .await?;
        let mut reservation = Some(reservation);
        // The rename can need space for new folders. A failed commit releases its reservation.
        self.retry_when_full(key.digest, || {
            let disk = Arc::clone(self);
            let temporary = Arc::clone(&temporary);
            let unconfirmed = Some(unconfirmed.clone());
            let reservation = reservation.take();
            async move {
                let reservation = match reservation {
                    Some(reservation) => reservation,
                    None => disk.reserve_file(size_bytes).await?,
                };
                blocking("storing a blob", move || {
                    Ok(disk.commit(&key, size_bytes, &temporary, unconfirmed, reservation, || {}))
                })
                .await
            }
        })
        .await
    }

    /// Moves a file into the store if possible, and otherwise copies it.
    async fn move_or_copy_in(self: &Arc<Self>, key: Key, hashed: HashedFile) -> Result<()> {
        let digest = key.digest;
        if hashed.digest() != digest {
            let found = hashed.digest().to_string();
            return Err(Error::Mismatch { expected: digest, found });
        }
        self.write_file(digest, digest.size_bytes(), move |disk, reservation| {
            match disk.move_or_copy_in_blocking(&key, &hashed, reservation) {
                Ok(false) => Err(Error::Mismatch { expected: digest, found: "other bytes".into() }),
                moved => Ok(moved.map(drop)),
            }
        })
        .await
    }

    /// Returns false if the file's content changed after it was hashed.
    fn move_or_copy_in_blocking(
        &self,
        key: &Key,
        hashed: &HashedFile,
        reservation: Reservation,
    ) -> io::Result<bool> {
        let mut from = file::open(hashed.path())?;
        let metadata = from.metadata()?;
        let size_bytes = key.digest.size_bytes();
        if !metadata.is_file() || metadata.len() != size_bytes {
            return Ok(false);
        }
        // A file with other links could still be modified. A file of another user or file system is
        // copied too.
        let is_movable = metadata.nlink() == 1
            && metadata.uid() == rustix::process::geteuid().as_raw()
            && metadata.dev() == self.device;
        if is_movable && super::input::remove_attributes(&from).is_ok() {
            file::seal(&from, key.kind, self.seal_mtime)?;
            let temporary = TempFile::adopt(hashed.path());
            // The file was written at an unknown time, so any failed sync so far may have hit it.
            // `failures: 0` makes `commit` hash it if there was one.
            let checksums = Arc::new(Checksums::of_file(&from, size_bytes)?);
            let unconfirmed = Unconfirmed { checksums, failures: 0 };
            self.commit(key, size_bytes, &temporary, Some(unconfirmed), reservation, || {})?;
            return Ok(true);
        }
        let unconfirmed = self.write_out.begin();
        let (mut to, temporary) = TempFile::create(self)?;
        let mut hasher = Hasher::new(key.digest.function(), size_bytes);
        let mut buffer = vec![0; (size_bytes as usize + 1).min(256 << 10)];
        while hasher.size_bytes() <= size_bytes {
            match from.read(&mut buffer)? {
                0 => break,
                count => {
                    hasher.update(&buffer[..count]);
                    to.write_all(&buffer[..count])?;
                    unconfirmed.checksums.append(&buffer[..count]);
                }
            }
        }
        if hasher.finish() != key.digest {
            return Ok(false);
        }
        file::seal(&to, key.kind, self.seal_mtime)?;
        drop(to);
        self.commit(key, size_bytes, &temporary, Some(unconfirmed), reservation, || {})?;
        Ok(true)
    }
}

/// Buffered input that is not written yet.
#[derive(Default)]
struct WriteBuffer {
    pieces: Vec<Bytes>,
    /// Consecutive small pieces, concatenated.
    small: BytesMut,
    len_bytes: u64,
}

impl WriteBuffer {
    fn push(&mut self, piece: Bytes) {
        self.len_bytes += piece.len() as u64;
        if piece.len() < SMALL_PIECE_BYTES {
            self.small.extend_from_slice(&piece);
        } else {
            self.flush_small_pieces();
            self.pieces.push(piece);
        }
    }

    /// Takes the buffered pieces, in order. None of them is empty.
    fn take(&mut self) -> Vec<Bytes> {
        self.flush_small_pieces();
        self.len_bytes = 0;
        std::mem::take(&mut self.pieces)
    }

    fn flush_small_pieces(&mut self) {
        if !self.small.is_empty() {
            self.pieces.push(std::mem::take(&mut self.small).freeze());
        }
    }
}

/// A blob that is being written to a temporary file in pieces.
pub(super) struct Upload {
    file: fs::File,
    pub(super) temporary: TempFile,
    pub(super) unconfirmed: Unconfirmed,
    pub(super) hash: UploadHash,
    /// How much is written.
    size_bytes: u64,
    reservation: Reservation,
}

impl Upload {
    /// Starts an upload, with `reserved_bytes` reserved in the store and preallocated in the file
    /// system.
    pub(super) async fn begin(
        disk: &Arc<Disk>,
        digest: Digest,
        hash: UploadHash,
        reserved_bytes: u64,
    ) -> Result<Self> {
        disk.retry_when_full(digest, || {
            let disk = Arc::clone(disk);
            let hash = hash.clone();
            async move {
                let reservation = disk.reserve(reserved_bytes).await?;
                blocking("writing a blob", move || {
                    Ok(TempFile::create(&disk).and_then(|(file, temporary)| {
                        file::allocate(&file, reserved_bytes)?;
                        let unconfirmed = disk.write_out.begin();
                        Ok(Self { file, temporary, unconfirmed, hash, size_bytes: 0, reservation })
                    }))
                })
                .await
            }
        })
        .await
    }

    /// Appends the pieces. Safe to retry after a failure.
    fn append(&mut self, pieces: &[Bytes]) -> io::Result<()> {
        file::write_all_vectored_at(&self.file, pieces, self.size_bytes)?;
        self.size_bytes += pieces.iter().map(|piece| piece.len() as u64).sum::<u64>();
        self.hash.update_if_inline(pieces);
        pieces.iter().for_each(|piece| self.unconfirmed.checksums.append(piece));
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn buffer_keeps_order_and_merges_small_pieces() {
        let bytes: Bytes = (0..200_000_u32).map(|number| (number % 251) as u8).collect();
        let mut buffered = WriteBuffer::default();
        let small = (0..100_000).map(|at| bytes.slice(at..at + 1));
        let large = [bytes.slice(100_000..150_000), Bytes::new(), bytes.slice(150_000..199_999)];
        small.chain(large).chain([bytes.slice(199_999..)]).for_each(|piece| buffered.push(piece));
        assert_eq!(buffered.len_bytes, 200_000);
        let pieces = buffered.take();
        assert_eq!(pieces.iter().map(Bytes::len).collect::<Vec<_>>(), [100_000, 50_000, 49_999, 1]);
        assert_eq!(pieces.concat(), bytes);
        assert!(buffered.take().is_empty() && buffered.len_bytes == 0);
    }
}
