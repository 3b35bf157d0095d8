//! Creates input directories, symlinks and files inside a folder. All functions block.
//!
//! Operations are relative to directories opened without following symlinks, so nothing outside the
//! folder is touched. Files are closed before a call returns, so none is executed while open for
//! writing.

use std::{
    fs::{File, Metadata},
    io,
    os::fd::{AsFd, BorrowedFd, OwnedFd},
    path::{Path, PathBuf},
    time::SystemTime,
};

use bbb_digest::{Digest, Function};
use bbb_disk::input_mode;
use bbb_reads::SubtreeEntry;
use bbb_reapi::{FileNode, NodeProperties, SymlinkNode};
use bbb_store::{PinnedBlob, PinnedFile, Subtree};
use bytes::Bytes;
use rustix::{
    fs::{AtFlags, CWD, Mode, OFlags, Timespec, Timestamps, XattrFlags},
    process::Uid,
};

use crate::{
    node::{join, split},
    os,
    times::InputTimes,
};

const DIRECTORY: OFlags =
    OFlags::RDONLY.union(OFlags::DIRECTORY).union(OFlags::NOFOLLOW).union(OFlags::CLOEXEC);

/// The mode of input directories that declare none.
pub const DIRECTORY_MODE: u32 = 0o755;

/// What a new file is filled with.
#[derive(Clone, Debug)]
pub(crate) enum FileContent {
    Bytes(Bytes),
    /// A file of the store.
    Stored(PinnedFile),
    /// A blob that was streamed to this path.
    Downloaded(PathBuf),
}

/// A folder that is being filled.
#[derive(Debug)]
pub(crate) struct TreeWriter {
    root: OwnedFd,
    path: PathBuf,
    times: InputTimes,
    /// Caches the last opened directory, because nodes arrive grouped by directory.
    last: Option<(String, OwnedFd)>,
    /// The directory and name of a whiteout. Further ones link to it, which saves their inodes.
    whiteout: Option<(OwnedFd, Vec<u8>)>,
    /// The layer from which the last entry was moved in.
    donor: Option<Box<Self>>,
}

impl TreeWriter {
    /// Opens a folder of this worker that no action can write to yet.
    pub(crate) fn open(path: &Path) -> io::Result<Self> {
        let root = rustix::fs::openat(CWD, path, DIRECTORY, Mode::empty())?;
        Ok(Self {
            root,
            path: path.to_owned(),
            times: InputTimes::CONSTANT,
            last: None,
            whiteout: None,
            donor: None,
        })
    }

    pub(crate) fn with_times(self, times: InputTimes) -> Self {
        Self { times, ..self }
    }

    /// Opens a file or directory for reading, without a change that actions could see.
    pub(crate) fn open_file(&self, path: &str) -> io::Result<File> {
        let path = if path.is_empty() { "." } else { path };
        let flags = OFlags::RDONLY | OFlags::CLOEXEC | os::NOATIME;
        Ok(os::open_beneath(&self.root, path, flags)?.into())
    }

    pub(crate) fn metadata(&self, path: &str) -> io::Result<Metadata> {
        self.open_file(path)?.metadata()
    }

    /// The space of a directory itself, as `du` counts it.
    pub(crate) fn blocks(&mut self, directory: &str) -> io::Result<u64> {
        Ok(rustix::fs::fstat(self.directory(directory)?)?.st_blocks as u64)
    }

    /// The open directory at a path; empty for the root.
    pub(crate) fn directory(&mut self, path: &str) -> io::Result<BorrowedFd<'_>> {
        if path.is_empty() {
            return Ok(self.root.as_fd());
        }
        if self.last.as_ref().is_none_or(|(last, _)| last != path) {
            let opened = os::open_beneath(&self.root, path, DIRECTORY)?;
            self.last = Some((path.to_owned(), opened));
        }
        Ok(self.last.as_ref().map_or(self.root.as_fd(), |(_, directory)| directory.as_fd()))
    }

    pub(crate) fn make_directory(&mut self, parent: &str, name: &str) -> io::Result<()> {
        Ok(rustix::fs::mkdirat(self.directory(parent)?, name, mode(DIRECTORY_MODE))?)
    }

    pub(crate) fn make_symlink(&mut self, directory: &str, link: &SymlinkNode) -> io::Result<()> {
        rustix::fs::symlinkat(&link.target, self.directory(directory)?, link.name.as_str())?;
        self.set_time(directory, link.name.as_str(), SubtreeEntry::Symlink(link))
    }

    /// Gives the existing entry `name` the time of `entry`.
    pub(crate) fn set_time(
        &mut self,
        directory: &str,
        name: &str,
        entry: SubtreeEntry<'_>,
    ) -> io::Result<()> {
        let times = match entry {
            SubtreeEntry::File(file) => self.file_times(directory, file),
            SubtreeEntry::Directory(tree) => timestamps(
                tree.directory().properties,
                self.times.of_directory(&join(directory, name), tree.digest()),
            ),
            SubtreeEntry::Symlink(link) => {
                let target = Digest::of(Function::Sha256, link.target.as_bytes());
                timestamps(link.properties, self.times.of_file(directory, target))
            }
        };
        Ok(rustix::fs::utimensat(
            self.directory(directory)?,
            name,
            &times,
            AtFlags::SYMLINK_NOFOLLOW,
        )?)
    }

    /// Hides `name` in the lower layers of an overlay.
    pub(crate) fn make_whiteout(&mut self, directory: &str, name: &[u8]) -> io::Result<()> {
        let earlier = self.whiteout.take();
        let directory = self.directory(directory)?;
        let link = |(at, from): &(OwnedFd, Vec<u8>)| {
            rustix::fs::linkat(at, &from[..], directory, name, AtFlags::empty()).is_ok()
        };
        // Link to the earlier whiteout, or make a new one if that has reached the limit of links.
        self.whiteout = Some(match earlier.filter(link) {
            Some(earlier) => earlier,
            None => {
                os::make_whiteout(directory, name)?;
                (directory.try_clone_to_owned()?, name.to_vec())
            }
        });
        Ok(())
    }

    /// Keeps an overlay from merging a directory with those of lower layers.
    pub(crate) fn make_opaque(&mut self, directory: &str) -> io::Result<()> {
        let directory = self.directory(directory)?;
        Ok(rustix::fs::fsetxattr(directory, "user.overlay.opaque", b"y", XattrFlags::empty())?)
    }

    /// Marks a directory of an upper layer as the parent of a merged one. Otherwise overlayfs does
    /// that at the first lookup of the child, and `tar` sees the parent change while it reads it.
    pub(crate) fn make_impure(&mut self, directory: &str) -> io::Result<()> {
        let directory = self.directory(directory)?;
        Ok(rustix::fs::fsetxattr(directory, "user.overlay.impure", b"y", XattrFlags::empty())?)
    }

    /// Moves the entry at the path `from` in another `layer` into `directory`.
    pub(crate) fn move_in(
        &mut self,
        layer: &Path,
        from: &str,
        directory: &str,
        name: &str,
    ) -> io::Result<()> {
        let (old_directory, old_name) = split(from);
        let mut donor = match self.donor.take().filter(|donor| donor.path == layer) {
            Some(donor) => donor,
            None => Box::new(Self::open(layer)?),
        };
        rustix::fs::renameat(
            donor.directory(old_directory)?,
            old_name,
            self.directory(directory)?,
            name,
        )?;
        self.donor = Some(donor);
        Ok(())
    }

    /// Makes a hard link to the store's file, and gives that to `owner`. Leaves nothing if it
    /// fails.
    pub(crate) fn link(
        &mut self,
        directory: &str,
        name: &str,
        blob: &dyn PinnedBlob,
        owner: u32,
    ) -> io::Result<()> {
        let path = self.path.join(directory).join(name);
        // Opening the directory shows that its path has no symlink.
        let directory = self.directory(directory)?;
        blob.place_at(&path).map_err(io::Error::other)?;
        let flags = AtFlags::SYMLINK_NOFOLLOW;
        if rustix::fs::statat(directory, name, flags)?.st_uid != owner
            && let Err(error) =
                rustix::fs::chownat(directory, name, Some(Uid::from_raw(owner)), None, flags)
        {
            rustix::fs::unlinkat(directory, name, AtFlags::empty())?;
            return Err(error.into());
        }
        Ok(())
    }

    pub(crate) fn make_empty_file(&mut self, directory: &str, name: &str) -> io::Result<File> {
        self.open_in(directory, name, OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL)
    }

    /// Gives a file of [`Self::make_empty_file`] its content, mode and time.
    pub(crate) fn fill_file(
        &mut self,
        directory: &str,
        node: &FileNode,
        content: &FileContent,
    ) -> io::Result<()> {
        // A failed attempt has left at most a part of the same content, so nothing is truncated.
        let file = self.open_in(directory, node.name.as_str(), OFlags::WRONLY)?;
        self.finish_file(&write(file, content)?, directory, node)
    }

    /// Creates a file with its content, mode and time.
    pub(crate) fn make_file(
        &mut self,
        directory: &str,
        node: &FileNode,
        content: &FileContent,
    ) -> io::Result<()> {
        let name = node.name.as_str();
        let file = if os::CLONES_BY_NAME && clone(content, self.directory(directory)?, name)? {
            self.open_in(directory, name, OFlags::RDONLY)?
        } else {
            write(self.make_empty_file(directory, name)?, content)?
        };
        self.finish_file(&file, directory, node)
    }

    fn finish_file(&self, file: &File, directory: &str, node: &FileNode) -> io::Result<()> {
        let bits = node.properties.unix_mode.unwrap_or(input_mode(node.is_executable));
        set_mode_and_times(file.as_fd(), bits, &self.file_times(directory, node))
    }

    fn open_in(&mut self, directory: &str, name: &str, flags: OFlags) -> io::Result<File> {
        let flags = flags | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let directory = self.directory(directory)?;
        Ok(rustix::fs::openat(directory, name, flags, Mode::RUSR | Mode::WUSR)?.into())
    }

    /// Sets the mode and times of a finished directory, which need not be an `input`. The mode may
    /// forbid opening it, so call this for children first.
    pub(crate) fn finish_directory(
        &mut self,
        path: &str,
        input: Option<&Subtree>,
    ) -> io::Result<()> {
        let properties = input.map(|it| it.directory().properties).unwrap_or_default();
        let digest = input.map_or(Digest::empty(Function::Sha256), Subtree::digest);
        let times = timestamps(properties, self.times.of_directory(path, digest));
        set_mode_and_times(
            self.directory(path)?,
            properties.unix_mode.unwrap_or(DIRECTORY_MODE),
            &times,
        )
    }

    fn file_times(&self, directory: &str, file: &FileNode) -> Timestamps {
        timestamps(file.properties, self.times.of_file(directory, file.digest))
    }
}

/// The `declared` time of an input, or else `default`.
fn timestamps(declared: NodeProperties, default: SystemTime) -> Timestamps {
    let mtime = declared.mtime.unwrap_or(default);
    let since_epoch = mtime.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    let time = Timespec {
        tv_sec: i64::try_from(since_epoch.as_secs()).unwrap_or(i64::MAX),
        tv_nsec: since_epoch.subsec_nanos().into(),
    };
    Timestamps { last_access: time, last_modification: time }
}

fn write(mut file: File, content: &FileContent) -> io::Result<File> {
    match content {
        FileContent::Bytes(bytes) => io::Write::write_all(&mut file, bytes)?,
        FileContent::Stored(stored) => stored.copy_to(&mut file)?,
        FileContent::Downloaded(path) => copy_into(&mut file, path)?,
    }
    Ok(file)
}

/// Creates `name` with the blocks of `content`. Returns false if it has to be copied instead.
fn clone(content: &FileContent, directory: BorrowedFd<'_>, name: &str) -> io::Result<bool> {
    let clone = |from: &File| os::clone_at(from, directory, Path::new(name));
    match content {
        FileContent::Bytes(_) => Ok(false),
        FileContent::Stored(stored) => stored.clone_with(clone),
        FileContent::Downloaded(path) => Ok(clone(&File::open(path)?).is_ok()),
    }
}

/// Copies a file, as a reflink where the file system has them.
fn copy_into(file: &mut File, from: &Path) -> io::Result<()> {
    let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let mut from = File::from(rustix::fs::openat(CWD, from, flags, Mode::empty())?);
    if os::reflink(&from, file).is_err() {
        io::copy(&mut from, file)?;
    }
    Ok(())
}

/// Always sets both, so that neither the node's umask nor its clock shows in an input.
fn set_mode_and_times(file: BorrowedFd<'_>, bits: u32, times: &Timestamps) -> io::Result<()> {
    rustix::fs::futimens(file, times)?;
    Ok(rustix::fs::fchmod(file, mode(bits))?)
}

/// Permission bits in the system's type, which has 16 bits on macOS.
pub fn mode(bits: u32) -> Mode {
    Mode::from_raw_mode(bits as _)
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn nothing_is_written_behind_a_symlink_or_over_a_file() {
        let folder = tempfile::tempdir().unwrap();
        let root = folder.path().join("root");
        let outside = folder.path().join("outside");
        fs::create_dir_all(root.join("a")).unwrap();
        fs::create_dir(&outside).unwrap();
        fs::write(root.join("a/file"), "x").unwrap();
        std::os::unix::fs::symlink(&outside, root.join("a/link")).unwrap();
        let mut writer = TreeWriter::open(&root).unwrap();
        assert!(writer.make_directory("a/link", "x").is_err());
        for (directory, name) in [("a/link", "x"), ("a", "link"), ("a", "file"), ("..", "x")] {
            assert!(writer.make_empty_file(directory, name).is_err(), "{directory}/{name}");
        }
        assert!(writer.move_in(&root, "a/file", "a/link", "x").is_err());
        assert_eq!(fs::read_dir(&outside).unwrap().count(), 0);
        assert_eq!(fs::read(root.join("a/file")).unwrap(), b"x");
        // The root must not be a symlink either.
        assert!(TreeWriter::open(&root.join("a/link")).is_err());
    }
}
