//! The one writer of downloaded trees. It trusts neither the entries nor their order:
//!
//! - Nothing is written outside its roots, or through a symlink.
//! - All files are downloaded before the first is replaced, so a cluster that fails halfway leaves
//!   no mixed folder.
//! - A file is renamed into place, so it is never seen half written or with a wrong time.
//! - A folder gives way to another entry only if it holds no file.

use std::{
    collections::{BTreeSet, HashMap, HashSet},
    fs::{self, DirBuilder, Permissions},
    io::{self, ErrorKind},
    ops::Bound,
    os::unix::fs::{DirBuilderExt as _, MetadataExt as _, PermissionsExt as _, symlink},
    path::{Component, Path, PathBuf},
    time::SystemTime,
};

use anyhow::Context as _;
use bbb_digest::Digest;
use tempfile::TempDir;

use super::{EntryKind, Tree, TreeEntry};
use crate::destination::cannot_write;

const OWNER_RWX: u32 = 0o700;

/// Download the files to the paths of [`Self::stage`], and then write the entries. All paths are
/// absolute.
#[derive(Default)]
pub(crate) struct TreeWriter {
    roots: BTreeSet<PathBuf>,
    /// Paths that were seen to be folders, with no symlink at or above them.
    real_folders: HashSet<PathBuf>,
    /// The temporary folders, by parent. Each is on the file system of its files' destinations.
    staging_folders: HashMap<PathBuf, TempDir>,
    /// The temporary file of each destination.
    staged: HashMap<PathBuf, PathBuf>,
    /// The written folders whose modes and times are still to be set, parents first.
    unfinished: Vec<(PathBuf, TreeEntry)>,
}

impl TreeWriter {
    /// Writes at and below `roots`. The caller resolves the symlinks above them that it trusts.
    pub(crate) fn new(roots: impl IntoIterator<Item = PathBuf>) -> Self {
        Self { roots: roots.into_iter().collect(), ..Self::default() }
    }

    /// Chooses a temporary path for each file of `entries`. A read-only folder that is to get a
    /// mode becomes writable.
    pub(crate) fn stage<'e>(
        &mut self,
        entries: impl IntoIterator<Item = (&'e PathBuf, &'e TreeEntry)>,
    ) -> anyhow::Result<HashMap<Digest, Vec<PathBuf>>> {
        let mut downloads = HashMap::<_, Vec<_>>::new();
        for (number, (path, entry)) in entries.into_iter().enumerate() {
            let missing = self.missing_parents(path)?;
            if entry.kind == EntryKind::Folder && entry.mode.is_some() && missing.is_empty() {
                make_writable(path).with_context(|| cannot_write(path))?;
            }
            let EntryKind::File { digest, .. } = entry.kind else { continue };
            let nearest = parent_of(missing.last().copied().unwrap_or(path));
            if !self.staging_folders.contains_key(nearest) {
                let mut builder = tempfile::Builder::new();
                builder.prefix(".downloading-").permissions(Permissions::from_mode(OWNER_RWX));
                let folder = builder.tempdir_in(nearest).with_context(|| cannot_write(nearest))?;
                self.staging_folders.insert(nearest.to_owned(), folder);
            }
            let file = self.staging_folders[nearest].path().join(number.to_string());
            downloads.entry(digest).or_default().push(file.clone());
            self.staged.insert(path.clone(), file);
        }
        // The folders may change during the download.
        self.real_folders.clear();
        Ok(downloads)
    }

    /// Writes each of `entries`, and finishes.
    pub(crate) fn write_all(mut self, entries: &Tree) -> anyhow::Result<()> {
        for (path, entry) in entries {
            self.write(path, entry).with_context(|| cannot_write(path))?;
        }
        self.finish()
    }

    /// Puts `entry` in the place of what is at `path`, and makes the folders above it. A folder
    /// that exists keeps its entries, and a file that was not staged keeps its content.
    pub(crate) fn write(&mut self, path: &Path, entry: &TreeEntry) -> anyhow::Result<()> {
        for folder in self.missing_parents(path)?.into_iter().rev() {
            anyhow::ensure!(folder.symlink_metadata().is_err(), "{folder:?} is no folder here");
            fs::create_dir(folder)?;
        }
        match &entry.kind {
            EntryKind::File { is_executable, .. } => {
                self.write_file(path, entry, *is_executable)?;
                // Some file systems have no hard links.
                let _stays_a_copy =
                    entry.hard_link.as_ref().map(|original| self.link(path, original));
                Ok(())
            }
            EntryKind::Symlink(target) => {
                let link = tempfile::Builder::new()
                    .make_in(parent_of(path), |temporary| symlink(target, temporary))?;
                set_attributes(link.path(), None, entry.modified)?;
                self.rename(link.path(), path)
            }
            EntryKind::Folder => {
                let found = path.symlink_metadata().ok();
                if found.as_ref().is_some_and(|found| !found.is_dir()) {
                    fs::remove_file(path)?;
                }
                if !found.is_some_and(|found| found.is_dir()) {
                    DirBuilder::new().mode(entry.mode.unwrap_or(0o777) | OWNER_RWX).create(path)?;
                }
                self.unfinished.push((path.to_owned(), entry.clone()));
                Ok(())
            }
        }
    }

    /// Removes a file, a symlink or an empty folder.
    pub(crate) fn remove(&mut self, path: &Path) -> anyhow::Result<()> {
        self.ensure_parents(path)?;
        if !is_folder(path) {
            return Ok(fs::remove_file(path)?);
        }
        fs::remove_dir(path)?;
        // Where names ignore case, the folder may be known under another path.
        self.real_folders.clear();
        Ok(())
    }

    /// Removes the temporary folders, and then gives the written folders their modes and times.
    pub(crate) fn finish(mut self) -> anyhow::Result<()> {
        self.staging_folders.clear();
        while let Some((path, entry)) = self.unfinished.pop() {
            self.ensure_parents(&path)?;
            let found = path.symlink_metadata().ok();
            let Some(found) = found.filter(fs::Metadata::is_dir) else { continue };
            // The folder keeps its special bits, because setgid decides the group of new files in a
            // shared folder.
            let mode = entry.mode.map(|mode| mode | (found.mode() & 0o7000));
            match set_attributes(&path, mode, entry.modified) {
                // A mounted volume is often writable but belongs to another user.
                Err(error) if error.kind() == ErrorKind::PermissionDenied => {}
                set => set.with_context(|| cannot_write(&path))?,
            }
        }
        Ok(())
    }

    fn write_file(
        &mut self,
        path: &Path,
        entry: &TreeEntry,
        is_executable: bool,
    ) -> anyhow::Result<()> {
        let staged = self.staged.remove(path);
        let mode = match entry.mode {
            Some(mode) => mode,
            None => with_executable_bits(
                staged.as_deref().unwrap_or(path).metadata()?.mode(),
                is_executable,
            ),
        };
        let Some(file) = staged else { return update_attributes(path, mode, entry.modified) };
        set_attributes(&file, Some(mode), entry.modified)?;
        self.rename(&file, path)
    }

    fn link(&mut self, path: &Path, original: &Path) -> anyhow::Result<()> {
        self.ensure_parents(original)?;
        let link = tempfile::Builder::new()
            .make_in(parent_of(path), |temporary| fs::hard_link(original, temporary))?;
        // If both are one file already, the temporary name stays until it is dropped.
        self.rename(link.path(), path)
    }

    fn rename(&mut self, temporary: &Path, path: &Path) -> anyhow::Result<()> {
        let renamed = fs::rename(temporary, path);
        if renamed.is_ok() || !is_folder(path) {
            return Ok(renamed?);
        }
        let is_removed = self.remove_empty_folders(path).is_ok();
        anyhow::ensure!(is_removed, "the folder of that name has other files here");
        Ok(fs::rename(temporary, path)?)
    }

    /// Like git, this lets no empty folder stand in the way. It fails at the first other entry.
    fn remove_empty_folders(&mut self, folder: &Path) -> anyhow::Result<()> {
        for child in fs::read_dir(folder)? {
            let child = child?.path();
            anyhow::ensure!(is_folder(&child), "{child:?} is no folder");
            self.remove_empty_folders(&child)?;
        }
        self.remove(folder)
    }

    fn ensure_parents(&mut self, path: &Path) -> anyhow::Result<()> {
        let missing = self.missing_parents(path)?;
        missing.last().map_or(Ok(()), |folder| anyhow::bail!("{folder:?} is no folder here"))
    }

    /// The parents of `path`, from the innermost up to the outermost one that is no real folder.
    /// Fails unless `path` is at or below a root.
    fn missing_parents<'p>(&mut self, path: &'p Path) -> anyhow::Result<Vec<&'p Path>> {
        let earlier_roots = self.roots.range::<Path, _>((Bound::Unbounded, Bound::Included(path)));
        let below = earlier_roots.rev().find_map(|root| path.strip_prefix(root).ok());
        let is_inside =
            below.is_some_and(|below| !below.components().any(|part| part == Component::ParentDir));
        anyhow::ensure!(is_inside, "{path:?} is outside of the folder that is written");
        let parents = path.ancestors().skip(1);
        let mut missing =
            Vec::from_iter(parents.take_while(|parent| !self.real_folders.contains(*parent)));
        while let Some(folder) = missing.pop_if(|parent| is_folder(parent)) {
            self.real_folders.insert(folder.to_owned());
        }
        Ok(missing)
    }
}

/// Lets the owner change the entries of the folder at `path`, if there is one.
fn make_writable(path: &Path) -> io::Result<()> {
    match path.symlink_metadata() {
        Ok(found) if found.is_dir() && found.mode() & OWNER_RWX != OWNER_RWX => {
            set_attributes(path, Some(found.mode() | OWNER_RWX), None)
        }
        _ => Ok(()),
    }
}

fn update_attributes(path: &Path, mode: u32, modified: Option<SystemTime>) -> anyhow::Result<()> {
    let found = path.symlink_metadata()?;
    anyhow::ensure!(found.is_file(), "it is no file here");
    if mode == found.mode() & 0o777 && modified == found.modified().ok() {
        return Ok(());
    }
    // A file with several hard links is replaced by a copy, because another of its names may be a
    // source file, whose mtime must not change.
    if found.nlink() > 1 || set_attributes(path, Some(mode), modified).is_err() {
        let mut copy = tempfile::NamedTempFile::new_in(parent_of(path))?;
        io::copy(&mut fs::File::open(path)?, copy.as_file_mut())?;
        set_attributes(copy.path(), Some(mode), modified)?;
        copy.persist(path)?;
    }
    Ok(())
}

/// Give no `mode` for a symlink, whose target would get it.
fn set_attributes(path: &Path, mode: Option<u32>, modified: Option<SystemTime>) -> io::Result<()> {
    if let Some(modified) = modified {
        bbb_store::attributes::set_modified(path, modified)?;
    }
    mode.map_or(Ok(()), |mode| fs::set_permissions(path, Permissions::from_mode(mode)))
}

/// The permission bits of `mode`, changed as git changes them: a program is executable for each of
/// its readers.
pub(crate) const fn with_executable_bits(mode: u32, is_executable: bool) -> u32 {
    let mode = mode & 0o777;
    match (mode & 0o100 != 0, is_executable) {
        (false, true) => mode | (mode & 0o444) >> 2,
        (true, false) => mode & !0o111,
        _ => mode,
    }
}

fn is_folder(path: &Path) -> bool {
    path.symlink_metadata().is_ok_and(|found| found.is_dir())
}

fn parent_of(path: &Path) -> &Path {
    path.parent().unwrap_or(path)
}

#[cfg(test)]
mod tests {
    use bbb_digest::Function;

    use super::*;

    #[test]
    fn no_entry_is_written_outside_the_root_or_through_a_symlink() {
        let folder = tempfile::tempdir().unwrap();
        let top = folder.path().canonicalize().unwrap();
        let root = top.join("root");
        fs::create_dir_all(root.join("full")).unwrap();
        fs::create_dir(top.join("outside")).unwrap();
        symlink("../outside", root.join("link")).unwrap();
        let digest = Digest::empty(Function::Sha256);
        let file = TreeEntry::from(EntryKind::File { digest, is_executable: false });
        let link = TreeEntry::from(EntryKind::Symlink("../outside".into()));

        let mut writer = TreeWriter::new([root.clone()]);
        let files = Tree::from(["link/a", "full/a"].map(|path| (root.join(path), file.clone())));
        for path in &writer.stage(&files).unwrap()[&digest] {
            fs::write(path, "").unwrap();
        }
        writer.write(&root.join("other/a"), &link).unwrap();
        writer.remove(&root.join("other/a")).unwrap();
        writer.write(&root.join("other"), &link).unwrap();
        for path in ["link/a", "link/b/c", "other/a", "../outside/a", "a/../../outside/a"] {
            for entry in [&file, &link, &EntryKind::Folder.into()] {
                assert!(writer.write(&root.join(path), entry).is_err(), "{path}");
            }
        }
        writer.write(&root.join("full/a"), &file).unwrap();
        assert!(writer.write(&root.join("full"), &link).is_err());
        writer.finish().unwrap();
        assert_eq!(top.join("outside").read_dir().unwrap().count(), 0);
        assert_eq!(root.read_dir().unwrap().count(), 3);
    }
}
