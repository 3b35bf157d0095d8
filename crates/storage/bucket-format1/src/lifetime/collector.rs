//! The garbage collector of format 1: a background task that deletes expired objects.
//!
//! One node at a time, which holds the [`CollectorLease`], lists the bucket, in rounds whose length
//! follows from `--expire_after`. A round visits the 256 shards (by the first byte of the hash) in
//! groups. Live objects cost only the listing, at a thousand per request. Expired objects are
//! checked again right before their deletion, within a short deletion window at a fixed time. Their
//! keys are announced beforehand, so that nodes can detect a delete that races with a write
//! (`deletions.rs`). Progress is stored in the bucket, so that another node can resume the round.
//!
//! `object_store` cannot list incomplete multipart uploads. A lifecycle rule on the bucket has to
//! remove them.

use std::{
    sync::Arc,
    time::{Duration, SystemTime},
};

use bbb_bucket_client::{
    delete::Deleted,
    retry::Failure,
    stats::{BucketStats, add},
    store::{LIST_PAGE, ReadRange},
};
use bbb_bucket_layout::{
    format::Format,
    keys::{ANNOUNCED, IN_FLIGHT, ObjectKind},
    leftovers::delete_leftovers,
    policy::Stage,
};
use bbb_lifecycle::{Stop, TaskGroup};
use futures::{FutureExt as _, Stream, StreamExt as _, TryStreamExt as _, stream};
use object_store::path::Path;
use tokio::time::{self, Instant};
use uuid::Uuid;

use super::{
    context::Context,
    deletions::MAX_KEYS_PER_LIST,
    lease::{CollectorLease, LEASE_RENEWAL_INTERVAL},
    window::DeletionWindow,
};

/// How many shards there are.
const SHARDS: u16 = 256;

/// How many shards share one announcement of expired keys and one deletion window.
const SHARDS_PER_GROUP: u16 = 16;

const GROUPS: u16 = SHARDS / SHARDS_PER_GROUP;

/// How many candidates are rechecked concurrently.
const CONCURRENT_CHECKS: usize = 64;

/// The end of a window that is reserved for the delete, after the checks.
const DELETE_TIME: Duration = Duration::from_secs(4);

/// How often an announcement may miss its deadline before the sweep fails.
const MAX_ANNOUNCE_ATTEMPTS: usize = 3;

/// The read limit for the progress object.
const MAX_PROGRESS_BYTES: u64 = 256;

/// How long to wait after a fault, and while a node with a longer `--expire_after` is registered.
const RETRY_INTERVAL: Duration = Duration::from_secs(60);

/// The timeout for releasing the lease at shutdown.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(2);

/// The position in the current round.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct RoundProgress {
    /// When the round began, by the server's clock.
    begun: SystemTime,
    /// The group that comes next.
    group: u16,
}

impl RoundProgress {
    /// When the next group is due, if a whole round takes `round`.
    fn due(&self, round: Duration) -> SystemTime {
        self.begun + round * u32::from(self.group) / u32::from(GROUPS)
    }

    /// Shifts the schedule to `now` if it is a whole round late, as after a time without a
    /// collector.
    fn caught_up(self, now: SystemTime, round: Duration) -> Self {
        let late = now.duration_since(self.due(round)).unwrap_or_default();
        if late < round { self } else { Self { begun: self.begun + late, ..self } }
    }

    fn encode(&self) -> String {
        let begun = self.begun.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
        format!("group {} of round begun {}\n", self.group, begun.as_secs())
    }

    /// Returns `None` for malformed text, which starts a new round.
    fn decode(text: &[u8]) -> Option<Self> {
        let text = std::str::from_utf8(text).ok()?.trim_end().strip_prefix("group ")?;
        let (group, begun) = text.split_once(" of round begun ")?;
        let begun = SystemTime::UNIX_EPOCH.checked_add(Duration::from_secs(begun.parse().ok()?))?;
        let group = group.parse().ok().filter(|group| *group < GROUPS)?;
        Some(Self { begun, group })
    }
}

/// An object to delete if a final check confirms its expiry.
type Candidate = (ObjectKind, Path);

/// The collector of one node.
#[derive(Debug)]
pub(super) struct Collector {
    context: Arc<Context>,
    lease: CollectorLease,
    progress_key: Path,
    tasks: TaskGroup,
}

impl Collector {
    /// The lease uses conditional writes if the bucket honours them.
    pub(super) fn new(context: Arc<Context>, honours_conditions: bool, tasks: &TaskGroup) -> Self {
        let lease =
            CollectorLease::new(Arc::clone(&context.store), &context.keys, honours_conditions);
        let progress_key = context.keys.meta("collector");
        Self { context, lease, progress_key, tasks: tasks.clone() }
    }

    /// Collects whenever this node holds the lease, until `stop` is requested.
    pub(super) async fn run(mut self, stop: &Stop) {
        let collect = async {
            loop {
                let pause = self.run_once().await.unwrap_or_else(|error| {
                    tracing::warn!(%error, "Failed to collect expired objects; retrying. If this lasts, check the bucket and its permissions");
                    RETRY_INTERVAL
                });
                time::sleep(pause).await;
            }
        };
        // Collection is safe to cancel at any point.
        stop.until_requested(collect).await;
        let _ = time::timeout(RELEASE_TIMEOUT, self.lease.release()).await;
    }

    /// Collects one group of shards if it is due and this node holds the lease. Returns how long to
    /// wait before the next call.
    async fn run_once(&mut self) -> Result<Duration, Failure> {
        let policy = self.context.expiry_policies.refresh().await?;
        if !policy.may_collect() || self.context.format.known() != Format::One {
            self.lease.release().await;
            return Ok(RETRY_INTERVAL);
        }
        self.context.clock.check().await?;
        if !self.lease.acquire_or_renew(self.context.clock.now()).await? {
            return Ok(LEASE_RENEWAL_INTERVAL);
        }
        let now = self.context.clock.now();
        let round = policy.round();
        let mut progress = self.progress().await?.unwrap_or(RoundProgress { begun: now, group: 0 });
        progress = progress.caught_up(now, round);
        if let Ok(wait) = progress.due(round).duration_since(now)
            && !wait.is_zero()
        {
            return Ok(wait.min(LEASE_RENEWAL_INTERVAL));
        }
        // A failed group waits for the next round, so that one bad shard does not block the others.
        if let Err(error) = self.sweep(progress.group).await {
            tracing::warn!(%error, group = progress.group, "Failed to collect a group of shards; it waits for the next round. If this lasts, check the bucket and its permissions");
        }
        progress.group += 1;
        if progress.group == GROUPS {
            self.end_round().await;
            progress = RoundProgress { begun: progress.begun + round, group: 0 };
        }
        self.context.store.put(&self.progress_key, progress.encode().into()).await?;
        Ok(Duration::ZERO)
    }

    async fn progress(&self) -> Result<Option<RoundProgress>, Failure> {
        let store = &self.context.store;
        match store.get(&self.progress_key, ReadRange::All, MAX_PROGRESS_BYTES, None).await {
            Ok(found) => Ok(RoundProgress::decode(&found.bytes)),
            Err(Failure::Missing) => Ok(None),
            Err(failure) => Err(failure),
        }
    }

    /// Deletes the expired objects in one group of shards.
    async fn sweep(&mut self, group: u16) -> Result<(), Failure> {
        let listed = list_group(&self.context, group);
        let mut candidates = std::pin::pin!(listed.try_chunks(MAX_KEYS_PER_LIST));
        while let Some(batch) = candidates.next().await {
            self.delete(batch.map_err(|error| error.1)?).await?;
        }
        Ok(())
    }

    /// Deletes the candidates that are still expired, in as many windows as that takes.
    async fn delete(&mut self, mut candidates: Vec<Candidate>) -> Result<(), Failure> {
        while !candidates.is_empty() {
            let (window, announcement) = self.announce(&candidates).await?;
            let checked = self.delete_within(&candidates, window).await;
            let _ = self.context.store.delete(&announcement).await;
            candidates.drain(..checked?);
            if !candidates.is_empty()
                && !self.lease.acquire_or_renew(self.context.clock.now()).await?
            {
                return Err(Failure::unknown("another node holds the collector lease"));
            }
        }
        Ok(())
    }

    /// Announces the candidates for the next possible window. Returns the window and the
    /// announcement's key.
    async fn announce(&self, candidates: &[Candidate]) -> Result<(DeletionWindow, Path), Failure> {
        let Context { clock, deletions, store, .. } = &*self.context;
        let keys: Vec<_> = candidates.iter().map(|(_, key)| key.clone()).collect();
        for _ in 0..MAX_ANNOUNCE_ATTEMPTS {
            clock.measure().await?;
            let window = DeletionWindow::next_announceable(clock.now());
            let list = deletions.list_key(ANNOUNCED, window, self.lease.node_id());
            deletions.publish(&list, &keys).await?;
            clock.check().await?;
            if clock.now() <= window.announce_deadline() {
                return Ok((window, list));
            }
            let _ = store.delete(&list).await;
        }
        Err(Failure::unknown("the bucket is too slow to announce deletions in time"))
    }

    /// Checks as many candidates as the window allows and deletes the expired ones. Returns how
    /// many it checked.
    async fn delete_within(
        &self,
        candidates: &[Candidate],
        window: DeletionWindow,
    ) -> Result<usize, Failure> {
        let clock = &self.context.clock;
        clock.sleep_until(window.opens).await;
        clock.measure().await?;
        // The new reading may be behind the previous one.
        clock.sleep_until(window.opens).await;
        let left = (window.closes() - DELETE_TIME).duration_since(clock.now()).unwrap_or_default();
        let checks_end = Instant::now() + left;
        let mut checked = 0;
        for page in candidates.chunks(LIST_PAGE) {
            let checks = stream::iter(page.to_vec());
            let checks = checks.map(|candidate| recheck(Arc::clone(&self.context), candidate));
            let checks =
                checks.buffered(CONCURRENT_CHECKS).take_until(time::sleep_until(checks_end));
            let checks: Vec<Option<Path>> = checks.collect().await;
            checked += checks.len();
            let expired = checks.into_iter().flatten().collect();
            // A task of its own, so that a node that stops still waits for the answer and releases
            // the keys.
            let deleting = delete_page(Arc::clone(&self.context), expired, window).boxed().shared();
            self.tasks.spawn("bucket delete", deleting.clone().map(drop));
            deleting.await?;
            if Instant::now() >= checks_end {
                break;
            }
        }
        if checked == 0 {
            return Err(Failure::unknown(
                "the deletion window closed before any object was checked",
            ));
        }
        Ok(checked)
    }

    /// Deletes leftover objects below `meta` and logs the collector's counters.
    async fn end_round(&self) {
        let Context { store, keys, clock, expiry_policies, .. } = &*self.context;
        delete_leftovers(store, keys, clock, expiry_policies.in_force()).await;
        add(&store.counters.rounds, 1);
        let BucketStats { listed, expired, spared, left, .. } = store.counters.stats();
        tracing::info!(
            listed,
            expired,
            spared,
            left,
            "Finished a collection round over the bucket"
        );
    }
}

/// Deletes objects that were just found expired, and lists their keys as in flight until the server
/// has answered.
async fn delete_page(
    context: Arc<Context>,
    keys: Vec<Path>,
    window: DeletionWindow,
) -> Result<(), Failure> {
    if keys.is_empty() {
        return Ok(());
    }
    let Context { store, clock, expiry_policies, deletions, format, .. } = &*context;
    let list = deletions.list_key(IN_FLIGHT, window, &Uuid::new_v4().simple().to_string());
    let may_delete = async {
        deletions.publish(&list, &keys).await?;
        // A starting node registers its `--expire_after`, which may be longer, and then reads the
        // lists. So it sees this list, or this check sees the node.
        let policy = expiry_policies.refresh().await?;
        // The same holds for an upgrade, which must not import an object that is about to be
        // deleted.
        format.read().await?;
        clock.check().await?;
        Ok(policy.may_collect() && format.known() == Format::One && clock.now() < window.closes())
    };
    let deleted = match may_delete.await {
        Ok(true) => store.delete_all(&keys).await,
        declined => Deleted { failure: declined.err(), ..Deleted::default() },
    };
    add(&store.counters.expired, deleted.count as u64);
    add(&store.counters.left, (keys.len() - deleted.count) as u64);
    // The keys stay listed as in flight while the server may still execute the delete.
    if !deleted.is_unconfirmed {
        store.delete(&list).await?;
    }
    match deleted.failure {
        // Protected objects must not keep the collector from the remaining pages.
        Some(error @ Failure::Refused(_)) => {
            let objects = keys.len() - deleted.count;
            tracing::warn!(objects, %error, "Not allowed to delete expired objects (s3:DeleteObject); they stay. Grant the permission, and turn off Object Lock");
            Ok(())
        }
        failure => failure.map_or(Ok(()), Err),
    }
}

/// Objects that reference blobs are deleted before blobs.
const DELETION_ORDER: [ObjectKind; 4] =
    [ObjectKind::Result, ObjectKind::Log, ObjectKind::Asset, ObjectKind::Blob];

/// Lists the deletion candidates in one group of shards. Results come first, so that none outlives
/// its blobs.
fn list_group(
    context: &Arc<Context>,
    group: u16,
) -> impl Stream<Item = Result<Candidate, Failure>> + use<> {
    let shards = group * SHARDS_PER_GROUP..(group + 1) * SHARDS_PER_GROUP;
    let of_kind = move |kind| shards.clone().map(move |shard| (kind, shard as u8));
    let context = Arc::clone(context);
    stream::iter(DELETION_ORDER.into_iter().flat_map(of_kind)).flat_map(move |(kind, shard)| {
        let context = Arc::clone(&context);
        context.store.list(context.keys.shard(shard, kind)).try_filter_map(move |meta| {
            add(&context.store.counters.listed, 1);
            // Foreign keys are never deleted.
            let is_ours = context.keys.parse(&meta.location).is_some_and(|(of, _)| of == kind);
            let is_candidate = is_ours && context.stage(kind, &meta) == Stage::Deletable;
            std::future::ready(Ok(is_candidate.then_some((kind, meta.location))))
        })
    })
}

/// Rechecks a candidate. Returns its key if it is still deletable.
async fn recheck(context: Arc<Context>, (kind, key): Candidate) -> Option<Path> {
    let stats = &context.store.counters;
    match context.store.head(&key).await {
        Ok(meta) if context.stage(kind, &meta) == Stage::Deletable => return Some(key),
        Ok(_) => add(&stats.spared, 1),
        Err(Failure::Missing) => {}
        Err(_) => add(&stats.left, 1),
    }
    None
}
