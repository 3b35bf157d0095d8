//! A seeded simulation of nodes that write, read, expire and compact one bucket under faults.
//!
//! Nodes crash and pause between any two requests. The bucket is slow, executes requests late,
//! loses answers, returns wrong bytes and has outages for single nodes. The nodes' clock is wrong
//! and jumps. Sweeps run side by side. The series of nodes that live are made dormant. The bucket
//! has a size limit or a quota, is repaired, and loses objects of any kind. Some nodes live for
//! seconds.
//!
//! Checked: a promised blob stays readable on every node, the newest acknowledged result wins, and
//! once the faults have ceased every node serves, and `bucket check` finds nothing. A deleted pack
//! takes only its own entries with it.
//!
//! `BBB_BUCKET_SEEDS=FROM..TO` runs other seeds.

mod administration;

use std::{
    collections::BTreeMap,
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

use bbb_bucket_client::{BucketError, BucketSettings};
use bbb_store::{BucketIndex as _, Error, chunking::MAX_CHUNK_BYTES};
use bbb_sync::{lock, random};
use bbb_test_bucket::Faults;
use futures::future::join_all;
use tokio::time::{Instant, sleep};

use super::rig::*;

const LONGEST_PAUSE: Duration = Duration::from_secs(16 * 60);
const STEPS: usize = 40;

/// Seeds beyond the usual ones that have found a fault.
const ONCE_FAILED: &[u64] = &[
    326, 1937, 100_181, 105_327, 105_346, 107_865, 108_504, 110_472, 118_083, 119_508, 129_239,
    130_474, 131_838, 133_527, 137_552, 139_291, 145_394, 147_384,
];

fn below(count: usize) -> usize {
    random() as usize % count
}

fn up_to(time: Duration) -> Duration {
    time * below(1000) as u32 / 1000
}

/// What clients were told about an action.
#[derive(Debug, Default)]
struct Outcomes {
    /// The last acknowledged result, and when its write began.
    acknowledged: Option<(i32, Instant)>,
    /// Writes that may win although they are not the last acknowledged one: they failed, or were
    /// hidden by a deletion.
    unordered: Vec<i32>,
}

struct Simulation {
    world: Arc<World>,
    cluster: Option<Arc<Cluster>>,
    nodes: Vec<Node>,
    settings: BucketSettings,
    promise: Duration,
    has_chunks: bool,
    has_deletions: bool,
    /// Whether objects were deleted that the nodes may not have noticed. Anything may be a miss
    /// meanwhile.
    is_disturbed: bool,
    /// The blobs of deleted packs.
    deleted: Vec<Blob>,
    /// Each blob that was written, and until when it is promised.
    blobs: Vec<(Blob, Instant)>,
    results: BTreeMap<String, Outcomes>,
    /// How many promised blobs were read.
    kept_promises: u64,
}

impl Simulation {
    async fn run(seed: u64) -> (u64, u64) {
        let world = World::new(seed);
        world.server.quirks().ignores_conditions = below(2) == 0;
        let cluster = (below(2) == 0).then(|| Arc::new(Cluster::default()));
        cluster.iter().for_each(|cluster| cluster.lose_one_in.store(below(4) as u64, Relaxed));
        let has_deletions = below(2) == 0;
        // Promises have to outlast the recovery from a deletion.
        let expire_after = LONGEST_PAUSE * if has_deletions { 6 } else { 1 };
        let mut simulation = Self {
            settings: BucketSettings {
                // So little memory that checkpoints and merges are frequent, and runs have several
                // pages.
                index_bytes: 640 * 16,
                limit_bytes: (below(3) == 0).then_some(2000),
                ..expiring(expire_after)
            },
            promise: expire_after / 2,
            has_chunks: below(16) == 0,
            has_deletions,
            is_disturbed: false,
            deleted: Vec::new(),
            world,
            cluster,
            nodes: Vec::new(),
            blobs: Vec::new(),
            results: BTreeMap::new(),
            kept_promises: 0,
        };
        for _ in 0..2 + below(2) {
            let node = simulation.start().await;
            simulation.nodes.push(node);
        }
        for step in 0..STEPS {
            simulation.step(step as i32).await;
        }
        simulation.settle().await;
        let sweeps = simulation.nodes.iter().map(|node| node.bucket.stats().rounds).sum();
        (simulation.kept_promises, sweeps)
    }

    async fn start(&self) -> Node {
        let node = match self.world.try_start(self.settings.clone()).await {
            // A bucket that has nothing of the cache and takes no write is of no use.
            Err(BucketError::Full { .. }) if self.world.list("v2/packs").await.is_empty() => {
                self.world.quota.lift();
                self.world.start(self.settings.clone()).await
            }
            started => started.unwrap(),
        };
        self.cluster.iter().for_each(|cluster| cluster.join(&node));
        node
    }

    fn loses_announcements(&self) -> bool {
        self.cluster.as_ref().is_some_and(|cluster| cluster.lose_one_in.load(Relaxed) > 0)
    }

    /// Makes up for lost announcements. Without them, a lookup must be fresh by itself.
    async fn catch_up(&self, node: &Node) -> Result<(), Error> {
        if self.loses_announcements() {
            node.bucket.catch_up(&Default::default(), &[]).await
        } else {
            Ok(())
        }
    }

    async fn replace_crashed(&mut self) {
        for at in 0..self.nodes.len() {
            if self.nodes[at].link.conditions().crash_in == Some(0) {
                self.nodes[at].group.shut_down(Duration::ZERO).await;
                self.nodes[at] = self.start().await;
            }
        }
    }

    async fn step(&mut self, number: i32) {
        self.replace_crashed().await;
        let node = self.nodes[below(self.nodes.len())].clone();
        match below(15) {
            0..=2 => self.write_blobs(&node).await,
            3 => self.look_up(&node).await,
            4 | 5 => self.read_blobs(&node, /* may_fail */ true).await,
            6 => self.write_result(&node, number).await,
            7 => self.read_results(&node, /* may_fail */ true).await,
            8 => self.compact_everywhere(),
            9 => sleep(up_to(LONGEST_PAUSE)).await,
            10 => self.take_for_dead(&node),
            11 | 12 => self.administer(&node).await,
            _ => self.inject(&node),
        }
        sleep(up_to(Duration::from_millis(500))).await;
    }

    async fn write_blobs(&mut self, node: &Node) {
        let mut batch = blobs(1 + below(6), 20);
        batch.extend(self.blobs.get(below(100)).map(|(blob, _)| blob.clone()));
        if self.has_chunks && !self.is_disturbed && below(4) == 0 {
            // All of these share their first chunk.
            batch.push(Blob::of([&vec![0; MAX_CHUNK_BYTES], &batch[0].bytes[..]].concat()));
        }
        let puts = batch.iter().map(|blob| node.cas.put(blob.digest, blob.bytes.clone().into()));
        let until = Instant::now() + self.promise;
        let outcomes = join_all(puts).await;
        let acknowledged = batch.into_iter().zip(outcomes).filter(|(_, outcome)| outcome.is_ok());
        self.blobs.extend(acknowledged.map(|(blob, _)| (blob, until)));
    }

    async fn look_up(&mut self, node: &Node) {
        let is_exact = !self.loses_announcements() && !self.is_disturbed;
        let was_full = node.bucket.findings().full.is_some();
        let mut chosen: Vec<_> = self.blobs.iter_mut().filter(|_| below(2) == 0).collect();
        let digests: Vec<_> = chosen.iter().map(|(blob, _)| blob.digest).collect();
        let until = Instant::now() + self.promise;
        let Ok(missing) = node.cas.find_missing(&digests).await else { return };
        // The uses that wait for space are lost with their node.
        let is_promise = !was_full && node.bucket.findings().full.is_none();
        for (blob, promised) in &mut chosen {
            if !missing.contains(&blob.digest) {
                *promised = if is_promise { until } else { *promised };
            } else if is_exact {
                assert!(*promised < Instant::now(), "a promised blob is reported missing");
            }
        }
    }

    async fn read_blobs(&mut self, node: &Node, may_fail: bool) {
        let promised: Vec<_> =
            self.blobs.iter().filter(|(_, until)| *until > Instant::now()).collect();
        let outcomes = join_all(promised.iter().map(|(blob, _)| node.read(blob))).await;
        for ((_, until), outcome) in promised.into_iter().zip(outcomes) {
            match outcome {
                Ok(()) => self.kept_promises += 1,
                Err(Error::Missing(_)) => {
                    assert!(
                        self.is_disturbed || *until < Instant::now(),
                        "a promised blob is missing"
                    );
                }
                Err(error) => assert!(may_fail, "{}", bbb_sync::with_causes(&error)),
            }
        }
    }

    async fn write_result(&mut self, node: &Node, exit_code: i32) {
        let action = below(3).to_string();
        // Otherwise a lost announcement leaves the order of two writes to the clocks.
        if self.catch_up(node).await.is_err() {
            return;
        }
        let began = Instant::now();
        let written = node.put_result(&action, exit_code).await;
        let outcomes = self.results.entry(action).or_default();
        if self.is_disturbed {
            outcomes.unordered.extend(0..exit_code);
        }
        match written {
            Ok(()) => outcomes.acknowledged = Some((exit_code, began)),
            Err(_) => outcomes.unordered.push(exit_code),
        }
    }

    async fn read_results(&self, node: &Node, may_fail: bool) {
        for (action, Outcomes { acknowledged, unordered }) in &self.results {
            let read = async { self.catch_up(node).await.and(node.result(action).await) };
            match (read.await, acknowledged) {
                (Ok(_), _) if self.is_disturbed => {}
                (Ok(Some(found)), _) => assert!(
                    unordered.contains(&found)
                        || acknowledged.is_none_or(|(code, _)| code == found),
                    "found the result {found} instead of {acknowledged:?}"
                ),
                (Ok(None), Some((_, written))) => {
                    assert!(written.elapsed() > self.promise, "a result is lost");
                }
                (Ok(None), None) => {}
                (Err(error), _) => assert!(may_fail, "{}", bbb_sync::with_causes(&error)),
            }
        }
    }

    /// Starts work on all nodes at once that is meant for one.
    fn compact_everywhere(&self) {
        for node in &self.nodes {
            let internals = node.bucket.packs.internals();
            let work = async move {
                sleep(up_to(Duration::from_secs(1))).await;
                match below(4) {
                    0 => drop(internals.checkpoint().await),
                    1 => drop(internals.merge_runs().await),
                    _ => drop(internals.sweep().await),
                }
            };
            node.group.spawn_until_stop("compaction", work);
        }
    }

    fn take_for_dead(&self, node: &Node) {
        let Some(position) = node.bucket.position() else { return };
        let other = &self.nodes[below(self.nodes.len())];
        let internals = other.bucket.packs.internals();
        let work = async move { internals.make_dormant(position.series).await };
        other.group.spawn_until_stop("dormant series", work);
    }

    fn inject(&self, node: &Node) {
        let mut conditions = node.link.conditions();
        let mut faults = Faults::default();
        match below(11) {
            0 | 1 => conditions.crash_in = Some(below(40) as u64),
            2 | 3 => conditions.pause = Some((below(40) as u64, up_to(LONGEST_PAUSE))),
            4 => (conditions.slow_one_in, conditions.slow) = (8, up_to(MINUTE)),
            5 => faults.outage = true,
            6 => (faults.errors, faults.lost_answers) = (0.2, 0.2),
            7 => (faults.cut_bodies, faults.wrong_bytes) = (0.1, 0.03),
            8 => self.world.clock_ahead_s.store(random() % (48 * 3600), Relaxed),
            9 => conditions.throttled_one_in = 4,
            _ => (conditions.slow_one_in, conditions.throttled_one_in) = (0, 0),
        }
        node.link.set(faults);
    }

    async fn settle(&mut self) {
        self.replace_crashed().await;
        for node in &self.nodes {
            *node.link.conditions() = *lock(&self.world.conditions);
            node.link.set(Faults::default());
        }
        self.world.quota.lift();
        sleep(2 * MINUTE).await;
        if self.is_disturbed {
            self.recover().await;
        }
        let mut nodes = self.nodes.clone();
        nodes.push(self.start().await);
        for node in &nodes {
            self.read_blobs(node, /* may_fail */ false).await;
            self.read_results(node, /* may_fail */ false).await;
        }
        nodes[0].put_all(&blobs(1, 10)).await;
        assert_eq!(self.world.check(false).await.problems, [""; 0]);
    }
}

fn seeds() -> Vec<u64> {
    let Ok(text) = std::env::var("BBB_BUCKET_SEEDS") else {
        return (0..bbb_testing::seed_count(100)).chain(ONCE_FAILED.iter().copied()).collect();
    };
    let (from, to) = text.split_once("..").expect("BBB_BUCKET_SEEDS=FROM..TO");
    (from.parse().unwrap()..to.parse().unwrap()).collect()
}

#[test]
fn promises_hold_under_faults() {
    let mut kept_promises = 0;
    let mut sweeps = 0;
    let mut failed = Vec::new();
    for seed in seeds() {
        let run = move || {
            let mut runtime = tokio::runtime::Builder::new_current_thread();
            runtime
                .enable_time()
                .start_paused(true)
                .build()
                .unwrap()
                .block_on(Simulation::run(seed))
        };
        match std::thread::Builder::new().name(format!("seed {seed}")).spawn(run).unwrap().join() {
            Ok(counts) => (kept_promises, sweeps) = (kept_promises + counts.0, sweeps + counts.1),
            Err(_) => failed.push(seed),
        }
    }
    assert_eq!(failed, [0; 0], "these seeds failed");
    let count = seeds().len() as u64;
    assert!(
        count < 10 || kept_promises > 20 * count && sweeps > count,
        "{kept_promises} reads, {sweeps} sweeps"
    );
}
