//! The scheduler's state machine: takes events and the current time, and returns effects.
//!
//! The core has no clock, randomness, channel or await, so it is deterministic. It guarantees:
//! - Every accepted operation ends, because every phase has a deadline.
//! - A command's own failure is replaced only if other actions show its worker to be at fault.
//! - Every run that started gives the operation its result, or is published as discarded.
//! - A slot is granted to one task at a time.
//! - Every collection is bounded; see [`Limits`].
//! - A decision takes time logarithmic in queue length and worker count, and linear in the number
//!   of pools that one worker serves.
//!
//! `now` must never decrease. The driver must call [`Core::tick`] at [`Core::next_deadline`], and
//! at least every second so that the core can distinguish a pause of this process from silent
//! workers.
//!
//! # Terms
//! - *Operation*: one action from submission to result. `Seq` numbers operations in order of admission.
//! - *Task*: an operation as it is sent to a worker. A *lease*, or *grant*, assigns one task to one worker.
//! - *Pool*: the operations with the same requirement (platform properties) and demand (CPUs and memory).
//! - *Prefetched* task: one that a worker has beyond its slots. A *recall* asks the worker to return it.
//! - *Holding*: a task that a worker still has from an earlier connection.
//! - *Decided*: a worker produced a final result, successful or not, that a retry would not change.
//! - *Parked* operation: one that is out of the queue because all its clients have left, or its share is at its limit.
//! - *Share*: the operations of one identity.
//! - *Run*: one start of an operation's command. *Probe*: a run of an earlier action that tests a worker.
//!
//! # Which lookups cannot fail
//! These use `or_bug`, which panics on `None` in debug builds, so the property tests and the simulation check them.
//! - An operation named by an id, queue, timer or valid grant exists. Only `drop_operation` removes
//!   one, with its ids and timer, and only after `end` has dequeued it and revoked its grant.
//! - The pool of an unfinished operation or of a worker exists. `drop_pool` takes only pools without
//!   unfinished operations, and removes them from all workers.
//! - A worker named by a timer or reservation exists, because `lose_worker` clears both.
//!
//! Ids and leases in events, the pool of a revoked grant and the receiver of a recall may be gone.

mod abandoned;
mod claims;
mod disk_full;
mod estimates;
mod examination;
mod exclusion;
mod explain;
mod health;
mod health_record;
mod hints;
mod images;
mod intake;
mod known_good;
mod lasting;
mod limits;
mod locality;
mod operation;
mod operation_ids;
mod out_of_memory;
mod placement;
mod pool;
mod prefetched;
mod queue;
mod reservation;
mod restarts;
mod retry;
mod runs;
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

use examination::Examination;
use hints::OfferedHints;
use known_good::KnownGood;
use limits::STALLED_AFTER;
pub use limits::{Limits, MAX_ATTEMPTS};
use locality::Locality;
use operation::Operation;
use pool::{Pool, PoolName};
use queue::Seq;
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

/// Identifies a pool.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct PoolId(pub(crate) u64);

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
pub struct Full(pub String);

/// The complete state of a scheduler.
#[derive(Debug)]
pub struct Core {
    limits: Limits,
    operations: BTreeMap<Seq, Box<Operation>>,
    by_id: HashMap<OperationId, Seq>,
    /// Unfinished operations that identical submissions merge with. The core never iterates over a
    /// hash map, because the order is not deterministic.
    mergeable: HashMap<Arc<ActionKey>, Seq>,
    /// Retained mergeable operations that have a result, with the worker that produced it.
    decided: HashMap<Arc<ActionKey>, (Seq, Arc<str>)>,
    /// Operations that wait for a worker to attach, by worker name.
    awaited: BTreeSet<(Arc<str>, Seq)>,
    /// Retained finished operations, ordered by the time of their end.
    finished: BTreeSet<(Duration, Seq)>,
    /// The total size of their results.
    finished_bytes: usize,
    /// How many operations are leased or await their worker.
    executing: usize,
    parked: usize,
    pools: BTreeMap<PoolId, Pool>,
    pool_names: HashMap<PoolName, PoolId>,
    /// The pools without unfinished operations.
    idle_pools: BTreeSet<PoolId>,
    workers: BTreeMap<WorkerId, Worker>,
    worker_names: HashMap<Arc<str>, WorkerId>,
    hints: OfferedHints,
    restarts: Restarts,
    locality: Locality,
    hot_parts: HotParts,
    history: History,
    /// The shares with unfinished operations, by name.
    shares: HashMap<Arc<str>, ShareState>,
    known_good: KnownGood,
    /// By the worker that is examined.
    examinations: BTreeMap<WorkerId, Examination>,
    /// How many of the workers are preemptible.
    preemptible: usize,
    timers: Timers,
    effects: Vec<Effect>,
    /// How many queued operations were granted so far.
    granted: u64,
    retries: crate::Retries,
    /// The total time that the operations counted in `granted` spent in the queue.
    waited: Duration,
    last_seq: u64,
    last_pool: u64,
    last_lease: u64,
    /// Orders the times at which builds were served, across pools.
    last_served: u64,
    last_event: Duration,
    /// When this process last resumed from a pause. Worker silence before that does not count.
    resumed_at: Duration,
}

impl Core {
    /// Creates a core without operations or workers.
    pub fn new(limits: Limits) -> Self {
        Self {
            limits,
            operations: BTreeMap::new(),
            by_id: HashMap::new(),
            mergeable: HashMap::new(),
            decided: HashMap::new(),
            awaited: BTreeSet::new(),
            finished: BTreeSet::new(),
            finished_bytes: 0,
            executing: 0,
            parked: 0,
            pools: BTreeMap::new(),
            pool_names: HashMap::new(),
            idle_pools: BTreeSet::new(),
            workers: BTreeMap::new(),
            worker_names: HashMap::new(),
            hints: OfferedHints::default(),
            restarts: Restarts::default(),
            locality: Locality::default(),
            hot_parts: HotParts::default(),
            history: History::default(),
            shares: HashMap::new(),
            known_good: KnownGood::default(),
            examinations: BTreeMap::new(),
            preemptible: 0,
            timers: Timers::default(),
            effects: Vec::new(),
            granted: 0,
            retries: crate::Retries::default(),
            waited: Duration::ZERO,
            last_seq: 0,
            last_pool: 0,
            last_lease: 0,
            last_served: 0,
            last_event: Duration::ZERO,
            resumed_at: Duration::ZERO,
        }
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
                TimerOwner::Pool(id) => self.on_pool_timer(now, id),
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
