//! The route `/metrics`, for Prometheus. A test keeps the table in `docs/reference/metrics.md`
//! equal to the help texts here.
//!
//! Names that begin with `buildbuildbuild_` are older than those with `bbb_`, and stay because
//! released metrics are not renamed.

mod cache;
mod work;
mod worker;

use std::sync::Arc;

use axum::{extract::State, http::header, response::IntoResponse};
use bbb_build_events::ACK_LAG_BOUNDS;
use bbb_health::{WORKER_KINDS, kinds};
use bbb_metrics::Scrape;
use bbb_port::HealthState;
use bbb_rows::RowTable;
pub(super) use work::requirements;
pub(crate) use worker::{WorkerMetrics, WorkerSources};

use super::NodeState;
use crate::process::{self, open_files};

pub(super) async fn page(State(node): State<Arc<NodeState>>) -> impl IntoResponse {
    let own = node.scheduler.local_work().await;
    let leader_snapshot = node.scheduler.snapshot_if_leader().await;
    let mut scrape = Scrape::default();
    health(&mut scrape, &node);
    node.calls.add_to(&mut scrape);
    cache::add(&mut scrape, &node);
    node.tool_caches.add_metrics(&mut scrape);
    node.telemetry.metrics.add_to(&mut scrape);
    work::add(&mut scrape, &node.offer, own, leader_snapshot.as_ref());
    node.worker_metrics.add_to(&mut scrape);
    build_events(&mut scrape, &node);
    recording(&mut scrape, &node);
    own_process(&mut scrape);
    ([(header::CONTENT_TYPE, "text/plain; version=0.0.4; charset=utf-8")], scrape.to_string())
}

fn health(scrape: &mut Scrape, node: &NodeState) {
    let labels = [bbb_client::VERSION, &node.offer.name];
    scrape.gauges("bbb_node_info", "Always 1.", ["version", "node"], [(labels, 1.0)]);
    let (current, _) = node.health.state_and_cause();
    let degraded = kinds::ALL.iter().map(|kind| kind.state);
    let degraded = degraded.filter(|state| !HealthState::ALL.contains(state));
    let states = HealthState::ALL.into_iter().chain(degraded);
    scrape.gauges(
        "bbb_health",
        "1 for the state that /healthz reports, 0 for the others.",
        ["state"],
        states.map(|state| ([state.name()], f64::from(state == current))),
    );
    scrape.gauges(
        "bbb_finding",
        "1 for each finding that this node has, 0 for the others.",
        ["kind", "severity"],
        kinds::ALL
            .iter()
            .map(|kind| ([kind.id, kind.severity.name()], f64::from(node.health.has(kind)))),
    );
    scrape.gauges(
        "bbb_worker_findings",
        "Workers with each finding, as the scheduler knows them. The same on all nodes.",
        ["kind"],
        WORKER_KINDS.iter().map(|kind| ([kind.id], node.health.workers_with(kind) as f64)),
    );
    let members = node.view().map_or(1, |view| view.members().len());
    scrape.gauge(
        "bbb_members",
        "Cluster members that this node sees, itself included.",
        members as f64,
    );
}

fn build_events(scrape: &mut Scrape, node: &NodeState) {
    let stats = node.events.ingest.stats();
    let backlog = node.events.builds.backlog();
    scrape.gauge("bbb_bes_streams", "Open streams of build events.", stats.open_streams as f64);
    let help = "Size of the build events that wait on the disk for the bucket.";
    scrape.gauge("bbb_bes_spooled_bytes", help, backlog.spooled_bytes as f64);
    for (name, help, count) in [
        ("bbb_bes_events_total", "Events acknowledged.", stats.events),
        (
            "bbb_bes_malformed_events_total",
            "Events that could not be parsed.",
            stats.malformed_events,
        ),
        (
            "bbb_bes_shortened_events_total",
            "Events shortened for their size.",
            stats.shortened_events,
        ),
        (
            "bbb_bes_dropped_events_total",
            "Events that could not be stored.",
            backlog.dropped_events,
        ),
    ] {
        scrape.counter(name, help, count as f64);
    }
    scrape.histogram(
        "bbb_bes_ack_lag_seconds",
        "Time from the first event of each write to its acknowledgement.",
        ACK_LAG_BOUNDS.into_iter().zip(stats.ack_lag_buckets),
        stats.chunks,
        stats.ack_lag.as_secs_f64(),
    );
}

fn recording(scrape: &mut Scrape, node: &NodeState) {
    let help = "Recorded rows that wait for the bucket or the disk.";
    scrape.gauge("bbb_insight_pending_rows", help, node.insight.row_writer.queued_rows() as f64);
    scrape.counters(
        "bbb_insight_dropped_total",
        "Rows that were not recorded because a buffer was full.",
        ["table"],
        RowTable::ALL
            .iter()
            .map(|&table| ([table.name()], node.insight.recorder.dropped(table) as f64)),
    );
    let dropped = node.telemetry.traces.as_ref().map_or(0, |traces| traces.dropped());
    let help = "Actions whose spans did not reach --otlp_endpoint.";
    scrape.counter("bbb_traces_dropped_total", help, dropped as f64);
}

/// The names that start with `process` are those of Prometheus's own client libraries.
fn own_process(scrape: &mut Scrape) {
    let help = "Size of the data whose digests the node computed.";
    scrape.counter("bbb_hashed_bytes_total", help, bbb_digest::hashed_bytes() as f64);
    let help = "CPU time of the node, without its actions.";
    scrape.counter("process_cpu_seconds_total", help, process::cpu_time().as_secs_f64());
    for (name, help, value) in [
        (
            "process_resident_memory_bytes",
            "Resident memory of the node.",
            process::resident_bytes(),
        ),
        ("process_threads", "Threads of the node.", process::threads()),
        ("process_open_fds", "Open file descriptors.", open_files::count()),
        ("process_max_fds", "Limit of open file descriptors.", open_files::limit()),
    ] {
        scrape.gauge(name, help, value as f64);
    }
}
