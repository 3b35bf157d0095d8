//! The two steps of a recovery that restore the pack index from the packs. Each pack begins with a
//! *table* of its own index entries, so the index can be derived again.
//!
//! - [`rebuild_index`] merges all tables with what is left of the index. It runs after index pages
//!   were lost, and for `bucket check --repair`.
//! - [`index_stray_packs`] adds only the packs that nodes have overlooked.
//!
//! Both write a new sorted run, and commit it to the manifest as a checkpoint does. Other nodes can
//! therefore keep working meanwhile.

use std::{collections::HashSet, mem, sync::Arc};

use bbb_bucket_client::retry::Failure;
use bbb_bucket_layout::clock_jump::ClockPair;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use prost::Message;
use tokio::time;

use super::{
    ages::{ExpiryRules, UseFloor},
    entry::{Entry, Location, PackId, Value, sort_and_merge},
    index::Index,
    inventory::PackInventory,
    job::{MaintenanceJob, SavedProgress},
    lookup::IndexScan,
    loose,
    manifest::{Manifest, SeriesCoverage, SortedRun},
    merge::{MAX_RUNS, checkpoint, commit_runs, smallest_runs},
    runs::MergedRange,
    times::{JOB_GRACE_S, SYNC_LEASE, SYNC_TTL_S},
};

/// How many tables are read at once.
const CONCURRENT_READS: usize = 64;

/// How often a rebuild tries to commit.
const MAX_COMMITS: usize = 4;

/// The locations of the blobs and results that `bucket check --repair` has found damaged.
pub(super) type DamagedItems = HashSet<Location>;

/// The progress of a rebuild. It is saved in the bucket, so that any node can resume the work.
#[derive(Clone, PartialEq, Message)]
struct RebuildProgress {
    /// The manifest at the start. The rebuild replaces its runs.
    #[prost(message, required, tag = "1")]
    base: Manifest,
    #[prost(uint32, tag = "2")]
    began_at: u32,
    /// The entries of all packs before `next_series` and `next_number`.
    #[prost(message, repeated, tag = "3")]
    temporary_runs: Vec<SortedRun>,
    #[prost(fixed64, tag = "4")]
    next_series: u64,
    #[prost(uint32, tag = "5")]
    next_number: u32,
}

/// Replaces all sorted runs by their merge with the tables of all packs and with the loose objects
/// (those left from format 1). Resumes an interrupted rebuild, except for a `repair`, which starts
/// afresh and drops the damaged items.
///
/// Replacing the old runs loses no entry. Their readable pages are merged into the new run. A lost
/// page described packs that are older than the rebuild, so the listing finds those packs, and
/// their tables supply the entries.
pub(super) async fn rebuild_index(
    index: &Arc<Index>,
    repair: Option<&DamagedItems>,
) -> Result<(), Failure> {
    let context = &index.context;
    let (mut saved, interrupted) =
        SavedProgress::load::<RebuildProgress>(context, MaintenanceJob::Recovery).await?;
    let base = Manifest::clone(&index.local().manifest);
    let now = context.now_s();
    // Saved progress is void if another rebuild has finished since, or if it is old: it may hold
    // entries that were deleted later, and the tombstones that hide them are only sure to last
    // `JOB_GRACE_S`. The rest of the rebuild may take half of that time, so a quarter is safe.
    let is_resumable = |interrupted: &RebuildProgress| {
        interrupted.base.rebuilt_run_id == base.rebuilt_run_id
            && now.abs_diff(interrupted.began_at) < JOB_GRACE_S / 4
    };
    let interrupted =
        interrupted.filter(|interrupted| repair.is_none() && is_resumable(interrupted));
    let mut progress = interrupted.unwrap_or_else(|| RebuildProgress {
        base,
        began_at: now,
        ..RebuildProgress::default()
    });
    let outcome = async {
        let began = ClockPair::now();
        let tables = read_tables(index, &mut progress, &mut saved).await?;
        let new =
            write_rebuilt_run(index, &progress, tables, repair.unwrap_or(&DamagedItems::new()))
                .await?;
        commit(index, began, &progress.base, new).await?;
        tracing::info!(entries = new.entries, "Rebuilt the bucket's index from its packs");
        Ok(())
    };
    let outcome = outcome.await;
    // Only an outage of the bucket leaves progress that is worth resuming.
    if !matches!(outcome, Err(Failure::Unavailable { .. })) {
        saved.delete().await;
    }
    outcome
}

/// Reads the tables that `progress` lacks, and lists the loose objects.
async fn read_tables<'a>(
    index: &'a Arc<Index>,
    progress: &mut RebuildProgress,
    saved: &mut SavedProgress<'_>,
) -> Result<TableSorter<'a>, Failure> {
    let context = &index.context;
    let inventory = PackInventory::list(context).await?;
    index.force_sync().await?;
    let retired = index.retired();
    // Retired packs count as deleted, and the next checkpoint indexes the packs of the tail.
    let is_wanted = |id: &PackId| !retired.packs.contains(*id) && !index.local().is_in_tail(*id);
    let next = PackId { series: progress.next_series, number: progress.next_number };
    let packs: Vec<_> =
        inventory.packs.range(next..).map(|(id, _)| *id).filter(is_wanted).collect();
    let mut tables =
        TableSorter { index, entries: Vec::new(), runs: progress.temporary_runs.clone() };
    for batch in packs.chunks(CONCURRENT_READS) {
        // Also save when the sorter's runs have changed, because it may have deleted runs that the
        // saved progress names.
        if saved.is_due() || tables.runs != progress.temporary_runs {
            tables.spill().await?;
            progress.temporary_runs.clone_from(&tables.runs);
            (progress.next_series, progress.next_number) = (batch[0].series, batch[0].number);
            saved.save(progress).await;
        }
        tables.read(batch, |_| true).await?;
    }
    let mut batches = Box::pin(loose::list(context));
    while let Some(batch) = batches.try_next().await? {
        tables.add(batch.into_iter().map(|(entry, _)| entry).collect()).await?;
    }
    Ok(tables)
}

/// Writes the merge of the index with `tables`, and deletes their temporary runs.
async fn write_rebuilt_run(
    index: &Arc<Index>,
    progress: &RebuildProgress,
    tables: TableSorter<'_>,
    damaged: &DamagedItems,
) -> Result<SortedRun, Failure> {
    let TableSorter { entries, runs: temporary_runs, .. } = tables;
    let expiry = index.expiry().await?;
    let floor = expiry.floor(index.context.expiry_policies.last_registered_expire_after().await?);
    let rules = &CombineRules { expiry, floor, listed_at: progress.began_at, damaged };
    let count = SortedRun::total_entries(&progress.base.runs)
        .max(SortedRun::total_entries(&temporary_runs) + entries.len() as u64);
    let new = index.runs.new_run(count);
    // Walk the tables and the old index side by side, one page of the new run at a time.
    let from_tables =
        index.runs.merge(&temporary_runs, entries, new.bits, new.page_numbers()).boxed();
    let scan = IndexScan::new(index, new.bits, new.page_numbers());
    let pages =
        stream::try_unfold((scan, from_tables), move |(mut scan, mut from_tables)| async move {
            let Some((indexed, in_packs)) = scan.next().await?.zip(from_tables.try_next().await?)
            else {
                return Ok(None);
            };
            Ok(Some((rules.combine(indexed, in_packs.into_complete()?), (scan, from_tables))))
        });
    let written = index.runs.write_pages(new, 0, pages.boxed()).await;
    index.runs.delete(&temporary_runs).await;
    if written.is_err() {
        index.runs.delete(&[new]).await;
    }
    Ok(SortedRun { entries: written?, ..new })
}

/// Commits a manifest in which `new` replaces the runs of `base`, unless another rebuild finishes
/// first. A commit that reports a conflict may still have taken effect, so the manifest is checked
/// before each retry.
async fn commit(
    index: &Arc<Index>,
    began: ClockPair,
    base: &Manifest,
    new: SortedRun,
) -> Result<(), Failure> {
    let before = index.last_rebuilt_run_id();
    let edit = |parent: &Manifest| {
        (parent.rebuilt_run_id == before)
            .then(|| Manifest { rebuilt_run_id: new.id, ..parent.replace_runs(&base.runs, new) })
    };
    for _ in 0..MAX_COMMITS {
        match commit_runs(index, began, &[], edit).await {
            Err(Failure::Conflict) if index.last_rebuilt_run_id() == new.id => {
                return Ok(());
            }
            Err(Failure::Conflict) => {}
            outcome => return outcome.map(drop),
        }
    }
    Err(Failure::Conflict)
}

/// Indexes the packs of `inventory` that nodes have overlooked, and returns whether there were any.
///
/// Nodes learn of a series from its *registration*, an object that its writer keeps in the bucket,
/// and read its packs in order until one is absent. So they overlook the packs behind a lost pack,
/// and all new packs of a series whose registration is lost.
pub(super) async fn index_stray_packs(
    index: &Arc<Index>,
    inventory: &PackInventory,
) -> Result<bool, Failure> {
    let context = &index.context;
    let now = context.now_s();
    index.force_sync().await?;
    let mut has_gaps = false;
    for (id, _) in inventory.packs.iter().filter(|(_, pack)| pack.is_past_min_age(now)) {
        // A pack of this age is still unread only if an earlier one is lost. Recording that the
        // series reaches this far makes the checkpoint read past the gap.
        let mut local = index.local();
        if local.next_pack(id.series).is_some_and(|(next, _)| next <= *id) {
            local.record_position(PackId { number: id.number + 1, ..*id }, None);
            has_gaps = true;
        }
    }
    if has_gaps {
        checkpoint(index).await?;
    }
    if strays(index, inventory).is_empty() {
        return Ok(has_gaps);
    }
    // The remaining packs have no registration, but their writer may still be adding more. Make all
    // nodes reread the registrations. Within `SYNC_LEASE` the writer then notices the loss and
    // stops using the series, so a second listing has all its acknowledged packs.
    context.publish_change().await?;
    time::sleep(SYNC_LEASE).await;
    let began = ClockPair::now();
    let inventory = PackInventory::list(context).await?;
    index.reload().await?;
    let packs = strays(index, &inventory);
    let expiry = index.expiry().await?;
    let mut tables = TableSorter { index, entries: Vec::new(), runs: Vec::new() };
    for batch in packs.chunks(CONCURRENT_READS) {
        tables.read(batch, |entry| !expiry.is_evicted(entry)).await?;
    }
    let new = index.runs.write(&tables.runs, tables.entries).await?;
    index.runs.delete(&tables.runs).await;
    let edit = |parent: &Manifest| {
        let mut manifest = Manifest { rebuilt_run_id: new.id, ..parent.replace_runs(&[], new) };
        // Record that the runs now cover these packs, and that their series have ended.
        for id in &packs {
            let end = manifest.end(id.series).max(id.number + 1);
            manifest.series.insert(id.series, SeriesCoverage { end, closed_at: now });
        }
        Some(manifest)
    };
    commit_runs(index, began, &[new], edit).await?;
    tracing::info!(packs = packs.len(), "Added packs to the bucket's index that it did not cover");
    Ok(true)
}

/// The listed packs that are neither in a sorted run nor in a series that nodes still read.
fn strays(index: &Index, inventory: &PackInventory) -> Vec<PackId> {
    let strays = inventory.packs.iter().filter(|(id, pack)| {
        let local = index.local();
        let is_series_read = local.status(id.series).is_some();
        !is_series_read && !local.manifest.covers(**id, pack.written)
    });
    strays.map(|(id, _)| *id).collect()
}

/// An external sort of pack tables: entries stay in memory, and spill to temporary runs once they
/// are too many.
struct TableSorter<'a> {
    index: &'a Index,
    entries: Vec<Entry>,
    runs: Vec<SortedRun>,
}

impl TableSorter<'_> {
    /// Reads the tables of `packs` at once.
    async fn read(
        &mut self,
        packs: &[PackId],
        keep: impl Fn(&Entry) -> bool,
    ) -> Result<(), Failure> {
        let reads: Vec<_> = packs.iter().map(|id| self.index.context.read_head(*id)).collect();
        for head in futures::future::join_all(reads).await {
            match head {
                Ok(Ok(head)) => self.add(head.entries.into_iter().filter(&keep).collect()).await?,
                // A damaged or deleted pack has no entries to offer.
                Ok(Err(_)) | Err(Failure::Missing) => {}
                Err(failure) => return Err(failure),
            }
        }
        Ok(())
    }

    async fn add(&mut self, entries: Vec<Entry>) -> Result<(), Failure> {
        self.entries.extend(entries);
        if self.entries.len() > 2 * self.index.max_tail_len { self.spill().await } else { Ok(()) }
    }

    /// Moves the entries from memory to a run.
    async fn spill(&mut self) -> Result<(), Failure> {
        if self.entries.is_empty() {
            return Ok(());
        }
        let old =
            if self.runs.len() > MAX_RUNS { smallest_runs(self.runs.clone()) } else { Vec::new() };
        let new = self.index.runs.write(&old, mem::take(&mut self.entries)).await?;
        self.index.runs.delete(&old).await;
        self.runs.retain(|run| !old.contains(run));
        self.runs.push(new);
        Ok(())
    }
}

/// How a rebuild combines the index with the tables.
struct CombineRules<'a> {
    expiry: ExpiryRules,
    /// The last-use time to assume for entries whose index page is lost.
    floor: UseFloor,
    /// A time before the bucket was listed, in Unix seconds.
    listed_at: u32,
    damaged: &'a DamagedItems,
}

impl CombineRules<'_> {
    /// Merges one key range of the old index with the same range of the tables.
    fn combine(&self, indexed: MergedRange, mut from_tables: Vec<Entry>) -> Vec<Entry> {
        let MergedRange { mut entries, missing: lost_pages } = indexed;
        let has =
            |entries: &[Entry], key| entries.binary_search_by_key(&key, |entry| entry.key).is_ok();
        let listed_version = u64::from(self.listed_at.saturating_sub(SYNC_TTL_S)) * 1_000_000;
        // A format 1 object that the listing lacks is gone, so drop its entry, unless the object
        // may be newer than the listing. An entry's version is its write time in microseconds.
        entries.retain(|entry| {
            entry.value != Value::Loose
                || entry.version > listed_version
                || has(&from_tables, entry.key)
        });
        // A table still lists the entries that eviction has dropped from the index, and they must
        // not return. But if an index page is lost, absence from the index proves nothing, so all
        // entries are kept.
        if lost_pages.is_empty() {
            from_tables.retain(|entry| {
                !self.expiry.is_marked_for_eviction(entry) || has(&entries, entry.key)
            });
        }
        entries.extend(from_tables);
        sort_and_merge(&mut entries);
        for entry in &mut entries {
            // Entries expire by their last use. A lost page had those times, and the tables may
            // have only older ones. Assume a recent use, so that nothing expires early.
            if !lost_pages.is_empty() {
                *entry = self.floor.raise(*entry);
            }
            if entry.value.location().is_some_and(|at| self.damaged.contains(&at)) {
                *entry = entry.moved_to(Value::Deleted);
            }
        }
        entries
    }
}
