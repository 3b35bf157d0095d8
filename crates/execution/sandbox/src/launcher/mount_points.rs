//! Creates mount points for exec roots in the shared root, on demand. Called by the launcher.
//!
//! Clients may choose a new path for every action, so the number of directories is bounded. At the
//! bound, all unused ones are removed.

use std::fs;
use std::path::{Component, Path, PathBuf};

use rustix::fs::{AtFlags, Mode};

use super::mount_paths::is_temporary;
use super::template::RootTemplate;
use crate::setup_error::{SetupError, SetupStep};

/// The number of directories at which unused ones are removed. It is checked before a mount point
/// is created, so a deep path can take the count beyond it.
const MAX_DIRECTORIES: usize = 1024;

/// The directories created so far, parents first.
#[derive(Debug, Default)]
pub(super) struct MountPoints {
    created: Vec<PathBuf>,
}

impl MountPoints {
    /// Creates `point` and its parents if missing. `in_use` lists the mount points of running
    /// actions.
    pub(super) fn make<'a>(
        &mut self,
        template: &RootTemplate,
        point: &Path,
        in_use: impl Iterator<Item = &'a Path> + Clone,
    ) -> Result<(), SetupError> {
        // The init creates mount points that are inside the action's private /tmp.
        if is_temporary(point) || fs::metadata(point).is_ok_and(|found| found.is_dir()) {
            return Ok(());
        }
        if self.created.len() >= MAX_DIRECTORIES {
            self.remove_unused(template, in_use);
        }
        let mut path = PathBuf::from("/");
        for part in point.components().filter(|part| matches!(part, Component::Normal(_))) {
            path.push(part);
            match rustix::fs::mkdirat(&template.root, relative(&path), Mode::from_raw_mode(0o755)) {
                Ok(()) => self.created.push(path.clone()),
                Err(rustix::io::Errno::EXIST) => {}
                Err(error) => {
                    let error = SetupError::new(SetupStep::MountPoint, error.into());
                    return Err(error.about(point.display()));
                }
            }
        }
        Ok(())
    }

    /// Removes unused directories, but only those that `make` created: removing a directory also
    /// detaches the mounts on it in other namespaces.
    fn remove_unused<'a>(
        &mut self,
        template: &RootTemplate,
        in_use: impl Iterator<Item = &'a Path> + Clone,
    ) {
        let mut remaining = Vec::new();
        for path in std::mem::take(&mut self.created).into_iter().rev() {
            let is_used = in_use.clone().any(|point| point.starts_with(&path));
            if is_used
                || rustix::fs::unlinkat(&template.root, relative(&path), AtFlags::REMOVEDIR)
                    .is_err()
            {
                remaining.push(path);
            }
        }
        remaining.reverse();
        self.created = remaining;
    }
}

fn relative(path: &Path) -> &Path {
    path.strip_prefix("/").unwrap_or(path)
}
