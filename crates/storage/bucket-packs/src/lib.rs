//! Bucket format 2: many blobs and records share one object, which saves requests, and an index in
//! the style of an LSM tree locates them. `docs/internals/packs.md` explains the design. [`Packs`]
//! is the entry point, and `bbb-bucket` its only caller. The crate knows the keys of format 1,
//! but reads none of its objects.
//!
//! | term | meaning |
//! |---|---|
//! | item | one small blob, chunk, record or list of chunks |
//! | entry | what the index knows about one key: where its item is, and when it was used |
//! | pack | an object with items and a table of entries. One PUT makes both durable |
//! | series | the packs of one process, numbered from 0. It *announces* each to its peers |
//! | sorted run | entries sorted by key, in pages |
//! | manifest | names the sorted runs, and how much of each series they cover |
//! | tail | the packs that the manifest does not cover. Every node has their entries in memory |
//! | checkpoint | writes the tail as a sorted run |
//! | sweep | one pass of garbage collection. It *retires* unused packs and repacks sparse ones |
//! | recovery | rebuilds a damaged index from the packs |
//!
//! | layer | files |
//! |---|---|
//! | formats and rules, without I/O | `entry`, `item`, `pack`, `manifest`, `names`, `times`, `ages`, `announcement`, `eviction`, `pack_set`, `retired`, `local_index` |
//! | requests | `hedge`, `context`, `range_reader`, `runs`, `inventory`, `presence` |
//! | the index, and appending to it | `index`, `state`, `poll`, `lookup`, `losses`, `series`, `members`, `dormant`, `writer`, `items`, `uses` |
//! | blobs and records | `blobs`, `upload`, `chunked`, `records` |
//! | in the background | `upkeep`, `job`, `commit`, `merge`, `usage_scan`, `garbage`, `repack`, `loose`, `sweep`, `space` |
//! | after a loss | `recovery`, `rebuild`, `check`, `findings` |

mod ages;
mod announcement;
mod baseline;
mod blobs;
mod check;
mod chunked;
mod commit;
mod context;
mod dormant;
mod entry;
mod eviction;
mod findings;
mod garbage;
mod hedge;
pub mod hostile;
mod index;
pub mod internals;
mod inventory;
mod item;
mod items;
mod job;
mod local_index;
mod lookup;
mod loose;
mod losses;
mod manifest;
mod members;
mod merge;
mod names;
mod pack;
mod pack_set;
mod poll;
mod presence;
mod range_reader;
mod rebuild;
mod records;
mod recovery;
mod repack;
mod retired;
mod runs;
mod series;
mod space;
mod state;
mod sweep;
#[cfg(test)]
mod tests;
mod times;
mod upkeep;
mod upload;
mod usage_scan;
mod uses;
mod writer;

use std::{sync::Arc, time::Duration};

use bbb_bucket_client::{
    BucketSettings,
    budget::BufferBudget,
    retry::{Failure, unless_full},
    store::BucketClient,
};
use bbb_bucket_layout::{
    expiry_policies::ExpiryPolicies,
    format::Format,
    keys::ObjectKind,
    policy::ExpiryPolicy,
    report::{CheckReport, MaintenanceProgress},
};
use bbb_digest::{Digest, InstanceName};
use bbb_lifecycle::TaskGroup;
use bbb_store::Records;
use futures::{FutureExt as _, TryStreamExt as _};

use self::{
    ages::ExpiryStage,
    blobs::WritesInFlight,
    check::Check,
    context::Context,
    entry::KeySpace,
    items::ItemStore,
    local_index::Freshness,
    manifest::Manifest,
    names::{Ballot, ObjectNames, StateObject},
    uses::UseRecorder,
};
pub use self::{
    ages::GUARANTEED_LIFETIME_WITH_LIMIT,
    announcement::{Announcement, Announcer, SeriesPosition},
    blobs::InstanceBlobs,
    findings::BucketFindings,
    items::{LooseEntry, ReadOutcome},
    records::InstanceRecords,
};

/// One node's handle on a bucket of format 2.
#[derive(Debug)]
pub struct Packs {
    items: Arc<ItemStore>,
    uses: Arc<UseRecorder>,
    writes: Arc<WritesInFlight>,
}

impl Packs {
    /// Sends no request before [`Self::start`].
    pub fn new(
        store: &Arc<BucketClient>,
        settings: &BucketSettings,
        expiry_policies: &Arc<ExpiryPolicies>,
        budget: &Arc<BufferBudget>,
        group: &TaskGroup,
    ) -> Self {
        let context = Context::new(store, settings, expiry_policies, budget, group);
        let items = ItemStore::new(&Arc::new(context));
        Self { uses: UseRecorder::new(&items), items, writes: Arc::default() }
    }

    /// Writes an empty index. Any other manifest takes precedence over this one, so a second call
    /// does no harm.
    pub async fn create(store: &BucketClient, settings: &BucketSettings) -> Result<(), Failure> {
        let names = ObjectNames::new(&settings.location.prefix());
        let key = names.state(StateObject::Manifest(Ballot::default()));
        // The object's modification time tells the server's time.
        store.put_shared(&names.changed(), "new\n".into()).await?;
        let swept_at = store.head(&names.changed()).await?.last_modified.timestamp() as u32;
        let manifest = Manifest { swept_at, stored_bytes: Some(0), ..Manifest::default() };
        store.put_shared(&key, manifest.to_bytes().into()).await
    }

    /// Whether the bucket has an index, or has had one.
    pub async fn exists(store: &BucketClient, settings: &BucketSettings) -> Result<bool, Failure> {
        match store.head(&ObjectNames::new(&settings.location.prefix()).changed()).await {
            Err(Failure::Missing) => Ok(false),
            found => found.map(|_| true),
        }
    }

    /// Whether the bucket has packs or pages. An empty index would then make a sweep delete them.
    pub async fn has_data(
        store: &Arc<BucketClient>,
        settings: &BucketSettings,
    ) -> Result<bool, Failure> {
        let names = ObjectNames::new(&settings.location.prefix());
        for folder in ["index", "packs"] {
            if Box::pin(store.list(names.folder(folder))).try_next().await?.is_some() {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Starts the background tasks. During an upgrade, while `format` is not yet
    /// [`Format::Two`], they delete no packs and do not restore the version object.
    pub fn start(&self, format: Format) {
        let has_format_2 = format == Format::Two;
        let items = Arc::clone(&self.items);
        let uses = Arc::clone(&self.uses);
        let group = &self.items.context.group;
        let stop = group.stop();
        group.spawn("packs", async move {
            let ItemStore { context, index, writer, .. } = &*items;
            // The writer stops last, so that it can write the final batch of uses.
            let writer_group = TaskGroup::new("pack writer");
            let writer_stop = writer_group.stop();
            let background = async {
                // Code that needs the server's time checks the clock again, and reports a
                // failure.
                let _unread = context.clock.check().await;
                futures::join!(
                    index.renew_sync_lease(),
                    upkeep::refresh(index),
                    upkeep::checkpoint_loop(index).boxed(),
                    upkeep::merge_loop(index).boxed(),
                    upkeep::recovery_loop(index, has_format_2).boxed(),
                    upkeep::sweep_loop(&items, has_format_2).boxed(),
                    space::evict_when_full(&items, has_format_2).boxed(),
                    uses.check_packs().boxed(),
                )
            };
            let others = async {
                futures::join!(
                    stop.until_requested(background),
                    context.clock.run(&stop),
                    uses.run(&stop)
                );
                writer_group.shut_down(Duration::ZERO).await;
            };
            futures::join!(writer.run(&writer_stop), others);
        });
    }

    /// Waits until this node has read the index and the clock, and has registered as a writer
    /// unless the bucket is full.
    pub async fn ready(&self) -> Result<(), Failure> {
        let context = &self.items.context;
        if context.expiry_policies.in_force() != ExpiryPolicy::KEEP_ALL {
            context.expiry_policies.refresh().await?;
        }
        let registered = self.items.writer.append(Vec::new()).map(unless_full);
        futures::try_join!(registered, context.check_clock())?;
        self.items.index.catch_up(Freshness::Presence).await
    }

    /// The blobs of an instance.
    pub fn blobs(&self, instance: &InstanceName) -> InstanceBlobs {
        InstanceBlobs {
            items: Arc::clone(&self.items),
            space: KeySpace::new(ObjectKind::Blob, instance),
            uses: Arc::clone(&self.uses),
            writes: Arc::clone(&self.writes),
        }
    }

    /// The records of one kind in an instance.
    pub fn records(&self, kind: ObjectKind, instance: &InstanceName) -> InstanceRecords {
        let space = KeySpace::new(kind, instance);
        InstanceRecords { items: Arc::clone(&self.items), uses: Arc::clone(&self.uses), space }
    }

    /// The blobs whose presence cannot be confirmed from memory. Sends no request.
    pub fn unknown(&self, instance: &InstanceName, digests: &[Digest]) -> Vec<Digest> {
        let space = KeySpace::new(ObjectKind::Blob, instance);
        let keys: Vec<_> = digests.iter().map(|digest| space.key(*digest)).collect();
        let Some((found, expiry)) = self.items.index.peek(&keys) else { return digests.to_vec() };
        // `Fresh` records no use. It only offers the pack for the sampled existence check.
        found.iter().flatten().for_each(|entry| self.uses.enqueue(*entry, ExpiryStage::Fresh));
        let unknown = digests.iter().zip(found).filter(|(digest, entry)| {
            !matches!(blobs::live_entry(**digest, *entry, &expiry), Some((_, ExpiryStage::Fresh)))
        });
        unknown.map(|(digest, _)| *digest).collect()
    }

    /// Syncs the index with every write that was acknowledged before this call.
    pub async fn catch_up(&self) -> Result<(), Failure> {
        self.items.index.catch_up(Freshness::Complete).await
    }

    /// Removes the index entry of a missing object of format 1, and requests a rebuild, which finds
    /// any others.
    pub async fn discard(&self, LooseEntry(entry): LooseEntry) {
        self.items.discard(entry, "is a missing object of format 1").await;
        let index = &self.items.index;
        let largest = index.local().manifest.runs.iter().copied().max_by_key(|run| run.entries);
        if let Some(run) = largest {
            index.on_damaged_run(run.id, || "an object of format 1 is missing".to_owned());
        }
    }

    /// Rewrites the version object if it is missing, and then starts a recovery, because other
    /// objects may be lost too.
    pub async fn restore_version(&self) -> Result<(), Failure> {
        if unless_full(self.items.context.restore_version().await)? == Some(true) {
            self.items.index.on_loss("meta/version is missing".to_owned());
        }
        Ok(())
    }

    /// The bucket's health findings, as far as this node knows.
    pub fn findings(&self) -> BucketFindings {
        BucketFindings::of(&self.items.index)
    }

    /// The size of all packs, by this node's index. `None` until the next sweep if the manifest
    /// lacks it.
    pub fn stored_bytes(&self) -> Option<u64> {
        let local = self.items.index.local();
        Some(local.manifest.stored_bytes? + local.tail_bytes())
    }

    /// Adds all objects of format 1 to the index, with their ages. Returns their number.
    pub async fn import(
        &self,
        progress: &(dyn Fn(MaintenanceProgress) + Sync),
    ) -> Result<u64, Failure> {
        let ItemStore { context, index, writer, .. } = &*self.items;
        context.clock.check().await?;
        // Nodes may renew an object after it was listed, so its listed age can be too high. The
        // floor keeps it from expiring early.
        let floor = index
            .expiry()
            .await?
            .floor(context.expiry_policies.last_registered_expire_after().await?);
        let mut batches = Box::pin(loose::list(context));
        let mut objects = 0;
        while let Some(batch) = batches.try_next().await? {
            objects += batch.len() as u64;
            writer
                .append(batch.into_iter().map(|(entry, _)| floor.raise(entry).into()).collect())
                .await?;
            progress(MaintenanceProgress::Importing { objects });
        }
        match merge::checkpoint(index).await {
            Ok(_) | Err(Failure::Conflict) => Ok(objects),
            Err(failure) => Err(failure),
        }
    }

    /// Verifies all packs and the index. With `repair`, rebuilds the index.
    pub async fn check(
        &self,
        repair: bool,
        report: &mut CheckReport,
        progress: &(dyn Fn(MaintenanceProgress) + Sync),
    ) -> Result<(), Failure> {
        Check::run(&self.items.index, repair, report, progress).await
    }

    /// Whether any node has evicted entries to keep the bucket within a size limit.
    pub fn has_evicted(&self) -> bool {
        self.items.index.local().manifest.evicted_before > 0
    }

    /// Keeps the pages of a large index in `disk`.
    pub fn cache_pages_in(&self, disk: Arc<dyn Records>) {
        let _already_set = self.items.index.runs.disk.set(disk);
    }
}
