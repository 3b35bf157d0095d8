//! The lease and timeout durations on which the consistency of format 2 depends (see `index.rs` and
//! `docs/internals/packs.md`). All nodes of a bucket must use the same values.

use std::time::Duration;

/// After reading the bucket's change marker, a node may assume for this long that no writer unknown
/// to it has acknowledged a write.
pub(super) const SYNC_LEASE: Duration = Duration::from_secs(2);

/// How often a node renews its registration as a writer, and syncs its local index.
pub(super) const RENEW_EVERY: Duration = Duration::from_secs(2 * 60);

/// A node acknowledges no write if its last registration began longer ago, and reports no blob
/// present if its last index sync did.
pub(super) const SYNC_TTL: Duration = Duration::from_secs(5 * 60);
pub(super) const SYNC_TTL_S: u32 = SYNC_TTL.as_secs() as u32;

/// How long after a node has given up a write the bucket may still execute it.
pub(super) const MAX_WRITE_DELAY: Duration = Duration::from_secs(2 * 60);

/// How long closed series, tombstones and unreferenced index pages are kept for jobs that are still
/// running, in seconds.
pub(super) const JOB_GRACE_S: u32 = 24 * 3600;
