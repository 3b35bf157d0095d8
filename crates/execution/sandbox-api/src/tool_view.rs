//! [`ToolView`]: how a worker learns which of the host's files its commands use.

use std::path::{Path, PathBuf};

/// The host's programs, libraries and headers, as the commands that start in one period see them.
pub trait ToolView: Send + Sync {
    /// The paths that commands have used for the first time since the last call. `None` if some are
    /// not known.
    fn take_opened(&self) -> Option<Vec<PathBuf>>;

    /// Lets the next use of each path count as its first.
    fn forget_opened(&self);

    /// Whether a file may differ between this view and the host. Commands then start in a new view.
    fn is_outdated(&self) -> bool;

    /// Whether the uses of the files in `folder` are seen.
    fn covers(&self, folder: &Path) -> bool;
}
