//! The route `/cluster`: this node's counters since startup, and the cluster's members, action
//! queues and workers, as JSON.
//!
//! The only remote call is to the scheduler, for queue and worker state.

use std::{sync::Arc, time::Duration};

use axum::{extract::State, http::header, response::IntoResponse};
use bbb_bucket::BucketStats;
use bbb_health::{Finding, kinds};
use bbb_membership::{Departure, Member};
use bbb_node_rpc::{PeerStats, work::LocalWork};
use bbb_platform::names::{ANY_IMAGE, IMAGE};
use bbb_rows::Timestamp;
use bbb_scheduler::{QueueState, Snapshot, WorkerState};
use serde_json::{Value, json};

use super::{NodeState, metrics::requirements};

/// How many action queues, the longest first, and how many workers are shown.
const MAX_SHOWN: usize = 1000;

/// The timeout for the scheduler's snapshot, so that the page also loads while the scheduler is
/// down.
const SCHEDULER_TIMEOUT: Duration = Duration::from_millis(250);

pub(super) async fn page(State(node): State<Arc<NodeState>>) -> impl IntoResponse {
    ([(header::CONTENT_TYPE, "application/json")], format!("{:#}\n", node.as_json().await))
}

impl NodeState {
    async fn as_json(&self) -> Value {
        let stored = self.disk.stats();
        let findings = self.health.findings();
        let (state, problem) = self.health.state_and_cause();
        let actions = &self.telemetry.metrics;
        let mut page = json!({
            "node": {
                "name": self.offer.name,
                "version": bbb_client::VERSION,
                "health": state.name(),
                "problem": problem,
            },
            "findings": Vec::from_iter(findings.iter().map(Finding::as_json)),
            "members": [],
            "departures": [],
            "action_cache": { "hits": actions.hits(), "misses": actions.misses() },
            "store": {
                "blobs": stored.blobs,
                "results": stored.results,
                "bytes": stored.taken_bytes,
                "limit_bytes": stored.limit_bytes,
                "hits": stored.hits,
                "misses": stored.misses,
                "result_hits": stored.result_hits,
                "result_misses": stored.result_misses,
                "evictions": stored.evictions,
                "damaged": stored.damaged,
                "write_out_failures": stored.write_out_failures,
                "health": "ok",
            },
        });
        for (kind, name) in [(&kinds::DISK_FULL, "full"), (&kinds::DISK_FAILING, "failing")] {
            if let Some(cause) = self.health.cause(kind) {
                page["store"]["health"] = name.into();
                page["store"]["problem"] = cause.into();
            }
        }
        if let Some(bucket) = &self.bucket {
            page["bucket"] = bucket_requests(&bucket.stats());
        }
        if let Some(cluster) = &self.cluster {
            let view = cluster.members.view_for_loads();
            page["node"]["generation"] = view.me().generation.into();
            page["cluster"] = cluster.name.as_str().into();
            page["sealed"] = true.into();
            page["members"] = view.members().iter().map(member).collect();
            page["departures"] = view.departures().iter().map(departure).collect();
            page["peers"] = peer_traffic(&(cluster.stats)());
        }
        page["work"] = self.work_as_json().await;
        page
    }

    /// This node's work, and the cluster's as reported by the scheduler.
    async fn work_as_json(&self) -> Value {
        let LocalWork { busy_slots, accepted } = self.scheduler.local_work().await;
        let scheduler = match self.view() {
            Some(view) => view.leader().id.name.to_string(),
            None => self.offer.name.clone(),
        };
        let mut work = json!({
            "scheduler": scheduler,
            "own": { "busy_slots": busy_slots, "accepted": accepted },
        });
        match self.scheduler_snapshot(SCHEDULER_TIMEOUT).await {
            Ok(snapshot) => add_scheduler_state(&mut work, &snapshot),
            Err(error) => work["error"] = error.into(),
        }
        work
    }
}

fn member(member: &Member) -> Value {
    let Member { id, properties } = member;
    let platform: serde_json::Map<_, _> = (properties.platform.iter())
        .map(|(name, value)| (name.clone(), bbb_platform::redacted(name, value).into()))
        .collect();
    json!({
        "name": &*id.name,
        "generation": id.generation,
        "gossip": id.gossip,
        "address": id.port,
        "version": properties.version,
        "slots": properties.slots,
        "platform": platform,
        "leaving": properties.is_stopping(),
        "zone": properties.zone,
        "preemptible": properties.is_preemptible,
        "load": {
            "running": properties.load.running,
            "queued": properties.load.queued,
            "per_processor": properties.load.per_processor,
            "stored_bytes": properties.load.stored_bytes,
        },
    })
}

/// A node that has left the cluster or was lost. Its keys differ from a member's, so that scripts
/// that search the page for members do not count it.
fn departure(Departure { id, at, was_announced, .. }: &Departure) -> Value {
    json!({
        "node": &*id.name,
        "at_ms": Timestamp::from(*at).0 / 1000,
        "how": if *was_announced { "left" } else { "lost" },
    })
}

fn add_scheduler_state(work: &mut Value, snapshot: &Snapshot) {
    work["queued"] = snapshot.queued.into();
    work["executing"] = snapshot.executing.into();
    work["completed"] = snapshot.completed.into();
    work["granted"] = snapshot.granted.into();
    work["waited_seconds"] = snapshot.waited.as_secs_f64().into();
    let mut queues: Vec<&QueueState> = snapshot.queues.iter().collect();
    queues.sort_by_key(|action_queue| std::cmp::Reverse(action_queue.queued));
    work["pools"] = queues.into_iter().take(MAX_SHOWN).map(action_queue).collect();
    work["workers"] = snapshot.workers.iter().take(MAX_SHOWN).map(worker).collect();
}

fn action_queue(action_queue: &QueueState) -> Value {
    json!({
        "asks_for": requirements(action_queue),
        "queued": action_queue.queued,
        "executing": action_queue.executing,
        "oldest_wait_seconds": action_queue.oldest_wait.as_secs_f64(),
        "slots": action_queue.slots,
    })
}

fn worker(worker: &WorkerState) -> Value {
    json!({
        "name": worker.offer.name,
        "slots": worker.offer.slots,
        "busy": worker.busy,
        "draining": worker.draining,
        "runs_images": worker.offer.platform.contains((IMAGE, ANY_IMAGE)),
        "tools": worker.offer.tools,
    })
}

fn bucket_requests(stats: &BucketStats) -> Value {
    json!({
        "get": stats.get,
        "head": stats.head,
        "put": stats.put,
        "part": stats.part,
        "multipart": stats.multipart,
        "delete": stats.delete,
        "list": stats.list,
        "copy": stats.copy,
        "bytes_read": stats.bytes_in,
        "bytes_written": stats.bytes_out,
        "retries": stats.retries,
        "faults": stats.faults,
        "damaged": stats.damaged,
        "renewed": stats.renewed,
        "expired": stats.expired,
    })
}

fn peer_traffic(stats: &PeerStats) -> Value {
    json!({
        "reads": stats.reads,
        "hits": stats.hits,
        "misses": stats.misses,
        "bytes": stats.bytes,
        "resumed": stats.resumed,
        "fallbacks": stats.fallbacks,
        "stepped_over": stats.skipped_by_breaker,
        // Released keys. They count calls to owners that a bucket with an index does not need.
        "existence_calls": 0,
        "results": 0,
        "locates": stats.locates,
        "hints_told": stats.hints_sent,
        "hints_dropped": stats.hints_dropped,
        "hints_heard": stats.hints_received,
        "hints": stats.hints,
        "same_zone_bytes": stats.zone_bytes.same,
        "other_zone_bytes": stats.zone_bytes.other,
    })
}
