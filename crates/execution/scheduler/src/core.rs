//! The scheduler's state machine: takes events and the current time, and returns effects.
//!
//! The core has no clock, randomness, channel or await, so it is deterministic. It guarantees:
//! - Every accepted operation ends, because every phase has a deadline.
//! - A command's own failure is replaced only if other actions show its worker to be at fault.
//! - Every execution that started gives the operation its result, or is published as discarded.
//! - A slot holds one task at a time.
//! - Every collection is bounded; see [`Limits`].
//! - A decision takes time logarithmic in queue length and worker count, and linear in the number
//!   of queues that one worker serves. Placing a call takes time linear in the number of workers
//!   and runners.
//!
//! `now` must never decrease. The driver must call [`Core::tick`] at [`Core::next_deadline`], and
//! at least every second so that the core can distinguish a pause of this process from silent
//! workers.
//!
//! Each submodule adds one rule or one group of event handlers to [`Core`]. Start with
//! `operation.rs`, `action_queue.rs` and `worker.rs` for the data, then `transitions.rs` and
//! `placement.rs`.
//!
//! # Which lookups cannot fail
//! These use `or_bug`, which panics on `None` in debug builds, so the property tests and the
//! simulation check them.
//! - An operation named by an id, queue, timer or valid lease exists. Only `drop_operation` removes
//!   one, with its ids and timer, and only after `end` has dequeued it and revoked its lease.
//! - The queue of an unfinished operation or of a worker exists. `drop_queue` takes only queues
//!   without unfinished operations, and removes them from all workers.
//! - A worker named by a timer or reservation exists, because `lose_worker` clears both.
//!
//! Ids and leases in events, the queue of a revoked lease and the receiver of a recall may be gone.

mod abandoned;
mod action_queue;
mod calls;
mod claims;
mod disk_full;
mod estimates;
mod exclusion;
mod executions;
mod explain;
mod fair_queue;
mod health;
mod health_check;
mod health_record;
mod hints;
mod images;
mod intake;
mod jobs;
mod known_good;
mod limits;
mod locality;
mod non_preemptible;
mod operation;
mod operation_ids;
mod out_of_memory;
mod overtaken;
mod placement;
mod prefetched;
mod reservation;
mod restarts;
mod retry;
mod scale;
mod shares;
mod snapshot;
mod takeover;
mod timers;
mod transitions;
mod urgency;
mod warming;
mod worker;
mod worker_events;
mod worker_findings;

#[cfg(test)]
mod tests;

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    sync::Arc,
    time::{Duration, SystemTime},
};

use action_queue::{ActionQueue, QueueKey};
pub use calls::TurnAway;
use fair_queue::OperationSeq;
use health_check::HealthCheck;
use hints::OfferedHints;
use jobs::Jobs;
use known_good::KnownGood;
use limits::STALLED_AFTER;
pub use limits::{Limits, MAX_ATTEMPTS};
use locality::Locality;
use operation::Operation;
use restarts::Restarts;
use shares::ShareState;
use timers::{TimerOwner, Timers};
use warming::HotParts;
use worker::Worker;

use crate::{ActionKey, History, Lease, OperationId, OperationState, ToWorker};

/// The current time on two clocks.
#[derive(Clone, Copy, Debug)]
pub struct Now {
    /// Monotonic time since the scheduler started. All deadlines use it.
    pub since_start: Duration,
    /// Wall-clock time, for timestamps that clients and other nodes see.
    pub wall: SystemTime,
}

/// Identifies one connection of one worker.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct WorkerId(pub u64);

/// Identifies an action queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct QueueId(pub(crate) u64);

/// An instruction to the driver. Effects must be applied in order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Effect {
    /// Send a message to a worker.
    Send(WorkerId, ToWorker),
    /// Close the worker's connection. No further messages for it follow.
    Dismiss(WorkerId),
    /// Publish an operation's state to its watchers.
    Publish(Arc<OperationState>),
    /// Drop the published state of this operation id.
    Forget(OperationId),
}

/// A limit was reached and the request had no effect.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LimitReached(pub String);

/// The complete state of a scheduler.
#[derive(Debug, Default)]
pub struct Core {
    limits: Limits,
    operations: BTreeMap<OperationSeq, Box<Operation>>,
    by_id: HashMap<OperationId, OperationSeq>,
    /// Unfinished operations that identical submissions merge with. The core never iterates over a
    /// hash map, because the order is not deterministic.
    mergeable: HashMap<Arc<ActionKey>, OperationSeq>,
    /// Retained mergeable operations that have a result, with the worker that produced it.
    decided: HashMap<Arc<ActionKey>, (OperationSeq, Arc<str>)>,
    /// Operations that were running before a failover or a lost connection, by the name of the
    /// worker that is expected to attach again.
    awaited: BTreeSet<(Arc<str>, OperationSeq)>,
    /// Retained finished operations, ordered by the time of their end.
    finished: BTreeSet<(Duration, OperationSeq)>,
    /// The total size of the results in `finished`.
    finished_bytes: usize,
    /// How many operations are leased or await their worker.
    executing: usize,
    /// How many operations are kept out of their queues, because their clients have left, their
    /// identity is at its slot limit, or they are calls that wait for a runner.
    parked: usize,
    queues: BTreeMap<QueueId, ActionQueue>,
    queue_ids: HashMap<QueueKey, QueueId>,
    /// The queues without unfinished operations.
    idle_queues: BTreeSet<QueueId>,
    /// The queues that hold calls of the subcommand `run`; see `calls.rs`.
    call_queues: BTreeSet<QueueId>,
    /// The calls that wait for the runners of their jobs.
    jobs: Jobs,
    /// Set once the scheduler is about to stop. It then leases no call.
    turns_away: Option<TurnAway>,
    workers: BTreeMap<WorkerId, Worker>,
    worker_names: HashMap<Arc<str>, WorkerId>,
    /// Routing hints: platform properties that an action requires only if some worker offers them.
    hints: OfferedHints,
    /// The workers that have just left, and may be restarting.
    restarts: Restarts,
    locality: Locality,
    /// The most used inputs, with which new workers warm their caches.
    hot_parts: HotParts,
    /// The statistics of earlier executions, from which estimates come.
    history: History,
    /// The fair-share state of each identity with unfinished operations.
    shares: HashMap<Arc<str>, ShareState>,
    /// Actions that have passed, for use as probes.
    known_good: KnownGood,
    /// The health checks in progress, by suspect worker.
    health_checks: BTreeMap<WorkerId, HealthCheck>,
    /// How many of the workers are preemptible.
    preemptible: usize,
    timers: Timers,
    effects: Vec<Effect>,
    /// How many queued operations were leased so far.
    granted: u64,
    retries: crate::Retries,
    /// The total time that the operations counted in `granted` spent in the queue.
    waited: Duration,
    last_seq: u64,
    last_queue: u64,
    last_lease: u64,
    /// A logical clock that ticks whenever a task goes to a worker. It breaks ties in fair queuing.
    last_served: u64,
    last_event: Duration,
    /// When this process last resumed from a pause. Worker silence before that does not count.
    resumed_at: Duration,
}

impl Core {
    /// Creates a core without operations or workers.
    pub fn new(limits: Limits) -> Self {
        Self { limits, ..Self::default() }
    }

    /// Takes the effects produced since the last call.
    pub fn take_effects(&mut self) -> impl Iterator<Item = Effect> + use<> {
        std::mem::take(&mut self.effects).into_iter()
    }

    /// When [`Core::tick`] has something to do.
    pub fn next_deadline(&self) -> Option<Duration> {
        self.timers.next()
    }

    /// Handles all expired timers.
    pub fn tick(&mut self, now: Now) {
        self.begin_event(now);
        while let Some(owner) = self.timers.expired(now.since_start) {
            match owner {
                TimerOwner::Operation(seq) => self.on_operation_timer(now, seq),
                TimerOwner::Worker(id) => self.on_worker_timer(now, id),
                TimerOwner::ActionQueue(id) => self.on_queue_timer(now, id),
                TimerOwner::Jobs => self.on_jobs_timer(now),
            }
        }
    }

    /// Detects a pause of this process. Every event handler calls this first.
    fn begin_event(&mut self, now: Now) {
        if now.since_start.saturating_sub(self.last_event) > STALLED_AFTER {
            self.resumed_at = now.since_start;
        }
        self.last_event = self.last_event.max(now.since_start);
    }

    fn next_lease(&mut self) -> Lease {
        self.last_lease += 1;
        Lease(self.last_lease)
    }
}
