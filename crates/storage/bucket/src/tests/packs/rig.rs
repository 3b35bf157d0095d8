//! Nodes on one simulated server, as slow as Amazon's, with a seeded clock and chance.

use std::{
    sync::{
        Arc, Mutex, Weak,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::{Duration, SystemTime},
};

use bbb_bucket_client::{BucketError, BucketSettings, BucketStats, ObjectClients};
use bbb_bucket_layout::report::CheckReport;
use bbb_bucket_packs::{Announcement, Announcer};
use bbb_digest::{Digest, Function, InstanceName};
use bbb_dyn_async::dyn_async;
use bbb_lifecycle::TaskGroup;
use bbb_store::{ActionCache, ActionResult, Cas, ReadOptions, Result};
use bbb_sync::{SimulatedMachine, lock, random, replace_machine};
use bbb_test_bucket::{Conditions, TestBucket};
use bytes::Bytes;
use futures::{TryStreamExt as _, future::try_join_all};
use object_store::{ObjectMeta, ObjectStore as _, ObjectStoreExt as _, path::Path};
use rand::{Rng as _, SeedableRng as _, rngs::StdRng};
use tokio::time::Instant;

use super::quota::Quota;
use crate::{Bucket, Maintenance, MaintenanceError};

pub(super) const MINUTE: Duration = Duration::from_secs(60);
pub(super) const HOUR: Duration = Duration::from_secs(3600);
pub(super) const DAY: Duration = Duration::from_secs(24 * 3600);

/// The server, and the machine of all nodes.
#[derive(Debug)]
pub(super) struct World {
    pub(super) server: Arc<TestBucket>,
    chance: Mutex<StdRng>,
    /// How many seconds the nodes' clock is ahead of a time that is a day behind the server's.
    pub(super) clock_ahead_s: AtomicU64,
    pub(super) quota: Arc<Quota>,
    pub(super) conditions: Mutex<Conditions>,
}

impl SimulatedMachine for World {
    fn wall_clock(&self) -> SystemTime {
        self.server.now() - DAY + Duration::from_secs(self.clock_ahead_s.load(Relaxed))
    }

    fn random(&self) -> u64 {
        lock(&self.chance).next_u64()
    }
}

impl World {
    pub(super) fn new(seed: u64) -> Arc<Self> {
        let server =
            TestBucket::simulated(SystemTime::UNIX_EPOCH + Duration::from_secs(2_000_000_000));
        let world = Arc::new(Self {
            chance: Mutex::new(StdRng::seed_from_u64(seed)),
            clock_ahead_s: AtomicU64::new(0),
            quota: Quota::new(&server),
            server,
            conditions: Mutex::new(Conditions {
                latency: Duration::from_millis(30),
                ..Conditions::default()
            }),
        });
        replace_machine(Some(Arc::clone(&world) as _));
        world
    }

    pub(super) fn link(&self) -> Arc<TestBucket> {
        let link = self.server.connect(random());
        *link.conditions() = *lock(&self.conditions);
        link.set_script(Arc::clone(&self.quota));
        link
    }

    pub(super) async fn try_start(&self, settings: BucketSettings) -> Result<Node, BucketError> {
        let link = self.link();
        let group = TaskGroup::new("node");
        let opened =
            Bucket::open_over(ObjectClients::basic(Arc::clone(&link) as _), settings, &group).await;
        if opened.is_err() {
            group.shut_down(Duration::ZERO).await;
        }
        let bucket = opened?;
        let instance = InstanceName::default();
        Ok(Node {
            cas: bucket.cas(&instance),
            results: bucket.action_cache(&instance),
            bucket,
            link,
            group,
        })
    }

    pub(super) async fn start(&self, settings: BucketSettings) -> Node {
        self.try_start(settings).await.unwrap()
    }

    pub(super) async fn try_maintenance(&self) -> Result<Maintenance, MaintenanceError> {
        Maintenance::open_over(ObjectClients::basic(self.link()), settings()).await
    }

    pub(super) async fn maintenance(&self) -> Maintenance {
        self.try_maintenance().await.unwrap()
    }

    pub(super) async fn check(&self, repair: bool) -> CheckReport {
        self.maintenance().await.check(repair, &drop).await.unwrap()
    }

    /// The objects in a folder such as `v2/packs`.
    pub(super) async fn list(&self, folder: &str) -> Vec<ObjectMeta> {
        self.server.list(Some(&Path::from(folder))).try_collect().await.unwrap()
    }

    /// Deletes the objects that have `part` in their keys, and returns their number.
    pub(super) async fn delete(&self, part: &str) -> usize {
        let mut listed = self.list("").await;
        listed.retain(|meta| meta.location.as_ref().contains(part));
        for meta in &listed {
            self.server.delete(&meta.location).await.unwrap();
        }
        listed.len()
    }

    pub(super) async fn stored_bytes(&self) -> u64 {
        self.list("").await.iter().map(|meta| meta.size).sum()
    }

    /// Flips a bit of the object in `folder` that has `content`.
    pub(super) async fn damage(&self, folder: &str, content: &[u8]) -> Path {
        for ObjectMeta { location, .. } in self.list(folder).await {
            let mut object =
                self.server.get(&location).await.unwrap().bytes().await.unwrap().to_vec();
            if let Some(at) = object.windows(content.len()).position(|part| part == content) {
                object[at] ^= 1;
                self.server.put(&location, object.into()).await.unwrap();
                return location;
            }
        }
        panic!("no object in {folder} has that content");
    }
}

pub(super) fn settings() -> BucketSettings {
    BucketSettings::new("s3://builds".parse().unwrap())
}

pub(super) fn expiring(after: Duration) -> BucketSettings {
    BucketSettings { expire_after: Some(after), ..settings() }
}

#[derive(Clone, Debug)]
pub(super) struct Node {
    pub(super) bucket: Arc<Bucket>,
    pub(super) cas: Arc<dyn Cas>,
    pub(super) results: Arc<dyn ActionCache>,
    pub(super) link: Arc<TestBucket>,
    pub(super) group: TaskGroup,
}

impl Node {
    pub(super) async fn stop(self) {
        assert_eq!(self.group.shut_down(MINUTE).await, 0);
    }

    pub(super) async fn checkpoint(&self) {
        self.bucket.packs.internals().checkpoint().await.unwrap();
    }

    pub(super) async fn put_all(&self, blobs: &[Blob]) {
        let puts = blobs.iter().map(|blob| self.cas.put(blob.digest, blob.bytes.clone().into()));
        try_join_all(puts).await.unwrap();
    }

    pub(super) async fn missing(&self, blobs: &[Blob]) -> usize {
        let digests: Vec<_> = blobs.iter().map(|blob| blob.digest).collect();
        self.cas.find_missing(&digests).await.unwrap().len()
    }

    /// Reads a blob, and checks its bytes.
    pub(super) async fn read(&self, blob: &Blob) -> Result<()> {
        let bytes = self.cas.get(blob.digest, ReadOptions::ALL).await?.into_bytes().await?;
        assert!(bytes == blob.bytes, "wrong bytes for {}", blob.digest);
        Ok(())
    }

    pub(super) async fn read_all(&self, blobs: &[Blob]) {
        try_join_all(blobs.iter().map(|blob| self.read(blob))).await.unwrap();
    }

    pub(super) async fn put_result(&self, action: &str, exit_code: i32) -> Result<()> {
        let result = ActionResult { exit_code, ..ActionResult::default() };
        self.results.put(Digest::of(Function::Blake3, action.as_bytes()), result).await
    }

    pub(super) async fn result(&self, action: &str) -> Result<Option<i32>> {
        let result = self.results.get(Digest::of(Function::Blake3, action.as_bytes())).await?;
        Ok(result.map(|result| result.exit_code))
    }

    /// The requests and the time that `work` takes.
    pub(super) async fn cost(&self, work: impl Future) -> (BucketStats, Duration) {
        let before = self.bucket.stats();
        let began = Instant::now();
        work.await;
        let after = self.bucket.stats();
        let requests = BucketStats {
            get: after.get - before.get,
            head: after.head - before.head,
            put: after.put - before.put,
            list: after.list - before.list,
            delete: after.delete - before.delete,
            copy: after.copy - before.copy,
            bytes_in: after.bytes_in - before.bytes_in,
            bytes_out: after.bytes_out - before.bytes_out,
            ..BucketStats::default()
        };
        (requests, began.elapsed())
    }
}

#[derive(Clone, Debug)]
pub(super) struct Blob {
    pub(super) digest: Digest,
    pub(super) bytes: Bytes,
}

impl Blob {
    pub(super) fn of(bytes: Vec<u8>) -> Self {
        Self { digest: Digest::of(Function::Blake3, &bytes), bytes: bytes.into() }
    }

    /// A blob that does not compress.
    pub(super) fn random(len: usize) -> Self {
        let mut bytes = vec![0; len];
        blake3::Hasher::new().update(&random().to_le_bytes()).finalize_xof().fill(&mut bytes);
        Self::of(bytes)
    }
}

pub(super) fn blobs(count: usize, len: usize) -> Vec<Blob> {
    (0..count).map(|_| Blob::random(len)).collect()
}

/// Delivers announcements at once, and loses one in `lose_one_in`.
#[derive(Debug, Default)]
pub(super) struct Cluster {
    members: Mutex<Vec<Weak<Bucket>>>,
    pub(super) lose_one_in: AtomicU64,
}

impl Cluster {
    /// Introduces a node to all members, for good.
    pub(super) fn join(self: &Arc<Self>, node: &Node) {
        node.bucket.set_announcer(Arc::clone(self) as _);
        let mut members = lock(&self.members);
        for member in members.iter().filter_map(Weak::upgrade) {
            for (one, other) in [(&member, &node.bucket), (&node.bucket, &member)] {
                other.position().inspect(|at| one.follow(*at, Instant::now() + 1000 * DAY));
            }
        }
        members.push(Arc::downgrade(&node.bucket));
    }
}

#[dyn_async]
impl Announcer for Cluster {
    async fn announce(&self, announcement: Announcement) -> bool {
        let mut is_delivered = true;
        let lose_one_in = self.lose_one_in.load(Relaxed);
        for member in lock(&self.members).iter().filter_map(Weak::upgrade) {
            if lose_one_in == 0 || !random().is_multiple_of(lose_one_in) {
                member.receive_announcement(&announcement);
            } else {
                is_delivered = false;
            }
        }
        is_delivered
    }

    async fn begun(&self, series: u64) -> Option<u32> {
        let members = lock(&self.members);
        let mut positions =
            members.iter().filter_map(|member| member.upgrade()?.started_position());
        let is_lost = random().is_multiple_of(self.lose_one_in.load(Relaxed));
        positions.find(|position| position.series == series && !is_lost).map(|it| it.end)
    }
}
