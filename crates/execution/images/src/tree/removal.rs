//! Removes entries from an image that is being unpacked: those that are replaced, and those that
//! whiteouts hide.
//!
//! The functions recurse, at most [`MAX_DEPTH`](super::MAX_DEPTH) levels.

use rustix::{
    fs::{AtFlags, Dir, FileType},
    io::Errno,
};

use super::{
    EntryError, FlatTree,
    root::Folder,
    status,
    usage::{BLOCK_BYTES, symlink_bytes},
};

/// The prefix of a whiteout's name.
pub(super) const WHITEOUT: &[u8] = b".wh.";

/// What follows the prefix in the whiteout that hides all entries of its folder.
const OPAQUE: &[u8] = b".wh..opq";

/// In layers that Docker's AUFS driver wrote, this folder holds the targets of hard links.
pub(super) const AUFS_LINKS: &[u8] = b".wh..wh.plnk";

impl FlatTree {
    /// Applies the whiteout for the name `hidden`.
    pub(super) fn apply_whiteout(
        &mut self,
        parent_path: &[u8],
        hidden: &[u8],
    ) -> Result<(), EntryError> {
        if matches!(hidden, b"" | b"." | b"..") {
            return Err(EntryError::Invalid("is a whiteout without a valid name".into()));
        }
        self.close_last_parent()?;
        let Some(mut parent) = self.root.find(parent_path)? else { return Ok(()) };
        if hidden == OPAQUE {
            self.hide_all(&mut parent)?;
        } else if self.has_lower_entries(&parent)? {
            self.hide(&mut parent, hidden)?;
        }
        Ok(parent.close()?)
    }

    pub(super) fn remove_aufs_links(&mut self) -> Result<(), EntryError> {
        let mut top = self.root.top()?;
        self.remove(&mut top, AUFS_LINKS)?;
        Ok(top.close()?)
    }

    /// Removes `name` with all below it, if it exists.
    pub(super) fn remove(&mut self, parent: &mut Folder, name: &[u8]) -> Result<(), EntryError> {
        let Some(found) = status(parent, name)? else { return Ok(()) };
        self.has_removed = true;
        let size_bytes = found.st_size.cast_unsigned();
        let content_bytes = match FileType::from_raw_mode(found.st_mode) {
            FileType::Directory => {
                let mut folder = parent.child(name)?;
                for_each_name(&mut folder, |folder, name| self.remove(folder, name))?;
                return Ok(self.remove_empty(parent, name, &folder)?);
            }
            _ if found.st_nlink > 1 => 0,
            FileType::Symlink => symlink_bytes(size_bytes),
            _ => size_bytes,
        };
        rustix::fs::unlinkat(parent.modify(), name, AtFlags::empty())?;
        self.usage.subtract(content_bytes);
        Ok(())
    }

    /// Removes what lower layers put at and below `name`.
    fn hide(&mut self, parent: &mut Folder, name: &[u8]) -> Result<(), EntryError> {
        let is_added = self.is_added(parent, name);
        let mut folder = match parent.child(name) {
            Err(Errno::NOENT) => return Ok(()),
            Err(Errno::NOTDIR | Errno::LOOP) if is_added => return Ok(()),
            Err(Errno::NOTDIR | Errno::LOOP) => return self.remove(parent, name),
            folder => folder?,
        };
        self.hide_all(&mut folder)?;
        if !is_added {
            match self.remove_empty(parent, name, &folder) {
                // The folder is a parent of entries of the current layer.
                Err(Errno::NOTEMPTY | Errno::EXIST) => {}
                removed => return Ok(removed?),
            }
        }
        Ok(folder.close()?)
    }

    /// Removes what lower layers put below `folder`.
    fn hide_all(&mut self, folder: &mut Folder) -> Result<(), EntryError> {
        if self.has_lower_entries(folder)? {
            for_each_name(folder, |folder, name| self.hide(folder, name))?;
            // Further whiteouts need not list the folder again.
            self.folders.entry(folder.inode()).and_modify(|state| state.since_layer = self.layer);
        }
        Ok(())
    }

    fn remove_empty(
        &mut self,
        parent: &mut Folder,
        name: &[u8],
        folder: &Folder,
    ) -> Result<(), Errno> {
        rustix::fs::unlinkat(parent.modify(), name, AtFlags::REMOVEDIR)?;
        self.has_removed = true;
        self.folders.remove(&folder.inode());
        self.usage.subtract(BLOCK_BYTES);
        Ok(())
    }
}

/// Calls `visit` for each entry of `folder`. It may remove that entry.
fn for_each_name(
    folder: &mut Folder,
    mut visit: impl FnMut(&mut Folder, &[u8]) -> Result<(), EntryError>,
) -> Result<(), EntryError> {
    for entry in Dir::read_from(&*folder)? {
        let entry = entry?;
        let name = entry.file_name().to_bytes();
        if !matches!(name, b"." | b"..") {
            visit(folder, name)?;
        }
    }
    Ok(())
}
