//! Housekeeping for the node's own process: hides secrets from `/proc`, reads CPU and memory usage
//! for metrics, and returns freed memory to the kernel.

pub mod late_address;
pub mod log_filter;
pub mod log_writer;
pub(crate) mod open_files;
pub(crate) mod systemd;

use std::time::Duration;

use bbb_bucket::CloudVariable;
use bbb_flags::{Flags, Origin, RawSetting, without_secret};
use bbb_lifecycle::TaskGroup;
use bbb_sync::spawn_blocking;
use rustix::time::{ClockId, clock_gettime};
use tokio::time::sleep;

const RELEASE_MEMORY_EVERY: Duration = Duration::from_secs(30);

/// Removes secrets from the environment and the command line that `/proc` shows. Call it after the
/// flags are parsed and before the first thread starts.
pub fn conceal_secrets(flags: &Flags) {
    let is_secret =
        |setting: &&RawSetting| without_secret(&setting.name, &setting.value) != setting.value;
    let secrets: Vec<_> = flags.sources.flag_values.iter().filter(is_secret).collect();
    let values: Vec<_> = secrets.iter().map(|setting| setting.value.as_str()).collect();
    let is_secret_variable = |name: &str, value: &str| {
        let sets =
            |setting: &&RawSetting| matches!(&setting.origin, Origin::Variable(it) if it == name);
        // A variable that the command line overrides is not in `secrets`, so variables are also
        // judged by their names.
        let is_credential =
            ["HEADER", "WEBHOOK"].iter().any(|it| name.to_ascii_uppercase().contains(it));
        let is_cloud_key = CloudVariable::named(name).is_some_and(|(_, kind)| kind.is_secret());
        secrets.iter().any(sets)
            || is_credential
            || is_cloud_key
            || bbb_platform::redacted(name, value) != value
    };
    if let Err(error) = bbb_sandbox::conceal_secrets(is_secret_variable, &values) {
        tracing::warn!(
            id = "secrets_in_process_list", %error,
            "Failed to remove secrets from the process list; other processes may read those in flags and variables. Give secrets in --config or --secret_key_file instead"
        );
    }
}

/// The CPU time used so far, without child processes.
pub(crate) fn cpu_time() -> Duration {
    clock_gettime(ClockId::ProcessCPUTime).try_into().unwrap_or_default()
}

/// The resident memory; zero without `/proc`.
pub(crate) fn resident_bytes() -> u64 {
    proc_status_field("VmRSS:").unwrap_or(0) << 10
}

/// The number of threads; zero without `/proc`.
pub(crate) fn threads() -> u64 {
    proc_status_field("Threads:").unwrap_or(0)
}

fn proc_status_field(field: &str) -> Option<u64> {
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
