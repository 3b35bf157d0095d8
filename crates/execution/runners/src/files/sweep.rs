//! Removes what a job has left in the folders of a runner, apart from what the next job inherits.

use std::{
    collections::BTreeSet,
    fs::File,
    io,
    path::{Path, PathBuf},
};

use bbb_sandbox_api::OpenFolders;
use bbb_worker::untrusted::{deeper, names, open_folder, remove, remove_if_unused, reset_mode};

use super::{os_str, sync::PlacedFolder};
use crate::kept::{Fate, KeptPaths};

/// With this attribute, a folder of an overlay's upper layer hides that of the image.
const OPAQUE: &str = "user.overlay.opaque";

/// How many paths [`list_unkept`] lists. A sandbox adds far fewer mount points to an image.
const MAX_LISTED: usize = 1024;

pub(crate) struct Sweep<'a> {
    pub(crate) kept: &'a KeptPaths,
    pub(crate) open: &'a OpenFolders,
}

impl Sweep<'_> {
    /// Empties the folder `at`, which a command sees at `path`, apart from what is kept and from
    /// what is `placed` there.
    pub(crate) fn run(
        &self,
        at: &File,
        path: &Path,
        placed: Option<&PlacedFolder>,
    ) -> io::Result<()> {
        let depth = deeper(path.iter().count())?;
        reset_mode(at)?;
        // A job may have replaced a folder of the image that leads to a kept one. Most folders have
        // no such attribute.
        let _ = rustix::fs::fremovexattr(at, OPAQUE);
        for name in names(at)? {
            let name = name?;
            if placed.is_some_and(|placed| placed.files.contains_key(&name)) {
                continue;
            }
            let path = path.join(os_str(&name));
            let sent = placed.and_then(|placed| placed.folders.get(&name));
            match (self.kept.fate(&path), open_folder(at, &name)?) {
                (Fate::Kept, _) | (Fate::PartlyKept, None) => {}
                (_, Some(folder)) if sent.is_some() => self.run(&folder, &path, sent)?,
                (Fate::PartlyKept, Some(folder)) => self.run(&folder, &path, None)?,
                (Fate::AboveKept, Some(folder)) => {
                    self.run(&folder, &path, None)?;
                    remove_if_unused(at, &name, &folder, self.open)?;
                }
                (Fate::Removed, _) | (_, None) => remove(at, &name, self.open, depth)?,
            }
        }
        Ok(())
    }
}

/// Adds to `unkept` the paths below the folder `at` that are not `kept` and lead to nothing that
/// is. The list ends early after [`MAX_LISTED`].
pub(crate) fn list_unkept(
    (at, path): (&File, &Path),
    kept: &KeptPaths,
    unkept: &mut BTreeSet<PathBuf>,
) -> io::Result<()> {
    deeper(path.iter().count())?;
    for name in names(at)? {
        let name = name?;
        let path = path.join(os_str(&name));
        let fate = kept.fate(&path);
        if unkept.len() > MAX_LISTED || fate == Fate::Kept {
            continue;
        }
        let folder = open_folder(at, &name)?;
        if fate == Fate::Removed || fate == Fate::AboveKept && folder.is_none() {
            unkept.insert(path.clone());
        }
        if let Some(folder) = folder {
            list_unkept((&folder, &path), kept, unkept)?;
        }
    }
    Ok(())
}
