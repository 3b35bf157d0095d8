//! The resources of the node's own process.

use std::time::Duration;

use bbb_lifecycle::TaskGroup;
use bbb_sync::spawn_blocking;
use rustix::time::{ClockId, clock_gettime};
use tokio::time::sleep;

const RELEASE_MEMORY_EVERY: Duration = Duration::from_secs(30);

/// The CPU time used so far, without child processes.
pub(crate) fn cpu_time() -> Duration {
    clock_gettime(ClockId::ProcessCPUTime).try_into().unwrap_or_default()
}

/// The resident memory; zero without `/proc`.
pub(crate) fn resident_bytes() -> u64 {
    status("VmRSS:").unwrap_or(0) << 10
}

/// The number of threads; zero without `/proc`.
pub(crate) fn threads() -> u64 {
    status("Threads:").unwrap_or(0)
}

fn status(field: &str) -> Option<u64> {
    let status = std::fs::read_to_string("/proc/self/status").ok()?;
    let value = status.lines().find_map(|line| line.strip_prefix(field))?;
    value.split_whitespace().next()?.parse().ok()
}

/// Returns freed memory to the system periodically, until `tasks` stops.
pub(crate) fn spawn_memory_release(tasks: &TaskGroup) {
    let stop = tasks.stop();
    tasks.spawn("memory release", async move {
        while stop.until_requested(sleep(RELEASE_MEMORY_EVERY)).await.is_some() {
            let _ = spawn_blocking(bbb_sandbox::release_free_memory).await;
        }
    });
}
