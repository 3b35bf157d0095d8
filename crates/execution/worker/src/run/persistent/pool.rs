//! The pool of idle persistent worker processes, bounded in number and memory. It also remembers
//! which protocol each tool speaks, and which tools do not work.

use std::{
    collections::VecDeque,
    sync::{Arc, Mutex},
    time::Duration,
};

use bbb_lifecycle::TaskGroup;
use bbb_sync::lock;
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore},
    time::{self, Instant},
};

use super::{
    Declined, PersistentExecution, PersistentStats, action::WorkerKey, decline,
    process::WorkerProcess, protocol::Protocol,
};
use crate::run::idle_memory::{IdleMemory, IdlePool, Need, PoolUsage, Worth};

/// A process ends after this long without a request. A tool that does not work is tried again after
/// the same time.
const IDLE_TIMEOUT: Duration = Duration::from_secs(5 * 60);

/// A process ends after this many requests, which bounds what it can leak.
const MAX_REQUESTS: u32 = 200;

/// A tool counts as not working after it has failed with both protocols for this many actions in a
/// row.
const MAX_FAILED_TRIALS: u32 = 3;

/// How many tools are remembered.
const MAX_TOOLS: usize = 256;

const SWEEP_EVERY: Duration = Duration::from_secs(1);

/// A permit for one process, busy or idle.
pub(super) type ProcessPermit = OwnedSemaphorePermit;

pub(super) struct ProcessPool {
    permits: Arc<Semaphore>,
    limit: usize,
    memory: Arc<IdleMemory>,
    state: Mutex<PoolState>,
}

#[derive(Default)]
struct PoolState {
    /// The longest idle first.
    idle: VecDeque<IdleProcess>,
    /// The protocol status of each tool, the most recently updated last.
    tools: VecDeque<(Arc<WorkerKey>, ProtocolStatus)>,
    is_closed: bool,
    /// Only the counts of actions are kept up to date.
    counts: PersistentStats,
}

/// A suspended process.
pub(super) struct IdleProcess {
    key: Arc<WorkerKey>,
    process: WorkerProcess,
    permit: ProcessPermit,
    since: Instant,
}

enum ProtocolStatus {
    Speaks(Protocol),
    Failed { trials: u32, at: Instant, reason: String },
}

impl ProcessPool {
    /// A pool of at most `limit` processes, which count against `memory`. They end when `tasks`
    /// stops.
    pub(super) fn start(limit: usize, memory: Arc<IdleMemory>, tasks: &TaskGroup) -> Arc<Self> {
        let permits = Arc::new(Semaphore::new(limit));
        let pool = Arc::new(Self { permits, limit, memory, state: Mutex::default() });
        pool.memory.add(&pool);
        let swept = Arc::clone(&pool);
        let stop = tasks.stop();
        tasks.spawn("idle persistent workers", async move {
            while stop.until_requested(time::sleep(SWEEP_EVERY)).await.is_some() {
                lock(&swept.state).drop_stale_processes();
            }
            *lock(&swept.state) = PoolState { is_closed: true, ..PoolState::default() };
        });
        pool
    }

    /// The protocols to try with a new process, the likeliest first.
    pub(super) fn protocols(
        &self,
        key: &WorkerKey,
        named: Option<Protocol>,
    ) -> Result<Vec<Protocol>, Declined> {
        let state = lock(&self.state);
        match state.tools.iter().find(|(known, _)| **known == *key).map(|(_, known)| known) {
            Some(ProtocolStatus::Speaks(protocol)) => Ok(vec![*protocol]),
            Some(ProtocolStatus::Failed { trials: MAX_FAILED_TRIALS.., at, reason })
                if at.elapsed() < IDLE_TIMEOUT =>
            {
                decline(format!("the tool failed for earlier actions: {reason}"))
            }
            _ if named == Some(Protocol::Json) => Ok(vec![Protocol::Json, Protocol::Protobuf]),
            _ => Ok(vec![Protocol::Protobuf, Protocol::Json]),
        }
    }

    /// Remembers that a tool has answered in `protocol`.
    pub(super) fn record_protocol(&self, key: &Arc<WorkerKey>, protocol: Protocol) {
        lock(&self.state).update_protocol_status(key, |_| ProtocolStatus::Speaks(protocol));
    }

    /// Remembers that a tool has answered in no protocol.
    pub(super) fn record_failed_trial(&self, key: &Arc<WorkerKey>, reason: &str) {
        let failed = |trials| ProtocolStatus::Failed {
            trials,
            at: Instant::now(),
            reason: reason.to_owned(),
        };
        lock(&self.state).update_protocol_status(key, |before| match before {
            Some(ProtocolStatus::Failed { trials, .. }) => failed(trials.saturating_add(1)),
            Some(speaks) => speaks,
            None => failed(1),
        });
    }

    /// Takes the most recently used idle process for `key`, or else a permit for a new one. If no
    /// permit is free, ends the longest idle process and takes its permit.
    pub(super) fn take(
        &self,
        key: &WorkerKey,
    ) -> Result<(ProcessPermit, Option<WorkerProcess>), Declined> {
        let mut state = lock(&self.state);
        state.drop_stale_processes();
        let warmest = state.idle.iter().rposition(|idle| *idle.key == *key);
        if let Some(idle) = warmest.and_then(|index| state.idle.remove(index)) {
            return Ok((idle.permit, Some(idle.process)));
        }
        let vacant = Arc::clone(&self.permits).try_acquire_owned().ok();
        match vacant.or_else(|| Some(state.idle.pop_front()?.permit)) {
            Some(permit) => Ok((permit, None)),
            None => decline(format!("all were busy (--persistent_workers={})", self.limit)),
        }
    }

    /// Counts an action that a process has answered, or with `None` one that runs as a plain
    /// command.
    pub(super) fn count_action(&self, warm: Option<&PersistentExecution>) {
        let counts = &mut lock(&self.state).counts;
        match warm {
            Some(warm) if warm.is_reused => counts.later_requests += 1,
            Some(_) => counts.first_requests += 1,
            None => counts.one_shot_executions += 1,
        }
    }

    pub(super) fn stats(&self) -> PersistentStats {
        let state = lock(&self.state);
        let idle = state.idle.len();
        PersistentStats {
            busy: self.limit.saturating_sub(self.permits.available_permits() + idle),
            idle,
            idle_bytes: state.idle.iter().map(|idle| idle.process.sample.resident_bytes).sum(),
            ..state.counts
        }
    }

    /// Keeps a suspended process for later requests, if the limits allow it.
    pub(super) fn put(&self, idle: IdleProcess) {
        let mut state = lock(&self.state);
        let fits = self.memory.admits(idle.process.sample.resident_bytes);
        if fits && idle.process.answered < MAX_REQUESTS && !state.is_closed {
            state.idle.push_back(idle);
            drop(state);
            self.memory.trim();
        }
    }
}

impl IdlePool for ProcessPool {
    fn usage(&self) -> PoolUsage {
        let idle_bytes = self.stats().idle_bytes;
        let longest_idle = lock(&self.state).idle.front().map(|idle| idle.since);
        let next_to_end = longest_idle.map(|idle_since| Worth { need: Need::Warm, idle_since });
        PoolUsage { idle_bytes, unreserved_bytes: 0, next_to_end }
    }

    fn end_next(&self) {
        lock(&self.state).idle.pop_front();
    }
}

impl IdleProcess {
    pub(super) fn new(permit: ProcessPermit, key: &Arc<WorkerKey>, process: WorkerProcess) -> Self {
        Self { key: Arc::clone(key), process, permit, since: Instant::now() }
    }
}

impl PoolState {
    fn drop_stale_processes(&mut self) {
        self.idle
            .retain_mut(|idle| idle.since.elapsed() < IDLE_TIMEOUT && !idle.process.is_unusable());
    }

    fn update_protocol_status(
        &mut self,
        key: &Arc<WorkerKey>,
        update: impl FnOnce(Option<ProtocolStatus>) -> ProtocolStatus,
    ) {
        let index = self.tools.iter().position(|(known, _)| known == key);
        let before = index.and_then(|index| self.tools.remove(index)).map(|(_, known)| known);
        self.tools.push_back((Arc::clone(key), update(before)));
        if self.tools.len() > MAX_TOOLS {
            self.tools.pop_front();
        }
    }
}

/// A handle on the persistent workers of a node. The default stands for none.
#[derive(Clone, Default)]
pub struct PersistentWorkers(pub(super) Option<Arc<ProcessPool>>);

impl PersistentWorkers {
    /// All zero if persistent workers are off.
    pub fn stats(&self) -> PersistentStats {
        self.0.as_ref().map(|pool| pool.stats()).unwrap_or_default()
    }
}
