//! Replaces a downloaded file atomically, by renaming a temporary file, so that the file is never
//! seen half written or with a wrong mtime. `cache restore` and `gocacheprog` use it.

use std::{
    collections::HashMap,
    fs::Permissions,
    io,
    os::unix::fs::{MetadataExt as _, PermissionsExt as _},
    path::{Path, PathBuf},
};

use anyhow::Context as _;
pub(crate) use bbb_store::attributes::ModeAndMtime;
use tempfile::NamedTempFile;

/// A file to replace. A symbolic link at its path is replaced and not followed; a folder there is
/// an error.
#[derive(Debug)]
pub(crate) struct Destination {
    pub(crate) path: PathBuf,
    /// With `None`, the file gets the default mode and the current time.
    pub(crate) mode_and_mtime: Option<ModeAndMtime>,
}

impl Destination {
    pub(crate) fn replace_with(&self, content: &mut impl io::Read) -> anyhow::Result<()> {
        let mut file = self.temporary()?;
        io::copy(content, &mut file).with_context(|| cannot_write(&self.path))?;
        self.persist(file)
    }

    /// An empty file for [`Self::persist`].
    pub(crate) fn temporary(&self) -> anyhow::Result<NamedTempFile> {
        let mode =
            Permissions::from_mode(if self.mode_and_mtime.is_some() { 0o600 } else { 0o666 });
        let folder = self.path.parent().unwrap_or(Path::new("."));
        let file = tempfile::Builder::new().permissions(mode).tempfile_in(folder);
        file.with_context(|| cannot_write(&self.path))
    }

    pub(crate) fn persist(&self, file: NamedTempFile) -> anyhow::Result<()> {
        if let Some(mode_and_mtime) = self.mode_and_mtime {
            mode_and_mtime.apply(file.as_file()).with_context(|| cannot_write(&self.path))?;
        }
        file.persist(&self.path).map(drop).with_context(|| cannot_write(&self.path))
    }
}

/// Fails if one of the `written` files has replaced another. That happens where names ignore case
/// or Unicode form, as on macOS.
pub(crate) fn ensure_distinct<'a>(
    written: impl Iterator<Item = &'a Destination>,
) -> anyhow::Result<()> {
    let mut paths = HashMap::new();
    for Destination { path, .. } in written {
        let Ok(file) = path.symlink_metadata() else { continue };
        if let Some(other) = paths.insert((file.dev(), file.ino()), path) {
            anyhow::bail!(
                "{other:?} and {path:?} are one file on this file system, so one has replaced the other"
            );
        }
    }
    Ok(())
}

pub(crate) fn cannot_write(path: &Path) -> String {
    format!("cannot write {}", path.display())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn two_names_of_one_written_file_are_refused() {
        let folder = tempfile::tempdir().unwrap();
        std::os::unix::fs::symlink(".", folder.path().join("alias")).unwrap();
        let written = ["a", "b", "alias/a"]
            .map(|name| Destination { path: folder.path().join(name), mode_and_mtime: None });
        written.iter().for_each(|it| it.replace_with(&mut io::empty()).unwrap());
        ensure_distinct(written[..2].iter()).unwrap();
        let refusal = ensure_distinct(written.iter()).unwrap_err().to_string();
        assert!(refusal.contains("alias/a\" are one file"), "{refusal}");
    }
}
