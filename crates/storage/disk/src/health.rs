//! Tracks whether the store's file system is full, failing or hanging. `problems.rs` turns the
//! first two into health findings.

use std::{fs::File, io, os::unix::fs::FileExt as _, time::Duration};

use bbb_store::Error;
use bbb_sync::{HANGS_AFTER, lock};
use tokio::time::Instant;

use super::{Disk, free_space::free_bytes};

/// How long the disk counts as failing after its last write error.
const FAILING_FOR: Duration = Duration::from_secs(30);

/// A file system with this many free bytes does not count as full, even if a larger write failed.
const USABLE_BYTES: u64 = 16 << 20;

/// The condition of the file system below a store. Each message names the folder and what to do.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DiskHealth {
    /// No current problem is known.
    Healthy,
    /// The file system is full and eviction did not help. Ends when space is free again.
    Full(String),
    /// A write failed within the last 30 seconds.
    Failing(String),
}

impl DiskHealth {
    /// One word for status pages: `ok`, `full` or `failing`.
    pub const fn name(&self) -> &'static str {
        match self {
            Self::Healthy => "ok",
            Self::Full(_) => "full",
            Self::Failing(_) => "failing",
        }
    }
}

/// The last problem of each kind.
#[derive(Clone, Debug, Default)]
pub(super) struct RecentFailures {
    /// Set while the file system counts as full: the free bytes that it needs to recover.
    needed_bytes: Option<u64>,
    last_error: Option<(Instant, String)>,
}

impl Disk {
    /// The condition of the file system. Makes no system call unless it was full.
    pub fn health(&self) -> DiskHealth {
        let RecentFailures { needed_bytes, last_error } = lock(&self.recent_failures).clone();
        if let Some((_, error)) = last_error.filter(|(at, _)| at.elapsed() < FAILING_FOR) {
            let dir = self.dir().display();
            return DiskHealth::Failing(format!(
                "writes to {dir} fail ({error}): check the kernel log, the device and its volume"
            ));
        }
        if let Some(needed_bytes) = needed_bytes {
            if free_bytes(self.dir()) < needed_bytes {
                return DiskHealth::Full(self.describe_full());
            }
            lock(&self.recent_failures).needed_bytes = None;
        }
        DiskHealth::Healthy
    }

    /// Probes the device until the future is dropped. Calls `report` with the cause when it hangs,
    /// and with `None` when it answers again.
    pub async fn watch_for_hangs(&self, report: impl Fn(Option<String>)) {
        let probe = || {
            let path = self.layout.lock();
            // Overwriting one block reaches the device, and waits for no other file's data. An
            // error is an answer too.
            bbb_sync::spawn_blocking(move || {
                let file = File::options().write(true).open(path)?;
                file.write_all_at(b"\n", 0).and_then(|()| file.sync_data())
            })
        };
        let dir = self.dir().display();
        let cause = format!("a write to {dir} has not returned for {} s", HANGS_AFTER.as_secs());
        bbb_sync::watch_for_hangs(probe, |hangs| report(hangs.then(|| cause.clone()))).await;
    }

    /// Records that `size_bytes` did not fit despite eviction, and returns the error for the
    /// caller.
    pub(super) fn report_full(&self, size_bytes: u64) -> Error {
        lock(&self.recent_failures).needed_bytes = Some(size_bytes.clamp(1, USABLE_BYTES));
        Error::Full { size_bytes, what: self.describe_full() }
    }

    /// Records a write error of the file system.
    pub(super) fn report_failing(&self, error: &io::Error) {
        lock(&self.recent_failures).last_error = Some((Instant::now(), error.to_string()));
    }

    fn describe_full(&self) -> String {
        format!(
            "the file system of {} is full ({} bytes free) and evicting does not help: \
             free space there or move --cache_dir",
            self.dir().display(),
            free_bytes(self.dir())
        )
    }
}
