//! Plans LRU eviction for `--bucket_size`. At the end of a garbage collection, it picks the
//! last-use threshold below which entries must go, and puts it in the index manifest. `ages.rs`
//! applies the threshold.

use std::collections::BTreeMap;

use super::{
    ages::{EVICTED_SHARE_BITS, USE_STEP_S},
    manifest::Manifest,
};

/// Eviction begins at this share of the limit, in percent. The rest allows for the garbage that
/// stays in packs.
const EVICT_AT_PERCENT: u64 = 80;

/// An eviction of more than this share of the cache gets a warning, in percent.
const WARN_ABOVE_PERCENT: u64 = 25;

/// A planned eviction.
#[derive(Clone, Copy, Debug)]
pub(super) struct Eviction {
    /// All entries last used before this Unix time are evicted.
    before: u32,
    /// So is this fraction of the entries in the next [`USE_STEP_S`], in units of
    /// `1 / (1 << EVICTED_SHARE_BITS)`.
    share: u32,
    limit_bytes: u64,
    evicted_bytes: u64,
    used_bytes: u64,
}

impl Eviction {
    /// `bytes_by_last_use` is a histogram in steps of [`USE_STEP_S`]. Entries used at or after
    /// `spare_from` are never evicted. Returns `None` if nothing is to be evicted.
    pub(super) fn plan(
        bytes_by_last_use: &BTreeMap<u32, u64>,
        limit_bytes: u64,
        spare_from: u32,
    ) -> Option<Self> {
        let used_bytes: u64 = bytes_by_last_use.values().sum();
        let excess_bytes = used_bytes.saturating_sub(limit_bytes / 100 * EVICT_AT_PERCENT);
        let mut plan = Self { before: 0, share: 0, limit_bytes, evicted_bytes: 0, used_bytes };
        for (step, bytes) in bytes_by_last_use.range(..spare_from / USE_STEP_S) {
            let left_bytes = excess_bytes - plan.evicted_bytes;
            if left_bytes < *bytes {
                plan.before = step * USE_STEP_S;
                plan.share =
                    (u128::from(left_bytes) << EVICTED_SHARE_BITS).div_ceil((*bytes).into()) as u32;
                plan.evicted_bytes = excess_bytes;
                break;
            }
            plan.before = (step + 1) * USE_STEP_S;
            plan.evicted_bytes += bytes;
        }
        (plan.evicted_bytes > 0).then_some(plan)
    }

    /// Writes the plan into `manifest`, to take effect at the Unix time `at`.
    pub(super) const fn mark(&self, manifest: &mut Manifest, at: u32) {
        manifest.evicted_before = self.before;
        manifest.evicted_share = self.share;
        manifest.evicted_for_bytes = self.limit_bytes;
        manifest.evicted_at = at;
    }

    pub(super) fn log(&self, in_seconds: u32) {
        let Self { evicted_bytes, used_bytes, limit_bytes, .. } = *self;
        if self.deserves_warning() {
            tracing::warn!(
                id = "large_eviction",
                evicted_bytes,
                used_bytes,
                limit_bytes,
                in_seconds,
                "Much of the cache exceeds --bucket_size and will be evicted; a node with a larger value cancels that"
            );
        } else {
            tracing::info!(
                evicted_bytes,
                used_bytes,
                limit_bytes,
                in_seconds,
                "Marked the least recently used entries for eviction"
            );
        }
    }

    const fn deserves_warning(&self) -> bool {
        self.evicted_bytes > self.used_bytes / 100 * WARN_ABOVE_PERCENT
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn evicts_the_oldest_bytes_down_to_four_fifths_of_the_limit() {
        let bytes_by_minute = BTreeMap::from([(10, 800), (20, 1600), (30, 1600)]);
        let planned = |limit_bytes| {
            let mut manifest = Manifest::default();
            Eviction::plan(&bytes_by_minute, limit_bytes, 30 * 60)?.mark(&mut manifest, 7);
            assert_eq!((manifest.evicted_at, manifest.evicted_for_bytes), (7, limit_bytes));
            Some((manifest.evicted_before, f64::from(manifest.evicted_share) / 65536.0))
        };
        assert_eq!(planned(5000), None);
        assert_eq!(planned(4500), Some((10 * 60, 0.5)));
        assert_eq!(planned(4000), Some((20 * 60, 0.0)));
        assert_eq!(planned(3500), Some((20 * 60, 0.25)));
        assert_eq!(planned(100), Some((21 * 60, 0.0)), "the last minute is spared");
    }

    #[test]
    fn evicting_more_than_a_quarter_of_the_cache_deserves_a_warning() {
        let plan = |limit_bytes| Eviction::plan(&[(1, 3200)].into(), limit_bytes, 600).unwrap();
        assert!(plan(2900).deserves_warning() && !plan(3000).deserves_warning());
    }
}
