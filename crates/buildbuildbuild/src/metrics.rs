//! The page `/metrics`: how much work there is, in the text format of Prometheus (version 0.0.4).
//!
//! What it shows is described in `docs/metrics.md`.

use std::{collections::BTreeMap, fmt::Write as _, sync::Arc, time::Duration};

use axum::{Router, http::header, response::IntoResponse, routing::get};
use bbb_events::ACK_LAG_BOUNDS;
use bbb_facts::Table;
use bbb_scheduler::{Platform, PoolState, Snapshot};
use bbb_storage::{PendingWriteBacks, Tiered};

use crate::{
    build_events::BuildEvents,
    insight::Insight,
    work::{OwnWork, Work},
};

/// Bounds label cardinality: only the pools with the longest queues are exported.
const MAX_POOLS: usize = 50;

/// The route for `/metrics`.
pub(crate) fn routes(
    work: Work,
    slots: u64,
    tiered: Option<Arc<Tiered>>,
    insight: Insight,
    events: BuildEvents,
) -> Router {
    let page = move || {
        let work = work.clone();
        let write_back = tiered.as_ref().map(|tiered| write_back(tiered.waiting()));
        let recording = recording(&insight) + &build_events(&events);
        async move {
            let own = work.own().await;
            let scheduled = work.scheduled_here().await;
            let text =
                page(slots, own, scheduled.as_ref()) + &write_back.unwrap_or_default() + &recording;
            let content_type = "text/plain; version=0.0.4; charset=utf-8";
            ([(header::CONTENT_TYPE, content_type)], text).into_response()
        }
    };
    Router::new().route("/metrics", get(page))
}

/// Lines of the text format.
#[derive(Default)]
struct Lines(String);

impl Lines {
    fn about(&mut self, name: &str, kind: &str, help: &str) {
        // Writing to a string does not fail.
        let _ = writeln!(self.0, "# HELP {name} {help}\n# TYPE {name} {kind}");
    }

    fn gauge(&mut self, name: &str, help: &str, value: u64) {
        self.about(name, "gauge", help);
        let _ = writeln!(self.0, "{name} {value}");
    }

    fn counter(&mut self, name: &str, help: &str, value: f64) {
        self.about(name, "counter", help);
        let _ = writeln!(self.0, "{name} {value}");
    }

    fn per_pool(
        &mut self,
        name: &str,
        help: &str,
        pools: &[PoolState],
        value: impl Fn(&PoolState) -> f64,
    ) {
        self.about(name, "gauge", help);
        for pool in pools {
            let label = label(pool);
            let value = value(pool);
            let _ = writeln!(self.0, "{name}{{pool=\"{label}\"}} {value}");
        }
    }
}

fn page(slots: u64, own: OwnWork, scheduled: Option<&Snapshot>) -> String {
    let mut lines = Lines::default();
    lines.gauge("buildbuildbuild_slots", "Worker slots of this node.", slots);
    let busy = u64::from(own.busy_slots);
    lines.gauge("buildbuildbuild_busy_slots", "Busy worker slots of this node.", busy);
    lines.gauge(
        "buildbuildbuild_accepted_operations",
        "Unfinished operations that this node accepted.",
        own.accepted as u64,
    );
    if let Some(snapshot) = scheduled {
        scheduler(&mut lines, snapshot);
    }
    lines.0
}

/// The metrics of the write-back queue.
fn write_back(queue: PendingWriteBacks) -> String {
    let mut lines = Lines::default();
    let pending = (queue.blobs + queue.results) as u64;
    let help = "Blobs and results that are not in the bucket yet.";
    lines.gauge("buildbuildbuild_write_back_pending", help, pending);
    lines.gauge("buildbuildbuild_write_back_pending_bytes", "Size of pending blobs.", queue.bytes);
    let help = "Pending entries whose upload keeps failing.";
    lines.gauge("buildbuildbuild_write_back_set_aside", help, queue.set_aside as u64);
    let help = "Entries uploaded to the bucket.";
    lines.counter("buildbuildbuild_write_back_written_total", help, queue.written as f64);
    let help = "Entries given up because they were damaged or incomplete.";
    lines.counter("buildbuildbuild_write_back_dropped_total", help, queue.dropped as f64);
    lines.0
}

/// The metrics of the Build Event Service.
fn build_events(events: &BuildEvents) -> String {
    let stats = events.ingest.stats();
    let backlog = events.builds.backlog();
    let mut lines = Lines::default();
    lines.gauge("buildbuildbuild_bes_streams", "Open event streams.", stats.open_streams);
    let help = "Size of the events that wait on the disk for the bucket.";
    lines.gauge("buildbuildbuild_bes_spooled_bytes", help, backlog.spooled_bytes);
    for (name, help, count) in [
        ("events", "Events acknowledged.", stats.events),
        ("malformed_events", "Events that could not be parsed.", stats.malformed_events),
        ("shortened_events", "Events shortened for their size.", stats.shortened_events),
        ("dropped_events", "Events that could not be stored.", backlog.dropped_events),
    ] {
        lines.counter(&format!("buildbuildbuild_bes_{name}_total"), help, count as f64);
    }
    let name = "buildbuildbuild_bes_ack_lag_seconds";
    lines.about(name, "histogram", "Time from a chunk's first event to its acknowledgement.");
    for (bound, count) in ACK_LAG_BOUNDS.iter().zip(stats.ack_lag_buckets) {
        let _ = writeln!(lines.0, "{name}_bucket{{le=\"{bound}\"}} {count}");
    }
    let _ = writeln!(lines.0, "{name}_bucket{{le=\"+Inf\"}} {}", stats.chunks);
    let _ = writeln!(lines.0, "{name}_sum {}", stats.ack_lag.as_secs_f64());
    let _ = writeln!(lines.0, "{name}_count {}", stats.chunks);
    lines.0
}

/// The metrics of recorded rows.
fn recording(insight: &Insight) -> String {
    let mut lines = Lines::default();
    let help = "Recorded rows that wait for the bucket or the disk.";
    lines.gauge("buildbuildbuild_insight_pending_rows", help, insight.journal.queued_rows() as u64);
    let name = "buildbuildbuild_insight_dropped_rows_total";
    lines.about(name, "counter", "Rows that were not recorded because a buffer was full.");
    for &table in Table::ALL {
        let dropped = insight.recorder.dropped(table);
        let _ = writeln!(lines.0, "{name}{{table=\"{}\"}} {dropped}", table.name());
    }
    lines.0
}

/// The metrics that only the scheduling node exports.
fn scheduler(lines: &mut Lines, snapshot: &Snapshot) {
    let queued = snapshot.queued as u64;
    let executing = snapshot.executing as u64;
    lines.gauge("buildbuildbuild_queued_operations", "Operations queued for a slot.", queued);
    let help = "Operations leased to workers.";
    lines.gauge("buildbuildbuild_executing_operations", help, executing);
    let help = "Tasks leased to workers since this node became the scheduler.";
    lines.counter("buildbuildbuild_granted_total", help, snapshot.granted as f64);
    let help = "Total queue time of the leased tasks.";
    lines.counter("buildbuildbuild_waited_seconds_total", help, snapshot.waited.as_secs_f64());
    let longest = snapshot.pools.iter().map(|pool| pool.oldest_wait).max();
    lines.about(
        "buildbuildbuild_oldest_wait_seconds",
        "gauge",
        "Queue time of the oldest queued operation.",
    );
    let longest = longest.unwrap_or(Duration::ZERO).as_secs_f64();
    let _ = writeln!(lines.0, "buildbuildbuild_oldest_wait_seconds {longest}");
    let mut pools = merged_by_label(&snapshot.pools);
    pools.sort_by_key(|pool| std::cmp::Reverse(pool.queued));
    pools.truncate(MAX_POOLS);
    let help = "Operations queued for a slot, by platform.";
    lines.per_pool("buildbuildbuild_pool_queued_operations", help, &pools, |p| p.queued as f64);
    let help =
        "Slots of workers that match the pool's platform; a worker may count in several pools.";
    lines.per_pool("buildbuildbuild_pool_slots", help, &pools, |pool| pool.slots as f64);
    let help = "Queue time of the pool's oldest queued operation.";
    let wait = |pool: &PoolState| pool.oldest_wait.as_secs_f64();
    lines.per_pool("buildbuildbuild_pool_oldest_wait_seconds", help, &pools, wait);
}

/// Merges pools that differ only in redacted values, because a series may appear only once.
fn merged_by_label(pools: &[PoolState]) -> Vec<PoolState> {
    let mut merged = BTreeMap::new();
    for pool in pools {
        let add = |sum: &mut PoolState| {
            sum.queued += pool.queued;
            sum.slots += pool.slots;
            sum.oldest_wait = sum.oldest_wait.max(pool.oldest_wait);
        };
        merged.entry(label(pool)).and_modify(add).or_insert_with(|| pool.clone());
    }
    merged.into_values().collect()
}

/// A pool's requirements, escaped as a label value.
fn label(pool: &PoolState) -> String {
    shown(pool).replace('\\', r"\\").replace('"', "\\\"").replace('\n', r"\n")
}

/// A pool's requirements as text.
pub(crate) fn shown(pool: &PoolState) -> String {
    let mut parts: Vec<String> = properties(&pool.requirement);
    if pool.demand.millicpus > 0 {
        parts.push(format!("cpus={}", pool.demand.millicpus as f64 / 1000.0));
    }
    if pool.demand.memory_bytes > 0 {
        parts.push(format!("memory={}", pool.demand.memory_bytes));
    }
    parts.join(",")
}

fn properties(platform: &Platform) -> Vec<String> {
    platform.redacted().map(|(name, value)| format!("{name}={value}")).collect()
}

#[cfg(test)]
mod tests {
    use bbb_scheduler::Demand;

    use super::*;

    #[test]
    fn pools_that_differ_in_a_secret_are_one_redacted_series() {
        let pools = ["hunter1", "hunter2"].map(|token| PoolState {
            requirement: [("token".to_owned(), token.to_owned())].into_iter().collect(),
            queued: 2,
            ..PoolState::default()
        });
        let snapshot = Snapshot { pools: pools.into(), ..Snapshot::default() };
        let page = page(1, OwnWork::default(), Some(&snapshot));
        assert!(page.contains("_queued_operations{pool=\"token=<redacted>\"} 4\n"), "{page}");
        assert!(!page.contains("hunter"), "{page}");
    }

    #[test]
    fn only_the_scheduler_exports_cluster_metrics() {
        let own = OwnWork { busy_slots: 2, accepted: 3 };
        let elsewhere = page(4, own, None);
        assert!(elsewhere.contains("\nbuildbuildbuild_slots 4\n"), "{elsewhere}");
        assert!(elsewhere.contains("\nbuildbuildbuild_busy_slots 2\n"), "{elsewhere}");
        assert!(elsewhere.contains("\nbuildbuildbuild_accepted_operations 3\n"), "{elsewhere}");
        assert!(!elsewhere.contains("queued") && !elsewhere.contains("total"), "{elsewhere}");
        let pool = PoolState {
            requirement: [("Arch".to_owned(), "a\"b".to_owned())].into_iter().collect(),
            demand: Demand { millicpus: 500, memory_bytes: 0 },
            queued: 7,
            oldest_wait: Duration::from_millis(1500),
            slots: 9,
            ..PoolState::default()
        };
        let snapshot = Snapshot {
            queued: 7,
            granted: 11,
            waited: Duration::from_millis(2500),
            pools: vec![PoolState::default(), pool],
            ..Snapshot::default()
        };
        let here = page(4, own, Some(&snapshot));
        for line in [
            "buildbuildbuild_queued_operations 7",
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
        let mut told = Vec::new();
        for line in here.lines() {
            match line.strip_prefix("# TYPE ") {
                Some(kind) => told.push(kind.split(' ').next().unwrap()),
                None if line.starts_with('#') => {}
                None => {
                    let name = line.split(['{', ' ']).next().unwrap();
                    assert_eq!(told.last(), Some(&name), "{here}");
                }
            }
        }
    }
}
