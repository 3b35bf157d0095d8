//! The one budget for the memory of idle processes: persistent workers, and the runners of the
//! subcommand `run`.

use std::sync::{
    Arc, Mutex, Weak,
    atomic::{AtomicU64, Ordering},
};

use bbb_sync::lock;
use tokio::time::Instant;

/// Most actions reserve no memory, so reservations alone would leave too much to idle processes.
/// They get at most 1/N of the worker's memory.
const IDLE_SHARE: u64 = 2;

/// Keeps idle processes. It must hold no lock of its own while it calls [`IdleMemory`].
pub trait IdlePool: Send + Sync {
    /// What its processes take now.
    fn usage(&self) -> PoolUsage;

    /// Ends the one that [`PoolUsage::next_to_end`] describes.
    fn end_next(&self);
}

/// The memory of one pool.
#[derive(Default)]
pub struct PoolUsage {
    /// The memory of its idle processes.
    pub idle_bytes: u64,
    /// The memory of its busy processes that no action has reserved.
    pub unreserved_bytes: u64,
    /// The least among its idle processes.
    pub next_to_end: Option<Worth>,
}

/// Idle processes end in this order.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Worth {
    /// Counts first.
    pub need: Need,
    /// Of equal needs, the oldest ends first.
    pub idle_since: Instant,
}

/// Why an idle process is kept.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Need {
    /// It is a spare runner, which nobody has used yet.
    Spare,
    /// Later work may use it again.
    Warm,
    /// A job would lose the files of its earlier steps.
    Held,
}

/// Ends idle processes of all pools, so that they fit beside the running ones.
pub struct IdleMemory {
    /// What the worker offers.
    all_bytes: u64,
    /// What running actions have asked for.
    reserved_bytes: AtomicU64,
    pools: Mutex<Vec<Weak<dyn IdlePool>>>,
}

/// The memory of a running action. Dropping it gives the memory back.
pub(crate) struct Reservation<'a>(&'a IdleMemory, u64);

impl IdleMemory {
    pub(crate) fn new(all_bytes: u64) -> Arc<Self> {
        Arc::new(Self { all_bytes, reserved_bytes: AtomicU64::new(0), pools: Mutex::default() })
    }

    /// Makes the processes of `pool` count.
    pub fn add(&self, pool: &Arc<impl IdlePool + 'static>) {
        lock(&self.pools).push(Arc::downgrade(pool) as _);
    }

    /// Ends as many idle processes as an action needs to have `bytes` of memory.
    pub(crate) fn reserve(&self, bytes: u64) -> Reservation<'_> {
        let bytes = bytes.min(self.all_bytes);
        if bytes > 0 {
            self.reserved_bytes.fetch_add(bytes, Ordering::Relaxed);
            self.trim();
        }
        Reservation(self, bytes)
    }

    /// Whether a process of this size may be kept, if need be in the place of all others.
    pub const fn admits(&self, bytes: u64) -> bool {
        bytes <= self.all_bytes / IDLE_SHARE
    }

    /// Ends idle processes until the others fit beside the running ones.
    pub fn trim(&self) {
        let pools = lock(&self.pools);
        loop {
            let usages = pools.iter().filter_map(Weak::upgrade).map(|pool| (pool.usage(), pool));
            let usages = Vec::from_iter(usages);
            let sum =
                |part: fn(&PoolUsage) -> u64| usages.iter().map(|(it, _)| part(it)).sum::<u64>();
            let reserved_bytes = self.reserved_bytes.load(Ordering::Relaxed);
            let taken_bytes = reserved_bytes.saturating_add(sum(|usage| usage.unreserved_bytes));
            let idle_bytes = sum(|usage| usage.idle_bytes);
            if self.admits(idle_bytes) && idle_bytes <= self.all_bytes.saturating_sub(taken_bytes) {
                return;
            }
            let candidates = usages.iter().filter_map(|(it, pool)| Some((it.next_to_end?, pool)));
            let Some((_, pool)) = candidates.min_by_key(|(worth, _)| *worth) else { return };
            pool.end_next();
        }
    }
}

impl Drop for Reservation<'_> {
    fn drop(&mut self) {
        self.0.reserved_bytes.fetch_sub(self.1, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    /// Processes of 20 bytes, the next to end last.
    struct Pool(Mutex<Vec<Worth>>);

    impl IdlePool for Pool {
        fn usage(&self) -> PoolUsage {
            let idle = lock(&self.0);
            let idle_bytes = 20 * idle.len() as u64;
            let next_to_end = idle.last().copied();
            PoolUsage { idle_bytes, unreserved_bytes: 0, next_to_end }
        }

        fn end_next(&self) {
            lock(&self.0).pop();
        }
    }

    #[test]
    fn all_pools_share_half_of_the_memory_and_a_held_runner_ends_last() {
        let start = Instant::now();
        let worth =
            |(need, seconds)| Worth { need, idle_since: start + Duration::from_secs(seconds) };
        let pool = |idle: [(Need, u64); 2]| Arc::new(Pool(Mutex::new(idle.map(worth).into())));
        let pools =
            [pool([(Need::Held, 0), (Need::Warm, 1)]), pool([(Need::Warm, 2), (Need::Spare, 3)])];
        let counts = || pools.each_ref().map(|pool| lock(&pool.0).len());
        let memory = IdleMemory::new(100);
        for pool in &pools {
            memory.add(pool);
        }
        memory.trim();
        assert_eq!(counts(), [1, 1]);
        let _action = memory.reserve(70);
        assert_eq!(counts(), [1, 0]);
    }
}
