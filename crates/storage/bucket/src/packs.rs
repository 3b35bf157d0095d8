//! Bucket format 2: blobs and records share objects, and an index says what exists. `docs/internals/packs.md`
//! explains the design.
//!
//! | term | meaning |
//! |---|---|
//! | item | one small blob, chunk, record or list of chunks |
//! | entry | what the index knows about one key: where its item is, and when it was used |
//! | pack | an object with items and a table of entries. One PUT makes both durable |
//! | series | the packs of one process, numbered from 0 |
//! | run | entries sorted by key, in pages |
//! | manifest | names the runs, and how much of each series they cover |
//! | tail | the packs that the manifest does not cover. Every node has their entries in memory |
//!
//! | layer | files |
//! |---|---|
//! | formats and rules, without I/O | `entry`, `item`, `pack`, `manifest`, `names`, `ages`, `view` |
//! | requests | `hedge`, `context`, `ranges`, `runs` |
//! | the index, and appending to it | `index`, `series`, `dormant`, `writer`, `items`, `uses` |
//! | blobs and records | `blobs`, `upload`, `chunked`, `records` |
//! | in the background | `commit`, `merge`, `repack`, `loose`, `sweep`, `upkeep`, `check` |

mod ages;
mod blobs;
mod check;
mod chunked;
mod commit;
mod context;
mod dormant;
mod entry;
mod hedge;
#[cfg(any(test, feature = "conformance"))]
pub(crate) mod hostile;
mod index;
mod item;
mod items;
mod loose;
mod manifest;
mod merge;
mod names;
mod pack;
mod ranges;
mod records;
mod repack;
mod runs;
mod series;
mod sweep;
#[cfg(test)]
mod tests;
mod upkeep;
mod upload;
mod uses;
mod view;
mod writer;

use std::{
    sync::{Arc, Once},
    time::Duration,
};

use bbb_digest::{Digest, Function, InstanceName};
use bbb_lifecycle::TaskGroup;
use bbb_store::{ActionResult, Blob, Records, Result, Source, Wanted, checked::Hashing};
use futures::TryStreamExt as _;
use tokio::time::Instant;

pub(crate) use self::context::read_verified;
use self::{
    ages::Age,
    blobs::{Blobs, WritesInFlight, read_error},
    check::Check,
    context::Context,
    entry::{Entry, KeySpace, PackId, Value},
    index::Freshness,
    items::Items,
    manifest::Manifest,
    names::{Ballot, Names, StateObject},
    pack::Head,
    records::NamedRecords,
    uses::Uses,
};
pub use self::{
    ages::PROMISE_WITH_LIMIT,
    series::{Announcement, Announcer, Position},
};
use crate::{
    budget::Budget,
    keys::ObjectKind,
    lifetime::{Policy, Registry},
    report::{Progress, Report},
    retry::Failure,
    settings::BucketSettings,
    store::Store,
};

/// What a read found.
#[derive(Debug)]
pub(crate) enum Found<T> {
    Packed(T),
    /// An object of format 1, which the caller reads.
    Loose(LooseEntry),
}

/// The entry of a loose object.
#[derive(Debug)]
pub(crate) struct LooseEntry(Entry);

/// One node's use of a bucket of format 2.
#[derive(Debug)]
pub(crate) struct Packs {
    items: Arc<Items>,
    uses: Arc<Uses>,
    writes: Arc<WritesInFlight>,
    started: Once,
}

impl Packs {
    /// Sends no request before [`Self::start`].
    pub(crate) fn new(
        store: &Arc<Store>,
        settings: &BucketSettings,
        registry: &Arc<Registry>,
        budget: &Arc<Budget>,
        group: &TaskGroup,
    ) -> Self {
        let items = Items::new(&Arc::new(Context::new(store, settings, registry, budget, group)));
        Self { uses: Uses::new(&items), items, writes: Arc::default(), started: Once::new() }
    }

    /// Writes an empty index. Any other manifest takes precedence over this one, so a second call does no harm.
    pub(crate) async fn create(store: &Store, settings: &BucketSettings) -> Result<(), Failure> {
        let names = Names::new(&settings.location.prefix());
        let key = names.state(StateObject::Manifest(Ballot::default()));
        // This object's time is the server's.
        store.put_shared(&names.changed(), "new\n".into()).await?;
        let swept_at = store.head(&names.changed()).await?.last_modified.timestamp() as u32;
        store.put_shared(&key, Manifest { swept_at, ..Manifest::default() }.to_bytes().into()).await
    }

    /// Whether the bucket has an index, or has had one.
    pub(crate) async fn exists(store: &Store, settings: &BucketSettings) -> Result<bool, Failure> {
        match store.head(&Names::new(&settings.location.prefix()).changed()).await {
            Err(Failure::Missing) => Ok(false),
            found => found.map(|_| true),
        }
    }

    /// Starts the background tasks, once. The bucket is swept only while `may_sweep` is true.
    pub(crate) fn start(&self, may_sweep: impl Fn() -> bool + Send + Sync + 'static) {
        self.started.call_once(|| {
            let items = Arc::clone(&self.items);
            let uses = Arc::clone(&self.uses);
            let group = &self.items.context.group;
            let stop = group.stop();
            group.spawn("packs", async move {
                let Items { context, index, writer, .. } = &*items;
                // The writer stops last, so that it takes the last uses.
                let last = TaskGroup::new("pack writer");
                let writer_stop = last.stop();
                let background = async {
                    // Where the time matters, its user reports a failure.
                    let _unread = context.clock.check().await;
                    futures::join!(
                        index.renew_lease(),
                        upkeep::refresh(index),
                        upkeep::make_checkpoints(index),
                        upkeep::compact(&items, may_sweep),
                    )
                };
                let others = async {
                    futures::join!(
                        stop.until_requested(background),
                        context.clock.run(&stop),
                        uses.run(&stop)
                    );
                    last.shut_down(Duration::ZERO).await;
                };
                futures::join!(writer.run(&writer_stop), others);
            });
        });
    }

    /// Waits until this node is registered and has read the index and the clock.
    pub(crate) async fn ready(&self) -> Result<(), Failure> {
        let context = &self.items.context;
        if context.registry.policy() != Policy::KEEP_ALL {
            context.registry.refresh().await?;
        }
        futures::try_join!(self.items.writer.append(Vec::new()), context.check_clock()).map(drop)
    }

    fn blobs(&self, instance: &InstanceName) -> Blobs {
        Blobs::new(&self.items, &self.uses, &self.writes, instance)
    }

    fn records(&self, kind: ObjectKind, instance: &InstanceName) -> NamedRecords {
        let space = KeySpace::new(kind, instance);
        NamedRecords { items: Arc::clone(&self.items), uses: Arc::clone(&self.uses), space }
    }

    pub(crate) async fn get(
        &self,
        instance: &InstanceName,
        digest: Digest,
        wanted: Wanted,
    ) -> Result<Found<Blob>> {
        let blobs = self.blobs(instance);
        let entry = blobs.locate(digest, Freshness::Complete).await;
        let entry = entry.map_err(|failure| read_error(failure, digest))?;
        match entry.value {
            Value::Loose => Ok(Found::Loose(LooseEntry(entry))),
            Value::Chunked(_) => blobs.read_large(digest, entry, wanted).await.map(Found::Packed),
            _ => blobs.read_small(digest, entry, wanted).await.map(Found::Packed),
        }
    }

    pub(crate) async fn put(
        &self,
        instance: &InstanceName,
        digest: Digest,
        source: Source,
        hashing: Hashing,
    ) -> Result<()> {
        self.blobs(instance).put(digest, source, hashing).await
    }

    pub(crate) async fn find_missing(
        &self,
        instance: &InstanceName,
        digests: &[Digest],
    ) -> Result<Vec<Digest>, Failure> {
        self.blobs(instance).find_missing(digests).await
    }

    /// The blobs that the tail does not show as freshly stored.
    pub(crate) fn unknown(&self, instance: &InstanceName, digests: &[Digest]) -> Vec<Digest> {
        let space = KeySpace::new(ObjectKind::Blob, instance);
        let keys: Vec<_> = digests.iter().map(|digest| space.key(*digest)).collect();
        let Some((found, ages)) = self.items.index.peek(&keys) else { return digests.to_vec() };
        let unknown = digests.iter().zip(found).filter(|(digest, entry)| {
            !matches!(blobs::alive(**digest, *entry, &ages), Some((_, Age::Fresh)))
        });
        unknown.map(|(digest, _)| *digest).collect()
    }

    pub(crate) async fn find_by_hash(
        &self,
        instance: &InstanceName,
        function: Function,
        hash: &[u8],
    ) -> Result<Option<Digest>, Failure> {
        self.blobs(instance).find_by_hash(function, hash).await
    }

    /// The chunks of a blob, if it is stored as chunks.
    pub(crate) async fn chunks(
        &self,
        instance: &InstanceName,
        digest: Digest,
    ) -> Result<Option<Vec<Digest>>, Failure> {
        let chunks = async {
            let entry = self.blobs(instance).locate(digest, Freshness::Presence).await?;
            let Value::Chunked(_) = entry.value else { return Ok(None) };
            Ok(Some(self.items.read_chunks(entry).await?.digests))
        };
        match chunks.await {
            Err(Failure::Missing) => Ok(None),
            chunks => chunks,
        }
    }

    /// The positions in `digests`, sorted by where the blobs are stored.
    pub(crate) async fn read_order(
        &self,
        instance: &InstanceName,
        digests: &[Digest],
    ) -> Result<Vec<usize>, Failure> {
        let (found, _) = self.blobs(instance).look_up(digests, Freshness::Presence).await?;
        let mut order: Vec<_> = (0..digests.len()).collect();
        order.sort_by_key(|at| found[*at].and_then(|entry| entry.value.location()));
        Ok(order)
    }

    /// Learns of every write that was acknowledged before this call.
    pub(crate) async fn catch_up(&self) -> Result<(), Failure> {
        self.items.index.catch_up(Freshness::Complete).await
    }

    pub(crate) async fn get_record(
        &self,
        kind: ObjectKind,
        instance: &InstanceName,
        name: Digest,
    ) -> Result<Option<Found<Arc<ActionResult>>>, Failure> {
        let records = self.records(kind, instance);
        let Some(entry) = records.locate(name).await? else { return Ok(None) };
        if entry.value == Value::Loose {
            return Ok(Some(Found::Loose(LooseEntry(entry))));
        }
        Ok(records.message(entry).await?.map(Found::Packed))
    }

    pub(crate) async fn put_record(
        &self,
        kind: ObjectKind,
        instance: &InstanceName,
        name: Digest,
        message: ActionResult,
    ) -> Result<()> {
        self.records(kind, instance).put(name, message).await
    }

    pub(crate) async fn create_record(
        &self,
        kind: ObjectKind,
        instance: &InstanceName,
        name: Digest,
        message: ActionResult,
        honours_conditions: bool,
    ) -> Result<bool> {
        self.records(kind, instance).put_if_absent(name, message, honours_conditions).await
    }

    pub(crate) async fn delete_record(
        &self,
        kind: ObjectKind,
        instance: &InstanceName,
        name: Digest,
    ) -> Result<(), Failure> {
        self.records(kind, instance).delete(name).await
    }

    /// The names of the records in packs, and whether any record of the kind is loose.
    pub(crate) async fn record_names(
        &self,
        kind: ObjectKind,
        instance: &InstanceName,
    ) -> Result<(Vec<Digest>, bool), Failure> {
        self.records(kind, instance).names().await
    }

    /// Adds an object of format 1 that this node has just written or deleted to the index.
    pub(crate) async fn note_loose(
        &self,
        kind: ObjectKind,
        instance: &InstanceName,
        digest: Digest,
        exists: bool,
    ) -> Result<(), Failure> {
        let key = KeySpace::new(kind, instance).key(digest);
        let known = self.items.index.get(key, Freshness::Usual).await?;
        // A blob in a pack may be a chunk, which must stay there.
        if kind == ObjectKind::Blob && known.is_some_and(|entry| entry.value.location().is_some()) {
            return self.uses.record(Vec::from_iter(known)).await.map(drop);
        }
        let value = if exists { Value::Loose } else { Value::Deleted };
        let entry = self.items.new_entry(key, kind, known, value, digest.size_bytes());
        self.items.writer.append(vec![entry.into()]).await
    }

    /// Removes a loose object that is missing from the index.
    pub(crate) async fn discard(&self, LooseEntry(entry): LooseEntry) {
        self.items.discard(entry, "is a missing object of format 1").await;
    }

    /// Adds all objects of format 1 to the index, as used now.
    pub(crate) async fn import(
        &self,
        progress: &(dyn Fn(Progress) + Sync),
    ) -> Result<u64, Failure> {
        let Items { context, index, writer, .. } = &*self.items;
        context.clock.check().await?;
        let mut batches = Box::pin(loose::list(context, context.now_s()));
        let mut objects = 0;
        while let Some(batch) = batches.try_next().await? {
            objects += batch.len() as u64;
            writer.append(batch.into_iter().map(|(entry, _)| entry.into()).collect()).await?;
            progress(Progress::Importing { objects });
        }
        merge::checkpoint(index).await.map(|_| objects)
    }

    /// Verifies all packs and the index. With `repair`, rebuilds the index.
    pub(crate) async fn check(
        &self,
        repair: bool,
        report: &mut Report,
        progress: &(dyn Fn(Progress) + Sync),
    ) -> Result<(), Failure> {
        Check::run(&self.items.index, repair, report, progress).await
    }

    /// Sweeps whether or not that is due. Returns whether the sweep was completed.
    #[cfg(test)]
    pub(crate) async fn sweep_now(&self) -> Result<bool, Failure> {
        sweep::sweep(&self.items).await
    }

    /// Whether any node has evicted entries to keep the bucket within a size limit.
    pub(crate) fn has_evicted(&self) -> bool {
        self.items.index.view().manifest.evicted_before > 0
    }

    pub(crate) fn cache_pages_in(&self, disk: Arc<dyn Records>) {
        let _already_set = self.items.index.runs.disk.set(disk);
    }

    pub(crate) fn announce_by(&self, announcer: Arc<dyn Announcer>) {
        let _already_set = self.items.writer.announcer.set(announcer);
    }

    pub(crate) fn position(&self) -> Option<Position> {
        let view = self.items.index.view();
        let (next, unread) = view.next_pack(view.own?)?;
        Some(Position { series: next.series, end: next.number + unread })
    }

    pub(crate) fn follow(&self, Position { series, end }: Position, until: Instant) {
        self.items.index.view().note_position(PackId { series, number: end }, Some(until));
    }

    pub(crate) fn unfollow(&self, series: u64) {
        let index = Arc::clone(&self.items.index);
        index.view().note_unannounced(series);
        self.items.context.group.spawn_until_stop("series of a lost member", async move {
            if let Err(error) = dormant::watch(&index, series).await {
                tracing::debug!(%error, "Failed to make a series dormant; lookups read it until it lapses");
            }
        });
    }

    pub(crate) fn receive(&self, Announcement { position, head }: &Announcement) {
        let Items { context, index, .. } = &*self.items;
        let id = PackId { series: position.series, number: position.end.saturating_sub(1) };
        match Head::parse(id, head) {
            Ok(head) => {
                context.cache_items(&head);
                index.add(id, head.entries);
            }
            Err(_) => self.note_position(*position),
        }
    }

    pub(crate) fn note_position(&self, Position { series, end }: Position) {
        self.items.index.view().note_position(PackId { series, number: end }, None);
    }
}
