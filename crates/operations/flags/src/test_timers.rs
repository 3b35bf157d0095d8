//! Environment variables that shorten the node's long waits, so that end-to-end tests need not sit
//! through them, and one that moves the roster.

use std::{path::PathBuf, time::Duration};

/// A variable whose value divides some durations.
#[derive(Clone, Copy)]
pub struct Speedup(&'static str);

/// Divides the waits of compaction, and with them its margin of safety.
pub const COMPACTION: Speedup = Speedup("BBB_TEST_COMPACTION_SPEEDUP");
/// Divides the deadline of a bucket operation, the intervals at which certificates and the host's
/// tools are read again, and the time for which a job holds its runner.
pub const TIMEOUTS: Speedup = Speedup("BBB_TEST_TIMEOUT_SPEEDUP");
/// Divides the longest time for which a stopping worker serves its CI jobs.
pub const JOB_WAIT: Speedup = Speedup("BBB_TEST_JOB_WAIT_SPEEDUP");
/// Divides the time for which the tag of an image is not looked up again.
pub const TAGS: Speedup = Speedup("BBB_TEST_TAG_SPEEDUP");
/// Divides the time after which saves of `run` start from nothing.
pub const SAVES: Speedup = Speedup("BBB_TEST_SAVE_SPEEDUP");
/// Divides the waits of the findings about machines, and of the webhook.
pub const ALERTS: Speedup = Speedup("BBB_TEST_ALERT_SPEEDUP");

/// Where the node reads its roster. The nodes of a test share one machine.
pub fn roster_file() -> PathBuf {
    std::env::var_os("BBB_TEST_ROSTER").map_or_else(|| crate::roster::FILE.into(), PathBuf::from)
}

impl Speedup {
    /// `usual` itself, unless the variable holds a number above 1.
    pub fn shorten(self, usual: Duration) -> Duration {
        let factor = std::env::var(self.0).ok().and_then(|text| text.parse::<u32>().ok());
        usual / factor.unwrap_or(1).max(1)
    }
}
