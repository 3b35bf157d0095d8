//! The limit on open files, which connections and blobs share.
//!
//! The usual soft limit of 1,024 exists for programs that use `select`. A thousand idle connections
//! would exhaust it and block all blob reads. Like Go's runtime, the node raises it to the hard
//! limit.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// Below this limit the node warns. It allows 4,096 connections and some thousand open blobs.
pub(crate) const RECOMMENDED_LIMIT: u64 = 8_192;

/// Raises the soft limit to the hard limit. Child processes that already run are unaffected.
pub(crate) fn raise_limit() {
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    if current != maximum
        && let Err(error) = setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum })
    {
        tracing::debug!(%error, "Failed to raise the open file limit");
    }
    warn_if_low(limit());
}

/// The current limit.
pub(crate) fn limit() -> u64 {
    getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX)
}

/// How many files are open.
pub(crate) fn count() -> u64 {
    std::fs::read_dir("/proc/self/fd").map_or(0, |entries| entries.count() as u64)
}

fn warn_if_low(limit: u64) {
    if limit < RECOMMENDED_LIMIT {
        tracing::warn!(
            id = "few_open_files",
            limit,
            "The open file limit is low, which restricts connections and blob transfers; raise \
             it to {RECOMMENDED_LIMIT} (ulimit -Hn, LimitNOFILE=)"
        );
    }
}
