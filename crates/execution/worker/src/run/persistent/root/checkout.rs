//! The files of a runner: its home folder with the sent checkout, and its `/tmp`. All functions
//! block, and after an error the files must not be used again.

use std::{
    fs::File,
    io::{self, Write},
    path::{Path, PathBuf},
    time::SystemTime,
};

use bbb_digest::Digest;
use bbb_platform::run::HOME;
use bbb_reapi::FileNode;
use bbb_sandbox_api::{OpenFolders, User};
use bbb_store::Subtree;

use super::{
    CopiedOutputs, PersistentRoot,
    bundles::Bundles,
    changes::{self, ChangesTarget},
    git::{GitFiles, GitUpdate},
    inputs::InputSync,
    leftovers::{Keep, KeptPaths, Sweep},
    saved::SavedTimes,
};
use crate::{
    folder::{cleanup::SharedFolder, parts::FolderPart},
    load::LoadedAction,
};

/// Writes the content of a blob.
pub(in crate::run) type ReadBlob<'a> = dyn Fn(Digest, &mut dyn Write) -> io::Result<()> + 'a;

pub(in crate::run) struct RunnerFiles {
    pub(super) root: PersistentRoot,
    git: GitFiles,
    bundles: Bundles,
    /// Those of the save that the files come from, until the first checkout.
    pub(super) saved_times: SavedTimes,
    /// The owner of the files, as the commands see it.
    user: User,
}

/// What becomes of the changes that earlier commands have made.
pub(in crate::run) enum EarlierChanges {
    /// All stay, unless the caller has changed the same file.
    Stay,
    /// The sent files are restored, and all others stay.
    StayBesideSentFiles,
    /// The sent files are restored, and only caches stay beside them.
    Go(KeptPaths),
}

impl RunnerFiles {
    /// The empty exec root in `folder`.
    pub(in crate::run) fn new(folder: SharedFolder, user: User) -> Self {
        Self {
            root: PersistentRoot::new(folder, None),
            git: GitFiles::default(),
            bundles: Bundles::default(),
            saved_times: SavedTimes::default(),
            user,
        }
    }

    /// Makes the sent files those of `tree`. The files that this writes get the current time.
    /// Returns the paths of those whose edits it has undone.
    pub(in crate::run) fn check_out(
        &mut self,
        tree: &Subtree,
        earlier: EarlierChanges,
        read_blob: &ReadBlob<'_>,
        open: &OpenFolders,
    ) -> io::Result<Vec<PathBuf>> {
        let root = self.root.open()?;
        let tree = &*self.bundles.expand(tree, read_blob)?;
        let read_blob = &self.bundles.reader(read_blob);
        let keeps_edits = matches!(earlier, EarlierChanges::Stay);
        if matches!(earlier, EarlierChanges::Go(_)) {
            self.git.renew_references(&mut self.root.placed);
        }
        let fill = |_: &Path, node: &FileNode, file: &mut File| read_blob(node.digest, file);
        let mut sync = InputSync::new(tree, &[], &fill, open, SystemTime::now());
        sync.keeps_edits = keeps_edits;
        sync.saved_times = std::mem::take(&mut self.saved_times);
        let synced = sync.run_in_order(&root, &mut self.root.placed)?;
        self.git.update(&GitUpdate {
            root: &root,
            tree,
            placed: &self.root.placed,
            read_blob,
            user: self.user,
            keeps_edits,
            has_written_files: synced.has_changes,
        })?;
        let EarlierChanges::Go(mut kept) = earlier else { return Ok(synced.restored) };
        for path in self.git.paths() {
            kept.add(&Path::new(HOME).join(path), Keep::Whole);
        }
        let sweep = Sweep { open, keeps_tagged: true };
        sweep.run(&root, Some(&mut self.root.placed), kept.below(HOME))?;
        let temporary = File::open(self.root.folder.part(FolderPart::Temporary))?;
        sweep.run(&temporary, None, kept.below("/tmp"))?;
        Ok(Vec::new())
    }

    /// Copies what differs from `tree`, which is that of the latest [`Self::check_out`].
    pub(in crate::run) fn copy_changes(
        &mut self,
        tree: &Subtree,
        read_blob: &ReadBlob<'_>,
        target: &ChangesTarget<'_>,
    ) -> io::Result<()> {
        let tree = self.bundles.expand(tree, read_blob)?;
        changes::collect((&self.root.open()?, &mut self.root.placed), &tree, read_blob, target)
    }

    /// Copies the outputs of `loaded`, at most `max_bytes`, into the action's `folder`. Their paths
    /// may lead through symlinks such as `bazel-bin`, but not out of the runner's folder.
    pub(in crate::run) fn copy_outputs(
        &self,
        loaded: &LoadedAction,
        folder: SharedFolder,
        max_bytes: u64,
    ) -> io::Result<CopiedOutputs> {
        let top = File::open(self.root.folder.path())?;
        let root = Path::new(FolderPart::Root.name());
        CopiedOutputs::through_links((&top, root), loaded, folder, max_bytes)
    }
}
