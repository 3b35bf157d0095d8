//! Reads an exec root after its action has ended, without mounting it. The worker collects outputs
//! through this view.
//!
//! Overlay layers are merged as the kernel does it, including whiteouts and opaque directories.
//! Paths and files are untrusted. Paths are resolved one component at a time on descriptors.
//! Symlinks are followed only within the tree and never in the last component. Special files are
//! never read. Unreadable entries are made readable.
//!
//! All functions block on the file system.

mod layer;

use std::collections::{HashMap, VecDeque};
use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::io;
use std::os::fd::OwnedFd;
use std::path::{Component, Path, PathBuf};
use std::sync::{Mutex, PoisonError};
use std::time::SystemTime;

use crate::request::ExecRoot;
use layer::{EntryStat, OriginalModes};

/// The maximum number of symlinks followed for one path, as in the kernel.
const MAX_LINKS: u32 = 40;

/// The merged state of an exec root.
pub struct ExecRootView {
    /// Host paths of the layers, uppermost first.
    layers: Vec<PathBuf>,
    is_overlay: bool,
    mount_point: PathBuf,
    original_modes: OriginalModes,
    /// The parent of the path that was looked up last. Outputs are sorted, so most share it.
    last_parent: Mutex<Option<(PathBuf, Folder)>>,
}

/// The metadata of one path in the exec root.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ExecRootEntry {
    /// The file type.
    pub kind: FileKind,
    /// Permission bits as the action left them.
    pub mode: u32,
    /// Length in bytes, of regular files.
    pub size_bytes: u64,
    /// When its content was changed last.
    pub modified: SystemTime,
    /// The location on the host.
    pub origin: Origin,
}

/// The kinds of files.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum FileKind {
    /// A regular file.
    File,
    /// A folder.
    Folder,
    /// A symbolic link and its target.
    Link(OsString),
    /// A FIFO, socket or device.
    Special,
}

/// An entry's layer and its symlink-free host path.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Origin {
    /// In the upper layer: made or changed by the action, and free to be moved away.
    Upper(PathBuf),
    /// In a lower layer: an unchanged input, shared with other actions.
    Lower(PathBuf),
    /// In a plain exec root: either an input or an output.
    Plain(PathBuf),
}

impl Origin {
    /// The host path.
    #[must_use]
    pub fn path(&self) -> &Path {
        match self {
            Origin::Upper(path) | Origin::Lower(path) | Origin::Plain(path) => path,
        }
    }
}

/// An I/O error of the host's file system. A missing path is not an error.
#[derive(Debug, thiserror::Error)]
#[error("cannot read {} of an exec root", path.display())]
pub struct ViewError {
    /// The path in the exec root.
    pub path: PathBuf,
    /// The OS error.
    pub source: io::Error,
}

/// A merged folder: its descriptors in all layers that contain it, uppermost first.
struct Folder {
    /// Each with its index in `ExecRootView::layers`.
    parts: Vec<(usize, OwnedFd)>,
    /// The path relative to each layer's root.
    path: PathBuf,
}

impl ExecRootView {
    /// A view of `root`, which was mounted at `mount_point`. Absolute symlinks below `mount_point`
    /// resolve inside the view.
    #[must_use]
    pub fn new(root: &ExecRoot, mount_point: &Path) -> Self {
        let (layers, is_overlay) = match root {
            ExecRoot::Plain(folder) => (vec![folder.clone()], false),
            ExecRoot::Overlay { lowers, upper, .. } => {
                (std::iter::once(upper).chain(lowers).cloned().collect(), true)
            }
        };
        ExecRootView {
            layers,
            is_overlay,
            mount_point: mount_point.to_owned(),
            original_modes: Mutex::new(HashMap::new()),
            last_parent: Mutex::new(None),
        }
    }

    /// Looks up `path`. Follows symlinks within the exec root, except in the last component.
    ///
    /// Returns `None` if the path does not exist or leaves the exec root.
    ///
    /// # Errors
    /// If the host's file system fails.
    pub fn look_up(&self, path: &Path) -> Result<Option<ExecRootEntry>, ViewError> {
        self.walk_from_parent(path)
            .map(|found| found.map(|(entry, _)| entry))
            .map_err(error_at(path))
    }

    /// The entries of the folder at `path`, sorted by name; `None` if there is no folder.
    ///
    /// # Errors
    /// If the host's file system fails.
    pub fn list(&self, path: &Path) -> Result<Option<Vec<(OsString, ExecRootEntry)>>, ViewError> {
        let Some((_, Resolved::Folder(folder))) = self.walk(path).map_err(error_at(path))? else {
            return Ok(None);
        };
        let mut entries = Vec::new();
        for name in layer::names(&folder.parts).map_err(error_at(path))? {
            if let Some((entry, _)) =
                self.look_up_child(&folder, &name).map_err(error_at(&path.join(&name)))?
            {
                entries.push((name, entry));
            }
        }
        Ok(Some(entries))
    }

    /// The regular file at `path`, for reading; `None` if there is something else or nothing.
    ///
    /// # Errors
    /// If the host's file system fails.
    pub fn open(&self, path: &Path) -> Result<Option<File>, ViewError> {
        match self.walk(path).map_err(error_at(path))? {
            Some((ExecRootEntry { kind: FileKind::File, .. }, Resolved::Leaf { folder, name })) => {
                layer::open_file(&folder, &name, &self.original_modes).map_err(error_at(path))
            }
            _ => Ok(None),
        }
    }

    /// Like `walk`, but takes one step if the parent is the same folder as last time.
    fn walk_from_parent(&self, path: &Path) -> io::Result<Option<(ExecRootEntry, Resolved)>> {
        let Some((parent, name)) = path.parent().zip(path.file_name()) else {
            return self.walk(path);
        };
        let mut last = self.last_parent.lock().unwrap_or_else(PoisonError::into_inner);
        if last.as_ref().is_none_or(|(last, _)| last != parent) {
            *last = match self.walk(parent)? {
                Some((_, Resolved::Folder(folder))) => Some((parent.to_owned(), folder)),
                _ => None,
            };
        }
        match &*last {
            Some((_, folder)) => self.look_up_child(folder, name),
            // The parent may be a symlink, which only `walk` follows.
            None => self.walk(path),
        }
    }

    /// Resolves `path` from the root, one name at a time. `None` if it is absent or leaves the exec
    /// root.
    fn walk(&self, path: &Path) -> io::Result<Option<(ExecRootEntry, Resolved)>> {
        let mut remaining = VecDeque::new();
        if !push_front(&mut remaining, path, None) {
            return Ok(None);
        }
        let mut links = 0;
        let mut folders = vec![self.root()?];
        while let Some(name) = remaining.pop_front() {
            let Some(folder) = folders.last() else { return Ok(None) };
            if name == ".." {
                folders.pop();
                continue;
            }
            match self.look_up_child(folder, &name)? {
                None => return Ok(None),
                Some((_, Resolved::Folder(folder))) => folders.push(folder),
                Some((ExecRootEntry { kind: FileKind::Link(target), .. }, _))
                    if !remaining.is_empty() =>
                {
                    links += 1;
                    let target = Path::new(&target);
                    if links > MAX_LINKS
                        || !push_front(&mut remaining, target, Some(&self.mount_point))
                    {
                        return Ok(None);
                    }
                    if target.is_absolute() {
                        folders.truncate(1);
                    }
                }
                Some(leaf) if remaining.is_empty() => return Ok(Some(leaf)),
                Some(_) => return Ok(None),
            }
        }
        let Some(folder) = folders.pop() else { return Ok(None) };
        let Some((layer, fd)) = folder.parts.first() else { return Ok(None) };
        let entry_stat = layer::stat_entry(fd, OsStr::new(""), &self.original_modes)?;
        let origin = self.origin(*layer, &folder.path);
        Ok(entry_stat.map(|entry_stat| (entry(entry_stat, origin), Resolved::Folder(folder))))
    }

    fn root(&self) -> io::Result<Folder> {
        let mut parts = Vec::with_capacity(self.layers.len());
        for (layer, path) in self.layers.iter().enumerate() {
            match layer::open_root(path, &self.original_modes) {
                Ok(root) => parts.push((layer, root)),
                // Without namespaces an action may have removed or replaced its own exec root.
                Err(error) if !self.is_overlay && layer::is_missing_or_not_directory(&error) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(Folder { parts, path: PathBuf::new() })
    }

    /// Looks up one name in a merged folder, following the overlay rules.
    fn look_up_child(
        &self,
        folder: &Folder,
        name: &OsStr,
    ) -> io::Result<Option<(ExecRootEntry, Resolved)>> {
        let path = folder.path.join(name);
        let mut merged: Option<(ExecRootEntry, Vec<(usize, OwnedFd)>)> = None;
        for (layer, parent) in &folder.parts {
            let Some(entry_stat) = layer::stat_entry(parent, name, &self.original_modes)? else {
                continue;
            };
            if self.is_overlay && layer::is_whiteout(parent, name, &entry_stat)? {
                break;
            }
            if entry_stat.kind != FileKind::Folder {
                if merged.is_none() {
                    let entry = entry(entry_stat, self.origin(*layer, &path));
                    let folder = parent.try_clone()?;
                    return Ok(Some((entry, Resolved::Leaf { folder, name: name.to_owned() })));
                }
                break;
            }
            let fd = layer::open_folder(parent, name, &self.original_modes)?;
            let is_opaque = self.is_overlay && layer::is_opaque(&fd)?;
            match &mut merged {
                Some((_, parts)) => parts.push((*layer, fd)),
                None => {
                    merged =
                        Some((entry(entry_stat, self.origin(*layer, &path)), vec![(*layer, fd)]));
                }
            }
            if is_opaque {
                break;
            }
        }
        Ok(merged.map(|(entry, parts)| (entry, Resolved::Folder(Folder { parts, path }))))
    }

    fn origin(&self, layer: usize, path: &Path) -> Origin {
        let path = self.layers[layer].join(path);
        match layer {
            _ if !self.is_overlay => Origin::Plain(path),
            0 => Origin::Upper(path),
            _ => Origin::Lower(path),
        }
    }
}

/// Where a walk ended.
enum Resolved {
    Folder(Folder),
    Leaf { folder: OwnedFd, name: OsString },
}

fn error_at(path: &Path) -> impl FnOnce(io::Error) -> ViewError {
    move |source| ViewError { path: path.to_owned(), source }
}

fn entry(entry_stat: EntryStat, origin: Origin) -> ExecRootEntry {
    let EntryStat { kind, mode, size_bytes, modified, .. } = entry_stat;
    ExecRootEntry { kind, mode, size_bytes, modified, origin }
}

/// Prepends the components of `path` to `remaining`. Returns false if the path starts outside the
/// exec root.
///
/// An absolute path is accepted only as a symlink target below `mount_point`.
fn push_front(remaining: &mut VecDeque<OsString>, path: &Path, mount_point: Option<&Path>) -> bool {
    let relative = match (path.is_absolute(), mount_point) {
        (false, _) => path,
        (true, Some(mount_point)) => match crate::below_exec_root(path, mount_point) {
            Some(relative) => relative,
            None => return false,
        },
        (true, None) => return false,
    };
    for part in relative.components().rev() {
        match part {
            Component::Normal(name) => remaining.push_front(name.to_owned()),
            Component::ParentDir => remaining.push_front("..".into()),
            Component::CurDir | Component::RootDir | Component::Prefix(_) => {}
        }
    }
    true
}

#[cfg(test)]
mod tests;
