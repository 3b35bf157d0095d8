//! The files of a runner: its home folder with the sent checkout, and its `/tmp`.
//!
//! `bundles` unpacks the small files of a call, `sync` writes the sent files, and `git` completes
//! their repositories. `sweep` removes what an earlier job has made. After the command, `outputs`
//! copies what the caller has named, and `changes` what the command has changed.
//!
//! The runner's processes may be running, so all access is through [`bbb_worker::untrusted`]. All
//! functions block, and after an error the files must not be used again.

mod bundles;
pub(crate) mod changes;
mod git;
pub(crate) mod outputs;
pub(crate) mod sweep;
pub(crate) mod sync;

use std::{
    ffi::{CStr, CString, OsStr},
    fs::File,
    io::{self, Write},
    os::unix::ffi::OsStrExt as _,
    path::{Path, PathBuf},
    time::{Duration, SystemTime},
};

use bbb_digest::Digest;
use bbb_platform::run::HOME;
use bbb_sandbox_api::{OpenFolders, User};
use bbb_store::{Cas, ReadOptions, Subtree};
use bbb_worker::{
    parts::{FolderPart, SharedFolder},
    untrusted::open_folder,
};
use futures::TryStreamExt as _;

use self::{
    bundles::Bundles,
    changes::ReturnFolder,
    git::{GitFiles, GitUpdate},
    sweep::Sweep,
    sync::{FileSync, PlacedFolder, SameFiles},
};
use crate::kept::KeptPaths;

/// Writes the content of a blob.
pub(crate) type ReadBlob<'a> = dyn Fn(Digest, &mut dyn Write) -> io::Result<()> + 'a;

pub(crate) struct RunnerFiles {
    pub(crate) folder: SharedFolder,
    /// The sent files in the home folder.
    pub(crate) placed: PlacedFolder,
    git: GitFiles,
    bundles: Bundles,
    /// The owner of the files, as the commands see it.
    user: User,
}

/// What a call is to its runner, which decides what becomes of the changes of earlier commands.
pub(crate) enum Turn {
    /// A later step of a CI job. All changes stay, unless the caller has changed the same file.
    NextStep,
    /// A later call outside of CI. The sent files and the repositories are restored, and other
    /// files stay.
    NextCall,
    /// The first call of a job. The sent files are restored, and only `kept` stays beside them.
    NewJob {
        kept: KeptPaths,
        /// Set if the job keeps a folder. The sent files must then be newer than all in there.
        renews_times: bool,
    },
}

impl RunnerFiles {
    pub(crate) fn new(folder: SharedFolder, user: User) -> Self {
        let (placed, git, bundles) = Default::default();
        Self { folder, placed, git, bundles, user }
    }

    /// Makes the sent files those of `tree`. Returns the paths at which that has undone a change of
    /// the same job.
    pub(crate) fn check_out(
        &mut self,
        tree: &Subtree,
        turn: Turn,
        read_blob: &ReadBlob<'_>,
        open: &OpenFolders,
    ) -> io::Result<Vec<PathBuf>> {
        let home = self.open(FolderPart::Root)?;
        let tree = &*self.bundles.expand(tree, read_blob)?;
        let read_blob = &self.bundles.reader(read_blob);
        let same_files = match turn {
            Turn::NextStep => SameFiles::Stay,
            Turn::NewJob { renews_times: true, .. } => SameFiles::AreRenewed,
            Turn::NextCall | Turn::NewJob { .. } => SameFiles::AreRestored,
        };
        let mut sync = FileSync {
            read_blob,
            open,
            same_files,
            // Python, for one, imports a folder that has nothing but its cache.
            removes_folders: matches!(turn, Turn::NextCall),
            now: SystemTime::now(),
            has_changes: false,
            restored: Vec::new(),
        };
        sync.run(&home, tree, &mut self.placed)?;
        self.git.update(&GitUpdate {
            root: &home,
            tree,
            placed: &self.placed,
            read_blob,
            user: self.user,
            keeps_edits: same_files == SameFiles::Stay,
            has_written_files: sync.has_changes,
        })?;
        match turn {
            Turn::NextStep => {}
            Turn::NextCall => {
                self.sweep_git_folders(&home, open)?;
                sync.restored.extend(changes::remove_earlier(
                    &home,
                    &self.placed,
                    tree,
                    read_blob,
                )?);
            }
            Turn::NewJob { mut kept, .. } => {
                self.git.paths().for_each(|path| kept.add(&Path::new(HOME).join(path)));
                let sweep = Sweep { kept: &kept, open };
                sweep.run(&home, HOME.as_ref(), Some(&self.placed))?;
                sweep.run(&self.open(FolderPart::Temporary)?, "/tmp".as_ref(), None)?;
                sync.restored.clear();
            }
        }
        Ok(sync.restored)
    }

    /// Copies what differs from `tree`, which is that of the latest [`Self::check_out`].
    pub(crate) fn copy_changes(
        &mut self,
        tree: &Subtree,
        read_blob: &ReadBlob<'_>,
        target: &ReturnFolder,
    ) -> io::Result<()> {
        let tree = self.bundles.expand(tree, read_blob)?;
        changes::collect(&self.open(FolderPart::Root)?, &mut self.placed, &tree, read_blob, target)
    }

    /// Removes what commands have added to the repositories, such as a tag or a stash.
    fn sweep_git_folders(&self, home: &File, open: &OpenFolders) -> io::Result<()> {
        let mut kept = KeptPaths::default();
        self.git.paths().for_each(|path| kept.add(&path));
        for path in self.git.folders() {
            let folder = open_folder(home, &CString::new(&*path)?)?;
            let (folder, placed) =
                folder.zip(self.placed.below(&path)).ok_or(io::ErrorKind::NotFound)?;
            Sweep { kept: &kept, open }.run(&folder, &Path::new("/").join(path), Some(placed))?;
        }
        Ok(())
    }

    /// No command can replace a part itself, which is a mount point.
    fn open(&self, part: FolderPart) -> io::Result<File> {
        File::open(self.folder.part(part))
    }
}

pub(crate) fn os_str(name: &CStr) -> &OsStr {
    OsStr::from_bytes(name.to_bytes())
}

/// How long it takes until the clock shows a later second than `time`; at most a second.
pub(crate) fn rest_of_second(time: SystemTime) -> Duration {
    let since_epoch = |time: SystemTime| time.duration_since(SystemTime::UNIX_EPOCH).ok();
    match since_epoch(time).zip(since_epoch(SystemTime::now())) {
        Some((then, now)) if then.as_secs() == now.as_secs() => {
            Duration::from_secs(now.as_secs() + 1) - now
        }
        _ => Duration::ZERO,
    }
}

pub(crate) async fn copy_blob(
    cas: &dyn Cas,
    digest: Digest,
    file: &mut dyn Write,
) -> io::Result<()> {
    if digest.is_empty() {
        return Ok(());
    }
    let blob = cas.get(digest, ReadOptions::ALL).await.map_err(io::Error::other)?;
    let mut pieces = blob.into_stream();
    let mut written_bytes = 0;
    while let Some(piece) = pieces.try_next().await.map_err(io::Error::other)? {
        file.write_all(&piece)?;
        written_bytes += piece.len() as u64;
    }
    if written_bytes != digest.size_bytes() {
        return Err(io::Error::other(format!("got {written_bytes} bytes of {digest}")));
    }
    Ok(())
}
