//! The mark phase of garbage collection: scans the index by key range, and counts the live bytes in
//! each pack. Recovery and emergency eviction use it too. The scan writes nothing, and its state is
//! a protobuf message so that another node can resume it.
//!
//! # Why a pack without live bytes is safe to delete
//! Only a pack's own table has entries that point into the pack. Once a committed manifest covers
//! the pack, those entries can only be replaced or expire. A rebuild or a change of the rules could
//! bring them back, so either voids the usage scan.

#[cfg(test)]
mod tests;

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use bbb_bucket_client::retry::Failure;
use bbb_bucket_layout::policy::ExpiryPolicy;
use prost::Message;

use super::{
    ages::{ExpiryRules, ExpiryStage, USE_STEP_S},
    entry::{ENTRY_BYTES, Entry, PackId, SeriesId, Value},
    index::Index,
    lookup::IndexScan,
    manifest::Manifest,
    pack::HEADER_BYTES,
    retired::RetirementNotice,
    times::SYNC_TTL_S,
};

/// The last use of a pack that must stay, because it has an entry of an unknown kind.
pub(super) const NEVER_UNUSED: u32 = u32::MAX;

/// The inputs of the expiry rules, frozen when a sweep begins.
#[derive(Clone, PartialEq, Message)]
pub(super) struct SweepRules {
    #[prost(uint32, tag = "1")]
    pub(super) now: u32,
    /// The longest `--expire_after`.
    #[prost(uint64, tag = "2")]
    expire_after_s: u64,
    #[prost(message, required, tag = "3")]
    pub(super) base: Manifest,
}

impl SweepRules {
    pub(super) fn new(now: u32, policy: ExpiryPolicy, base: Manifest) -> Self {
        Self { now, expire_after_s: policy.longest().as_secs(), base }
    }

    pub(super) fn expiry(&self) -> ExpiryRules {
        ExpiryRules::new(
            self.now,
            ExpiryPolicy::clamped(Duration::from_secs(self.expire_after_s)),
            &self.base,
        )
    }

    /// Whether every entry that has expired by these rules has also expired under `manifest`, and
    /// no sweep has finished since.
    pub(super) fn are_valid_for(&self, manifest: &Manifest) -> bool {
        let eviction = |it: &Manifest| (it.evicted_before, it.evicted_share, it.evicted_at);
        (self.base.swept_at, self.base.rebuilt_run_id)
            == (manifest.swept_at, manifest.rebuilt_run_id)
            && (self.base.evicted_at == 0 || eviction(&self.base) == eviction(manifest))
    }

    /// Like [`Self::are_valid_for`] with the newest manifest. Also checks the current flags and
    /// time.
    pub(super) async fn are_valid(&self, index: &Arc<Index>) -> Result<bool, Failure> {
        let context = &index.context;
        let (policy, ()) =
            futures::try_join!(context.expiry_policies.refresh(), index.force_sync())?;
        Ok(policy.longest().as_secs() <= self.expire_after_s
            && self.now < context.now_s() + SYNC_TTL_S
            && context.settings.limit_bytes.is_none_or(|limit| !self.base.evicts_below(limit))
            && self.are_valid_for(&index.local().manifest))
    }
}

/// The usage of one series' packs, by pack number.
#[derive(Clone, PartialEq, Message)]
struct SeriesUsage {
    /// The bytes in use. They are 0 if only expired entries point into the pack.
    #[prost(btree_map = "uint32, uint32", tag = "1")]
    bytes: BTreeMap<u32, u32>,
    /// The last use of any item.
    #[prost(btree_map = "uint32, uint32", tag = "2")]
    last_use: BTreeMap<u32, u32>,
}

/// A scan in progress, with the totals of the key ranges below `next`.
#[derive(Clone, PartialEq, Message)]
pub(super) struct UsageScan {
    #[prost(message, required, tag = "1")]
    pub(super) rules: SweepRules,
    #[prost(uint32, tag = "2")]
    next: u32,
    #[prost(btree_map = "fixed64, message", tag = "3")]
    by_series: BTreeMap<SeriesId, SeriesUsage>,
    /// A histogram of live bytes, in steps of [`USE_STEP_S`].
    #[prost(btree_map = "uint32, uint64", tag = "4")]
    pub(super) bytes_by_last_use: BTreeMap<u32, u64>,
    /// The numbers of entries that stay and that have expired.
    #[prost(uint64, tag = "5")]
    pub(super) kept: u64,
    #[prost(uint64, tag = "6")]
    pub(super) expired: u64,
    /// All entries that have expired were last used before this time.
    #[prost(uint32, tag = "7")]
    pub(super) expired_before: u32,
    /// Whether an expired entry could count as present again unless a compaction drops it: one that
    /// was evicted for size, or that names an object of format 1.
    #[prost(bool, tag = "8")]
    pub(super) must_compact: bool,
    /// Whether a page was lost, so that the counts are too low.
    #[prost(bool, tag = "9")]
    pub(super) is_partial: bool,
}

impl UsageScan {
    pub(super) fn new(rules: SweepRules) -> Self {
        Self { rules, ..Self::default() }
    }

    pub(super) fn is_done(&self) -> bool {
        self.next >> self.rules.base.bits() > 0
    }

    /// Counts the next ranges.
    pub(super) async fn step(&mut self, index: &Arc<Index>) -> Result<(), Failure> {
        let bits = self.rules.base.bits();
        let mut scan = IndexScan::new(index, bits, index.runs.step(bits, self.next));
        let expiry = self.rules.expiry();
        let retired = index.retired();
        while let Some(range) = scan.next().await? {
            range.entries.iter().for_each(|entry| self.count(entry, &expiry, &retired));
            self.is_partial |= !range.missing.is_empty();
            self.next += 1;
        }
        Ok(())
    }

    pub(super) async fn finish(&mut self, index: &Arc<Index>) -> Result<(), Failure> {
        while !self.is_done() {
            self.step(index).await?;
        }
        Ok(())
    }

    /// The packs that entries point into, with their bytes in use.
    pub(super) fn packs(&self) -> impl Iterator<Item = (PackId, u64)> {
        self.by_series.iter().flat_map(|(&series, usage)| {
            usage
                .bytes
                .iter()
                .map(move |(&number, &bytes)| (PackId { series, number }, bytes.into()))
        })
    }

    pub(super) fn used_bytes(&self, id: PackId) -> u64 {
        let bytes = self.by_series.get(&id.series).and_then(|usage| usage.bytes.get(&id.number));
        bytes.copied().unwrap_or(0).into()
    }

    pub(super) fn last_use(&self, id: PackId) -> u32 {
        let used = self.by_series.get(&id.series).and_then(|usage| usage.last_use.get(&id.number));
        used.copied().unwrap_or(0)
    }

    /// Drops the counts by pack, which are most of the saved progress.
    pub(super) fn forget_packs(&mut self) {
        self.by_series.clear();
    }

    fn count(&mut self, entry: &Entry, expiry: &ExpiryRules, retired: &RetirementNotice) {
        let is_expired = expiry.stage(entry) == ExpiryStage::Deletable;
        let mut bytes = match entry.value {
            Value::Use => return,
            Value::Deleted => return self.kept += u64::from(expiry.keeps(entry)),
            // The stored size of an object left from format 1 is unknown, and at most about the
            // blob's size.
            Value::Loose => entry.size_bytes,
            Value::Packed(at) | Value::Chunked(at) | Value::Unknown(_, at) => {
                let bytes = at.len.saturating_add(ENTRY_BYTES as u32);
                if at.len > 0 {
                    let series = self.by_series.entry(at.pack.series).or_default();
                    let used = series.bytes.entry(at.pack.number).or_default();
                    if !is_expired {
                        *used = (*used).max(HEADER_BYTES as u32).saturating_add(bytes);
                        let is_unknown = matches!(entry.value, Value::Unknown(..));
                        let last = series.last_use.entry(at.pack.number).or_default();
                        *last =
                            (*last).max(if is_unknown { NEVER_UNUSED } else { entry.last_used });
                    }
                }
                bytes.into()
            }
        };
        if is_expired {
            self.expired += 1;
            self.expired_before = self.expired_before.max(entry.last_used + 1);
            self.must_compact |=
                entry.value == Value::Loose || expiry.is_marked_for_eviction(entry);
            return;
        }
        self.kept += 1;
        if retired.apply(*entry) == *entry {
            bytes += ENTRY_BYTES as u64;
            *self.bytes_by_last_use.entry(entry.last_used / USE_STEP_S).or_default() += bytes;
        }
    }
}
