//! Looks up keys, and first catches up with the bucket as far as the answer requires.
//!
//! # Why a lookup finds what another node acknowledged
//! 1. A series is read in order until a pack is absent, and its writer acknowledges packs in order.
//! 2. A writer registers its series, rewrites the object `changed`, and acknowledges nothing for a [`LEASE`] if other
//!    nodes run. A node that read `changed` within the lease therefore knows every series.
//! 3. A pack is deleted only after [`MIN_PACK_AGE`], and after `changed` has announced a manifest that covers it. So an
//!    absent pack is the end of its series if the last round was recent, or if `changed` stays the same around the read.
//!
//! Members of a cluster announce their packs before they acknowledge them, so [`Freshness::Usual`] sends no request
//! there. An announcement that is lost makes such a lookup stale until the writer reaches this node again, or leaves its cluster.

use std::{
    sync::{Arc, Mutex, MutexGuard},
    time::Duration,
};

use bbb_sync::{SingleFlight, lock};
use bytes::Bytes;
use futures::{
    StreamExt as _, TryStreamExt as _,
    future::join_all,
    stream::{self, BoxStream},
};
use tokio::{
    sync::{Notify, Semaphore},
    time::{self, Instant},
};

use super::{
    ages::{Ages, VIEW_TTL},
    context::{Context, REMEDY},
    entry::{Entry, Key, PackId, SeriesId},
    names::REGISTRATION_TTL,
    runs::Runs,
    view::{Poll, View},
};
use crate::{clock_jump::ClockPair, retry::Failure, stats::add, store::Part};

/// How long a read of `changed` proves that no unknown series has acknowledged a write.
pub(super) const LEASE: Duration = Duration::from_secs(2);

/// While lookups arrive, the lease is renewed this often, and for this long after the last one.
const RENEW_LEASE_EVERY: Duration = Duration::from_millis(1600);
const RENEW_LEASE_FOR: Duration = Duration::from_secs(30);

/// The age before which no pack is deleted.
pub(super) const MIN_PACK_AGE: Duration = VIEW_TTL.saturating_mul(2);

/// How many series are read at once, and how many packs of each.
const CONCURRENT_SERIES: usize = 32;
const MAX_PACKS_AT_ONCE: u32 = 32;

/// The memory of an entry in the tail: in its table, in the map, and in a checkpoint.
const TAIL_ENTRY_BYTES: u64 = 320;

/// How often a lookup starts again because a run has been replaced.
const MAX_LOOKUPS: usize = 4;

/// How current the view must be.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Freshness {
    /// Enough to report a blob as present.
    Presence,
    /// It has each change of the state that is older than a [`LEASE`].
    State,
    /// It has every acknowledged write, unless an announcement was lost.
    Usual,
    /// It has every acknowledged write.
    Complete,
    /// It also has the newest manifest.
    Newest,
}

/// A version of the object `changed`: its content and its time. `None` if it is absent.
type Stamp = Option<(Bytes, std::time::SystemTime)>;

/// What the rounds have established.
#[derive(Debug, Default)]
struct Progress {
    /// The version of `changed` from before the view's listing. `None` asks for a new listing.
    stamp: Option<Stamp>,
    /// The last round that ended, and when it began.
    checked: Option<(u64, ClockPair)>,
    /// When the last round began that read all series which are not announced.
    complete: Option<ClockPair>,
    /// When this node began its last registration that succeeded. The lease holds only for a registered node.
    registered: Option<ClockPair>,
    last_lookup: Option<Instant>,
}

/// A node's index.
#[derive(Debug)]
pub(super) struct Index {
    pub(super) context: Arc<Context>,
    pub(super) runs: Arc<Runs>,
    /// Locked before `progress`.
    view: Mutex<View>,
    progress: Mutex<Progress>,
    rounds: SingleFlight<Poll, Result<(), Failure>>,
    one_round: Semaphore,
    looked_up: Notify,
    /// Wakes all waiters when the view has changed.
    pub(super) changed: Notify,
    /// The most entries in the tail. Beyond it, writes wait for a checkpoint.
    pub(super) max_tail_len: usize,
}

impl Index {
    pub(super) fn new(context: &Arc<Context>) -> Arc<Self> {
        let half_bytes = context.settings.index_bytes / 2;
        Arc::new(Self {
            context: Arc::clone(context),
            runs: Runs::new(context, half_bytes),
            view: Mutex::default(),
            progress: Mutex::default(),
            rounds: SingleFlight::default(),
            one_round: Semaphore::new(1),
            looked_up: Notify::new(),
            changed: Notify::new(),
            max_tail_len: (half_bytes / TAIL_ENTRY_BYTES) as usize,
        })
    }

    pub(super) fn view(&self) -> MutexGuard<'_, View> {
        lock(&self.view)
    }

    /// Adds the table of a pack that is in the bucket.
    pub(super) fn add(&self, id: PackId, entries: Vec<Entry>) {
        self.view().add(id, entries);
        self.changed.notify_waiters();
    }

    /// The rules of expiry now.
    pub(super) async fn ages(&self) -> Result<Ages, Failure> {
        self.context.check_clock().await?;
        Ok(Ages::new(self.context.now_s(), self.context.registry.policy(), &self.view().manifest))
    }

    /// The merged entry of each key.
    pub(super) async fn look_up(
        self: &Arc<Self>,
        keys: &[Key],
        mut freshness: Freshness,
    ) -> Result<Vec<Option<Entry>>, Failure> {
        for _ in 0..MAX_LOOKUPS {
            self.catch_up(freshness).await?;
            let (manifest, mut found) = {
                let view = self.view();
                let found: Vec<_> = keys.iter().map(|key| view.get(*key)).collect();
                (Arc::clone(&view.manifest), found)
            };
            match self.runs.look_up(&manifest.runs, keys, &mut found).await {
                Err(Failure::Missing) => freshness = Freshness::Newest,
                outcome => return outcome.map(|()| found),
            }
        }
        Err(Failure::Broken(format!("a page of the bucket's index is missing; {REMEDY}")))
    }

    pub(super) async fn get(
        self: &Arc<Self>,
        key: Key,
        freshness: Freshness,
    ) -> Result<Option<Entry>, Failure> {
        Ok(self.look_up(&[key], freshness).await?.pop().flatten())
    }

    /// What the tail alone says about `keys`, without waiting. `None` if the view is too old to report a blob as present.
    pub(super) fn peek(&self, keys: &[Key]) -> Option<(Vec<Option<Entry>>, Ages)> {
        let view = self.view();
        let ages = Ages::new(self.context.now_s(), self.context.registry.policy(), &view.manifest);
        let found = keys.iter().map(|key| view.get(*key)).collect();
        lock(&self.progress).is_recent().then_some((found, ages))
    }

    /// All entries, page by page. Fails with [`Failure::Missing`] if a run is replaced meanwhile.
    pub(super) async fn scan(
        self: &Arc<Self>,
    ) -> Result<BoxStream<'static, Result<Vec<Entry>, Failure>>, Failure> {
        self.catch_up(Freshness::Newest).await?;
        let tail = self.view().checkpoint(0);
        Ok(self.runs.merge(&tail.base.runs, tail.entries).1.boxed())
    }

    /// Makes the view as current as `freshness` requires. Concurrent calls share their requests.
    pub(super) async fn catch_up(self: &Arc<Self>, freshness: Freshness) -> Result<(), Failure> {
        let after = self.view().round;
        if matches!(freshness, Freshness::Usual | Freshness::Complete) {
            lock(&self.progress).last_lookup = Some(Instant::now());
            self.looked_up.notify_one();
        }
        if self.lacks(freshness, after).is_none() {
            return Ok(());
        }
        Box::pin(self.run_rounds(freshness, after)).await
    }

    async fn run_rounds(self: &Arc<Self>, freshness: Freshness, after: u64) -> Result<(), Failure> {
        let rounds = async {
            while let Some(poll) = self.lacks(freshness, after) {
                self.share_round(poll).await?;
            }
            Ok(())
        };
        let outcome = time::timeout(self.context.settings.deadline, rounds).await;
        outcome.unwrap_or_else(|_| Err(Failure::unknown("no answer while reading the index")))
    }

    /// Lists the state again and reads all series, in a round that begins after this call.
    pub(super) async fn reload(self: &Arc<Self>) -> Result<(), Failure> {
        self.round(Poll::All, /* must_list */ true).await
    }

    /// Keeps the view recent, without a request for each member.
    pub(super) async fn refresh(&self) -> Result<(), Failure> {
        // Only a listing shows that a series has lapsed.
        let must_list = self.view().has_unannounced();
        self.round(Poll::Unannounced, must_list).await
    }

    /// Notes that this node began a registration of its series at `began`, or that it has no series.
    pub(super) fn set_registered(&self, began: Option<ClockPair>) {
        lock(&self.progress).registered = began;
    }

    /// Whether this node's registration is in force.
    pub(super) fn is_registered(&self) -> bool {
        lock(&self.progress).is_registered()
    }

    /// Renews the lease while lookups arrive, so that none of them waits for that. Never returns.
    pub(super) async fn renew_lease(self: &Arc<Self>) {
        loop {
            self.looked_up.notified().await;
            let is_wanted = || {
                lock(&self.progress).last_lookup.is_some_and(|at| at.elapsed() < RENEW_LEASE_FOR)
            };
            while is_wanted() {
                let age = lock(&self.progress).checked.map(|(_, began)| began.elapsed());
                match age.and_then(|age| RENEW_LEASE_EVERY.checked_sub(age)) {
                    Some(wait) if !wait.is_zero() => time::sleep(wait).await,
                    // The next lookup reports a failure.
                    _ => _ = tokio::join!(self.share_round(Poll::None), time::sleep(LEASE / 4)),
                }
            }
        }
    }

    /// The round that a call needs which began after the round `after`.
    fn lacks(&self, freshness: Freshness, after: u64) -> Option<Poll> {
        let view = self.view();
        let progress = lock(&self.progress);
        if !progress.is_recent() {
            return Some(Poll::All);
        }
        let poll = match freshness {
            Freshness::Presence => return None,
            Freshness::State => Poll::None,
            Freshness::Usual => Poll::Unannounced,
            Freshness::Complete | Freshness::Newest => Poll::All,
        };
        let has_lease = |began: ClockPair| {
            freshness != Freshness::Newest
                && progress.is_registered()
                && view.is_own_open()
                && began.elapsed() < LEASE
        };
        let is_checked =
            progress.checked.is_some_and(|(round, began)| round > after || has_lease(began));
        let is_behind = freshness != Freshness::State && view.behind(poll, after).next().is_some();
        (!is_checked || is_behind).then_some(poll)
    }

    async fn share_round(self: &Arc<Self>, poll: Poll) -> Result<(), Failure> {
        let index = Arc::clone(self);
        let round = async move {
            index.round(poll, /* must_list */ false).await
        };
        self.rounds.join_or_start(poll, round).0.await
    }

    async fn round(&self, poll: Poll, must_list: bool) -> Result<(), Failure> {
        // The semaphore is never closed.
        let _permit = self.one_round.acquire().await;
        let began = ClockPair::now();
        let round = {
            let mut view = self.view();
            view.round += 1;
            view.round
        };
        let known = {
            let progress = lock(&self.progress);
            progress.stamp.clone().filter(|_| progress.is_recent() && !must_list)
        };
        let poll = if known.is_some() { poll } else { Poll::All };
        let (mut stamp, mut lost) = match known {
            Some(_) => futures::try_join!(self.read_stamp(), self.poll(poll, round - 1))?,
            None => (self.read_stamp().await?, Vec::new()),
        };
        let mut listed_after = known;
        while listed_after.as_ref() != Some(&stamp) || !lost.is_empty() {
            lock(&self.progress).stamp = None;
            let has_manifest = self.list().await?;
            lost = self.poll(poll, round - 1).await?;
            listed_after = Some(std::mem::replace(&mut stamp, self.read_stamp().await?));
            if listed_after.as_ref() == Some(&stamp) {
                self.accept(has_manifest, std::mem::take(&mut lost))?;
            }
        }
        let mut progress = lock(&self.progress);
        progress.stamp = Some(stamp);
        progress.checked = Some((round, began));
        if poll != Poll::None {
            progress.complete = Some(began);
        }
        Ok(())
    }

    /// Acts on what a round found absent although the state did not change meanwhile.
    fn accept(&self, has_manifest: bool, lost: Vec<PackId>) -> Result<(), Failure> {
        if !has_manifest {
            // The bucket may have been emptied, so nothing in the view may be reported as present.
            lock(&self.progress).complete = None;
            let location = &self.context.settings.location;
            return Err(Failure::Broken(format!(
                "bucket({location}) has lost its index; if it was emptied on purpose, restart a node, or else {REMEDY}"
            )));
        }
        for id in lost {
            self.skip(id, "is missing");
        }
        Ok(())
    }

    async fn read_stamp(&self) -> Result<Stamp, Failure> {
        let Context { store, names, reads, .. } = &*self.context;
        let key = names.changed();
        match reads.run(0, || store.get(&key, Part::All, 64, None)).await {
            Ok(found) => Ok(Some((found.bytes, found.meta.last_modified.into()))),
            Err(Failure::Missing) => Ok(None),
            Err(failure) => Err(failure),
        }
    }

    /// Adopts the state in the bucket. Returns `false` if it finds no manifest.
    async fn list(&self) -> Result<bool, Failure> {
        let listing = self.context.list_state().await?;
        let Some(ballot) = listing.newest_manifest() else { return Ok(false) };
        let known = {
            let view = self.view();
            (view.ballot == Some(ballot)).then(|| Arc::clone(&view.manifest))
        };
        let manifest = match known {
            Some(manifest) => manifest,
            None => match self.context.read_manifest(ballot).await {
                Err(Failure::Missing) => return Ok(false),
                manifest => Arc::new(manifest?),
            },
        };
        if self.view().ballot != Some(ballot) {
            self.runs.read_ahead(&manifest.runs).await;
        }
        self.view().adopt(&listing, ballot, &manifest);
        self.changed.notify_waiters();
        Ok(true)
    }

    /// Reads the series that may be behind. Returns the packs that are absent although they were written.
    async fn poll(&self, poll: Poll, after: u64) -> Result<Vec<PackId>, Failure> {
        let reads: Vec<_> =
            self.view().behind(poll, after).map(|id| self.poll_series(id)).collect();
        let lost: Vec<_> = stream::iter(reads).buffered(CONCURRENT_SERIES).try_collect().await?;
        Ok(lost.into_iter().flatten().collect())
    }

    async fn poll_series(&self, series: SeriesId) -> Result<Option<PackId>, Failure> {
        let mut ahead = 1;
        loop {
            let Some((next, known)) = self.view().next_pack(series) else { return Ok(None) };
            let count = known.saturating_add(1).max(ahead).min(MAX_PACKS_AT_ONCE);
            let ids = (0..count).map(|step| PackId { series, number: next.number + step });
            let heads = join_all(ids.clone().map(|id| self.context.read_head(id))).await;
            for (id, head) in ids.zip(heads) {
                match head {
                    Ok(Ok(head)) => self.add(id, head.entries),
                    Ok(Err(damage)) => self.skip(id, &damage.0),
                    Err(Failure::Missing) if id.number - next.number < known => {
                        return Ok(Some(id));
                    }
                    Err(Failure::Missing) => {
                        self.view().note_polled(series);
                        return Ok(None);
                    }
                    Err(failure) => return Err(failure),
                }
            }
            ahead = count * 2;
        }
    }

    /// Goes on without a pack, so that the rest of its series stays readable.
    fn skip(&self, id: PackId, problem: &str) {
        add(&self.context.store.counters.damaged, 1);
        let key = self.context.names.pack(id);
        tracing::warn!(%key, problem, "A pack in the bucket is unreadable; its blobs and results count as missing");
        self.add(id, Vec::new());
    }
}

impl Progress {
    fn is_recent(&self) -> bool {
        self.complete.is_some_and(|began| began.elapsed() < VIEW_TTL)
    }

    fn is_registered(&self) -> bool {
        self.registered.is_some_and(|began| began.elapsed() < REGISTRATION_TTL)
    }
}
