//! The load of each worker pool, for the metrics, the autoscalers and the recorded rows.

use std::collections::{BTreeMap, BTreeSet};

use bbb_rows::PoolRow;
use bbb_scheduler::Snapshot;
use bbb_tracker::pools;

/// The workers, slots, running and queued actions of each worker pool, by its name, which is empty
/// for the default pool. Draining workers do not count.
pub(crate) fn pool_loads(snapshot: &Snapshot) -> BTreeMap<&str, PoolRow> {
    let mut loads = BTreeMap::<&str, PoolRow>::new();
    for worker in snapshot.workers.iter().filter(|worker| !worker.draining) {
        let platform = &worker.offer.platform;
        let default = platform.served_pools().find(|pool| pool.is_empty());
        for pool in pools(platform.iter()).chain(default).collect::<BTreeSet<_>>() {
            let load = loads.entry(pool).or_default();
            load.workers += 1;
            load.slots += u64::from(worker.offer.slots);
        }
    }
    for queue in &snapshot.queues {
        let load =
            loads.entry(pools(queue.requirement.iter()).next().unwrap_or_default()).or_default();
        // Workers lease more actions than they have slots, and those that wait for a slot count as
        // queued.
        let running = queue.executing.saturating_sub(queue.without_slot) as u64;
        load.running += running;
        load.queued += (queue.queued + queue.executing) as u64 - running;
    }
    loads
}
