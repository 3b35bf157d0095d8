//! The part of garbage collection that picks the packs to delete or repack, from the live bytes
//! that `usage_scan.rs` has counted. It also deletes orphaned index pages.

use std::{future::ready, sync::Arc};

use bbb_bucket_client::{retry::Failure, stats::add};
use bbb_bucket_layout::leftovers::delete_leftovers;
use futures::TryStreamExt as _;
use object_store::{ObjectMeta, path::Path};

use super::{
    context::Context,
    entry::PackId,
    index::Index,
    inventory::PackInventory,
    job::{MaintenanceJob, SavedProgress},
    merge::MergePlan,
    times::JOB_GRACE_S,
    usage_scan::{SweepRules, UsageScan},
};

/// A pack is repacked if less than this share of it is in use, in percent.
const MIN_USED_PERCENT: u64 = 85;

/// Packs below this size are combined, once there are this many.
const SMALL_PACK_BYTES: u64 = 256 << 10;
const MIN_SMALL_PACKS: usize = 16;

/// A pack to repack. Its entries are already in the sorted runs of a committed manifest.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub(super) struct SparsePack {
    #[prost(fixed64, tag = "1")]
    pub(super) series: u64,
    #[prost(uint32, tag = "2")]
    pub(super) number: u32,
    #[prost(uint64, tag = "3")]
    pub(super) size_bytes: u64,
}

impl SparsePack {
    const fn new(PackId { series, number }: PackId, size_bytes: u64) -> Self {
        Self { series, number, size_bytes }
    }
}

/// What a sweep can free.
#[derive(Debug)]
pub(super) struct Garbage {
    pub(super) unused: Vec<PackId>,
    /// In descending order, so that items that were written together stay together.
    pub(super) sparse: Vec<SparsePack>,
    /// The size of the packs during repacking: all that are not `unused`, plus the copies from the
    /// sparse ones.
    pub(super) peak_bytes: u64,
    /// The size of the packs that the sweep's manifest covers, without the `unused` ones.
    pub(super) covered_bytes: u64,
}

impl Garbage {
    pub(super) fn find(usage: &UsageScan, inventory: &PackInventory) -> Self {
        let SweepRules { now, base, .. } = &usage.rules;
        let mut unused = Vec::new();
        let mut sparse = Vec::new();
        let mut small = Vec::new();
        for (&id, pack) in &inventory.packs {
            match usage.used_bytes(id) {
                // Other nodes may still have to read this pack's table.
                _ if !base.covers(id, pack.written) || !pack.is_past_min_age(*now) => {}
                0 => unused.push(id),
                used if used * 100 < pack.size_bytes * MIN_USED_PERCENT => sparse.push(id),
                _ if pack.size_bytes < SMALL_PACK_BYTES => small.push(id),
                _ => {}
            }
        }
        if small.len() >= MIN_SMALL_PACKS {
            sparse.extend(small);
        }
        sparse.sort_unstable();
        let size_of = |id: &PackId| inventory.packs[id].size_bytes;
        let unused_bytes: u64 = unused.iter().map(size_of).sum();
        let covered = inventory.packs.iter().filter(|(id, pack)| base.covers(**id, pack.written));
        let covered_bytes = covered.map(|(_, pack)| pack.size_bytes).sum::<u64>() - unused_bytes;
        let peak_bytes = inventory.packs.keys().map(size_of).sum::<u64>() - unused_bytes
            + sparse.iter().map(|id| usage.used_bytes(*id)).sum::<u64>();
        let sparse = sparse.iter().rev().map(|id| SparsePack::new(*id, size_of(id))).collect();
        Self { unused, sparse, peak_bytes, covered_bytes }
    }
}

pub(super) async fn delete_packs(context: &Context, packs: &[PackId]) -> Result<(), Failure> {
    delete(context, packs.iter().map(|id| context.names.pack(*id)).collect()).await
}

/// Deletes the index pages and temporary objects left by nodes that crashed or lost a commit.
pub(super) async fn delete_orphans(index: &Arc<Index>, rules: &SweepRules) -> Result<(), Failure> {
    let context = &index.context;
    let Context { store, names, keys, clock, expiry_policies, .. } = &**context;
    // Read the merge's progress before the manifest, so that a merge that ends meanwhile appears in
    // one of the two.
    let (_, merge) = SavedProgress::load::<MergePlan>(context, MaintenanceJob::Merge).await?;
    index.force_sync().await?;
    let mut needed = index.local().manifest.runs.clone();
    needed.extend(rules.base.runs.iter().copied().chain(merge.map(|plan| plan.new)));
    let is_older = |meta: &ObjectMeta, age_s: u32| {
        meta.last_modified.timestamp() + i64::from(age_s) < rules.now.into()
    };
    let is_orphan = |meta: &ObjectMeta| {
        let page = names.parse_page(&meta.location);
        page.is_some_and(|page| needed.iter().all(|run| run.id != page.run))
            && is_older(meta, JOB_GRACE_S)
    };
    let pages = store.list(names.folder("index")).try_filter(|meta| ready(is_orphan(meta)));
    delete(context, pages.map_ok(|meta| meta.location).try_collect().await?).await?;
    delete_leftovers(store, keys, clock, expiry_policies.in_force()).await;
    Ok(())
}

async fn delete(context: &Context, keys: Vec<Path>) -> Result<(), Failure> {
    let deleted = context.store.delete_all(&keys).await;
    add(&context.store.counters.left, (keys.len() - deleted.count) as u64);
    deleted.failure.map_or(Ok(()), Err)
}
