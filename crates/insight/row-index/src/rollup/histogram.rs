//! A histogram that can be merged, so that `bbb-trends` gets percentiles over weeks from daily
//! sums.

use super::merge::{Merge, Tallies, Tally, mergeable};

/// Each power of two has `2^PRECISION_BITS` buckets.
const PRECISION_BITS: u32 = 5;

mergeable! {
    /// A histogram with logarithmic buckets, of which there are fewer than 2,000.
    ///
    /// A percentile is the mean of its bucket: at most 1/32 off, and exact if it is alone there.
    Histogram {
        buckets: Tallies,
    }
}

impl Histogram {
    /// Counts a value.
    pub fn add(&mut self, value: u64) {
        // Values below 64 have a bucket each. Larger ones are told apart by their six highest bits.
        let shift = value.max(1).ilog2().saturating_sub(PRECISION_BITS);
        let bucket = u64::from(shift << PRECISION_BITS) + (value >> shift);
        self.buckets.add(bucket as u16, Tally::one(value));
    }

    /// The number of values.
    pub fn count(&self) -> u64 {
        self.buckets.iter().map(|(_, tally)| tally.count).sum()
    }

    /// The exact sum of the values.
    pub fn sum(&self) -> u64 {
        self.buckets.iter().fold(0, |sum, (_, tally)| sum.saturating_add(tally.sum))
    }

    /// The least value that `percent` of all values do not exceed; 0 without values.
    pub fn percentile(&self, percent: u64) -> u64 {
        let rank = (self.count() * percent).div_ceil(100);
        let mut seen = 0;
        let bucket = self.buckets.iter().find(|(_, tally)| {
            seen += tally.count;
            seen >= rank
        });
        bucket.map_or(0, |(_, tally)| tally.mean())
    }
}
