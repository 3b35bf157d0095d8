//! Low-level file operations of the store: atomic creation, copying and hashing. A file is written
//! under a temporary name or with `O_TMPFILE`, marked as verified by [`seal`], and then renamed or
//! linked into place.

use std::{
    fs::{self, File, OpenOptions},
    io::{self, IoSlice},
    os::unix::fs::{FileExt as _, MetadataExt as _, OpenOptionsExt as _},
    path::{Path, PathBuf},
    sync::atomic::{AtomicBool, Ordering},
};

use bbb_digest::{Digest, Hasher};
use bytes::Bytes;
use rustix::{
    fs::{Mode, OFlags, Timespec, Timestamps},
    io::Errno,
};

use super::{
    Disk,
    layout::{FileKind, Layout},
    os::{self, create_unnamed, link},
};
pub(super) use crate::os::{allocate, matches_digest_on_device};

/// How many bytes are read at a time to be hashed.
const HASH_CHUNK_BYTES: usize = 256 << 10;

/// The alignment of buffers and lengths for `O_DIRECT`.
const DIRECT_ALIGNMENT: usize = 4096;

/// The most attempts to place a file while creating its parent folders. Exceeds the number of
/// folder levels.
const MKDIR_ATTEMPTS: usize = 8;

/// A temporary file, removed on drop unless it was renamed into place.
#[derive(Debug)]
pub(super) struct TempFile {
    path: PathBuf,
    /// Whether the file stays on drop: it is in place, or it is a caller's.
    is_kept: AtomicBool,
    /// The open file, if it was created with `O_TMPFILE` instead of under `path`.
    unnamed: Option<File>,
}

impl TempFile {
    /// Makes a temporary file that is open for writing.
    pub(super) fn create(disk: &Disk) -> io::Result<(File, Self)> {
        let path = disk.layout.temporary();
        let file = disk.create_with_parents(&path, || {
            OpenOptions::new().write(true).create_new(true).mode(0o600).open(&path)
        })?;
        Ok((file, Self { path, is_kept: AtomicBool::new(false), unnamed: None }))
    }

    /// Writes and seals a whole blob. If possible it gets no temporary name, which saves two
    /// changes to a folder.
    pub(super) fn of_blob(disk: &Disk, pieces: &[Bytes]) -> io::Result<Self> {
        let write = |file: &File| {
            write_all_vectored_at(file, pieces, /* offset */ 0)?;
            seal(file, FileKind::Blob, disk.seal_mtime)
        };
        if !disk.can_link_unnamed {
            let (file, temporary) = Self::create(disk)?;
            return write(&file).map(|()| temporary);
        }
        let path = disk.layout.temporary();
        let file = disk.create_with_parents(&path, || create_unnamed(&path))?;
        write(&file)?;
        Ok(Self { path, is_kept: AtomicBool::new(false), unnamed: Some(file) })
    }

    /// The temporary path.
    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    /// Wraps a caller's file, which is not removed on drop.
    pub(super) fn adopt(path: &Path) -> Self {
        Self { path: path.to_owned(), is_kept: AtomicBool::new(true), unnamed: None }
    }

    /// Moves the file to `target`, replacing any existing file and creating folders as needed.
    pub(super) fn put_in_place(&self, target: &Path) -> io::Result<()> {
        if let Some(file) = &self.unnamed {
            match with_folders(target, || link(file, target)) {
                // Only a rename can replace a file.
                Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
                    link(file, &self.path)?;
                }
                linked => {
                    return linked.inspect(|()| self.is_kept.store(true, Ordering::Relaxed));
                }
            }
        }
        with_folders(target, || fs::rename(&self.path, target))?;
        self.is_kept.store(true, Ordering::Relaxed);
        Ok(())
    }
}

/// Whether this process can write a file without a name and link it later. That needs `O_TMPFILE`,
/// and either Linux 6.10 or root.
pub(super) fn can_link_unnamed(layout: &Layout) -> bool {
    let path = layout.temporary();
    create_unnamed(&path)
        .and_then(|file| link(&file, &path))
        .and_then(|()| fs::remove_file(&path))
        .is_ok()
}

impl Disk {
    /// Runs `create` for a temporary `path`. Recreates a deleted parent folder, so that the write
    /// need not wait for `repair.rs`.
    pub(super) fn create_with_parents<T>(
        &self,
        path: &Path,
        create: impl Fn() -> io::Result<T>,
    ) -> io::Result<T> {
        let is_mounted = || self.dir().metadata().is_ok_and(|root| root.dev() == self.device);
        match create() {
            Err(error) if error.kind() == io::ErrorKind::NotFound && is_mounted() => {
                with_folders(path, create)
            }
            created => created,
        }
    }
}

/// Runs `create`, and again after making the folders of `target` if they are missing.
fn with_folders<T>(target: &Path, create: impl Fn() -> io::Result<T>) -> io::Result<T> {
    use io::ErrorKind::{AlreadyExists, NotFound};
    for _ in 1..MKDIR_ATTEMPTS {
        match create() {
            Err(error) if error.kind() == NotFound => {}
            created => return created,
        }
        // Empty folders are removed concurrently, which can also fail their creation.
        if let Some(Err(error)) = target.parent().map(fs::create_dir_all)
            && !matches!(error.kind(), NotFound | AlreadyExists)
        {
            return Err(error);
        }
    }
    create()
}

impl Drop for TempFile {
    fn drop(&mut self) {
        if !*self.is_kept.get_mut() {
            // The folder of temporary files is emptied at the next start in any case.
            let _ = fs::remove_file(&self.path);
        }
    }
}

impl FileKind {
    /// The mode of files of this kind.
    pub(super) fn mode(self) -> Mode {
        match self {
            Self::Result | Self::Blob => Mode::from_raw_mode(0o444),
            Self::Executable => Mode::from_raw_mode(0o555),
        }
    }
}

/// Marks a file as verified by making it read-only and giving it the store's fixed modification
/// time. Any later write changes that time, which reveals the change.
pub(super) fn seal(file: &File, kind: FileKind, mtime: i64) -> io::Result<()> {
    let time = Timespec { tv_sec: mtime, tv_nsec: 0 };
    rustix::fs::fchmod(file, kind.mode())?;
    rustix::fs::futimens(file, &Timestamps { last_access: time, last_modification: time })?;
    Ok(())
}

/// Whether the size and modification time show a sealed, unchanged file.
pub(super) fn is_sealed(metadata: &fs::Metadata, size_bytes: u64, mtime: i64) -> bool {
    metadata.is_file()
        && metadata.len() == size_bytes
        && metadata.mtime() == mtime
        && metadata.mtime_nsec() == 0
}

/// Opens a stored file for reading, without following a symlink or blocking on a special file. The
/// caller must check the file type.
pub(super) fn open(path: &Path) -> io::Result<File> {
    let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
    Ok(File::from(rustix::fs::open(path, flags, Mode::empty())?))
}

/// Copies a file into the empty file `to`, as a reflink where the file system has them.
pub(super) fn copy(mut from: File, to: &mut File) -> io::Result<()> {
    if !os::reflink(&from, to) {
        io::copy(&mut from, to)?;
    }
    Ok(())
}

/// Whether a failed read means that the file is damaged: a bad sector (`EIO`), corrupt metadata
/// (`EUCLEAN`), a checksum error of the file system (`EBADMSG`) or our own, or truncation. Errors
/// such as `EMFILE` do not.
pub(super) fn is_damage(error: &io::Error) -> bool {
    let damages = [Errno::IO, os::CORRUPT_METADATA, Errno::BADMSG];
    Errno::from_io_error(error).is_some_and(|errno| damages.contains(&errno))
        || matches!(error.kind(), io::ErrorKind::InvalidData | io::ErrorKind::UnexpectedEof)
}

/// Hashes an open file and returns whether it matches `digest`.
pub(super) fn matches_digest(file: &File, digest: Digest) -> io::Result<bool> {
    let metadata = file.metadata()?;
    if !metadata.is_file() || metadata.len() != digest.size_bytes() {
        return Ok(false);
    }
    let mut hasher = Hasher::new(digest.function(), digest.size_bytes());
    let len = HASH_CHUNK_BYTES.min(digest.size_bytes() as usize).next_multiple_of(DIRECT_ALIGNMENT);
    let mut buffer = vec![0; len + DIRECT_ALIGNMENT];
    let start = buffer.as_ptr().align_offset(DIRECT_ALIGNMENT);
    let buffer = &mut buffer[start..start + len];
    while hasher.size_bytes() < digest.size_bytes() {
        match file.read_at(buffer, hasher.size_bytes())? {
            0 => break,
            count => hasher.update(&buffer[..count]),
        }
    }
    Ok(hasher.finish() == digest)
}

/// Removes a folder and the folders up to `depth` levels below it, as far as they are empty.
pub(super) fn remove_empty_folders(folder: &Path, depth: u32) {
    if depth > 0 {
        for entry in fs::read_dir(folder).into_iter().flatten().flatten() {
            if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
                remove_empty_folders(&entry.path(), depth - 1);
            }
        }
    }
    // Fails if a writer was faster. A later writer creates the folder again.
    let _ = fs::remove_dir(folder);
}

/// Writes the pieces one after another from `offset`. Bazel uploads 16 KiB at a time, so a write
/// for each piece would take 64 system calls for a MiB.
pub(super) fn write_all_vectored_at(
    file: &File,
    pieces: &[Bytes],
    mut offset: u64,
) -> io::Result<()> {
    if let [piece] = pieces {
        return file.write_all_at(piece, offset);
    }
    let pieces = pieces.iter().filter(|piece| !piece.is_empty());
    let mut slices: Vec<_> = pieces.map(|piece| IoSlice::new(piece)).collect();
    let mut unwritten = &mut slices[..];
    while !unwritten.is_empty() {
        let written = rustix::io::retry_on_intr(|| rustix::io::pwritev(file, unwritten, offset))?;
        if written == 0 {
            return Err(io::ErrorKind::WriteZero.into());
        }
        IoSlice::advance_slices(&mut unwritten, written);
        offset += written as u64;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn writes_more_pieces_than_one_system_call_takes() {
        let pieces: Vec<Bytes> = (0..3000).map(|at| vec![at as u8; at % 7].into()).collect();
        let file = tempfile::NamedTempFile::new().unwrap();
        write_all_vectored_at(file.as_file(), &pieces, 5).unwrap();
        assert_eq!(fs::read(file.path()).unwrap()[5..], pieces.concat());
    }
}
