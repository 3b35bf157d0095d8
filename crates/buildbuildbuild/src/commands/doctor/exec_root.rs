//! The check of `doctor` for the path at which actions see their inputs. It warns about a cache
//! that still uses `/build`, and reports an `--exec_root` that contradicts the cache's stored
//! setting.

use bbb_disk::Disk;
use bbb_distrust::{EXEC_ROOT_SETTING_NAME, ExecRootChoice};
use bbb_flags::Settings;
use bbb_sandbox::{DEFAULT_MOUNT_POINT, UNIQUE_MOUNT_POINT};

use super::finding::Check;

/// The facts about a bucket or `--cache_dir` that decide its exec root.
#[derive(Clone, Copy)]
pub(super) struct ExecRootState {
    pub(super) is_new: bool,
    /// Whether no exec root is stored, which means `/build` for an existing cache.
    pub(super) lacks_setting: bool,
}

impl ExecRootState {
    /// The cache of a node without a bucket.
    pub(super) fn on_disk(Settings { cache_dir, .. }: &Settings) -> Self {
        Self {
            is_new: !Disk::exists(cache_dir),
            lacks_setting: !cache_dir.join(EXEC_ROOT_SETTING_NAME).exists(),
        }
    }
}

pub(super) fn check(mut check: Check<'_>, cache: ExecRootState, settings: &Settings) {
    let choice = settings.actions.exec_root.or(cache.is_new.then_some(ExecRootChoice::Unique));
    if !cache.lacks_setting && choice == Some(ExecRootChoice::Build) {
        check.error(
            format!("the cache has the exec root {UNIQUE_MOUNT_POINT} for good"),
            "The node does not start.",
            "Leave out --exec_root.",
        );
    } else if cache.lacks_setting && choice != Some(ExecRootChoice::Unique) {
        check.warning(
            format!("the cache has the exec root {DEFAULT_MOUNT_POINT}"),
            "Rule sets replace that text wherever it occurs, so a build with local and remote steps can give a wrong program.",
            format!("At a time without builds, restart one node with --exec_root={UNIQUE_MOUNT_POINT}. Every action then runs once more."),
        );
    }
}
