//! Reads a `Blob` of any form as uncompressed bytes. The store verifies file reads through the
//! file's `FileGuard`. If a read fails, it continues from the file's fallback, if any:
//! another source of the same blob.

use std::{fs::File, io, ops::Range, os::unix::fs::FileExt as _, sync::Arc};

use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _, stream, stream::BoxStream};
use tokio::runtime::Handle;

use crate::{
    Blob, Content, Encoding, Error, PinnedFile, Result,
    buffer::{Buffer, READ_CHUNK_BYTES},
    zstd,
};

impl Blob {
    /// The decoded bytes of a whole blob.
    ///
    /// # Errors
    /// If the content cannot be read or decoded.
    pub async fn into_bytes(self) -> Result<Bytes> {
        if let Self { encoding: Encoding::Identity, content: Content::Bytes(bytes), .. } = self {
            return Ok(bytes);
        }
        let mut bytes = Vec::with_capacity(self.size_bytes as usize);
        let mut stream = self.into_stream();
        while let Some(piece) = stream.try_next().await? {
            bytes.extend_from_slice(&piece);
        }
        Ok(bytes.into())
    }

    /// The decoded bytes of the range that was asked for, in pieces of at most about a megabyte.
    pub fn into_stream(self) -> BoxStream<'static, Result<Bytes>> {
        let stream = match self.content {
            Content::Bytes(bytes) => stream::once(async { Ok(bytes) }).boxed(),
            Content::File(file) => file_stream(file),
            Content::Stream(stream) => stream,
        };
        match self.encoding {
            Encoding::Identity => stream,
            Encoding::Zstd => {
                zstd::decode(stream, |error| Error::unavailable("decoding a stored blob", error))
            }
        }
    }
}

/// The bytes of a file's range. After a failed read the rest comes from the fallback.
fn file_stream(file: PinnedFile) -> BoxStream<'static, Result<Bytes>> {
    stream::unfold(file, |mut file| async move {
        let rest = file.range.clone();
        if rest.is_empty() {
            return None;
        }
        // `file.range` shrinks to what is left after this chunk.
        file.range.start = rest.end.min(rest.start + READ_CHUNK_BYTES);
        let pieces = match file.read_local(rest.start..file.range.start).await {
            Ok(bytes) => stream::iter([Ok(bytes)]).left_stream(),
            Err(error) => {
                file.range.start = rest.end;
                file.fall_back(rest, error).right_stream()
            }
        };
        Some((pieces, file))
    })
    .fuse()
    .flatten()
    .boxed()
}

impl PinnedFile {
    /// Reads a part of the file, given in bytes from its beginning: inline from the page cache,
    /// otherwise on a blocking thread. A part should be no larger than [`READ_CHUNK_BYTES`].
    ///
    /// # Errors
    /// Those of the fallback, if there is one. Otherwise [`Error::Missing`] if the file was damaged
    /// and has been dropped, and [`Error::Unavailable`] on any other fault.
    pub async fn read(&self, part: Range<u64>) -> Result<Bytes> {
        match self.read_local(part.clone()).await {
            Ok(bytes) => Ok(bytes),
            Err(error) => concat(self.fall_back(part, error)).await,
        }
    }

    /// The open file, if `part` may be sent with zero copy: the file needs no verification, and the
    /// last byte of `part` is in the page cache, so that the rest very probably is too.
    pub fn cached_file(&self, part: &Range<u64>) -> Option<&Arc<File>> {
        let last = part.end.checked_sub(1)?;
        (self.guard.is_confirmed() && read_from_page_cache(&self.file, &mut [0], last) == 1)
            .then_some(&self.file)
    }

    /// Reads a part of the file. Call it on a blocking thread of the runtime.
    ///
    /// # Errors
    /// As [`Self::read`].
    pub fn read_blocking(&self, part: Range<u64>) -> Result<Bytes> {
        match self.fill(Buffer::take((part.end - part.start) as usize), 0, part.start) {
            Err(error) if self.fallback.is_some() => {
                Handle::current().block_on(concat(self.fall_back(part, error)))
            }
            read => read,
        }
    }

    /// Fills the empty file `to` with the whole blob, as a reflink where the file system has them;
    /// blocks. The store drops a blob that turns out to be damaged, so that the next read fetches
    /// it again.
    ///
    /// # Errors
    /// If the copy fails, or has wrong bytes.
    pub fn copy_to(&self, to: &mut File) -> io::Result<()> {
        let copied = self.guard.copy_to(to);
        let checked =
            if copied.is_ok() { self.verify_blocking() } else { self.diagnose_blocking() };
        copied.and(checked.map_err(io::Error::other))
    }

    /// Lets `clone` make a new file with the blocks of the whole blob; blocks. Returns false if
    /// `clone` fails.
    ///
    /// # Errors
    /// If the clone has wrong bytes.
    pub fn clone_with(&self, clone: impl FnOnce(&File) -> io::Result<()>) -> io::Result<bool> {
        if clone(&self.file).is_err() {
            return Ok(false);
        }
        self.verify_blocking().map(|()| true).map_err(io::Error::other)
    }

    /// Checks that a reader which bypasses the store gets the right bytes; blocks. Reads nothing if
    /// the store knows that the file is on the device.
    ///
    /// # Errors
    /// [`Error::Missing`] if the file was dropped, [`Error::Unavailable`] on any other fault.
    pub fn verify_blocking(&self) -> Result<()> {
        if self.guard.is_confirmed() { Ok(()) } else { self.diagnose_blocking() }
    }

    /// Reads the whole range, so that the store drops the file if it is unreadable; blocks.
    fn diagnose_blocking(&self) -> Result<()> {
        for start in self.range.clone().step_by(READ_CHUNK_BYTES as usize) {
            let len = READ_CHUNK_BYTES.min(self.range.end - start);
            self.fill(Buffer::take(len as usize), 0, start)?;
        }
        Ok(())
    }

    async fn read_local(&self, part: Range<u64>) -> Result<Bytes> {
        let mut buffer = Buffer::take((part.end - part.start) as usize);
        let is_small = buffer.len() as u64 <= READ_CHUNK_BYTES;
        let read =
            if is_small { read_from_page_cache(&self.file, &mut buffer, part.start) } else { 0 };
        if read == buffer.len() && self.guard.verify(&self.file, part.start, &buffer).is_ok() {
            return Ok(buffer.into_bytes());
        }
        let file = self.clone();
        let rest = bbb_sync::spawn_blocking(move || file.fill(buffer, read, part.start));
        rest.await.map_err(|error| Error::unavailable("reading a blob", io::Error::other(error)))?
    }

    /// Reads the rest of `buffer`, whose first `read` bytes are already filled, and verifies all of
    /// it. The buffer begins at `offset` in the file.
    fn fill(&self, mut buffer: Buffer, read: usize, offset: u64) -> Result<Bytes> {
        let filled = self.file.read_exact_at(&mut buffer[read..], offset + read as u64);
        match filled.and_then(|()| self.guard.verify(&self.file, offset, &buffer)) {
            Ok(()) => Ok(buffer.into_bytes()),
            Err(error) => Err(self
                .guard
                .read_failed(&self.file, &error)
                .unwrap_or_else(|| Error::unavailable(format!("reading {}", self.guard), error))),
        }
    }

    /// `part` from the fallback, or `error` if there is none.
    fn fall_back(&self, part: Range<u64>, error: Error) -> BoxStream<'static, Result<Bytes>> {
        match &self.fallback {
            Some(fallback) => fallback(part),
            None => stream::iter([Err(error)]).boxed(),
        }
    }
}

async fn concat(pieces: BoxStream<'static, Result<Bytes>>) -> Result<Bytes> {
    Ok(pieces.try_collect::<Vec<_>>().await?.concat().into())
}

/// Reads whatever is in the page cache and returns the byte count. Returns 0 on an error, leaving
/// the blocking read to report it.
#[cfg(target_os = "linux")]
fn read_from_page_cache(file: &File, buffer: &mut [u8], offset: u64) -> usize {
    let buffers = &mut [io::IoSliceMut::new(buffer)];
    rustix::io::preadv2(file, buffers, offset, rustix::io::ReadWriteFlags::NOWAIT).unwrap_or(0)
}

/// Only Linux has a read that never waits for the disk. Elsewhere the blocking read does all the
/// work.
#[cfg(not(target_os = "linux"))]
fn read_from_page_cache(_: &File, _: &mut [u8], _: u64) -> usize {
    0
}
