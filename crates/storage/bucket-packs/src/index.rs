//! Keeps a node's copy of the bucket's index in sync, so that lookups see the writes of other
//! nodes. One sync round reads the change marker (the object `changed`), lists the folder `state/`
//! (the manifest and the registrations of live writers) if the marker differs, and polls each
//! writer's series for new packs. Callers state the [`Freshness`] that they need, and share rounds.
//!
//! # Why a lookup sees every write that another node has acknowledged
//! 1. A series is read in order until a pack is absent, and its writer acknowledges packs in order.
//! 2. A writer registers its series, rewrites the object `changed`, and acknowledges nothing for a
//!    [`SYNC_LEASE`] if other nodes run. A node that read `changed` within that time therefore
//!    knows every series: it holds the *sync lease*.
//! 3. A pack is deleted only at an age of twice the [`SYNC_TTL`], and after `changed` has announced
//!    a manifest that covers it. So an absent pack is the end of its series if the last round was
//!    recent, or if `changed` stays the same around the read.
//!
//! Members of a cluster announce their packs before they acknowledge them, so
//! [`Freshness::Announced`] sends no request there. An announcement that is lost makes such a
//! lookup stale until the writer reaches this node again, or leaves its cluster.

use std::{
    sync::{Arc, Mutex, MutexGuard, OnceLock},
    time::Duration,
};

use bbb_bucket_client::{retry::Failure, store::ReadRange};
use bbb_bucket_layout::clock_jump::ClockPair;
use bbb_sync::{SingleFlight, lock};
use bytes::Bytes;
use futures::FutureExt as _;
use tokio::{
    sync::{Notify, Semaphore},
    time::{self, Instant},
};

use super::{
    ages::ExpiryRules,
    announcement::Announcer,
    context::Context,
    entry::{Entry, Key, PackId},
    local_index::{Freshness, LocalIndex},
    runs::SortedRuns,
    times::{SYNC_LEASE, SYNC_TTL},
};

/// The sync lease is renewed for this long after the last lookup.
const RENEW_LEASE_FOR: Duration = Duration::from_secs(30);

/// The memory of an entry in the tail: in its table, in the map, and in a checkpoint.
const TAIL_ENTRY_BYTES: u64 = 320;

/// The read limit for the object `changed`.
const MAX_MARKER_BYTES: u64 = 64;

/// A version of the object `changed`: its content and its time. `None` if it is absent.
type ChangeMarker = Option<(Bytes, std::time::SystemTime)>;

/// The results of past sync rounds, from which a lookup decides whether it needs another.
#[derive(Debug, Default)]
struct SyncState {
    /// The version of `changed` from before the last listing of `state/`. `None` forces a new
    /// listing.
    marker: Option<ChangeMarker>,
    /// The last round that ended, and when it began.
    last_round: Option<(u64, ClockPair)>,
    /// When the last round began that read all series which are not announced.
    last_complete_round: Option<ClockPair>,
    /// When this node began its last registration that succeeded. The lease holds only for a
    /// registered node.
    registered: Option<ClockPair>,
    last_lookup: Option<Instant>,
}

/// One node's handle on the bucket's index. `state.rs`, `poll.rs`, `lookup.rs` and `losses.rs` add
/// methods.
#[derive(Debug)]
pub(super) struct Index {
    pub(super) context: Arc<Context>,
    pub(super) runs: Arc<SortedRuns>,
    /// Locked before `sync_state`.
    local: Mutex<LocalIndex>,
    sync_state: Mutex<SyncState>,
    rounds: SingleFlight<Freshness, Result<(), Failure>>,
    round_lock: Semaphore,
    /// Held while this node commits a manifest.
    pub(super) commit_lock: Semaphore,
    /// Held while this node merges sorted runs.
    pub(super) merge_lock: Semaphore,
    pub(super) announcer: OnceLock<Arc<dyn Announcer>>,
    looked_up: Notify,
    /// Wakes all waiters when the local index has changed.
    pub(super) changed: Notify,
    /// The most entries in the tail. Beyond it, writes wait for a checkpoint.
    pub(super) max_tail_len: usize,
}

impl Index {
    pub(super) fn new(context: &Arc<Context>) -> Arc<Self> {
        let half_bytes = context.settings.index_bytes / 2;
        Arc::new(Self {
            context: Arc::clone(context),
            runs: SortedRuns::new(context, half_bytes),
            local: Mutex::default(),
            sync_state: Mutex::default(),
            rounds: SingleFlight::default(),
            round_lock: Semaphore::new(1),
            commit_lock: Semaphore::new(1),
            merge_lock: Semaphore::new(1),
            announcer: OnceLock::new(),
            looked_up: Notify::new(),
            changed: Notify::new(),
            max_tail_len: (half_bytes / TAIL_ENTRY_BYTES) as usize,
        })
    }

    pub(super) fn local(&self) -> MutexGuard<'_, LocalIndex> {
        lock(&self.local)
    }

    /// Adds the table of a pack that is in the bucket.
    pub(super) fn add(&self, id: PackId, entries: Vec<Entry>) {
        self.local().add(id, entries);
        self.changed.notify_waiters();
    }

    /// The rules of expiry now.
    pub(super) async fn expiry(&self) -> Result<ExpiryRules, Failure> {
        self.context.check_clock().await?;
        Ok(self.expiry_in(&self.local()))
    }

    fn expiry_in(&self, local: &LocalIndex) -> ExpiryRules {
        let mut expiry = ExpiryRules::new(
            self.context.now_s(),
            self.context.expiry_policies.in_force(),
            &local.manifest,
        );
        expiry.verify_chunks_before = local.retired.all.verify_chunks_before;
        expiry
    }

    /// Looks up `keys` in the in-memory tail only. `None` if the local index is too stale to report
    /// a blob as present, or awaits a recovery.
    pub(super) fn peek(&self, keys: &[Key]) -> Option<(Vec<Option<Entry>>, ExpiryRules)> {
        let local = self.local();
        let found =
            keys.iter().map(|key| Some(local.retired.all.apply(local.get(*key)?))).collect();
        let is_reliable = self.is_recent() && local.losses.lookups_wait_until.is_none();
        is_reliable.then(|| (found, self.expiry_in(&local)))
    }

    /// Whether the last complete sync round began within [`SYNC_TTL`].
    pub(super) fn is_recent(&self) -> bool {
        lock(&self.sync_state).is_recent()
    }

    /// Makes the local index as current as `freshness` requires. Concurrent calls share their
    /// requests.
    pub(super) async fn catch_up(self: &Arc<Self>, freshness: Freshness) -> Result<(), Failure> {
        let after = self.local().round;
        if freshness >= Freshness::Announced {
            lock(&self.sync_state).last_lookup = Some(Instant::now());
            self.looked_up.notify_one();
        }
        if self.needed_round(freshness, after, SYNC_LEASE).is_none() {
            return Ok(());
        }
        Box::pin(self.run_rounds(freshness, after, SYNC_LEASE)).await
    }

    /// Makes the local index complete without relying on the lease, so that it also has the newest
    /// manifest.
    pub(super) async fn force_sync(self: &Arc<Self>) -> Result<(), Failure> {
        let after = self.local().round;
        Box::pin(self.run_rounds(Freshness::Complete, after, Duration::ZERO)).await
    }

    async fn run_rounds(
        self: &Arc<Self>,
        freshness: Freshness,
        after: u64,
        lease: Duration,
    ) -> Result<(), Failure> {
        let rounds = async {
            while let Some(needed) = self.needed_round(freshness, after, lease) {
                self.share_round(needed).await?;
            }
            Ok(())
        };
        let outcome = time::timeout(self.context.settings.deadline, rounds).await;
        outcome
            .unwrap_or_else(|_| Err(Failure::unknown("the bucket did not serve its index in time")))
    }

    /// Lists `state/` again and reads all series, in a round that begins after this call.
    pub(super) async fn reload(self: &Arc<Self>) -> Result<(), Failure> {
        self.round(Freshness::Complete, /* must_list */ true).boxed().await
    }

    /// Keeps the local index recent, without polling the series that peers announce.
    pub(super) async fn refresh(&self) -> Result<(), Failure> {
        // Only a listing shows that a writer has stopped renewing its registration, so that polling
        // its series can end.
        let must_list = self.local().has_unannounced();
        self.round(Freshness::Announced, must_list).await
    }

    /// Notes that this node began a registration of its series at `began`, or that it has no
    /// series.
    pub(super) fn set_registered(&self, began: Option<ClockPair>) {
        lock(&self.sync_state).registered = began;
    }

    /// Whether this node's registration is in force.
    pub(super) fn is_registered(&self) -> bool {
        lock(&self.sync_state).is_registered()
    }

    /// Renews the lease while lookups arrive, so that none of them waits for that. Never returns.
    pub(super) async fn renew_sync_lease(self: &Arc<Self>) {
        loop {
            self.looked_up.notified().await;
            let is_wanted = || {
                lock(&self.sync_state).last_lookup.is_some_and(|at| at.elapsed() < RENEW_LEASE_FOR)
            };
            while is_wanted() {
                let age = lock(&self.sync_state).last_round.map(|(_, began)| began.elapsed());
                match age.and_then(|age| (SYNC_LEASE * 4 / 5).checked_sub(age)) {
                    Some(wait) if !wait.is_zero() => time::sleep(wait).await,
                    // The next lookup reports a failure.
                    _ => {
                        _ = tokio::join!(
                            self.share_round(Freshness::State),
                            time::sleep(SYNC_LEASE / 4)
                        );
                    }
                }
            }
        }
    }

    /// The kind of round that a caller still needs, if any. `after` is the last round that began
    /// before the call.
    fn needed_round(&self, freshness: Freshness, after: u64, lease: Duration) -> Option<Freshness> {
        let local = self.local();
        let sync_state = lock(&self.sync_state);
        if !sync_state.is_recent() {
            return Some(Freshness::Complete);
        }
        if freshness == Freshness::Presence {
            return None;
        }
        let has_lease = |began: ClockPair| {
            sync_state.is_registered() && local.is_own_open() && began.elapsed() < lease
        };
        let is_checked =
            sync_state.last_round.is_some_and(|(round, began)| round > after || has_lease(began));
        let is_behind = freshness != Freshness::State
            && local.series_to_poll(freshness, after).next().is_some();
        (!is_checked || is_behind).then_some(freshness)
    }

    async fn share_round(self: &Arc<Self>, needed: Freshness) -> Result<(), Failure> {
        let index = Arc::clone(self);
        let round = async move {
            index.round(needed, /* must_list */ false).await
        };
        self.rounds.join_or_start(needed, round).0.await
    }

    /// Runs one sync round. With `must_list`, it lists `state/` even if the change marker is the
    /// same.
    async fn round(&self, needed: Freshness, must_list: bool) -> Result<(), Failure> {
        // The semaphore is never closed.
        let _permit = self.round_lock.acquire().await;
        let began = ClockPair::now();
        let round = {
            let mut local = self.local();
            local.round += 1;
            local.round
        };
        let known = {
            let sync_state = lock(&self.sync_state);
            sync_state
                .marker
                .clone()
                .filter(|marker| marker.is_some() && sync_state.is_recent() && !must_list)
        };
        let needed = if known.is_some() { needed } else { Freshness::Complete };
        let (mut marker, mut lost) = match known {
            Some(_) => futures::try_join!(self.read_marker(), self.poll(needed, round - 1))?,
            None => (self.read_marker().await?, Vec::new()),
        };
        // List and poll until the marker is the same before and after, and no pack is unaccounted
        // for.
        let mut listed_after = known;
        while listed_after.as_ref() != Some(&marker) || !lost.is_empty() {
            lock(&self.sync_state).marker = None;
            let without_manifest = self.load_state().await?;
            lost = self.poll(needed, round - 1).await?;
            listed_after = Some(std::mem::replace(&mut marker, self.read_marker().await?));
            // An object is lost if it is absent although the change marker stayed the same.
            if listed_after.as_ref() != Some(&marker) {
                continue;
            }
            if let Some(listing) = without_manifest {
                self.substitute_manifest(&listing).await?;
                listed_after = None;
            } else {
                self.retire_gaps(&lost).await?;
            }
        }
        if marker.is_none() {
            self.on_loss(format!("{} is missing", self.context.names.changed()));
        }
        let mut sync_state = lock(&self.sync_state);
        sync_state.marker = Some(marker);
        sync_state.last_round = Some((round, began));
        if needed != Freshness::State {
            sync_state.last_complete_round = Some(began);
        }
        Ok(())
    }

    async fn read_marker(&self) -> Result<ChangeMarker, Failure> {
        let Context { store, names, read_hedger, .. } = &*self.context;
        let key = names.changed();
        let get = || store.get(&key, ReadRange::All, MAX_MARKER_BYTES, None);
        match read_hedger.run(/* body_bytes */ 0, get).await {
            Ok(found) => Ok(Some((found.bytes, found.meta.last_modified.into()))),
            Err(Failure::Missing) => Ok(None),
            Err(failure) => Err(failure),
        }
    }
}

impl SyncState {
    fn is_recent(&self) -> bool {
        self.last_complete_round.is_some_and(|began| began.elapsed() < SYNC_TTL)
    }

    fn is_registered(&self) -> bool {
        self.registered.is_some_and(|began| began.elapsed() < SYNC_TTL)
    }
}
