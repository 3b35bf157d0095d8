//! The metrics of worker slots and action queues. Only the leader exports the cluster-wide ones, so
//! sums over nodes are correct.
//!
//! The label `pool` holds an action queue's requirements in the `buildbuildbuild_pool_` metrics,
//! and the worker pool in the `bbb_` metrics.

use std::{cmp::Reverse, collections::BTreeMap};

use bbb_metrics::Scrape;
use bbb_node_rpc::work::LocalWork;
use bbb_scheduler::{Platform, QueueState, Snapshot, WorkerOffer};
use bbb_tracker::pools;

use crate::node::pool_loads::pool_loads;

/// Bounds label cardinality: only the pools with the longest queues are exported.
const MAX_POOLS: usize = 50;

pub(super) fn add(
    scrape: &mut Scrape,
    offer: &WorkerOffer,
    own: LocalWork,
    leader_snapshot: Option<&Snapshot>,
) {
    let pool = pool_name(&offer.platform);
    let idle = offer.slots.saturating_sub(own.busy_slots);
    scrape.gauges(
        "bbb_slots",
        "Worker slots of this node.",
        ["pool", "state"],
        [([pool, "busy"], own.busy_slots.into()), ([pool, "idle"], idle.into())],
    );
    scrape.gauge("buildbuildbuild_slots", "Worker slots of this node.", offer.slots.into());
    let help = "Busy worker slots of this node.";
    scrape.gauge("buildbuildbuild_busy_slots", help, own.busy_slots.into());
    let help = "Unfinished operations that this node accepted from clients.";
    scrape.gauge("buildbuildbuild_accepted_operations", help, own.accepted as f64);
    if let Some(snapshot) = leader_snapshot {
        scheduler(scrape, snapshot);
        queues(scrape, snapshot);
    }
}

fn scheduler(scrape: &mut Scrape, snapshot: &Snapshot) {
    let work = snapshot.counts();
    let help = "Actions and calls that no worker has taken yet. Scheduling node only.";
    scrape.gauge("buildbuildbuild_queued_operations", help, work.queued() as f64);
    let help = "Actions and calls leased to workers. Scheduling node only.";
    scrape.gauge("buildbuildbuild_executing_operations", help, work.running() as f64);
    scrape.gauges(
        "bbb_calls",
        "Calls of run that are running or queued. They take no slot. Scheduling node only.",
        ["state"],
        [(["running"], work.running_calls as f64), (["queued"], work.queued_calls as f64)],
    );
    let help = "Tasks leased to workers. Scheduling node only.";
    scrape.counter("buildbuildbuild_granted_total", help, snapshot.granted as f64);
    let help = "Total queue time of the leased tasks. Scheduling node only.";
    scrape.counter("buildbuildbuild_waited_seconds_total", help, snapshot.waited.as_secs_f64());
    let longest = snapshot.queues.iter().map(|queue| queue.oldest_wait).max().unwrap_or_default();
    let help = "Queue time of the oldest queued operation. Scheduling node only.";
    scrape.gauge("buildbuildbuild_oldest_wait_seconds", help, longest.as_secs_f64());
    scrape.counters(
        "bbb_retries_total",
        "Attempts of actions that came to no result. Scheduling node only.",
        ["reason"],
        [
            (["worker_failed"], snapshot.retries.worker_failed as f64),
            (["worker_lost"], snapshot.retries.worker_lost as f64),
        ],
    );
}

fn queues(scrape: &mut Scrape, snapshot: &Snapshot) {
    let mut by_name = Vec::from_iter(pool_loads(snapshot));
    by_name.sort_by_key(|(_, load)| Reverse(load.queued));
    let queued = by_name.iter().take(MAX_POOLS).map(|(name, load)| ([*name], load.queued as f64));
    let help = "Actions that wait for a slot, also at a worker, and queued calls: queued of /api/v1/scale. Scheduling node only.";
    // Samples with equal labels are summed, so the zero only makes sure that the default pool has a
    // series.
    scrape.gauges("bbb_queue_actions", help, ["pool"], queued.chain([([""], 0.0)]));

    let longest_queues = longest(&snapshot.queues);
    let mut add = |name, help, value: fn(&QueueState) -> f64| {
        let samples = longest_queues.iter().map(|(label, queue)| ([label.as_str()], value(queue)));
        scrape.gauges(name, help, ["pool"], samples);
    };
    let help = "Queued operations by their requirements. Scheduling node only.";
    add("buildbuildbuild_pool_queued_operations", help, |queue| queue.queued as f64);
    let help = "Slots of the workers that meet the requirements; a worker may count several times. Scheduling node only.";
    add("buildbuildbuild_pool_slots", help, |queue| queue.slots as f64);
    let help = "Queue time of the oldest operation with the requirements. Scheduling node only.";
    add("buildbuildbuild_pool_oldest_wait_seconds", help, |queue| queue.oldest_wait.as_secs_f64());
}

/// Merges the queues that have the same requirements, and keeps the longest.
fn longest(queues: &[QueueState]) -> Vec<(String, QueueState)> {
    let mut merged = BTreeMap::new();
    for queue in queues {
        let add = |sum: &mut QueueState| {
            sum.queued += queue.queued;
            sum.slots = sum.slots.max(queue.slots);
            sum.oldest_wait = sum.oldest_wait.max(queue.oldest_wait);
        };
        merged.entry(requirements(queue)).and_modify(add).or_insert_with(|| queue.clone());
    }
    let mut merged: Vec<_> = merged.into_iter().collect();
    merged.sort_by_key(|(_, queue)| Reverse(queue.queued));
    merged.truncate(MAX_POOLS);
    merged
}

/// The value of the property `Pool`; empty for the default pool.
fn pool_name(platform: &Platform) -> &str {
    pools(platform.iter()).next().unwrap_or_default()
}

/// A queue's requirements as text, without secrets.
pub(in crate::operator) fn requirements(queue: &QueueState) -> String {
    let properties = queue.requirement.redacted().map(|(name, value)| format!("{name}={value}"));
    let mut parts: Vec<_> = properties.collect();
    if queue.demand.millicpus > 0 {
        parts.push(format!("cpus={}", queue.demand.millicpus as f64 / 1000.0));
    }
    if queue.demand.memory_bytes > 0 {
        parts.push(format!("memory={}", queue.demand.memory_bytes));
    }
    parts.join(",")
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use bbb_scheduler::Demand;

    use super::*;

    fn page(slots: u32, own: LocalWork, leader_snapshot: Option<&Snapshot>) -> String {
        let mut scrape = Scrape::default();
        add(&mut scrape, &WorkerOffer::of("node", slots), own, leader_snapshot);
        scrape.to_string()
    }

    #[test]
    fn pools_that_differ_in_a_secret_are_one_redacted_series() {
        let pools = ["hunter1", "hunter2"].map(|token| QueueState {
            requirement: [("token".to_owned(), token.to_owned())].into_iter().collect(),
            queued: 2,
            ..QueueState::default()
        });
        let snapshot = Snapshot { queues: pools.into(), ..Snapshot::default() };
        let page = page(1, LocalWork::default(), Some(&snapshot));
        assert!(page.contains("_queued_operations{pool=\"token=<redacted>\"} 4\n"), "{page}");
        assert!(!page.contains("hunter"), "{page}");
    }

    #[test]
    fn actions_that_wait_at_a_worker_count_as_queued() {
        // Two queues share the only slot.
        let queue = |without_slot| QueueState {
            executing: 1,
            without_slot,
            slots: 1,
            ..QueueState::default()
        };
        let snapshot = Snapshot { queues: vec![queue(0), queue(1)], ..Snapshot::default() };
        let page = page(1, LocalWork::default(), Some(&snapshot));
        assert!(page.contains("\nbbb_queue_actions{pool=\"\"} 1\n"), "{page}");
    }

    #[test]
    fn only_the_scheduler_exports_cluster_metrics() {
        let own = LocalWork { busy_slots: 2, accepted: 3 };
        let elsewhere = page(4, own, None);
        assert!(elsewhere.contains("\nbuildbuildbuild_slots 4\n"), "{elsewhere}");
        assert!(elsewhere.contains("\nbuildbuildbuild_busy_slots 2\n"), "{elsewhere}");
        assert!(elsewhere.contains("\nbuildbuildbuild_accepted_operations 3\n"), "{elsewhere}");
        assert!(!elsewhere.contains("queued") && !elsewhere.contains("total"), "{elsewhere}");
        let pool = QueueState {
            requirement: [("Arch".to_owned(), "a\"b".to_owned())].into_iter().collect(),
            demand: Demand { millicpus: 500, memory_bytes: 0 },
            queued: 7,
            oldest_wait: Duration::from_millis(1500),
            slots: 9,
            ..QueueState::default()
        };
        let snapshot = Snapshot {
            queued: 7,
            granted: 11,
            waited: Duration::from_millis(2500),
            queues: vec![QueueState::default(), pool],
            ..Snapshot::default()
        };
        let here = page(4, own, Some(&snapshot));
        for line in [
            "buildbuildbuild_queued_operations 7",
            "bbb_queue_actions{pool=\"\"} 7",
            "bbb_slots{pool=\"\",state=\"idle\"} 2",
            "buildbuildbuild_granted_total 11",
            "buildbuildbuild_waited_seconds_total 2.5",
            "buildbuildbuild_oldest_wait_seconds 1.5",
            "buildbuildbuild_pool_queued_operations{pool=\"Arch=a\\\"b,cpus=0.5\"} 7",
            "buildbuildbuild_pool_slots{pool=\"Arch=a\\\"b,cpus=0.5\"} 9",
            "buildbuildbuild_pool_slots{pool=\"\"} 0",
        ] {
            assert!(here.lines().any(|found| found == line), "{line} in {here}");
        }
        // Every sample follows the TYPE line of its metric.
        let mut declared = Vec::new();
        for line in here.lines() {
            match line.strip_prefix("# TYPE ") {
                Some(kind) => declared.push(kind.split(' ').next().unwrap()),
                None if line.starts_with('#') => {}
                None => {
                    let name = line.split(['{', ' ']).next().unwrap();
                    assert_eq!(declared.last(), Some(&name), "{here}");
                }
            }
        }
    }
}
