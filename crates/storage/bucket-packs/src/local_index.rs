//! A node's in-memory copy of the bucket's index: the manifest, and the *tail*, the entries of
//! recent packs that are in no sorted run yet (like the memtable of an LSM tree). It also tracks
//! how far each writer's series of packs has been read.
//!
//! Does no I/O. `index.rs` updates it in sync rounds, which are numbered so that a caller can tell
//! whether a round began after its call did.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap, VecDeque},
    sync::Arc,
};

use tokio::time::Instant;

use super::{
    entry::{Entry, Key, PackId, SeriesId},
    manifest::{Manifest, SeriesCoverage},
    names::{Ballot, CountObject, SeriesStatus, StateListing},
    retired::RetiredPacks,
};
use crate::pack;

/// How current the local index must be.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) enum Freshness {
    /// Enough to report a blob as present.
    Presence,
    /// Includes each manifest, writer registration and retirement notice (the folder `state/`) that
    /// was published more than `SYNC_LEASE` ago.
    State,
    /// Includes every acknowledged write, unless an announcement was lost.
    Announced,
    /// Includes every acknowledged write.
    Complete,
}

/// The lost objects that this node has noticed, and its recovery requests.
#[derive(Debug, Default)]
pub(super) struct Losses {
    /// The runs of the manifest that only a rebuild can replace.
    pub(super) damaged_runs: BTreeSet<u64>,
    /// A recovery is due while `requested` exceeds `completed`.
    pub(super) requested: u64,
    pub(super) completed: u64,
    /// The server's time of the last request.
    pub(super) requested_at: u32,
    /// Set from the first loss until the end of the recovery.
    pub(super) lookups_wait_until: Option<Instant>,
    /// The last loss that was logged.
    pub(super) last: Option<(Instant, String)>,
}

/// A node's copy of the index, without the pages of its runs.
#[derive(Debug, Default)]
pub(super) struct LocalIndex {
    pub(super) manifest: Arc<Manifest>,
    /// The manifest's name. `None` before the first is read, and for a substitute.
    pub(super) ballot: Option<Ballot>,
    /// The number of the last round that has begun.
    pub(super) round: u64,
    /// The series that this node writes.
    pub(super) own: Option<SeriesId>,
    /// How many pack uploads this node has started in its series.
    pub(super) begun: u32,
    pub(super) retired: RetiredPacks,
    pub(super) losses: Losses,
    series: BTreeMap<SeriesId, SeriesTail>,
    /// The merged entries of all tables in `series`.
    tail: HashMap<Key, Entry>,
    /// The number of entries in those tables.
    tail_len: usize,
    /// How many tables were ever added.
    added: u64,
}

/// The part of one series that is in the tail. It is tracked until a manifest closes the series,
/// which declares it complete.
#[derive(Debug)]
struct SeriesTail {
    /// The number of the first pack in `tables`.
    first: u32,
    tables: VecDeque<Box<[Entry]>>,
    /// All packs below this number are known to have been written.
    known_end: u32,
    status: SeriesStatus,
    /// The object with the writer's pack count, by the last listing, and the version of it that was
    /// last read.
    count: Option<CountObject>,
    count_read: Option<CountObject>,
    /// The current round when the series became known.
    first_seen_round: u64,
    /// The last round that read the series to its end. Reset when its status changes.
    polled_round: Option<u64>,
    /// Until then, its writer announces each pack to this node.
    announced_until: Option<Instant>,
}

impl SeriesTail {
    fn end(&self) -> u32 {
        self.first + self.tables.len() as u32
    }

    fn is_announced(&self) -> bool {
        self.announced_until.is_some_and(|until| Instant::now() < until)
    }
}

/// The tail at one moment, to be turned into a run.
#[derive(Debug)]
pub(super) struct Checkpoint {
    pub(super) base: Arc<Manifest>,
    pub(super) entries: Vec<Entry>,
    /// The size of the packs that `entries` come from.
    pub(super) pack_bytes: u64,
    /// The coverage of the new manifest, which adds `entries` to the runs of `base`.
    pub(super) series: BTreeMap<SeriesId, SeriesCoverage>,
}

impl LocalIndex {
    pub(super) fn get(&self, key: Key) -> Option<Entry> {
        self.tail.get(&key).copied()
    }

    pub(super) fn tail(&self) -> impl Iterator<Item = Entry> {
        self.tail.values().copied()
    }

    /// Whether a later checkpoint is to cover a pack.
    pub(super) fn is_in_tail(&self, id: PackId) -> bool {
        self.series.get(&id.series).is_some_and(|series| series.first <= id.number)
    }

    /// Whether the manifest stands in for one that is lost.
    pub(super) fn has_substitute(&self) -> bool {
        self.ballot.is_none() && !self.manifest.runs.is_empty()
    }

    /// Changes whenever a lookup could find more.
    pub(super) const fn generation(&self) -> (Option<Ballot>, u64) {
        (self.ballot, self.added)
    }

    pub(super) const fn tail_len(&self) -> usize {
        self.tail_len
    }

    pub(super) fn tail_packs(&self) -> usize {
        self.series.values().map(|series| series.tables.len()).sum()
    }

    /// The size of the packs in the tail, computed from their tables.
    pub(super) fn tail_bytes(&self) -> u64 {
        let of_series = |(&series, tail): (&SeriesId, &SeriesTail)| -> u64 {
            let tables = (tail.first..).zip(&tail.tables);
            tables.map(|(number, table)| pack::size_bytes(PackId { series, number }, table)).sum()
        };
        self.series.iter().map(of_series).sum()
    }

    /// Adds the table of a pack. If earlier packs of its series are missing, only notes that it
    /// exists.
    pub(super) fn add(&mut self, id: PackId, entries: Vec<Entry>) {
        let Some(series) = self.track_series(id.series) else { return };
        series.known_end = series.known_end.max(id.number.saturating_add(1));
        if id.number == series.end() {
            series.tables.push_back(entries.as_slice().into());
            self.added += 1;
            self.tail_len += entries.len();
            merge_into(&mut self.tail, &entries);
        }
    }

    /// Notes that the packs before `next` exist, and for how long further ones will be announced.
    pub(super) fn record_position(&mut self, next: PackId, announced_until: Option<Instant>) {
        if let Some(series) = self.track_series(next.series) {
            series.known_end = series.known_end.max(next.number);
            series.announced_until = series.announced_until.max(announced_until);
        }
    }

    /// The object to read for a newer count of a series' packs. `None` if it was read already, or
    /// if the writer announces its packs to this node.
    pub(super) fn unread_pack_count(&self, id: SeriesId) -> Option<CountObject> {
        let series = self.series.get(&id)?;
        series.count.filter(|_| series.count != series.count_read && !self.is_followed(id))
    }

    pub(super) fn record_pack_count(&mut self, next: PackId, read: CountObject) {
        if let Some(series) = self.series.get_mut(&next.series) {
            series.known_end = series.known_end.max(next.number);
            series.count_read = Some(read);
        }
    }

    /// Passes over the retired packs at the end of a series.
    pub(super) fn skip_retired(&mut self, id: SeriesId) {
        while let Some((next, _)) = self.next_pack(id)
            && self.retired.all.packs.contains(next)
        {
            self.add(next, Vec::new());
        }
    }

    pub(super) fn mark_unannounced(&mut self, id: SeriesId) {
        if let Some(series) = self.series.get_mut(&id) {
            series.announced_until = None;
        }
    }

    fn track_series(&mut self, id: SeriesId) -> Option<&mut SeriesTail> {
        if self.manifest.is_closed(id) {
            return None;
        }
        Some(self.series.entry(id).or_insert_with(|| SeriesTail {
            first: self.manifest.end(id),
            tables: VecDeque::new(),
            known_end: 0,
            status: SeriesStatus::Open,
            count: None,
            count_read: None,
            first_seen_round: self.round,
            polled_round: None,
            announced_until: None,
        }))
    }

    /// Applies a listing of `state/` from the current round, and its newest manifest. Returns a
    /// series that has lost its registration, or was closed before its end.
    ///
    /// Unless this local index `is_recent`, a series that only it knows may have been closed and
    /// forgotten since.
    pub(super) fn adopt(
        &mut self,
        listing: &StateListing,
        now: u32,
        ballot: Option<Ballot>,
        manifest: &Arc<Manifest>,
        is_recent: bool,
    ) -> Option<SeriesId> {
        let is_new = !Arc::ptr_eq(&self.manifest, manifest);
        self.ballot = ballot;
        self.manifest = Arc::clone(manifest);
        self.losses.damaged_runs.retain(|id| manifest.runs.iter().any(|run| run.id == *id));
        for id in listing.series.keys().chain(manifest.series.keys()) {
            self.track_series(*id);
        }
        let count = self.series.len();
        let mut lost = None;
        self.series.retain(|id, series| {
            if manifest.is_closed(*id) {
                lost = lost.or((manifest.end(*id) < series.known_end).then_some(*id));
                return false;
            }
            let listed = listing.series.get(id);
            let status = match listed {
                Some(listed) => listed.status(now, self.own == Some(*id)),
                None if manifest.series.contains_key(id) => SeriesStatus::Lapsed,
                // The series may be newer than the listing.
                None if series.first_seen_round == self.round => return true,
                None if is_recent => SeriesStatus::Lapsed,
                None => return false,
            };
            series.count = listed.map(|listed| listed.count);
            if series.status < status || series.status == SeriesStatus::Dormant {
                lost = lost.or(listed.is_none().then_some(*id));
                series.status = series.status.max(status);
                series.polled_round = None;
            }
            true
        });
        if is_new || self.series.len() < count {
            self.trim();
        }
        lost
    }

    /// Drops the tables that the manifest covers.
    fn trim(&mut self) {
        for (id, series) in &mut self.series {
            let first = self.manifest.end(*id);
            series.known_end = series.known_end.max(series.end());
            // A manifest may cover less than the one before it. The packs between are then read
            // again.
            let covered = first.checked_sub(series.first).map_or(usize::MAX, |it| it as usize);
            series.tables.drain(..covered.min(series.tables.len()));
            series.first = first;
        }
        self.tail = HashMap::new();
        self.tail_len = 0;
        for table in self.series.values().flat_map(|series| &series.tables) {
            self.tail_len += table.len();
            merge_into(&mut self.tail, table);
        }
    }

    /// The series that may have acknowledged packs which this local index lacks, given that it must
    /// have `freshness` after the round `after`.
    pub(super) fn series_to_poll(
        &self,
        freshness: Freshness,
        after: u64,
    ) -> impl Iterator<Item = SeriesId> {
        let is_behind = move |id: SeriesId, series: &SeriesTail| match series.status {
            _ if series.end() < series.known_end => true,
            _ if Some(id) == self.own => false,
            SeriesStatus::Ended | SeriesStatus::Lapsed => series.polled_round.is_none(),
            _ if series.polled_round > Some(after) => false,
            // The writer seems dead. `Complete` polls anyway, because another node may have seen a
            // last pack that was never acknowledged.
            SeriesStatus::Dormant => {
                freshness == Freshness::Complete || series.polled_round.is_none()
            }
            _ if series.is_announced() => freshness == Freshness::Complete,
            _ => freshness > Freshness::State || series.polled_round.is_none(),
        };
        self.series.iter().filter(move |(id, series)| is_behind(**id, series)).map(|(id, _)| *id)
    }

    /// The first pack of a series that this local index lacks, and how many from it on are known to
    /// exist.
    pub(super) fn next_pack(&self, id: SeriesId) -> Option<(PackId, u32)> {
        let series = self.series.get(&id)?;
        let next = PackId { series: id, number: series.end() };
        Some((next, series.known_end.saturating_sub(next.number)))
    }

    /// Notes that the current round has read a series to its end.
    pub(super) fn mark_polled(&mut self, id: SeriesId) {
        if let Some(series) = self.series.get_mut(&id) {
            series.polled_round = Some(self.round);
        }
    }

    /// `None` for a series that is closed or unknown.
    pub(super) fn status(&self, id: SeriesId) -> Option<SeriesStatus> {
        Some(self.series.get(&id)?.status)
    }

    /// How many packs of a series are known to exist.
    pub(super) fn known_end(&self, id: SeriesId) -> u32 {
        self.series.get(&id).map_or(0, |series| series.known_end.max(series.end()))
    }

    /// Whether this node has a series that the others consider open.
    pub(super) fn is_own_open(&self) -> bool {
        self.own.and_then(|id| self.status(id)) == Some(SeriesStatus::Open)
    }

    /// Whether a series is open, and a member announces its packs.
    pub(super) fn is_followed(&self, id: SeriesId) -> bool {
        self.series.get(&id).is_some_and(|it| it.status == SeriesStatus::Open && it.is_announced())
    }

    /// Whether each lookup has to read this series.
    pub(super) fn is_unannounced(&self, id: SeriesId) -> bool {
        self.open_others().any(|(other, series)| *other == id && !series.is_announced())
    }

    /// Whether a node may be running that this node exchanges no announcements with.
    pub(super) fn has_unannounced(&self) -> bool {
        self.open_others().any(|(_, series)| !series.is_announced())
    }

    /// This node's position among the live writers, by series ID. It staggers maintenance.
    pub(super) fn rank(&self) -> u32 {
        self.ranked_before().count() as u32
    }

    /// Like [`Self::rank`], among the nodes that announce their packs to this one.
    pub(super) fn rank_among_members(&self) -> u32 {
        self.ranked_before().filter(|series| series.is_announced()).count() as u32
    }

    pub(super) fn lapsed_series_count(&self) -> usize {
        self.series.values().filter(|series| series.status == SeriesStatus::Lapsed).count()
    }

    fn ranked_before(&self) -> impl Iterator<Item = &SeriesTail> {
        let before = self.open_others().filter(|(id, _)| self.own.is_none_or(|own| **id < own));
        before.map(|(_, series)| series)
    }

    fn open_others(&self) -> impl Iterator<Item = (&SeriesId, &SeriesTail)> {
        let series = self.series.iter();
        series.filter(|(id, series)| series.status == SeriesStatus::Open && Some(**id) != self.own)
    }

    /// The tail as it is at the time `now`.
    pub(super) fn checkpoint(&self, now: u32) -> Checkpoint {
        let mut covered = self.manifest.series.clone();
        covered.retain(|_, old| {
            !self.manifest.may_forget_series(old.closed_at) || now < self.manifest.swept_at
        });
        for (id, series) in &self.series {
            let is_complete = series.status == SeriesStatus::Lapsed
                && series.polled_round.is_some()
                && series.end() >= series.known_end;
            let closed_at = if is_complete { now } else { 0 };
            covered.insert(*id, SeriesCoverage { end: series.end(), closed_at });
        }
        let entries = self.tail().collect();
        Checkpoint {
            base: Arc::clone(&self.manifest),
            entries,
            pack_bytes: self.tail_bytes(),
            series: covered,
        }
    }
}

fn merge_into(tail: &mut HashMap<Key, Entry>, entries: &[Entry]) {
    for entry in entries {
        tail.entry(entry.key).and_modify(|known| *known = known.merge(*entry)).or_insert(*entry);
    }
}
