//! Inspects the host for the defaults of `bbb worker`, on Linux and macOS: cores, memory and cache
//! folder. Also sets the open file limit.

use std::{
    env, fs, io,
    os::unix::fs::PermissionsExt as _,
    path::{Path, PathBuf},
    thread,
};

use anyhow::Context as _;
use bbb_client::sysctl;
use bbb_scheduler::MAX_SLOTS;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// The highest soft limit on open files. Actions inherit it, and some programs close every possible
/// descriptor.
const MAX_OPEN_FILES: u64 = 1 << 20;

/// The soft limit to which a lower one is raised. Every version of macOS allows its `OPEN_MAX`.
const WANTED_OPEN_FILES: u64 = if cfg!(target_os = "macos") { 10_240 } else { MAX_OPEN_FILES };

pub(super) fn cores() -> u32 {
    thread::available_parallelism().map_or(1, |cores| cores.get().min(MAX_SLOTS as usize) as u32)
}

pub(super) fn memory_bytes() -> anyhow::Result<u64> {
    let of_linux = || {
        let text = fs::read_to_string("/proc/meminfo").ok()?;
        let total = text.lines().find_map(|line| line.strip_prefix("MemTotal:"))?;
        total.split_whitespace().next()?.parse::<u64>().ok()?.checked_mul(1024)
    };
    let of_macos = || sysctl("hw.memsize")?.parse().ok();
    of_linux()
        .or_else(of_macos)
        .context("neither /proc/meminfo nor sysctl gives the size of the memory")
}

/// The default of `--cache_dir`.
pub(super) fn cache_dir() -> Option<PathBuf> {
    let folder = |name| env::var_os(name).map(PathBuf::from).filter(|path| path.is_absolute());
    let caches = if cfg!(target_os = "macos") { "Library/Caches" } else { ".cache" };
    let caches = folder("XDG_CACHE_HOME").or_else(|| Some(folder("HOME")?.join(caches)))?;
    Some(caches.join("bbb-worker"))
}

/// The first `xcrun` in `PATH`.
pub(super) fn xcrun() -> Option<PathBuf> {
    let path = env::var_os("PATH")?;
    env::split_paths(&path)
        .map(|folder| folder.join("xcrun"))
        .find(|it| it.is_absolute() && it.is_file())
}

/// Fails if the mount of `folder` forbids programs.
pub(super) fn check_not_noexec(folder: &Path) -> io::Result<()> {
    let executable = fs::Permissions::from_mode(0o700);
    let file = tempfile::Builder::new().permissions(executable).tempfile_in(folder)?;
    Ok(rustix::fs::access(file.path(), rustix::fs::Access::EXEC_OK)?)
}

/// Raises the soft limit on open files, which is only 256 on macOS. It cannot simply become the
/// hard limit, because macOS sets none.
pub(super) fn set_open_file_limit() {
    let limit = getrlimit(Resource::Nofile);
    // On failure the inherited limit stays.
    let _ = setrlimit(Resource::Nofile, Rlimit { current: Some(soft_limit(limit)), ..limit });
}

fn soft_limit(Rlimit { current, maximum }: Rlimit) -> u64 {
    let inherited = current.filter(|limit| *limit <= MAX_OPEN_FILES).unwrap_or(0);
    inherited.max(WANTED_OPEN_FILES).min(maximum.unwrap_or(u64::MAX))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_limit_on_open_files_is_raised_but_never_unbounded() {
        for current in [Some(256), Some(1 << 31), None] {
            assert_eq!(soft_limit(Rlimit { current, maximum: None }), WANTED_OPEN_FILES);
        }
        assert_eq!(soft_limit(Rlimit { current: Some(256), maximum: Some(1024) }), 1024);
    }
}
