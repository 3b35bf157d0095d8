//! Plans how to hide the node's secrets and own folders ([`crate::Config::hidden`]) where they lie
//! inside host folders that actions see, such as `/usr`. Also detects when the host has changed so
//! that the launcher must be restarted with a new plan. `launcher::hiding` makes the mounts.
//!
//! Planning runs in the node, which can resolve paths that the launcher's user cannot. The kernel
//! detaches a mount when the file below it is replaced, so a file is hidden by rebuilding its
//! folder without the file (ADR 52).

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use serde::{Deserialize, Serialize};

use crate::wire;

/// The most symlinks that are followed for one path, as in the kernel.
const MAX_LINKS: usize = 40;

/// A folder is listed again only after it has been unchanged for this long. Otherwise the listing
/// could include the temporary file that is about to replace a secret.
const QUIET_PERIOD: Duration = Duration::from_secs(1);

/// What a launcher hides, by the paths that actions see.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct HiddenPaths {
    /// Folders that appear empty.
    #[serde(with = "wire::paths")]
    pub(crate) folders: Vec<PathBuf>,
    /// Files and symlinks that are left out of their folders.
    #[serde(with = "wire::paths")]
    pub(crate) files: Vec<PathBuf>,
}

/// The hidden paths of one launcher, and the state of the host that they were made for.
#[derive(Debug, Default)]
pub(crate) struct HidingPlan {
    pub(crate) hidden_paths: HiddenPaths,
    /// The hidden files that actions would see, now or once they exist, each with its
    /// `symlink_chain`.
    secrets: Vec<(PathBuf, Vec<PathBuf>)>,
    /// The folders of `hidden_paths.files`. Actions see each as it was listed when the launcher
    /// started.
    rebuilt_folders: Vec<(PathBuf, Option<FileVersion>)>,
    /// Folders that the launcher holds open. It does not see one that is deleted and made again.
    open_folders: Vec<(PathBuf, Option<FileVersion>)>,
}

/// Identifies a file and its last change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct FileVersion {
    /// Device and inode number.
    inode: (u64, u64),
    changed: SystemTime,
}

impl HidingPlan {
    /// Plans to hide `hidden` from actions that see the folders `shown`. The files that the
    /// `previous` plan hid stay hidden while their folders exist: a rotated key often remains
    /// beside its successor.
    pub(crate) fn new(hidden: &[PathBuf], shown: &[PathBuf], previous: &HiddenPaths) -> Self {
        let shown: Vec<_> = (shown.iter())
            .filter(|folder| !folder.is_symlink())
            .filter_map(|folder| Some((fs::canonicalize(folder).ok()?, folder)))
            .collect();
        // The paths at which actions would see the real path `location`.
        let sandbox_paths = |location: &Path| -> Vec<PathBuf> {
            let sandbox_path = |(real, folder): &(PathBuf, &PathBuf)| {
                Some(folder.join(location.strip_prefix(real).ok()?))
            };
            shown.iter().filter_map(sandbox_path).collect()
        };
        let mut plan = Self::default();
        let mut folders = BTreeSet::new();
        let mut files = BTreeSet::new();
        for path in hidden {
            match fs::canonicalize(path) {
                Ok(real) if real.is_dir() => folders.extend(sandbox_paths(&real)),
                _ => {
                    let found = symlink_chain(path);
                    let visible: Vec<_> = found.iter().flat_map(|at| sandbox_paths(at)).collect();
                    // A file that does not exist yet is watched if its nearest existing ancestor is
                    // visible.
                    let nearest = path.ancestors().find_map(|it| fs::canonicalize(it).ok());
                    if !visible.is_empty()
                        || nearest.is_some_and(|it| !sandbox_paths(&it).is_empty())
                    {
                        files.extend(visible);
                        plan.secrets.push((path.clone(), found));
                    }
                }
            }
        }
        let has_folder = |file: &&PathBuf| file.parent().is_some_and(Path::is_dir);
        files.extend(previous.files.iter().filter(has_folder).cloned());
        let parents: BTreeSet<_> = files.iter().filter_map(|file| file.parent()).collect();
        plan.rebuilt_folders = parents.into_iter().map(versioned).collect();
        plan.hidden_paths =
            HiddenPaths { folders: Vec::from_iter(folders), files: Vec::from_iter(files) };
        plan
    }

    /// Makes the plan outdated once another folder stands at one of these paths.
    pub(crate) fn watch_folders(&mut self, folders: &[PathBuf]) {
        self.open_folders.extend(folders.iter().map(|folder| versioned(folder)));
    }

    /// Whether a launcher with this plan would show a hidden file, or an old listing of a folder.
    pub(crate) fn is_outdated(&self) -> bool {
        let is_replaced = |(path, planned): &(PathBuf, Option<FileVersion>)| {
            FileVersion::of(path).is_some_and(|now| Some(now.inode) != planned.map(|it| it.inode))
        };
        self.open_folders.iter().any(is_replaced)
            || self
                .rebuilt_folders
                .iter()
                .any(|(path, planned)| needs_listing(*planned, FileVersion::of(path)))
            || self.secrets.iter().any(|(path, planned)| {
                // A secret may be absent for a moment while it is replaced.
                symlink_chain(path).iter().any(|location| !planned.contains(location))
            })
    }
}

impl FileVersion {
    pub(crate) fn of(path: &Path) -> Option<Self> {
        fs::metadata(path).ok().map(|found| Self::from_metadata(&found))
    }

    /// The version of a symlink itself. Of anything else only the inode counts, because its mount
    /// shows all other changes.
    pub(crate) fn of_mount(path: &Path) -> Option<Self> {
        let found = fs::symlink_metadata(path).ok()?;
        let version = Self::from_metadata(&found);
        let changed = if found.is_symlink() { version.changed } else { SystemTime::UNIX_EPOCH };
        Some(Self { changed, ..version })
    }

    fn from_metadata(found: &fs::Metadata) -> Self {
        let seconds = u64::try_from(found.ctime()).unwrap_or(0);
        let nanos = u32::try_from(found.ctime_nsec()).unwrap_or(0);
        let changed = SystemTime::UNIX_EPOCH + Duration::new(seconds, nanos);
        Self { inode: (found.dev(), found.ino()), changed }
    }
}

pub(crate) fn versioned(path: &Path) -> (PathBuf, Option<FileVersion>) {
    (path.to_owned(), FileVersion::of(path))
}

/// Whether a folder that was listed at the version `planned` must be listed again. `None` is an
/// absent folder.
fn needs_listing(planned: Option<FileVersion>, now: Option<FileVersion>) -> bool {
    match planned.zip(now) {
        Some((planned, now)) if planned.inode == now.inode => {
            planned != now && now.changed.elapsed().is_ok_and(|age| age >= QUIET_PERIOD)
        }
        // The folder was replaced, and the mount on it has gone with the old one.
        _ => planned != now,
    }
}

/// The real path of the file `path`, and of each symlink that leads to it: a rename can put the
/// next secret at any of them.
fn symlink_chain(path: &Path) -> Vec<PathBuf> {
    let mut found = Vec::new();
    let mut next = std::path::absolute(path).ok();
    while let Some(path) = next.take().filter(|_| found.len() < MAX_LINKS) {
        // Devices and pipes hold nothing to hide.
        if !path.symlink_metadata().is_ok_and(|it| it.is_file() || it.is_symlink()) {
            break;
        }
        let folder = path.parent().and_then(|folder| fs::canonicalize(folder).ok());
        let Some((folder, name)) = folder.zip(path.file_name()) else { break };
        next = fs::read_link(&path).ok().map(|target| folder.join(target));
        found.push(folder.join(name));
    }
    found
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn finds_every_view_of_a_file_behind_symlinks() {
        let base = tempfile::tempdir().unwrap();
        let at = |path: &str| base.path().join(path);
        for folder in ["real/tools/live", "real/tools/archive", "real/tools/store", "private"] {
            fs::create_dir_all(at(folder)).unwrap();
        }
        fs::write(at("real/tools/archive/key1"), "").unwrap();
        fs::write(at("private/other"), "").unwrap();
        for (target, link) in [
            ("../archive/key1", "real/tools/live/key"),
            ("../real/tools/live/key", "private/key"),
            ("../real/tools/store", "private/store"),
            ("loop", "private/loop"),
            ("real", "alias"),
        ] {
            symlink(target, at(link)).unwrap();
        }
        let hidden =
            ["key", "store", "other", "loop", "absent"].map(|name| at("private").join(name));
        let plan = HidingPlan::new(&hidden, &[at("alias/tools")], &HiddenPaths::default());
        assert_eq!(plan.hidden_paths.folders, [at("alias/tools/store")]);
        assert_eq!(
            plan.hidden_paths.files,
            ["alias/tools/archive/key1", "alias/tools/live/key"].map(at)
        );
        assert!(!plan.is_outdated());
    }

    #[test]
    fn lists_a_changed_folder_again_only_after_it_has_settled() {
        let version = |inode, age| {
            Some(FileVersion { inode: (1, inode), changed: SystemTime::now() - QUIET_PERIOD * age })
        };
        let planned = version(1, 1000);
        assert!(!needs_listing(planned, planned));
        assert!(needs_listing(planned, version(1, 2)));
        let soon = SystemTime::now() + QUIET_PERIOD * 1000;
        assert!(!needs_listing(planned, Some(FileVersion { inode: (1, 1), changed: soon })));
        assert!(needs_listing(planned, version(2, 0)));
        assert!(needs_listing(planned, None));
    }
}
