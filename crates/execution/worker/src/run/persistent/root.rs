//! The exec root of a persistent worker: one folder for the life of the process. Before a request,
//! `inputs` changes its files in place to those of the action. Afterwards `outputs` moves the
//! results to the action's own exec root. Whatever else the tool has created stays.
//!
//! The tool is suspended meanwhile, but it could set a timer that sends it `SIGCONT`, so safety
//! does not rest on the suspension:
//! - Files are copied in and out. The tool never shares an inode with the store or with an action's
//!   exec root.
//! - All access is through [`untrusted`](crate::untrusted).
//!
//! After an error the folder must not be used again. All functions block.

mod inputs;
mod outputs;

use std::{
    ffi::CString,
    fs::File,
    io,
    path::Path,
    sync::{Arc, Mutex},
    time::{Duration, SystemTime},
};

use bbb_reapi::{FileNode, OutputPath};
use bbb_sandbox_api::{ExecRootView, OpenFolders};
use bbb_sync::lock;

use self::inputs::{InputSync, PlacedFolder};
pub(super) use self::{inputs::Changes, outputs::CopiedOutputs};
use crate::{
    folder::{cleanup::SharedFolder, parts::FolderPart},
    load::LoadedAction,
    run::sandbox_cache::CacheGuard,
    untrusted::{open_folder, remove},
};

/// The least difference between the mtimes of two versions of a file, for tools that compare whole
/// seconds.
const TIME_STEP: Duration = Duration::from_secs(1);

/// The exec root of one process.
pub(super) struct PersistentRoot {
    /// The process's folder, of which the exec root is a part.
    folder: SharedFolder,
    placed: PlacedFolder,
    /// The time that the last update gave to the files that it wrote. Processes that share a
    /// `--sandbox_cache` share this too, so that no two versions of a file have the same time.
    modified: Arc<Mutex<Option<SystemTime>>>,
}

impl PersistentRoot {
    /// The empty exec root in `folder`.
    pub(super) fn new(folder: SharedFolder, cache: Option<&CacheGuard>) -> Self {
        let modified = cache.map(CacheGuard::last_input_time).unwrap_or_default();
        Self { folder, placed: PlacedFolder::default(), modified }
    }

    /// Makes the inputs those of `loaded`, which are staged in `staged`, and clears the paths of
    /// its outputs.
    pub(super) fn update(
        &mut self,
        loaded: &LoadedAction,
        staged: &ExecRootView,
        open: &OpenFolders,
    ) -> io::Result<Changes> {
        let modified = self.next_time();
        let root = self.open()?;
        remove_outputs(&root, loaded, open)?;
        let fill = |path: &Path, _: &FileNode, file: &mut File| {
            let source = staged.open(path).map_err(|error| error.source)?;
            // This makes a reflink where the file system has them.
            io::copy(&mut source.ok_or(io::ErrorKind::NotFound)?, file).map(drop)
        };
        InputSync::new(&loaded.inputs, &loaded.directories, &fill, open, modified)
            .run(&root, &mut self.placed)
    }

    /// Moves the outputs of `loaded`, at most `max_bytes`, into the action's `folder`.
    pub(super) fn take_outputs(
        &self,
        loaded: &LoadedAction,
        folder: SharedFolder,
        open: &OpenFolders,
        max_bytes: u64,
    ) -> io::Result<CopiedOutputs> {
        let root = self.open()?;
        let copied = CopiedOutputs::of(&root, loaded, folder, max_bytes)?;
        remove_outputs(&root, loaded, open)?;
        Ok(copied)
    }

    fn next_time(&self) -> SystemTime {
        let mut last = lock(&self.modified);
        // A new process sees the times of a plain execution.
        let next =
            last.map_or_else(bbb_disk::input_mtime, |last| SystemTime::now().max(last + TIME_STEP));
        *last.insert(next)
    }

    /// The tool cannot replace the root itself, which is its mount point.
    fn open(&self) -> io::Result<File> {
        File::open(self.folder.part(FolderPart::Root))
    }
}

fn remove_outputs(root: &File, loaded: &LoadedAction, open: &OpenFolders) -> io::Result<()> {
    for output in loaded.command.outputs.iter() {
        if let Some((parent, name)) = open_parent(root, &output.path)? {
            remove(&parent, &name, open, 0)?;
        }
    }
    Ok(())
}

/// The folder of `path`, and its name there. `None` unless only folders lead to it.
fn open_parent(root: &File, path: &OutputPath) -> io::Result<Option<(File, CString)>> {
    let (parent, name) = path.as_str().rsplit_once('/').unwrap_or((".", path.as_str()));
    Ok(open_folder(root, &CString::new(parent)?)?.zip(Some(CString::new(name)?)))
}
