//! Inspects the host for the defaults of `bbb worker`, on Linux and macOS: cores, memory, cache
//! folder and name. Also sets the open file limit.

use std::{
    env, fs, io,
    os::unix::fs::PermissionsExt as _,
    path::{Path, PathBuf},
    process::Command,
    thread,
};

use anyhow::Context as _;
use bbb_scheduler::MAX_SLOTS;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use super::flags;

/// The file in `--cache_dir` with the suffix of the default name, and on a second line the boot id
/// for which it was chosen.
const SUFFIX_FILE: &str = "worker_name_suffix";

/// How much of the host name the default name has.
const MAX_HOST_CHARS: usize = 63;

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

/// The host name with a random suffix, which `cache_dir` remembers until the next boot. Clones of a
/// virtual machine can have the same disk, host name and hardware id, so only the boot id tells
/// them apart.
pub(super) fn default_name(cache_dir: &Path) -> String {
    let system = rustix::system::uname();
    let host = system.nodename().to_string_lossy();
    let host = host.split('.').next().unwrap_or_default().chars();
    let host: String = host.filter(|c| flags::is_name_char(*c)).take(MAX_HOST_CHARS).collect();
    let path = cache_dir.join(SUFFIX_FILE);
    let name = |suffix: &str| format!("{host}-{suffix}");
    let boot_line = format!("\n{}", boot_id());
    if let Some(suffix) = fs::read_to_string(&path).unwrap_or_default().strip_suffix(&boot_line)
        && let Ok(name) = flags::name(&name(suffix))
    {
        return name;
    }
    let suffix = format!("{:06x}", bbb_sync::random() & 0xff_ffff);
    if let Err(error) = fs::write(path, format!("{suffix}{boot_line}")) {
        tracing::info!(%error, "Failed to store the worker's name; the next start chooses another");
    }
    name(&suffix)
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

/// Empty if it is unknown.
fn boot_id() -> String {
    let of_linux = fs::read_to_string("/proc/sys/kernel/random/boot_id").ok();
    of_linux.or_else(|| sysctl("kern.bootsessionuuid")).unwrap_or_default()
}

fn sysctl(name: &str) -> Option<String> {
    let output = Command::new("/usr/sbin/sysctl").args(["-n", name]).output().ok()?;
    Some(String::from_utf8(output.stdout).ok()?.trim().to_owned())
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

    #[test]
    fn a_name_lasts_through_a_restart_but_not_into_a_clone_of_the_disk() {
        let folder = tempfile::tempdir().unwrap();
        let first = default_name(folder.path());
        assert_eq!(default_name(folder.path()), first);
        let file = folder.path().join(SUFFIX_FILE);
        fs::write(&file, fs::read_to_string(&file).unwrap().replace(&boot_id(), "another"))
            .unwrap();
        assert_ne!(default_name(folder.path()), first);
    }
}
