//! The last step of `cache restore`: writes a cache entry's files as tar would extract them. Only
//! files that differ from the local ones are downloaded, and files outside the entry stay.
//!
//! The entry is not trusted. A local symlink in the place of one of its folders is replaced by a
//! real folder, files are renamed into place, and symbolic links come last. So nothing is written
//! outside the saved paths.
//!
//! All files are downloaded before the first is replaced, so a cluster that fails halfway leaves no
//! mixed folder.

use std::{
    collections::{HashMap, HashSet, hash_map::Entry},
    fs::{self, DirBuilder, File, Permissions},
    io,
    os::unix::fs::{DirBuilderExt as _, MetadataExt as _, PermissionsExt as _, symlink},
    path::{Path, PathBuf},
    time::{Duration, SystemTime},
};

use anyhow::Context as _;
use bbb_digest::Digest;
use rustix::{
    fs::{AtFlags, CWD, Mode, Timespec, Timestamps, utimensat},
    process::{geteuid, umask},
};
use tempfile::TempDir;

use super::{
    INVALID_ENTRY, RestoreConflict,
    attributes::{PERMISSIONS, since_epoch},
    contents::{Contents, SavedItem, SavedItemKind},
    paths::RestoreLocations,
    scan::TreeScan,
};
use crate::{
    destination::{Destination, ModeAndMtime, cannot_write},
    progress::Progress,
    remote_cas::RemoteCas,
};

/// The time of files that were saved without one: 2 January 1980. Every source is newer, so make
/// and Cargo build again. Zip archives cannot hold a time before 1980.
const UNKNOWN_TIME: Duration = Duration::from_hours(3653 * 24);
const OWNER_RWX: u32 = 0o700;

/// The context of an error after which some files are those of the entry, and others are not.
#[derive(Debug, thiserror::Error)]
#[error("the entry is restored only in part")]
pub(super) struct PartlyWritten;

/// Downloaded files that wait in temporary folders, each on the file system of its destination.
#[derive(Default)]
struct StagedDownloads {
    /// The temporary folders, by parent folder.
    folders: HashMap<PathBuf, TempDir>,
    /// Pairs of a temporary file and its destination.
    files: Vec<(PathBuf, PathBuf)>,
}

/// The steps of a restore, in their order. Paths are absolute.
#[derive(Default)]
pub(super) struct RestorePlan<'a> {
    /// Empty local folders to remove, because the entry has a file or symlink in their place.
    empty_folders: Vec<PathBuf>,
    /// Parents first.
    folders: Vec<(PathBuf, ModeAndMtime)>,
    /// The paths in `folders` that are not folders yet.
    new_folders: HashSet<PathBuf>,
    /// Files that have the right content already.
    unchanged: Vec<(PathBuf, ModeAndMtime)>,
    downloads: HashMap<Digest, Vec<Destination>>,
    /// Pairs of a hard link's path and its original.
    hard_links: Vec<(PathBuf, PathBuf)>,
    symlinks: Vec<(PathBuf, &'a str, SystemTime)>,
}

/// Returns how many files got a new content.
///
/// # Errors
/// [`PartlyWritten`] if a file was replaced.
pub(super) async fn write(
    blobs: &RemoteCas,
    mut plan: RestorePlan<'_>,
    locations: &RestoreLocations,
    progress: &Progress,
) -> anyhow::Result<usize> {
    for (path, mode_and_mtime) in
        plan.folders.iter().filter(|(path, _)| !plan.new_folders.contains(path))
    {
        make_writable_folder(path, mode_and_mtime.mode).with_context(|| cannot_write(path))?;
    }
    let mut staged = StagedDownloads::default();
    for destination in plan.downloads.values_mut().flatten() {
        staged.redirect(destination, &plan.new_folders)?;
    }
    blobs.download(&plan.downloads, progress).await?;
    let written = staged.files.len();
    replace(&plan, staged, locations).context(PartlyWritten)?;
    Ok(written)
}

fn replace(
    plan: &RestorePlan<'_>,
    staged: StagedDownloads,
    locations: &RestoreLocations,
) -> anyhow::Result<()> {
    // Folders are removed only in this first step, so no symlink can take the place of a folder
    // that later steps write into.
    for path in &plan.empty_folders {
        fs::remove_dir(path).with_context(|| cannot_write(path))?;
    }
    for path in locations.parents() {
        fs::create_dir_all(path).with_context(|| cannot_write(path))?;
    }
    for (path, mode_and_mtime) in &plan.folders {
        make_writable_folder(path, mode_and_mtime.mode).with_context(|| cannot_write(path))?;
    }
    for (path, mode_and_mtime) in &plan.unchanged {
        set_file_attributes(path, *mode_and_mtime).with_context(|| cannot_write(path))?;
    }
    for (file, path) in &staged.files {
        fs::rename(file, path).with_context(|| cannot_write(path))?;
    }
    // Removing the temporary folders changes the mtimes of their parents, so it must happen before
    // those mtimes are set.
    drop(staged);
    for (path, original) in &plan.hard_links {
        // Some file systems have no hard links.
        let _stays_a_copy = hard_link(path, original);
    }
    for (path, target, modified) in &plan.symlinks {
        replace_with_symlink(path, target, *modified).with_context(|| cannot_write(path))?;
    }
    for (path, mode_and_mtime) in plan.folders.iter().rev() {
        set_folder_attributes(path, *mode_and_mtime).with_context(|| cannot_write(path))?;
    }
    Ok(())
}

impl StagedDownloads {
    /// Points `destination` into a temporary folder, which is in the nearest folder above it that
    /// exists and stays.
    fn redirect(
        &mut self,
        destination: &mut Destination,
        new_folders: &HashSet<PathBuf>,
    ) -> anyhow::Result<()> {
        let mut above = destination.path.ancestors().skip(1);
        let parent = above.find(|it| !new_folders.contains(*it) && it.is_dir());
        let parent = parent.context(INVALID_ENTRY)?;
        let folder = match self.folders.entry(parent.to_owned()) {
            Entry::Occupied(folder) => folder.into_mut(),
            Entry::Vacant(place) => place.insert(
                TempDir::with_prefix_in(".restoring-", parent)
                    .with_context(|| cannot_write(parent))?,
            ),
        };
        let file = folder.path().join(self.files.len().to_string());
        let path = std::mem::replace(&mut destination.path, file.clone());
        self.files.push((file, path));
        Ok(())
    }
}

impl<'a> RestorePlan<'a> {
    /// Files get only the `allowed` permissions.
    ///
    /// # Errors
    /// A [`RestoreConflict`] if a folder with files is in the place of a file or link.
    pub(super) fn new(
        contents: &'a Contents,
        locations: &RestoreLocations,
        local: &TreeScan,
        allowed: u32,
    ) -> anyhow::Result<Self> {
        let mut plan = Self::default();
        // As with tar, the umask does not apply to the saved modes for root.
        let allowed_if_saved = if geteuid().is_root() { PERMISSIONS } else { allowed };
        for (relative, item) in contents {
            let path = locations.of(relative).context(INVALID_ENTRY)?;
            let folder = local.metadata.get(relative).filter(|it| it.is_dir());
            if folder.is_some() && item.kind != SavedItemKind::Folder {
                let reason = || {
                    format!(
                        "the entry has a file or link in the place of the folder {relative:?}, which is not empty"
                    )
                };
                anyhow::ensure!(path.read_dir()?.next().is_none(), RestoreConflict(reason()));
                plan.empty_folders.push(path.clone());
            }
            let mode = match (item.mode_and_mtime, &item.kind, folder) {
                (Some(saved), ..) => saved.mode & allowed_if_saved,
                (None, SavedItemKind::Folder, Some(current)) => current.mode() & PERMISSIONS,
                (None, SavedItemKind::File { is_executable: false, .. }, _) => 0o666 & allowed,
                (None, ..) => allowed,
            };
            let modified =
                item.mode_and_mtime.map_or(SystemTime::UNIX_EPOCH + UNKNOWN_TIME, |it| it.modified);
            let mode_and_mtime = ModeAndMtime { mode, modified };
            match &item.kind {
                SavedItemKind::Folder => {
                    plan.new_folders.extend(folder.is_none().then(|| path.clone()));
                    plan.folders.push((path, mode_and_mtime));
                }
                SavedItemKind::Symlink(target) => plan.symlinks.push((path, target, modified)),
                SavedItemKind::File { digest, .. } => {
                    let original = original_of(item, contents).and_then(|it| locations.of(it));
                    plan.hard_links.extend(original.map(|original| (path.clone(), original)));
                    if local.files.get(relative) == Some(digest) {
                        plan.unchanged.push((path, mode_and_mtime));
                    } else {
                        let destination =
                            Destination { path, mode_and_mtime: Some(mode_and_mtime) };
                        plan.downloads.entry(*digest).or_default().push(destination);
                    }
                }
            }
        }
        Ok(plan)
    }
}

/// The path that `item` is a hard link to, if the entry has the same file there.
fn original_of<'a>(item: &SavedItem, contents: &'a Contents) -> Option<&'a PathBuf> {
    let (path, original) = contents.get_key_value(item.hard_link.as_ref()?)?;
    (original.kind == item.kind && original.mode_and_mtime == item.mode_and_mtime).then_some(path)
}

/// The umask can be read only by setting it. No other thread creates files meanwhile.
pub(super) fn allowed_by_umask() -> u32 {
    let mask = umask(Mode::RWXG | Mode::RWXO);
    umask(mask);
    // A mode has 16 bits on macOS.
    PERMISSIONS & !(u64::from(mask.bits()) as u32)
}

pub(super) fn make_writable_folder(path: &Path, mode: u32) -> io::Result<()> {
    match path.symlink_metadata() {
        Ok(current) if current.is_dir() && current.mode() & OWNER_RWX == OWNER_RWX => Ok(()),
        Ok(current) if current.is_dir() => {
            fs::set_permissions(path, Permissions::from_mode(current.mode() | OWNER_RWX))
        }
        _ => remove_file(path).and_then(|()| DirBuilder::new().mode(mode | OWNER_RWX).create(path)),
    }
}

fn set_file_attributes(path: &Path, mode_and_mtime: ModeAndMtime) -> anyhow::Result<()> {
    let mut file = File::open(path)?;
    let current = file.metadata()?;
    if current.mode() & PERMISSIONS == mode_and_mtime.mode
        && current.modified()? == mode_and_mtime.modified
    {
        return Ok(());
    }
    // A file with several hard links is replaced by a copy, because another of its names may be a
    // source file, whose mtime must not change.
    if current.nlink() == 1 && mode_and_mtime.apply(&file).is_ok() {
        return Ok(());
    }
    Destination { path: path.to_owned(), mode_and_mtime: Some(mode_and_mtime) }
        .replace_with(&mut file)
}

fn set_folder_attributes(path: &Path, mode_and_mtime: ModeAndMtime) -> io::Result<()> {
    let folder = File::open(path)?;
    // The folder keeps its special bits, because setgid decides the group of new files in a shared
    // folder.
    let mode = mode_and_mtime.mode | (folder.metadata()?.mode() & 0o7000);
    match (ModeAndMtime { mode, ..mode_and_mtime }).apply(&folder) {
        // A mounted volume is often writable but belongs to another user, so it keeps its mode and
        // mtime.
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => Ok(()),
        applied => applied,
    }
}

fn hard_link(path: &Path, original: &Path) -> io::Result<()> {
    let folder = path.parent().unwrap_or(path);
    let temporary = tempfile::Builder::new().make_in(folder, |it| fs::hard_link(original, it))?;
    // If both are one file already, the temporary name stays until it is dropped.
    fs::rename(&temporary, path)
}

/// Never replaces a folder, so no later step can be led through the link, even where names ignore
/// case.
fn replace_with_symlink(path: &Path, target: &str, modified: SystemTime) -> io::Result<()> {
    remove_file(path)?;
    symlink(target, path)?;
    let time = Timespec::try_from(since_epoch(modified)).map_err(io::Error::other)?;
    let times = Timestamps { last_access: time, last_modification: time };
    Ok(utimensat(CWD, path, &times, AtFlags::SYMLINK_NOFOLLOW)?)
}

fn remove_file(path: &Path) -> io::Result<()> {
    match fs::remove_file(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
}
