//! Removes what a job has left in the folders of a runner, apart from its caches.
//!
//! An *environment* is a folder of installed packages. It is no cache even if it has the tag of
//! one, because it lets a build pass that no longer declares a dependency.

use std::{
    collections::{BTreeSet, HashMap},
    ffi::{CStr, CString, OsStr},
    fs::File,
    io,
    os::unix::ffi::OsStrExt as _,
    path::{Component, Path, PathBuf},
};

use bbb_sandbox_api::OpenFolders;
use rustix::fs::{Dir, FileType};

use super::{
    deeper,
    inputs::{FileStamp, PlacedFolder, reset_mode},
    names, open_folder, remove, remove_if_unused,
};

/// The mark of the Cache Directory Tagging Specification.
const CACHE_TAG: &CStr = c"CACHEDIR.TAG";

/// An environment of Python or Conda has one of these.
const ENVIRONMENT_MARKS: [&CStr; 2] = [c"pyvenv.cfg", c"conda-meta"];
const NODE_ENVIRONMENT: &CStr = c"node_modules";

/// How deep in a cache environments are looked for, such as `~/.cache/pypoetry/virtualenvs/NAME`.
const ENVIRONMENT_DEPTH: usize = 3;

/// Marks a profile's folder in Cargo's `target`. The files directly in there are links to the
/// programs, which each build makes again.
const CARGO_PROFILE_MARK: &CStr = c".fingerprint";

/// Marks `target` itself, and names the folder of its archives.
const CARGO_TARGET_MARK: &CStr = c".rustc_info.json";
const CARGO_ARCHIVES: &CStr = c"package";

/// With this attribute, a folder of an overlay's upper layer hides that of the image.
const OPAQUE: &str = "user.overlay.opaque";

/// How many paths [`unkept_paths`] lists. A sandbox adds far fewer mount points to an image.
const MAX_LISTED: usize = 1024;

/// A set of absolute paths, or those of it that are below one folder.
#[derive(Clone, Default)]
pub(in crate::run) struct KeptPaths {
    /// Set if this path is in the set.
    keep: Option<Keep>,
    below: HashMap<CString, KeptPaths>,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::run) enum Keep {
    WithoutEnvironments,
    Whole,
}

pub(in crate::run) struct Sweep<'a> {
    pub(in crate::run) open: &'a OpenFolders,
    /// Whether each folder with [`CACHE_TAG`] is a cache.
    pub(in crate::run) keeps_tagged: bool,
}

/// What becomes of a folder that is not kept whole.
pub(super) enum Fate {
    /// It stays, apart from the environments and the programs in it.
    Cache,
    /// It is a part of the sent tree, and may hold caches.
    Sent,
    /// It stays only if it holds caches.
    Searched,
    Removed,
}

impl KeptPaths {
    pub(in crate::run) fn add(&mut self, path: &Path, keep: Keep) {
        let mut names = Vec::new();
        for part in path.components() {
            match part {
                Component::Normal(name) => names.extend(CString::new(name.as_bytes())),
                Component::ParentDir => drop(names.pop()),
                _ => {}
            }
        }
        names.truncate(super::MAX_DEPTH);
        let node = names.into_iter().fold(self, |node, name| node.below.entry(name).or_default());
        node.keep = node.keep.max(Some(keep));
    }

    /// Those at or below an entry of this folder.
    pub(super) fn at(&self, name: &CStr) -> Option<&Self> {
        self.below.get(name)
    }

    pub(super) fn is_whole(&self) -> bool {
        self.keep == Some(Keep::Whole)
    }

    /// Those below a top-level folder.
    pub(super) fn below(&self, folder: &str) -> Option<&Self> {
        self.below.get(&CString::new(folder.trim_start_matches('/')).ok()?)
    }
}

impl Sweep<'_> {
    /// Empties `top`, apart from the caches and from what is `placed` there.
    pub(super) fn run(
        &self,
        top: &File,
        placed: Option<&mut PlacedFolder>,
        kept: Option<&KeptPaths>,
    ) -> io::Result<()> {
        if kept.is_some_and(KeptPaths::is_whole) {
            return Ok(());
        }
        self.folder(top, placed, kept, 0)
    }

    /// Like [`Self::run`], for the upper layer of an image that is not mounted.
    pub(in crate::run) fn run_on_layer(&self, top: &File, kept: &KeptPaths) -> io::Result<()> {
        self.run(top, None, Some(kept))?;
        reveal_image(top, kept)
    }

    fn folder(
        &self,
        at: &File,
        mut placed: Option<&mut PlacedFolder>,
        kept: Option<&KeptPaths>,
        depth: usize,
    ) -> io::Result<()> {
        reset_mode(at)?;
        for name in names(at)? {
            let name = name?;
            let kept = kept.and_then(|kept| kept.at(&name));
            if kept.is_some_and(KeptPaths::is_whole)
                || placed.as_ref().is_some_and(|it| it.files.contains_key(&name))
            {
                continue;
            }
            let Some(folder) = open_folder(at, &name)? else {
                remove(at, &name, self.open, depth)?;
                continue;
            };
            let inner = placed.as_mut().and_then(|placed| placed.folders.get_mut(&name));
            match self.fate((&folder, &name), inner.as_deref(), kept) {
                Fate::Cache => self.clean_cache(&folder, kept)?,
                Fate::Sent => self.folder(&folder, inner, kept, deeper(depth)?)?,
                Fate::Removed => remove(at, &name, self.open, depth)?,
                Fate::Searched => {
                    self.folder(&folder, None, kept, deeper(depth)?)?;
                    remove_if_unused(at, &name, &folder, self.open)?;
                }
            }
        }
        placed.into_iter().for_each(|it| it.folders.retain(|_, inner| inner.digest.is_some()));
        Ok(())
    }

    pub(super) fn fate(
        &self,
        (folder, name): (&File, &CStr),
        placed: Option<&PlacedFolder>,
        kept: Option<&KeptPaths>,
    ) -> Fate {
        if kept.is_some_and(|kept| kept.keep.is_some()) {
            Fate::Cache
        } else if placed.is_some_and(|placed| placed.digest.is_some()) {
            Fate::Sent
        } else if kept.is_none() && (placed.is_some() || is_environment(folder, name)) {
            // Not even a tagged folder stays in one that is no longer sent. Python would import
            // that as a package.
            Fate::Removed
        } else if self.keeps_tagged
            && FileStamp::at(folder, CACHE_TAG).is_some()
            && !is_environment(folder, name)
        {
            Fate::Cache
        } else {
            Fate::Searched
        }
    }

    /// Removes the environments in a cache, and the products of Cargo. A job that no longer builds
    /// a program must not find it.
    pub(super) fn clean_cache(&self, at: &File, kept: Option<&KeptPaths>) -> io::Result<()> {
        self.clean_levels(at, kept, ENVIRONMENT_DEPTH)
    }

    fn clean_levels(&self, at: &File, kept: Option<&KeptPaths>, levels: usize) -> io::Result<()> {
        if FileStamp::at(at, CARGO_TARGET_MARK).is_some() {
            remove(at, CARGO_ARCHIVES, self.open, 0)?;
        }
        let has_programs = FileStamp::at(at, CARGO_PROFILE_MARK).is_some();
        for entry in Dir::read_from(at)? {
            let entry = entry?;
            let name = entry.file_name();
            let kept = kept.and_then(|kept| kept.below.get(name));
            if !has_programs
                && !matches!(entry.file_type(), FileType::Directory | FileType::Unknown)
                || matches!(name.to_bytes(), b"." | b"..")
                || kept.is_some_and(KeptPaths::is_whole)
            {
                continue;
            }
            let Some(folder) = open_folder(at, name)? else {
                if has_programs {
                    remove(at, name, self.open, 0)?;
                }
                continue;
            };
            if has_environment_mark(&folder) {
                remove(at, name, self.open, 0)?;
            } else if levels > 1 {
                self.clean_levels(&folder, kept, levels - 1)?;
            }
        }
        Ok(())
    }
}

/// The paths below `top` that are not `kept` and lead to nothing that is. The list ends early after
/// [`MAX_LISTED`].
pub(in crate::run) fn unkept_paths(top: &File, kept: &KeptPaths) -> io::Result<BTreeSet<PathBuf>> {
    fn list(
        at: &File,
        path: &Path,
        kept: Option<&KeptPaths>,
        all: &mut BTreeSet<PathBuf>,
    ) -> io::Result<()> {
        for name in names(at)? {
            let name = name?;
            let kept = kept.and_then(|kept| kept.below.get(&name));
            if all.len() > MAX_LISTED || kept.is_some_and(|kept| kept.keep.is_some()) {
                continue;
            }
            let (path, folder) =
                (path.join(OsStr::from_bytes(name.to_bytes())), open_folder(at, &name)?);
            deeper(path.components().count())?;
            if kept.is_none() || folder.is_none() {
                all.insert(path.clone());
            }
            folder.map_or(Ok(()), |folder| list(&folder, &path, kept, all))?;
        }
        Ok(())
    }
    let mut all = BTreeSet::new();
    list(top, Path::new(""), Some(kept), &mut all).map(|()| all)
}

/// A job may have replaced a folder of the image that leads to a cache.
fn reveal_image(at: &File, kept: &KeptPaths) -> io::Result<()> {
    for (name, kept) in kept.below.iter().filter(|(_, kept)| kept.keep.is_none()) {
        if let Some(folder) = open_folder(at, name)? {
            // Most have no such attribute.
            let _ = rustix::fs::fremovexattr(&folder, OPAQUE);
            reveal_image(&folder, kept)?;
        }
    }
    Ok(())
}

fn is_environment(folder: &File, name: &CStr) -> bool {
    name == NODE_ENVIRONMENT || has_environment_mark(folder)
}

fn has_environment_mark(folder: &File) -> bool {
    ENVIRONMENT_MARKS.iter().any(|mark| FileStamp::at(folder, mark).is_some())
}
