//! Rebuilds the bucket's index from the entry tables in the packs: after index pages were lost, or
//! for `bucket check --repair`. It also indexes stray packs, which exist but which no node would
//! find by reading each series in order. Both only add information and use the normal manifest
//! commit, so they are safe beside any other work.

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

/// The items that `bucket check --repair` has found damaged.
pub(super) type DamagedItems = HashSet<Location>;

/// The saved progress of a rebuild.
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
/// No entry is lost: the new run includes the pages of the old runs or of their successors, and the
/// entries of a lost page come from packs that were written before any of the rebuild's listings.
pub(super) async fn rebuild_index(
    index: &Arc<Index>,
    repair: Option<&DamagedItems>,
) -> Result<(), Failure> {
    let context = &index.context;
    let (mut saved, interrupted) =
        SavedProgress::load::<RebuildProgress>(context, MaintenanceJob::Recovery).await?;
    let base = Manifest::clone(&index.local().manifest);
    let now = context.now_s();
    // Resume only recent progress. Tombstones are kept for at least `JOB_GRACE_S`, and tables that
    // were read longer ago could bring deleted entries back. The commit may use up another half of
    // that time.
    let is_current = |interrupted: &RebuildProgress| {
        interrupted.base.rebuilt_run_id == base.rebuilt_run_id
            && now.abs_diff(interrupted.began_at) < JOB_GRACE_S / 4
    };
    let interrupted = interrupted.filter(|interrupted| repair.is_none() && is_current(interrupted));
    let mut progress = interrupted.unwrap_or_else(|| RebuildProgress {
        base,
        began_at: now,
        ..RebuildProgress::default()
    });
    let outcome = async {
        let began = ClockPair::now();
        let tables = read_tables(index, &mut progress, &mut saved).await?;
        let new = combine(index, &progress, tables, repair.unwrap_or(&DamagedItems::new())).await?;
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
    let retired = Arc::clone(&index.local().retired.all);
    let is_wanted = |id: &PackId| !retired.packs.contains(*id) && !index.local().is_in_tail(*id);
    let next = PackId { series: progress.next_series, number: progress.next_number };
    let packs: Vec<_> =
        inventory.packs.range(next..).map(|(id, _)| *id).filter(is_wanted).collect();
    let mut tables =
        TableSorter { index, entries: Vec::new(), runs: progress.temporary_runs.clone() };
    for batch in packs.chunks(CONCURRENT_READS) {
        // The saved progress must not name runs that were merged and deleted since.
        if saved.is_due() || tables.runs != progress.temporary_runs {
            tables.write().await?;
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
async fn combine(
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
    let stored = index.runs.merge(&temporary_runs, entries, new.bits, 0..1 << new.bits).boxed();
    let scan = IndexScan::new(index, new.bits, 0..1 << new.bits);
    let pages = stream::try_unfold((scan, stored), move |(mut scan, mut stored)| async move {
        let Some((indexed, in_packs)) = scan.next().await?.zip(stored.try_next().await?) else {
            return Ok(None);
        };
        Ok(Some((rules.combine(indexed, in_packs.into_complete()?), (scan, stored))))
    });
    let written = index.runs.write_pages(new, 0, pages.boxed()).await;
    index.runs.delete(&temporary_runs).await;
    if written.is_err() {
        index.runs.delete(&[new]).await;
    }
    Ok(SortedRun { entries: written?, ..new })
}

/// Commits a rebuilt run. Retries after a conflict, unless the other node's manifest already
/// includes the run.
async fn commit(
    index: &Arc<Index>,
    began: ClockPair,
    base: &Manifest,
    new: SortedRun,
) -> Result<(), Failure> {
    let before = index.local().manifest.rebuilt_run_id;
    let edit = |parent: &Manifest| {
        (parent.rebuilt_run_id == before)
            .then(|| Manifest { rebuilt_run_id: new.id, ..parent.replace_runs(&base.runs, new) })
    };
    for _ in 0..MAX_COMMITS {
        match commit_runs(index, began, &[], edit).await {
            Err(Failure::Conflict) if index.local().manifest.rebuilt_run_id == new.id => {
                return Ok(());
            }
            Err(Failure::Conflict) => {}
            outcome => return outcome.map(drop),
        }
    }
    Err(Failure::Conflict)
}

/// Adds the listed packs that no reader would find, because their series has lost an earlier pack
/// or its registration. Returns whether there were any.
pub(super) async fn index_stray_packs(
    index: &Arc<Index>,
    inventory: &PackInventory,
) -> Result<bool, Failure> {
    let context = &index.context;
    let now = context.now_s();
    index.force_sync().await?;
    let mut has_gaps = false;
    for (id, _) in inventory.packs.iter().filter(|(_, pack)| pack.is_past_min_age(now)) {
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
    // Within `SYNC_LEASE`, any live writer of these series notices that its registration is gone,
    // and stops acknowledging packs there. The second listing is therefore complete.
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
        local.status(id.series).is_none() && !local.manifest.covers(**id, pack.written)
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
                Ok(Err(_)) | Err(Failure::Missing) => {}
                Err(failure) => return Err(failure),
            }
        }
        Ok(())
    }

    async fn add(&mut self, entries: Vec<Entry>) -> Result<(), Failure> {
        self.entries.extend(entries);
        if self.entries.len() > 2 * self.index.max_tail_len { self.write().await } else { Ok(()) }
    }

    /// Moves the entries from memory to a run.
    async fn write(&mut self) -> Result<(), Failure> {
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
    floor: UseFloor,
    listed_at: u32,
    damaged: &'a DamagedItems,
}

impl CombineRules<'_> {
    fn combine(&self, indexed: MergedRange, mut stored: Vec<Entry>) -> Vec<Entry> {
        let MergedRange { mut entries, missing } = indexed;
        let has =
            |entries: &[Entry], key| entries.binary_search_by_key(&key, |entry| entry.key).is_ok();
        let listed_version = u64::from(self.listed_at.saturating_sub(SYNC_TTL_S)) * 1_000_000;
        // Drop the entries of loose objects that the listing lacks, unless they may be newer than
        // the listing. Versions are in microseconds.
        entries.retain(|entry| {
            entry.value != Value::Loose || entry.version > listed_version || has(&stored, entry.key)
        });
        // Do not bring evicted entries back. With a page missing, they cannot be told from lost
        // ones.
        if missing.is_empty() {
            stored.retain(|entry| {
                !self.expiry.is_marked_for_eviction(entry) || has(&entries, entry.key)
            });
        }
        entries.extend(stored);
        sort_and_merge(&mut entries);
        for entry in &mut entries {
            // The uses that a lost page held were recorded in packs that are long deleted. Assume a
            // recent use, so that nothing expires early.
            if !missing.is_empty() {
                *entry = self.floor.raise(*entry);
            }
            if entry.value.location().is_some_and(|at| self.damaged.contains(&at)) {
                *entry = entry.moved_to(Value::Deleted);
            }
        }
        entries
    }
}
