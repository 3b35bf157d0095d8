//! Replaces a file in one step, so that no reader sees it half written, and a full disk leaves the
//! old content.

use std::{
    fs::Permissions,
    io::{self, Write as _},
    os::unix::fs::PermissionsExt as _,
    path::Path,
};

/// The options of [`replace`]. By default, only the owner can read the new file, and a power loss
/// may lose a part of its content.
#[derive(Clone, Copy, Debug, Default)]
pub struct Replacement {
    /// Gives the new file the mode of the old one, or the usual mode if there is no old one.
    pub keeps_mode: bool,
    /// Writes the content to the device before the file gets its name.
    pub is_synced: bool,
}

/// Writes `content` to `path`, whose folder must exist. A symlink at `path` is replaced too.
///
/// # Errors
/// If the folder is not writable, or the disk is full.
pub fn replace(path: &Path, content: &[u8], options: Replacement) -> io::Result<()> {
    let folder = path.parent().ok_or(io::ErrorKind::InvalidInput)?;
    let old = path.metadata().ok().filter(|_| options.keeps_mode);
    // The old file may hold a secret, so its successor is private until it gets the old mode.
    let first_mode = if options.keeps_mode && old.is_none() { 0o666 } else { 0o600 };
    let mut file = tempfile::Builder::new()
        .permissions(Permissions::from_mode(first_mode))
        .tempfile_in(folder)?;
    file.write_all(content)?;
    if let Some(old) = old {
        file.as_file().set_permissions(old.permissions())?;
    }
    if options.is_synced {
        file.as_file().sync_all()?;
    }
    file.persist(path)?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn the_new_file_is_private_unless_it_keeps_the_old_mode() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("file");
        for (keeps_mode, mode) in [(true, 0o640), (false, 0o600)] {
            fs::write(&path, "old").unwrap();
            fs::set_permissions(&path, Permissions::from_mode(0o640)).unwrap();
            replace(&path, b"new", Replacement { keeps_mode, is_synced: true }).unwrap();
            assert_eq!(fs::read_to_string(&path).unwrap(), "new");
            assert_eq!(path.metadata().unwrap().permissions().mode() & 0o777, mode);
            assert_eq!(fs::read_dir(folder.path()).unwrap().count(), 1);
        }
    }
}
