//! All size limits and timeouts of the core.

use std::time::Duration;

use bbb_sync::Backoff;

use crate::Progress;

/// The configurable limits of a scheduler.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// Maximum number of unfinished operations. Further submissions are refused.
    pub unfinished: usize,
    /// Maximum number of finished operations. Above it, the oldest are forgotten.
    pub finished: usize,
    /// Maximum total size of retained results. Above it, the oldest are forgotten.
    pub finished_bytes: usize,
    /// Maximum number of workers. Further workers are refused.
    pub workers: usize,
    /// How long an operation waits for a suitable worker, if that is longer than the built-in grace
    /// periods.
    pub worker_wait: Duration,
    /// The target queue time, from which the slots that an autoscaler should provide are computed.
    pub slot_wait: Duration,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            unfinished: 2_000_000,
            finished: 10_000,
            finished_bytes: 64 << 20,
            workers: 20_000,
            worker_wait: Duration::ZERO,
            slot_wait: Duration::from_secs(30),
        }
    }
}

/// How many attempts an operation gets before it fails.
pub const MAX_ATTEMPTS: usize = 4;

/// How many refusals (faults before the command starts) cost an operation no attempt. Without a
/// limit, it would try every worker of a large cluster before its client learns that the bucket is
/// down.
pub(crate) const MAX_REFUSALS: u32 = 16;

/// A worker's failure reason is truncated to this many bytes.
pub(crate) const MAX_REASON_LEN: usize = 1024;

/// Identical submissions share one operation, each under its own id. Beyond this many, they get an
/// existing id.
pub(crate) const MAX_IDS: usize = 32;

/// Maximum number of predecessors recorded for an action; see
/// [`Submission::predecessors`](crate::Submission::predecessors).
pub(crate) const MAX_PREDECESSORS: usize = 32;

/// Maximum number of queues. Every free slot causes a scan of all queues of its worker.
pub(crate) const MAX_QUEUES: usize = 1024;

/// How long the tasks of a disconnected worker wait for it to reconnect.
pub(crate) const RECONNECT_GRACE: Duration = Duration::from_secs(2);

/// The minimum of that wait, for a worker that was already silent before it disconnected.
pub(crate) const MIN_RECONNECT_GRACE: Duration = Duration::from_millis(500);

/// How long the tasks of a disconnected or silent external worker wait. Its connection crosses
/// other networks and proxies.
pub(crate) const EXTERNAL_RECONNECT_GRACE: Duration = Duration::from_secs(10);

/// How long a resubmitted operation waits for the worker that last had it. The worker first has to
/// notice that its old scheduler is gone.
pub(crate) const RESUBMIT_GRACE: Duration = Duration::from_secs(4);

/// Maximum number of jobs whose calls wait for disconnected workers.
pub(crate) const MAX_EXPECTED_JOBS: usize = 16_384;

/// Maximum number of tasks that a worker holds beyond its slots.
pub(crate) const MAX_PREFETCH: u32 = 64;

/// How many times a prefetched operation is recalled for a free slot elsewhere. After that it stays
/// with its worker.
pub(crate) const MAX_RECALLS: u8 = 4;

/// How many times a prefetched operation is recalled to make way for more urgent work. After that
/// it stays with its worker.
pub(crate) const MAX_DISPLACEMENTS: u8 = 8;

/// How many empty queues are retained for reuse.
pub(crate) const MAX_IDLE_QUEUES: usize = 64;

/// A worker that is silent for this long is lost: three heartbeats and some leeway.
pub(crate) const LOST_AFTER: Duration = Duration::from_secs(4);

/// A gap this long between events, ticks included, means that this process was paused, so the
/// workers' silence is not held against them.
pub(crate) const STALLED_AFTER: Duration = Duration::from_secs(2);

/// How long a worker may take to stop a revoked task before it is dismissed.
pub(crate) const REVOKE_GRACE: Duration = Duration::from_secs(30);

/// A worker's backoff after consecutive failures.
pub(crate) const BACKOFF: Backoff =
    Backoff::new(Duration::from_millis(500), Duration::from_secs(10));

/// How long an operation waits for a first suitable worker, since nodes may be starting.
pub(crate) const UNSATISFIABLE_GRACE: Duration = Duration::from_secs(5);

/// A new scheduler fails no operation as unsatisfiable for this long, since workers may still be
/// moving over from the previous scheduler.
pub(crate) const STARTUP_GRACE: Duration = Duration::from_secs(8);

/// An operation that is this old on submission is assumed to come from another scheduler that had a
/// suitable worker.
pub(crate) const QUEUED_ELSEWHERE: Duration = Duration::from_secs(2);

/// How long an operation waits after the last suitable worker left, since nodes may be restarting.
pub(crate) const LAST_WORKER_GRACE: Duration = Duration::from_secs(30);

/// How often a queued operation that excludes workers checks that there is still another worker
/// to wait for.
pub(crate) const EXCLUSION_CHECK_EVERY: Duration = Duration::from_secs(2);

/// How long an operation waits for a non-preemptible worker.
pub(crate) const NON_PREEMPTIBLE_WAIT: Duration = Duration::from_secs(20);

/// The longest time that an operation may wait for a slot.
pub(crate) const MAX_QUEUED_FOR: Duration = Duration::from_secs(24 * 3600);

/// How long an operation without watchers continues before it is cancelled.
pub(crate) const UNWATCHED_GRACE: Duration = Duration::from_secs(60);

/// How much of that time a task keeps its slot although other work waits, if its client has ended
/// the stream, as after Ctrl-C. Covers a client that reconnects.
pub(crate) const CLIENT_LEFT_GRACE: Duration = Duration::from_secs(3);

/// How often such a task then checks whether other work waits for its slot.
pub(crate) const YIELD_CHECK_EVERY: Duration = Duration::from_millis(500);

/// How many builds (flows of the fair queue) without operations an action queue remembers, to know
/// when they were last served.
pub(crate) const MAX_IDLE_FLOWS: usize = 256;

/// How long a finished operation is retained.
pub(crate) const FINISHED_RETENTION: Duration = Duration::from_secs(300);

/// An operation of this age may be granted out of priority order; see [`AGED_EVERY`].
pub(crate) const AGED_AFTER: Duration = Duration::from_secs(30);

/// One in this many tasks of a worker is the oldest operation regardless of priority, if that has
/// waited for [`AGED_AFTER`]. This prevents starvation and leaves most slots to urgent work.
pub(crate) const AGED_EVERY: u64 = 4;

/// How often an operation's queue position is published while the queue is short.
pub(crate) const POSITION_EVERY: Duration = Duration::from_secs(10);

/// Maximum rate of periodic position updates per queue. A long queue stretches the interval.
pub(crate) const POSITIONS_PER_SECOND: u64 = 1000;

/// Positions within one build's operations are counted up to this number and estimated beyond it.
pub(crate) const MAX_EXACT_POSITION: usize = 100;

/// How long fetching or uploading may last.
const TRANSFER_LIMIT: Duration = Duration::from_secs(1800);

/// Time allowed beyond the action's timeout for starting and killing the command.
const RUN_GRACE: Duration = Duration::from_secs(60);

/// How long a task with this timeout may stay in a phase before its lease is revoked.
pub(crate) fn phase_limit(progress: Progress, timeout: Duration) -> Duration {
    match progress {
        Progress::Fetching | Progress::Uploading => TRANSFER_LIMIT,
        Progress::Running => timeout.saturating_add(RUN_GRACE),
    }
}
