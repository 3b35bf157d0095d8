//! [`Decoy`]: a likeness of a plain folder, which a clean-up job damages before that folder.
//!
//! Its entries have the names, sizes, modes and times of the inputs, so a job selects both. It is
//! made first, because no ctime or birth time can be imitated. And it is listed first, because the
//! command may end while the job is under way. All functions block.

use std::{
    fs, io,
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
};

use bbb_reapi::FileNode;

use crate::{
    error::Error,
    layout::{FileCreation, creation_error, make_directories},
    plan::{Plan, PlannedDirectory},
    request::StagingRequest,
    tree_writer::{TreeWriter, mode},
};

/// File systems list these forwards, backwards or by a hash. Two neighbors then ascend, almost
/// always.
const FOLDER_NAMES: [&str; 8] = ["b", "a", "c", "d", "e", "f", "g", "h"];

/// A decoy that is being made.
pub(crate) struct Decoy {
    pub(crate) path: PathBuf,
    /// The empty folder for the real inputs.
    pub(crate) original: PathBuf,
    writer: TreeWriter,
}

impl Decoy {
    /// Creates both folders in the empty `parent`. All entries of `plan` must be new.
    pub(crate) fn make(
        parent: &Path,
        plan: &Plan,
        request: &StagingRequest,
    ) -> Result<Self, Error> {
        let (path, original) = make_ordered_folders(parent).map_err(Error::of_root)?;
        let mut writer = TreeWriter::open(&path).map_err(Error::of_root)?.with_times(request.times);
        plan.lay_out(&mut writer, FileCreation::WithContent)?;
        for_each_file(plan, |directory, file| writer.make_sparse_file(directory, file))?;
        make_directories(&mut writer, &request.tree, &request.directories)
            .map_err(Error::of_root)?;
        Ok(Self { path, original, writer })
    }

    /// Replaces the likeness of each hard link with another link, which alone is as old.
    pub(crate) fn imitate_links(&self, plan: &Plan) -> Result<(), Error> {
        let link = self.path.with_extension("link");
        for_each_file(plan, |directory, file| {
            let path = Path::new(directory).join(file.name.as_str());
            let (original, likeness) = (self.original.join(&path), self.path.join(&path));
            // The path may be too long, or the file may have reached the limit of links.
            if original.symlink_metadata().is_ok_and(|found| found.nlink() > 1)
                && fs::hard_link(original, &link).is_ok()
            {
                // This fails if a job has taken the likeness, which a rename alone would hide.
                fs::remove_file(&likeness)?;
                fs::rename(&link, likeness)?;
            }
            Ok(())
        })
    }

    /// Call this before the directories of the inputs are finished.
    pub(crate) fn finish(mut self, plan: &Plan) -> Result<(), Error> {
        let finished =
            plan.directories.iter().try_for_each(|PlannedDirectory { path, tree, .. }| {
                self.writer.finish_directory(path, Some(tree))?;
                // The command may unlock the original, which lets a job delete there.
                let Some(bits) = tree.directory().properties.unix_mode else { return Ok(()) };
                Ok(rustix::fs::fchmod(self.writer.directory(path)?, mode(bits | 0o700))?)
            });
        finished.map_err(Error::of_root)
    }
}

/// Makes two folders, of which the first comes first in a listing, and also in a sorted one.
fn make_ordered_folders(parent: &Path) -> io::Result<(PathBuf, PathBuf)> {
    FOLDER_NAMES.iter().try_for_each(|name| fs::create_dir(parent.join(name)))?;
    let listed = fs::read_dir(parent)?.map(|entry| Ok(entry?.path()));
    let mut listed = listed.collect::<io::Result<Vec<_>>>()?;
    let start = listed.windows(2).position(<[_]>::is_sorted).unwrap_or(0);
    listed.rotate_left(start);
    let mut listed = listed.into_iter();
    let pair = listed.next().zip(listed.next()).ok_or(io::ErrorKind::NotFound)?;
    listed.try_for_each(fs::remove_dir)?;
    Ok(pair)
}

fn for_each_file(
    plan: &Plan,
    mut make: impl FnMut(&str, &FileNode) -> io::Result<()>,
) -> Result<(), Error> {
    for PlannedDirectory { path, node, .. } in &plan.directories {
        for file in &node.directory.files {
            let fault = |error| creation_error(path, &node.directory, file.name.as_str(), error);
            make(path, file).map_err(fault)?;
        }
    }
    Ok(())
}
