//! Records this node's load, traffic and evictions as rows of the build history: each minute while
//! the node is in use, each hour while it is idle, and when it stops after use.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use bbb_bucket::{Bucket, BucketStats};
use bbb_digest::Digest;
use bbb_disk::Disk;
use bbb_lifecycle::{Stop, TaskGroup};
use bbb_node_rpc::{PeerTier, work::SchedulerHandle};
use bbb_rows::{
    EntryKind, EvictionReason, EvictionRow, NodeRow, Peer, PoolRow, Recorder, Tier, TransferRow,
};
use bbb_scheduler::{Snapshot, WorkerOffer};
use bbb_tracker::pools;
use tokio::time::{Instant, sleep};

use crate::{node::pool_loads::pool_loads, process};

const SAMPLE_EVERY: Duration = Duration::from_secs(1);
const ACTIVE_PERIOD: Duration = Duration::from_secs(60);
const IDLE_PERIOD: Duration = Duration::from_secs(3600);
/// The most worker pools in one period. The limit is needed because clients can name any pool.
const MAX_POOLS: usize = 256;

/// The parts of a node that are sampled.
pub(crate) struct Sampler {
    pub(crate) recorder: Recorder,
    pub(crate) scheduler: SchedulerHandle,
    pub(crate) disk: Arc<Disk>,
    pub(crate) bucket: Option<Arc<Bucket>>,
    pub(crate) peers: Option<Arc<PeerTier>>,
    pub(crate) offer: WorkerOffer,
}

/// The samples since the last rows.
struct Period {
    start: Counters,
    is_active: bool,
    /// The time for which slots were busy, summed over the slots.
    busy: Duration,
    /// The highest values of each pool.
    pools: BTreeMap<String, PoolRow>,
}

/// A snapshot of monotonic counters. A period's rows hold the difference between two.
#[derive(Clone, Copy)]
struct Counters {
    at: Instant,
    cpu: Duration,
    dropped_rows: u64,
    bucket: BucketStats,
    other_zone_bytes: u64,
}

impl Sampler {
    pub(crate) fn spawn(self, tasks: &TaskGroup) {
        if self.recorder.is_on() {
            tasks.spawn("sampler", self.run(tasks.stop()));
        }
    }

    async fn run(self, stop: Stop) {
        let mut period = Period::new(self.counters());
        let mut disk_activity = self.disk_activity();
        let sample = || async {
            sleep(SAMPLE_EVERY).await;
            (
                self.scheduler.local_work().await,
                self.scheduler.snapshot_if_leader().await.unwrap_or_default(),
            )
        };
        while let Some((own, snapshot)) = stop.until_requested(sample()).await {
            let earlier_use = std::mem::replace(&mut disk_activity, self.disk_activity());
            let is_active = earlier_use != disk_activity
                || own.busy_slots > 0
                || own.accepted + snapshot.queued + snapshot.executing > 0;
            // An idle period ends before the first active sample, whose peaks would otherwise stand
            // for an hour.
            let length = if period.is_active || is_active { ACTIVE_PERIOD } else { IDLE_PERIOD };
            if period.start.at.elapsed() >= length {
                period = self.record(period);
            }
            period.is_active |= is_active;
            period.busy += SAMPLE_EVERY * own.busy_slots;
            period.add_pools(&snapshot);
        }
        if period.is_active
            || disk_activity != self.disk_activity()
            || period.start.at.elapsed() >= ACTIVE_PERIOD
        {
            self.record(period);
        }
    }

    /// Changes when a client or a peer uses the store.
    fn disk_activity(&self) -> [u64; 4] {
        let stats = self.disk.stats();
        [stats.hits, stats.misses, stats.evictions, stats.blobs]
    }

    fn counters(&self) -> Counters {
        Counters {
            at: Instant::now(),
            cpu: process::cpu_time(),
            other_zone_bytes: self.peers.as_ref().map_or(0, |peers| peers.stats().zone_bytes.other),
            dropped_rows: self.recorder.dropped_total(),
            bucket: self.bucket.as_ref().map(|bucket| bucket.stats()).unwrap_or_default(),
        }
    }

    /// Records a period and begins the next.
    fn record(&self, Period { start, busy, pools: pool_rows, .. }: Period) -> Period {
        let end = self.counters();
        let period_us = (end.at - start.at).as_micros() as u64;
        let disk = self.disk.stats();
        let slots = u64::from(self.offer.slots);
        self.recorder.record(NodeRow {
            period_us,
            version: bbb_client::VERSION.into(),
            pools: pools(self.offer.platform.iter()).collect::<Vec<_>>().join(","),
            slots,
            busy_us: (busy.as_micros() as u64).min(slots * period_us),
            cpu_us: end.cpu.saturating_sub(start.cpu).as_micros() as u64,
            memory_bytes: process::resident_bytes(),
            cache_bytes: disk.taken_bytes,
            cache_limit_bytes: disk.limit_bytes,
            dropped_rows: end.dropped_rows - start.dropped_rows,
            ..NodeRow::default()
        });
        for (pool, row) in pool_rows {
            self.recorder.record(PoolRow { pool, period_us, ..row });
        }
        self.record_bucket(&start.bucket, &end.bucket);
        let bytes = end.other_zone_bytes - start.other_zone_bytes;
        if bytes > 0 {
            let op = "other_zone".into();
            self.recorder.record(TransferRow {
                peer: Peer::Node,
                op,
                bytes,
                ..TransferRow::default()
            });
        }
        // The blob may be a file of a call, and may still be in the bucket.
        let start_of_hash = |digest: Digest| bbb_rows::short_hash(digest.hex().as_str()).to_owned();
        for eviction in self.disk.take_evictions() {
            self.recorder.record(EvictionRow {
                digest: eviction.digest.map(start_of_hash).unwrap_or_default(),
                kind: if eviction.is_result { EntryKind::Result } else { EntryKind::Blob },
                tier: Tier::Disk,
                reason: EvictionReason::Space,
                entries: eviction.entries,
                bytes: eviction.bytes,
                never_read: eviction.never_read,
                ..EvictionRow::default()
            });
        }
        Period::new(end)
    }

    fn record_bucket(&self, start: &BucketStats, end: &BucketStats) {
        let delta = |counter: fn(&BucketStats) -> u64| counter(end).saturating_sub(counter(start));
        for (op, requests, bytes, errors) in [
            ("get", delta(|stats| stats.get), delta(|stats| stats.bytes_in), 0),
            (
                "put",
                delta(|stats| stats.put + stats.part + stats.multipart),
                delta(|stats| stats.bytes_out),
                0,
            ),
            ("head", delta(|stats| stats.head), 0, 0),
            ("list", delta(|stats| stats.list), 0, 0),
            ("copy", delta(|stats| stats.copy), 0, 0),
            ("delete", delta(|stats| stats.delete), 0, 0),
            ("fault", 0, 0, delta(|stats| stats.faults)),
        ] {
            if requests + bytes + errors > 0 {
                self.recorder.record(TransferRow {
                    peer: Peer::Bucket,
                    op: op.into(),
                    requests,
                    bytes,
                    errors,
                    ..TransferRow::default()
                });
            }
        }
        let entries = delta(|stats| stats.expired);
        if entries > 0 {
            self.recorder.record(EvictionRow {
                tier: Tier::Bucket,
                reason: EvictionReason::Expired,
                entries,
                ..EvictionRow::default()
            });
        }
    }
}

impl Period {
    fn new(start: Counters) -> Self {
        Self { start, is_active: false, busy: Duration::ZERO, pools: BTreeMap::new() }
    }

    fn add_pools(&mut self, snapshot: &Snapshot) {
        for (pool, row) in pool_loads(snapshot) {
            if self.pools.len() < MAX_POOLS || self.pools.contains_key(pool) {
                let peak = self.pools.entry(pool.to_owned()).or_default();
                peak.workers = peak.workers.max(row.workers);
                peak.slots = peak.slots.max(row.slots);
                peak.running = peak.running.max(row.running);
                peak.queued = peak.queued.max(row.queued);
            }
        }
    }
}
