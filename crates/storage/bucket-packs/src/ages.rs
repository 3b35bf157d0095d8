//! The expiry rules of format 2. From the last recorded use of an index entry, they decide whether
//! a lookup serves the entry, whether it must record a new use, and whether garbage collection may
//! drop the entry. Does no I/O.
//!
//! With E for `--expire_after`, a blob expires 3E/2 after its last recorded use, and a record after
//! E, as in format 1. A blob that is reported present must stay readable for E/2, its guaranteed
//! lifetime.
//!
//! A blob younger than 3E/4 lives that long even if this use is never recorded, so the use can wait
//! for a batch. For an older blob the use must be in the bucket before the response. The remaining
//! E/4 covers clock error.
//!
//! Eviction for `--bucket_size` works the same way. The manifest names a last-use threshold, and a
//! later time at which the entries below the threshold expire. Until then their uses are recorded
//! at once, and by then every guarantee from before that manifest has run out.

use std::time::Duration;

use bbb_bucket_layout::{
    keys::ObjectKind,
    policy::{ExpiryPolicy, Stage},
};

use super::{
    entry::{Entry, Value},
    manifest::Manifest,
    times::{JOB_GRACE_S, SYNC_TTL, SYNC_TTL_S},
};

/// A use is recorded only if the last one is older than this, or than E/4.
const LAST_USE_PRECISION: Duration = Duration::from_secs(3600);

/// The longest guaranteed lifetime in a bucket with a size limit. Bazel's
/// `--experimental_remote_cache_ttl` has this default.
pub const GUARANTEED_LIFETIME_WITH_LIMIT: Duration = Duration::from_secs(3 * 3600);

/// Eviction groups last-use times into steps of this many seconds.
pub(super) const USE_STEP_S: u32 = 60;
/// Eviction orders the entries within one step by this many leading key bits.
pub(super) const EVICTED_SHARE_BITS: u32 = 16;

/// How close an entry is to expiry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum ExpiryStage {
    /// A use need not be recorded.
    Fresh,
    /// A use is recorded with the next batch.
    RenewLater,
    /// A use must be recorded before the blob is reported present.
    RenewNow,
    /// The entry counts as missing.
    Dead,
    /// The entry counts as missing, and a sweep drops it.
    Deletable,
}

/// The rules of expiry at one moment.
#[derive(Clone, Copy, Debug)]
pub(super) struct ExpiryRules {
    /// Unix seconds by the server's clock.
    pub(super) now: u32,
    policy: ExpiryPolicy,
    /// The manifest's eviction takes the entries that were last used before this time.
    evicted_before: u32,
    /// Of the next [`USE_STEP_S`], it takes those whose [`eviction_rank`] is below this.
    evicted_share: u32,
    /// When these entries expire.
    evicted_at: u32,
    /// Recording the use of a large blob checks its chunks. A blob last used before this time may
    /// have lost a chunk, so it is checked before it is reported present.
    pub(super) verify_chunks_before: u32,
}

/// The oldest last-use times that honour the guaranteed lifetime, for entries whose recorded uses
/// are unknown.
#[derive(Clone, Copy, Debug)]
pub(super) struct UseFloor {
    blobs: u32,
    records: u32,
}

impl UseFloor {
    pub(super) fn raise(self, entry: Entry) -> Entry {
        let floor = if entry.kind == ObjectKind::Blob { self.blobs } else { self.records };
        Entry { last_used: entry.last_used.max(floor), ..entry }
    }
}

impl ExpiryRules {
    pub(super) const fn new(now: u32, policy: ExpiryPolicy, manifest: &Manifest) -> Self {
        Self {
            now,
            policy,
            evicted_before: manifest.evicted_before,
            evicted_at: manifest.evicted_at,
            evicted_share: manifest.evicted_share,
            verify_chunks_before: 0,
        }
    }

    pub(super) fn stage(&self, entry: &Entry) -> ExpiryStage {
        let stage = self.stage_by_age(entry).max(self.stage_by_size(entry));
        match entry.value {
            Value::Unknown(..) => ExpiryStage::Fresh,
            Value::Chunked(_) if entry.last_used < self.verify_chunks_before => {
                stage.max(ExpiryStage::RenewNow)
            }
            _ => stage,
        }
    }

    /// Whether a compaction keeps an entry. A deletion stays until the older versions in other
    /// packs have expired.
    pub(super) fn keeps(&self, entry: &Entry) -> bool {
        match entry.value {
            Value::Use => false,
            Value::Deleted if self.now.saturating_sub(entry.last_used) < JOB_GRACE_S => true,
            _ => self.stage(entry) < ExpiryStage::Deletable,
        }
    }

    pub(super) fn is_marked_for_eviction(&self, entry: &Entry) -> bool {
        let Some(after_threshold_s) = entry.last_used.checked_sub(self.evicted_before) else {
            return true;
        };
        after_threshold_s < USE_STEP_S && eviction_rank(entry) < self.evicted_share
    }

    pub(super) fn is_evicted(&self, entry: &Entry) -> bool {
        self.stage_by_size(entry) == ExpiryStage::Deletable
    }

    /// The floor that leaves each entry 5E/8 to live, and puts it above the eviction threshold.
    pub(super) fn floor(&self, expire_after: Duration) -> UseFloor {
        let last_use_for = |lifetime: Duration| {
            let age = lifetime.saturating_sub(expire_after * 5 / 8);
            let last_use = u64::from(self.now).saturating_sub(age.as_secs()) as u32;
            last_use.max(self.evicted_before + USE_STEP_S)
        };
        UseFloor { blobs: last_use_for(expire_after * 3 / 2), records: last_use_for(expire_after) }
    }

    /// Whether an earlier eviction by size still has entries that cannot be dropped, because a use
    /// may be in flight.
    pub(super) const fn is_evicting(&self) -> bool {
        self.now < self.evicted_at.saturating_add(SYNC_TTL_S)
    }

    /// When an eviction takes effect if it is published now.
    pub(super) fn next_eviction(&self) -> u32 {
        let guaranteed_lifetime = (self.policy.longest() / 2).min(GUARANTEED_LIFETIME_WITH_LIMIT);
        // One `SYNC_TTL` to publish the eviction, and one for all nodes to read it.
        self.now + (guaranteed_lifetime + 2 * SYNC_TTL).as_secs() as u32
    }

    fn stage_by_age(&self, entry: &Entry) -> ExpiryStage {
        let age = Duration::from_secs(self.now.saturating_sub(entry.last_used).into());
        let recorded_from = (self.policy.own() / 4).min(LAST_USE_PRECISION);
        let awaited_from = self.policy.own() * 3 / 4;
        match self.policy.stage(entry.kind, age) {
            Stage::Deletable => ExpiryStage::Deletable,
            Stage::Dead => ExpiryStage::Dead,
            _ if age < recorded_from => ExpiryStage::Fresh,
            _ if age < awaited_from => ExpiryStage::RenewLater,
            _ => ExpiryStage::RenewNow,
        }
    }

    fn stage_by_size(&self, entry: &Entry) -> ExpiryStage {
        if !self.is_marked_for_eviction(entry) {
            ExpiryStage::Fresh
        } else if self.now < self.evicted_at {
            ExpiryStage::RenewNow
        } else if self.is_evicting() {
            ExpiryStage::Dead
        } else {
            ExpiryStage::Deletable
        }
    }
}

/// Orders the entries within one [`USE_STEP_S`]. A chunk list comes first, so that it never
/// outlives one of its chunks.
fn eviction_rank(entry: &Entry) -> u32 {
    if matches!(entry.value, Value::Chunked(_)) { 0 } else { entry.key.page(EVICTED_SHARE_BITS) }
}

#[cfg(test)]
mod tests {
    use ExpiryStage::*;

    use super::*;
    use crate::entry::{Key, Location};

    const HOUR: u32 = 3600;
    const NOW: u32 = 1000 * HOUR;

    fn rules(expire_after_hours: u64) -> ExpiryRules {
        let policy = ExpiryPolicy::clamped(Duration::from_hours(expire_after_hours));
        ExpiryRules::new(NOW, policy, &Manifest::default())
    }

    /// Evicts what is older than ten minutes, and the lower half of the next minute's keys.
    fn evicting_at(evicted_at: u32) -> ExpiryRules {
        ExpiryRules { evicted_before: NOW - 600, evicted_share: 0x8080, evicted_at, ..rules(8) }
    }

    fn blob(age_s: u32) -> Entry {
        Entry::of_use(Key([0; 16]), ObjectKind::Blob, NOW - age_s)
            .moved_to(Value::Packed(Location::default()))
    }

    fn chunked(entry: Entry) -> Entry {
        entry.moved_to(Value::Chunked(Location::default()))
    }

    #[test]
    fn a_blob_passes_through_each_stage_at_its_age() {
        for (expire_after_hours, age_s, stages) in [
            (2, HOUR / 2, [Fresh, RenewLater]),
            (8, HOUR, [Fresh, RenewLater]),
            (8, 6 * HOUR, [RenewLater, RenewNow]),
            (8, 12 * HOUR, [RenewNow, Dead]),
            (8, 13 * HOUR, [Dead, Deletable]),
        ] {
            let stage = |age_s| rules(expire_after_hours).stage(&blob(age_s));
            assert_eq!([age_s - 1, age_s].map(stage), stages);
        }
    }

    #[test]
    fn a_large_blob_that_was_last_used_before_a_loss_is_checked_at_once() {
        let rules = ExpiryRules { verify_chunks_before: NOW - 10, ..rules(8) };
        let entries = [blob(11), chunked(blob(10)), chunked(blob(11)), chunked(blob(12 * HOUR))];
        assert_eq!(entries.map(|it| rules.stage(&it)), [Fresh, Fresh, RenewNow, Dead]);
    }

    #[test]
    fn a_compaction_keeps_a_deletion_for_a_day_and_an_unknown_entry_for_ever() {
        let keeps = |value, age_s| rules(8).keeps(&blob(age_s).moved_to(value));
        for (value, age_s) in [(Value::Loose, 13 * HOUR), (Value::Deleted, 24 * HOUR)] {
            assert!(keeps(value, age_s - 1) && !keeps(value, age_s), "{value:?}");
        }
        assert!(keeps(Value::Unknown(*b"??", Location::default()), NOW));
        assert!(!keeps(Value::Use, 0));
    }

    #[test]
    fn eviction_marks_older_entries_and_a_share_of_one_minute_with_all_its_chunk_lists() {
        let upper = |age_s| Entry { key: Key([0x80; 16]), ..blob(age_s) };
        let is_marked = |entry| evicting_at(NOW).is_marked_for_eviction(&entry);
        assert_eq!([upper(601), blob(541), chunked(upper(600))].map(is_marked), [true; 3]);
        assert_eq!([upper(600), blob(540), chunked(blob(540))].map(is_marked), [false; 3]);
    }

    #[test]
    fn a_marked_entry_lives_until_the_eviction_and_stays_while_a_use_may_be_in_flight() {
        let rules = [NOW + 1, NOW, NOW - SYNC_TTL_S + 1, NOW - SYNC_TTL_S].map(evicting_at);
        assert_eq!(rules.map(|it| it.stage(&blob(601))), [RenewNow, Dead, Dead, Deletable]);
        assert_eq!(rules.map(|it| it.is_evicted(&blob(601))), [false, false, false, true]);
    }

    #[test]
    fn an_eviction_waits_for_the_guaranteed_lifetime_of_at_most_three_hours() {
        assert_eq!(rules(2).next_eviction(), NOW + HOUR + 2 * SYNC_TTL_S);
        assert_eq!(rules(8).next_eviction(), NOW + 3 * HOUR + 2 * SYNC_TTL_S);
    }

    #[test]
    fn an_entry_whose_uses_are_lost_gets_five_eighths_of_its_lifetime_and_is_not_evicted() {
        let raised = |rules: ExpiryRules, entry| rules.floor(Duration::from_hours(8)).raise(entry);
        for kind in [ObjectKind::Blob, ObjectKind::Result] {
            let entry = raised(rules(8), Entry { kind, ..blob(NOW) });
            let stage = |after_s| ExpiryRules { now: NOW + after_s, ..rules(8) }.stage(&entry);
            assert_eq!([5 * HOUR - 1, 5 * HOUR].map(stage), [RenewNow, Dead]);
        }
        assert_eq!(raised(evicting_at(NOW), blob(NOW)), blob(540));
        assert_eq!(raised(rules(8), blob(1)), blob(1));
    }
}
