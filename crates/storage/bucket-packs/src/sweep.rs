//! Garbage collection for format 2. One pass, a *sweep*, frees the space of expired and replaced
//! items. It saves its progress in the bucket, so any node can resume it.
//!
//! 1. Count the live bytes in each pack from the index, and list the packs.
//! 2. Publish the unused packs as retired, and delete them.
//! 3. Compact the index, if enough of its entries are outdated.
//! 4. Copy the live items out of sparse and small packs. Those packs stay until the next sweep, so
//!    a backup that takes less than the sweep interval has each item in one place or the other.
//! 5. Commit a manifest with the end time of the sweep, and the next eviction for `--bucket_size`.

#[cfg(test)]
mod tests;

use std::sync::Arc;

use bbb_bucket_client::{retry::Failure, stats::add};
use bbb_bucket_layout::clock_jump::ClockPair;
use prost::Message;

use super::{
    ages::ExpiryRules,
    eviction::Eviction,
    garbage::{self, Garbage, SparsePack},
    index::Index,
    inventory::PackInventory,
    items::ItemStore,
    job::{MaintenanceJob, SavedProgress},
    loose,
    manifest::{Manifest, SortedRun},
    merge::{checkpoint, commit_runs, compact},
    rebuild::index_stray_packs,
    recovery::{find_absent, published_notices},
    repack::repack_next,
    retired::RetirementNotice,
    times::SYNC_TTL_S,
    usage_scan::{SweepRules, UsageScan},
};

/// The index is compacted when less than this share of its entries is current, in percent.
const MIN_CURRENT_PERCENT: u64 = 75;

/// The saved progress of a sweep.
#[derive(Clone, PartialEq, Message)]
pub(super) struct Sweep {
    #[prost(message, required, tag = "1")]
    usage: UsageScan,
    /// The IDs of the notices (objects that list retired packs) from before the scan. The sweep's
    /// own notice replaces them.
    #[prost(fixed64, repeated, tag = "2")]
    notices: Vec<u64>,
    /// Set once the unused packs are deleted.
    #[prost(message, optional, tag = "3")]
    retired: Option<RetirementNotice>,
    /// The packs that are left to repack, taken from the end of the list.
    #[prost(message, repeated, tag = "4")]
    sparse: Vec<SparsePack>,
    /// Whether keeping the repacked packs would exceed the size limit.
    #[prost(bool, tag = "5")]
    lacks_space: bool,
    /// Numbers of packs, for the log.
    #[prost(uint64, tag = "6")]
    deleted: u64,
    #[prost(uint64, tag = "7")]
    repacked: u64,
    /// The size of the packs that the sweep's first manifest covers, and that outlast the sweep.
    #[prost(uint64, optional, tag = "8")]
    kept_bytes: Option<u64>,
}

/// Resumes an interrupted sweep, or else runs a new one.
pub(super) async fn sweep(items: &ItemStore) -> Result<(), Failure> {
    let ItemStore { context, index, .. } = items;
    context.clock.check().await?;
    let (mut saved, interrupted) =
        SavedProgress::load::<Sweep>(context, MaintenanceJob::Sweep).await?;
    let mut sweep = match interrupted {
        Some(interrupted) if interrupted.usage.rules.are_valid(index).await? => interrupted,
        _ => Sweep::begin(index).await?,
    };
    let outcome = sweep.run(items, &mut saved).await;
    match outcome {
        Ok(()) => saved.delete().await,
        // Counts that are too low must not be resumed, so the next sweep starts afresh.
        Err(_) if sweep.usage.is_partial => saved.delete().await,
        Err(_) => saved.save(&sweep).await,
    }
    outcome
}

impl Sweep {
    async fn begin(index: &Arc<Index>) -> Result<Self, Failure> {
        let context = &index.context;
        let policy = context.expiry_policies.refresh().await?;
        // Taken before the checkpoint, which therefore has every use that was recorded by this
        // time.
        let now = context.now_s();
        let mut base = checkpoint(index).await?;
        let limit_bytes = context.settings.limit_bytes.unwrap_or(u64::MAX);
        // Cancel an eviction that was planned for a smaller limit, or by a clock that was ahead.
        if base.evicts_below(limit_bytes) || base.evicted_before > now {
            let cancel = |parent: &Manifest| Some(parent.without_eviction());
            commit_runs(index, ClockPair::now(), &[], cancel).await?;
            tracing::info!(
                limit_bytes = base.evicted_for_bytes,
                "Cancelled the eviction for an earlier --bucket_size"
            );
            base = base.without_eviction();
        }
        let usage = UsageScan::new(SweepRules::new(now, policy, base));
        Ok(Self { usage, notices: published_notices(index).ids, ..Self::default() })
    }

    async fn run(
        &mut self,
        items: &ItemStore,
        saved: &mut SavedProgress<'_>,
    ) -> Result<(), Failure> {
        let ItemStore { context, index, .. } = items;
        while !self.usage.is_done() && !self.usage.is_partial {
            saved.save_if_due(self).await;
            self.usage.step(index).await?;
        }
        if self.retired.is_none() {
            self.delete_unused_packs(index).await?;
            saved.save_if_due(self).await;
        }
        if let Some(retired) = self.retired.as_ref().filter(|_| self.usage.must_compact) {
            // The semaphore is never closed.
            let _permit = index.merge_lock.acquire().await;
            MaintenanceJob::Merge
                .run(context, Box::pin(compact(index, &self.usage.rules, retired)))
                .await?;
            add(&context.store.counters.expired, self.usage.expired);
            self.usage.must_compact = false;
        }
        while !self.sparse.is_empty() {
            repack_next(items, &mut self.sparse, &self.usage.rules.expiry(), self.lacks_space)
                .await?;
            saved.save_if_due(self).await;
        }
        self.finish(index).await
    }

    /// Retires and deletes the unused packs, and plans the compaction and the repacking.
    async fn delete_unused_packs(&mut self, index: &Arc<Index>) -> Result<(), Failure> {
        let context = &index.context;
        let usage = &mut self.usage;
        if usage.is_partial {
            return Err(Failure::Missing);
        }
        let inventory = PackInventory::list(context).await?;
        // Stray packs exist but were not in the index. The scan has missed the uses that they
        // record, so it must start again.
        usage.is_partial = index_stray_packs(index, &inventory).await?;
        if usage.is_partial || !usage.rules.are_valid(index).await? {
            return Err(Failure::Conflict);
        }
        let absent = find_absent(index, usage, &inventory).await?;
        let has_lost = usage.packs().any(|(id, bytes)| bytes > 0 && absent.contains(id));
        let Garbage { unused, sparse, peak_bytes, covered_bytes } =
            Garbage::find(usage, &inventory);
        let known = published_notices(index).union;
        // A lost pack may have held a chunk of any large blob, an unused pack only of an expired
        // one.
        let verify_chunks_before =
            if has_lost { context.now_s() + SYNC_TTL_S } else { usage.expired_before };
        let retired = RetirementNotice {
            packs: absent.union(&unused.iter().copied().collect()),
            verify_chunks_before: verify_chunks_before.max(known.verify_chunks_before),
            recovered_at: known.recovered_at,
        };
        if retired != known {
            index.publish_notice(&retired, &self.notices).await?;
        }
        if !unused.is_empty() && !usage.rules.are_valid(index).await? {
            return Err(Failure::Conflict);
        }
        garbage::delete_packs(context, &unused).await?;
        loose::delete_unused(index, &usage.rules.expiry()).await?;
        garbage::delete_orphans(index, &usage.rules).await?;

        self.lacks_space = context.settings.limit_bytes.is_some_and(|limit| peak_bytes > limit);
        let repacked = sparse.iter().filter(|_| self.lacks_space).map(|pack| pack.size_bytes);
        self.kept_bytes = Some(covered_bytes - repacked.sum::<u64>());
        // Compact if packs are lost, if expired entries take needed space, or if too few entries
        // are current.
        usage.must_compact |= has_lost
            || self.lacks_space && usage.expired > 0
            || usage.kept * 100
                < SortedRun::total_entries(&usage.rules.base.runs) * MIN_CURRENT_PERCENT;
        usage.forget_packs();
        self.deleted = unused.len() as u64;
        self.repacked = sparse.len() as u64;
        self.sparse = sparse;
        self.retired = Some(retired);
        Ok(())
    }

    /// What this sweep has kept, and what checkpoints have added to `newest` since it began.
    fn stored_bytes(&self, newest: &Manifest) -> Option<u64> {
        let sizes = newest.stored_bytes.zip(self.usage.rules.base.stored_bytes);
        Some(self.kept_bytes? + sizes.map_or(0, |(now, before)| now.saturating_sub(before)))
    }

    /// Step 5. Plans no new eviction while the previous one is still in progress.
    async fn finish(&self, index: &Arc<Index>) -> Result<(), Failure> {
        let context = &index.context;
        let UsageScan { rules, bytes_by_last_use, kept, expired, .. } = &self.usage;
        let limit_bytes = context.settings.limit_bytes.filter(|_| !rules.expiry().is_evicting());
        // A use that is recorded from now on must lift its entry above the eviction threshold.
        let eviction = limit_bytes
            .and_then(|limit| Eviction::plan(bytes_by_last_use, limit, rules.now - SYNC_TTL_S));
        let edit = |parent: &Manifest| {
            let now = context.now_s();
            let mut manifest = rules.are_valid_for(parent).then(|| Manifest {
                swept_at: now,
                stored_bytes: self.stored_bytes(parent),
                ..parent.clone()
            })?;
            if let Some(eviction) = eviction {
                let at = ExpiryRules::new(now, context.expiry_policies.in_force(), parent)
                    .next_eviction();
                eviction.mark(&mut manifest, at);
                // Log before the commit, because a commit that seems to fail can still take effect.
                eviction.log(at - now);
            }
            Some(manifest)
        };
        commit_runs(index, ClockPair::now(), &[], edit).await?;
        add(&context.store.counters.rounds, 1);
        tracing::info!(
            entries = kept,
            used_bytes = bytes_by_last_use.values().sum::<u64>(),
            expired,
            deleted = self.deleted,
            repacked = self.repacked,
            "Finished a sweep of the bucket"
        );
        Ok(())
    }
}
