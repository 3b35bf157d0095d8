//! Applies one tar entry of an image layer (folder, file, link, device or whiteout) to the unpacked
//! tree, replacing whatever lower layers put at its path.

use std::{fs::File, hash::BuildHasher as _, io::BufRead};

use bbb_archive::{Mtime, TarEntries, TarEntry, TarEntryKind};
use rustix::{
    fs::{AtFlags, FileType, Mode, OFlags},
    io::Errno,
};

use super::{
    EntryError, FlatTree, TreeError,
    removal::{AUFS_LINKS, WHITEOUT},
    root::{Folder, safe_mode, split, timestamps},
    status,
    usage::symlink_bytes,
};

/// The longest path, as in Linux.
const MAX_PATH_BYTES: usize = 4095;

impl FlatTree {
    pub(super) fn apply_entry(
        &mut self,
        entry: &TarEntry,
        content: &mut TarEntries<impl BufRead>,
    ) -> Result<(), EntryError> {
        let path = normalize(&entry.path)?;
        let (parent_path, name) = split(&path);
        if name.is_empty() {
            // An overlay takes the attributes of its root from the upper layer, so this entry is
            // ignored.
            return match entry.kind {
                TarEntryKind::Directory => Ok(()),
                _ => Err(invalid("is the root, but not a folder")),
            };
        }
        let mut ancestors = parent_path.split(|byte| *byte == b'/');
        // Skip entries below a whiteout, except in the folder where AUFS keeps hard link targets.
        if parent_path != AUFS_LINKS && ancestors.any(|name| name.starts_with(WHITEOUT)) {
            return Ok(());
        }
        if let Some(hidden) = name.strip_prefix(WHITEOUT) {
            return self.apply_whiteout(parent_path, hidden);
        }
        let (parent_path, mut parent) = self.open_parent(parent_path)?;
        self.mark_added(&parent, name)?;
        match &entry.kind {
            TarEntryKind::Directory => {
                let folder = self.put_folder(&mut parent, name, entry.mode, entry.mtime)?;
                parent.close()?;
                // The folder's own entries usually follow.
                self.last_parent = Some((path, folder));
                return Ok(());
            }
            TarEntryKind::File(size_bytes) => {
                let mut file = self.put_file(&mut parent, name, *size_bytes)?;
                content.copy_content(&mut file).map_err(TreeError::from)?;
                set_attributes(&file, entry.mode, entry.mtime)?;
            }
            TarEntryKind::Symlink(target) => {
                self.put_symlink(&mut parent, name, target, entry.mtime)?;
            }
            TarEntryKind::HardLink(target) => self.put_hard_link(&mut parent, name, target)?,
            TarEntryKind::Device | TarEntryKind::Pipe => {
                self.remove(&mut parent, name)?;
                self.skipped.insert(self.hasher.hash_one(&path));
            }
        }
        self.last_parent = Some((parent_path, parent));
        Ok(())
    }

    fn open_parent(&mut self, path: &[u8]) -> Result<(Vec<u8>, Folder), EntryError> {
        let is_valid = !std::mem::take(&mut self.has_removed);
        if let Some(last) = self.last_parent.take_if(|(last, _)| is_valid && last == path) {
            return Ok(last);
        }
        self.close_last_parent()?;
        Ok((path.to_vec(), self.make_folders(path)?))
    }

    fn put_folder(
        &mut self,
        parent: &mut Folder,
        name: &[u8],
        mode: u32,
        mtime: Mtime,
    ) -> Result<Folder, EntryError> {
        match parent.child(name) {
            Ok(mut folder) => {
                folder.set_attributes(mode, mtime)?;
                return Ok(folder);
            }
            Err(Errno::NOENT) => {}
            Err(Errno::NOTDIR | Errno::LOOP) => self.remove(parent, name)?,
            Err(error) => return Err(error.into()),
        }
        self.make_folder(parent, name, mode, mtime)
    }

    /// Creates an empty file that will have `size_bytes`. An existing file is never opened, because
    /// it may have other names.
    pub(super) fn put_file(
        &mut self,
        parent: &mut Folder,
        name: &[u8],
        size_bytes: u64,
    ) -> Result<File, EntryError> {
        let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::CLOEXEC;
        let file = self.replace(parent, name, |parent| {
            rustix::fs::openat(parent.modify(), name, flags, Mode::RUSR | Mode::WUSR)
        })?;
        self.usage.add(size_bytes)?;
        Ok(file.into())
    }

    fn put_symlink(
        &mut self,
        parent: &mut Folder,
        name: &[u8],
        target: &[u8],
        mtime: Mtime,
    ) -> Result<(), EntryError> {
        if target.is_empty() {
            return Err(invalid("is a symlink without a target"));
        }
        self.replace(parent, name, |parent| rustix::fs::symlinkat(target, parent.modify(), name))?;
        self.usage.add(symlink_bytes(target.len() as u64))?;
        Ok(rustix::fs::utimensat(parent, name, &timestamps(mtime), AtFlags::SYMLINK_NOFOLLOW)?)
    }

    /// The link shares the attributes of its target, whatever its own header says.
    fn put_hard_link(
        &mut self,
        parent: &mut Folder,
        name: &[u8],
        target: &[u8],
    ) -> Result<(), EntryError> {
        let target = normalize(target)?;
        let refuse = |what| {
            let target = String::from_utf8_lossy(&target);
            invalid(format!("is a hard link to {target:?}, which {what}"))
        };
        let (from_path, from_name) = split(&target);
        let from = self.root.find(from_path)?;
        let found = from.as_ref().map(|from| status(from, from_name)).transpose()?.flatten();
        let (Some(from), Some(found)) = (from, found) else {
            if self.skipped.contains(&self.hasher.hash_one(&target)) {
                return self.remove(parent, name);
            }
            return Err(refuse("does not exist"));
        };
        if FileType::from_raw_mode(found.st_mode) == FileType::Directory {
            return Err(refuse("is a folder"));
        }
        // GNU tar writes a path that it is given twice as a link to itself.
        if from.inode() == parent.inode() && from_name == name {
            return Ok(());
        }
        let is_linked = self.replace(parent, name, |parent| {
            match rustix::fs::linkat(&from, from_name, parent.modify(), name, AtFlags::empty()) {
                Err(Errno::NOENT) => Ok(false),
                linked => linked.map(|()| true),
            }
        })?;
        if !is_linked {
            return Err(refuse("it replaces"));
        }
        Ok(self.usage.add(0)?)
    }

    /// Calls `create`; if the name is taken, removes what is there and calls it again.
    fn replace<T>(
        &mut self,
        parent: &mut Folder,
        name: &[u8],
        create: impl Fn(&mut Folder) -> Result<T, Errno>,
    ) -> Result<T, EntryError> {
        match create(parent) {
            Err(Errno::EXIST) => self.remove(parent, name)?,
            created => return Ok(created?),
        }
        Ok(create(parent)?)
    }
}

/// Sets the mode and time of a written file.
pub(super) fn set_attributes(file: &File, mode: u32, mtime: Mtime) -> Result<(), Errno> {
    rustix::fs::fchmod(file, safe_mode(mode))?;
    rustix::fs::futimens(file, &timestamps(mtime))
}

/// The path relative to the root, without `.`, `..` and empty names.
fn normalize(path: &[u8]) -> Result<Vec<u8>, EntryError> {
    if path.len() > MAX_PATH_BYTES {
        return Err(invalid(format!("has a path of more than {MAX_PATH_BYTES} bytes")));
    }
    let mut normal = Vec::with_capacity(path.len());
    for name in path.split(|byte| *byte == b'/') {
        match name {
            b"" | b"." => {}
            b".." => normal.truncate(split(&normal).0.len()),
            _ => {
                if !normal.is_empty() {
                    normal.push(b'/');
                }
                normal.extend_from_slice(name);
            }
        }
    }
    Ok(normal)
}

fn invalid(what: impl Into<String>) -> EntryError {
    EntryError::Invalid(what.into())
}
