//! Warns if `--cache_size` or `--memory` exceeds what the machine has.
//!
//! These are not errors, because one set of flags often serves machines of different sizes.

use std::path::Path;

use bbb_platform::decimal::format_bytes;

/// A warning if the limit exceeds the file system of `cache_dir`, which need not exist yet.
pub(super) fn cache_size(limit_bytes: u64, cache_dir: &Path) -> Option<String> {
    let stat = cache_dir.ancestors().find_map(|path| rustix::fs::statvfs(path).ok())?;
    let disk_bytes = stat.f_blocks.saturating_mul(stat.f_frsize);
    // Some virtual file systems report no size.
    (disk_bytes > 0 && limit_bytes > disk_bytes).then(|| {
        format!(
            "--cache_size is {}, but the file system of {} holds only {}; the cache will fill it: lower --cache_size",
            format_bytes(limit_bytes),
            cache_dir.display(),
            format_bytes(disk_bytes)
        )
    })
}

/// A warning if the limit exceeds the memory of the machine or of the node's cgroup.
pub(super) fn memory(limit_bytes: u64, machine_bytes: u64) -> Option<String> {
    (limit_bytes > machine_bytes).then(|| {
        format!(
            "--memory is {}, but this machine allows only {}; the kernel may kill the node under load: lower --memory",
            format_bytes(limit_bytes),
            format_bytes(machine_bytes)
        )
    })
}
