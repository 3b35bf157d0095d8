//! Replaces a single file atomically, by renaming a temporary file, so that the file is never seen
//! half written. `file_tree` writes whole trees.

use std::{fs::Permissions, os::unix::fs::PermissionsExt as _, path::Path, time::SystemTime};

use anyhow::Context as _;
use tempfile::NamedTempFile;

/// The permission bits and the modification time of a file or folder.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ModeAndMtime {
    pub(crate) mode: u32,
    pub(crate) modified: SystemTime,
}

#[cfg(test)]
impl ModeAndMtime {
    pub(crate) fn apply(self, file: &std::fs::File) -> std::io::Result<()> {
        file.set_modified(self.modified)?;
        file.set_permissions(Permissions::from_mode(self.mode))
    }
}

/// An empty file with the default mode, which can be renamed to `path`.
pub(crate) fn temporary_beside(path: &Path) -> anyhow::Result<NamedTempFile> {
    let folder = path.parent().unwrap_or(Path::new("."));
    let mode = Permissions::from_mode(0o666);
    tempfile::Builder::new()
        .permissions(mode)
        .tempfile_in(folder)
        .with_context(|| cannot_write(path))
}

pub(crate) fn cannot_write(path: &Path) -> String {
    format!("cannot write {}", path.display())
}
