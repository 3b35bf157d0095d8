//! Makes the files of `cache restore` older than the checkout. Another job may have built them from
//! other sources after this job's checkout, and make or Cargo would then take them for up to date.
//!
//! Only the times that are too late move, and only as far as needed, because some tools compare a
//! file's time with one that they have recorded.

use std::{
    collections::{BTreeSet, HashSet},
    env,
    ffi::OsStr,
    os::unix::ffi::OsStrExt as _,
    path::{Path, PathBuf},
    process::Command,
    time::{Duration, SystemTime},
};

use super::paths::RestoreLocations;
use crate::file_tree::Tree;

/// The distance between two moved times. Java's tools see no finer difference.
const STEP: Duration = Duration::from_millis(1);

/// Moves the times of `contents` to before every tracked file of the checkouts around the current
/// folder and around `directory`. No time stays in the future, so a later checkout is newer too.
pub(super) fn move_before_checkout(
    contents: &mut Tree,
    locations: &RestoreLocations,
    directory: &Path,
) {
    let mut limit = SystemTime::now();
    // A tracked file that the entry replaces would push each further restore back.
    let restored = HashSet::from_iter(contents.keys().filter_map(|path| locations.of(path)));
    let roots = [Path::new("."), directory].into_iter().filter_map(checkout_around);
    for root in BTreeSet::from_iter(roots) {
        if let Some(oldest) = oldest_source(&root, &restored) {
            // The make of macOS compares whole seconds.
            let since_epoch = bbb_store::attributes::since_epoch(oldest);
            limit = limit.min(SystemTime::UNIX_EPOCH + Duration::from_secs(since_epoch.as_secs()));
        }
    }
    move_before(limit, contents.values_mut().flat_map(|item| &mut item.modified).collect());
}

/// Equal times stay equal, and the others keep their order.
fn move_before(mut limit: SystemTime, mut times: Vec<&mut SystemTime>) {
    times.sort_unstable_by(|earlier, later| later.cmp(earlier));
    for equal_times in times.chunk_by_mut(|one, other| one == other) {
        if *equal_times[0] < limit {
            break;
        }
        limit -= STEP;
        for time in equal_times {
            **time = limit;
        }
    }
}

/// Searches as git does, but needs no git.
fn checkout_around(folder: &Path) -> Option<PathBuf> {
    let ceilings = env::var_os("GIT_CEILING_DIRECTORIES").unwrap_or_default();
    let ceilings =
        Vec::from_iter(env::split_paths(&ceilings).flat_map(|ceiling| ceiling.canonicalize()));
    let folder = folder.canonicalize().ok()?;
    let is_searched =
        |path: &&Path| *path == folder || !ceilings.iter().any(|ceiling| ceiling == path);
    let mut searched = folder.ancestors().take_while(is_searched);
    searched.find(|path| path.join(".git").exists()).map(Path::to_owned)
}

/// The earliest time of a tracked file that is not `restored`.
fn oldest_source(root: &Path, restored: &HashSet<PathBuf>) -> Option<SystemTime> {
    let sources = tracked_files(root).unwrap_or_else(|| {
        // A job's image may have no git, and git refuses a checkout of another user. A clone makes
        // its git folder before it writes the first source.
        let git_folder = root.join(".git");
        let entries = git_folder.read_dir().into_iter().flatten().flatten();
        entries.map(|entry| entry.path()).chain([git_folder]).collect()
    });
    let sources = sources.iter().filter(|path| !restored.contains(*path));
    sources.filter_map(|path| path.symlink_metadata().ok()?.modified().ok()).min()
}

fn tracked_files(root: &Path) -> Option<Vec<PathBuf>> {
    let mut git = Command::new("git");
    git.current_dir(root).args(["ls-files", "-z", "--recurse-submodules"]);
    let listed = git.output().ok().filter(|output| output.status.success())?.stdout;
    let paths = listed.split(|byte| *byte == 0).filter(|path| !path.is_empty());
    Some(paths.map(|path| root.join(OsStr::from_bytes(path))).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn late_times_keep_their_order_and_push_only_those_in_their_way() {
        let at = |ms| SystemTime::UNIX_EPOCH + Duration::from_millis(ms);
        let mut times = [5000, 999, 7000, 990, 5000, 1000].map(at);
        move_before(at(1000), times.iter_mut().collect());
        assert_eq!(times, [998, 996, 999, 990, 998, 997].map(at));
    }
}
