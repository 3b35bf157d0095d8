//! Derives from `--expire_after` the ages at which an object counts as missing, and may be
//! deleted. Reads no clock and sends no request.
//!
//! An object that is reported present must stay readable for a guaranteed lifetime. `ages.rs` in
//! `bbb-bucket-packs` shows why these ages ensure that.

use std::time::Duration;

use crate::keys::ObjectKind;

/// The shortest accepted `--expire_after`. Below it, clock error could break the retention
/// guarantee.
pub const MIN_EXPIRE_AFTER: Duration = Duration::from_secs(60);

/// The maximum error of a node's estimate of the server's clock. Covers the one-second resolution
/// of `Last-Modified`, the round trip of a measurement and the drift until the next one.
pub const CLOCK_ERROR: Duration = Duration::from_secs(4);

// A quarter of the lifetime must cover the error of two clocks and the time for which checks of
// directory trees cache that a blob is present.
const _: () = assert!(
    bbb_store::PRESENCE_TTL.as_secs() + 2 * CLOCK_ERROR.as_secs() < MIN_EXPIRE_AFTER.as_secs() / 4,
    "the guaranteed lifetime must cover cached existence answers"
);

/// The minimum time from dead to deletable. It outlasts a renewal that began just before the object
/// died.
const MIN_MARGIN: Duration = Duration::from_secs(5 * 60);

/// The object lifetime on a node without `--expire_after`: longer than any age, and safe to
/// calculate with.
pub(super) const NEVER: Duration = Duration::from_secs(1 << 40);

/// How close an object is to expiry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Stage {
    /// May be read.
    Alive,
    /// Counts as missing and is never renewed. A new upload revives it.
    Dead,
    /// Dead, and a sweep may delete it.
    Deletable,
}

/// The time limits that follow from `--expire_after`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ExpiryPolicy {
    /// This node's value, which decides when it renews objects.
    expire_after: Duration,
    /// The longest value among the bucket's nodes, which decides when objects die.
    longest: Duration,
}

/// `--expire_after` is too short.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("objects cannot expire after {0:?}: the minimum is {MIN_EXPIRE_AFTER:?}")]
pub struct TooShort(Duration);

impl ExpiryPolicy {
    /// The policy of a node without `--expire_after`.
    pub const KEEP_ALL: Self = Self { expire_after: NEVER, longest: NEVER };

    /// The policy from this node's value only, before the other nodes' values are known.
    pub fn new(expire_after: Duration) -> Result<Self, TooShort> {
        if expire_after < MIN_EXPIRE_AFTER {
            return Err(TooShort(expire_after));
        }
        Ok(Self::clamped(expire_after))
    }

    /// Like [`Self::new`], but clamps the value to the allowed range.
    pub fn clamped(expire_after: Duration) -> Self {
        let expire_after = expire_after.clamp(MIN_EXPIRE_AFTER, NEVER);
        Self { expire_after, longest: expire_after }
    }

    /// This node's policy on a bucket whose other nodes use the given values.
    pub(super) fn among(self, others: impl Iterator<Item = Duration>) -> Self {
        Self { longest: others.fold(self.expire_after, Duration::max), ..self }
    }

    /// This node's value.
    pub fn own(&self) -> Duration {
        self.expire_after
    }

    /// The longest value among the bucket's nodes.
    pub fn longest(&self) -> Duration {
        self.longest
    }

    /// What may be done with an object of this age.
    pub fn stage(&self, kind: ObjectKind, age: Duration) -> Stage {
        if age < self.dead(kind) {
            Stage::Alive
        } else if age < self.deletable(kind) {
            Stage::Dead
        } else {
            Stage::Deletable
        }
    }

    /// How long an object stays readable after it was reported present.
    pub fn guaranteed_lifetime(&self) -> Duration {
        self.expire_after / 2
    }

    /// The age from which an object may be deleted.
    pub fn deletable(&self, kind: ObjectKind) -> Duration {
        self.dead(kind) + (self.longest / 8).max(MIN_MARGIN)
    }

    /// Blobs outlive the results that name them.
    fn dead(&self, kind: ObjectKind) -> Duration {
        match kind {
            ObjectKind::Result | ObjectKind::Log | ObjectKind::Asset => self.longest,
            ObjectKind::Blob => self.longest * 3 / 2,
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const HOUR: Duration = Duration::from_secs(3600);

    #[test]
    fn stages_and_intervals_for_a_one_week_lifetime() {
        let day = 24 * HOUR;
        let policy = ExpiryPolicy::new(7 * day).unwrap();
        // With 168 hours, results die at 168 and blobs at 252. They are deletable 21 hours later.
        let stages = |kind, hours: [u32; 4]| hours.map(|hours| policy.stage(kind, hours * HOUR));
        let expected = [Stage::Alive, Stage::Dead, Stage::Dead, Stage::Deletable];
        assert_eq!(stages(ObjectKind::Result, [167, 168, 188, 189]), expected);
        assert_eq!(stages(ObjectKind::Blob, [251, 252, 272, 273]), expected);
        assert_eq!(policy.guaranteed_lifetime(), 84 * HOUR);
    }

    #[test]
    fn rejects_a_lifetime_below_the_minimum() {
        assert!(ExpiryPolicy::new(Duration::from_secs(59)).is_err());
        assert!(ExpiryPolicy::new(MIN_EXPIRE_AFTER).is_ok());
    }

    proptest! {
        #[test]
        fn stages_grow_with_age_and_results_are_never_behind_blobs(secs in 60_u64..100_000_000, part in 0.0..1.0_f64) {
            let policy = ExpiryPolicy::new(Duration::from_secs(secs)).unwrap();
            let age = policy.deletable(ObjectKind::Blob).mul_f64(part);
            let older = age + Duration::from_secs(1);
            for kind in ObjectKind::ALL {
                prop_assert!(policy.stage(kind, age) <= policy.stage(kind, older));
            }
            prop_assert!(policy.stage(ObjectKind::Blob, age) <= policy.stage(ObjectKind::Result, age));
        }
    }
}
