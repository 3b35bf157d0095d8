//! Unions and overlaps of time intervals, in microseconds since the start of a build. `time_spent`
//! measures elapsed time with them, so that parallel actions are not counted twice.

use std::ops::Range;

/// Intervals in order, none of which overlap.
pub(super) struct Intervals(Vec<Range<i64>>);

impl Intervals {
    /// The time that any of `ranges` covers.
    pub(super) fn union(ranges: impl IntoIterator<Item = Range<i64>>) -> Self {
        let mut ranges = sorted(ranges);
        ranges.dedup_by(|next, previous| {
            let joins = next.start <= previous.end;
            if joins {
                previous.end = previous.end.max(next.end);
            }
            joins
        });
        Self(ranges)
    }

    /// The time that at least two of `ranges` cover.
    pub(super) fn overlaps(ranges: impl IntoIterator<Item = Range<i64>>) -> Self {
        let mut covered_until = i64::MIN;
        Self::union(sorted(ranges).into_iter().map(|range| {
            let overlap = range.start..range.end.min(covered_until);
            covered_until = covered_until.max(range.end);
            overlap
        }))
    }

    pub(super) fn length_us(&self) -> u64 {
        self.0.iter().map(|range| range.end.abs_diff(range.start)).sum()
    }

    /// How much of `ranges` lies outside of these intervals.
    pub(super) fn uncovered_us(&self, ranges: impl IntoIterator<Item = Range<i64>>) -> u64 {
        Self::union(self.0.iter().cloned().chain(ranges)).length_us() - self.length_us()
    }
}

fn sorted(ranges: impl IntoIterator<Item = Range<i64>>) -> Vec<Range<i64>> {
    let mut ranges: Vec<_> = ranges.into_iter().filter(|range| !range.is_empty()).collect();
    ranges.sort_unstable_by_key(|range| range.start);
    ranges
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn agrees_with_counting_each_instant(ends in prop::collection::vec((0..30_i64, 0..30_i64), 0..8)) {
            let ranges = || ends.iter().map(|(start, end)| *start..*end);
            let depth = |time: &i64| ranges().filter(|range| range.contains(time)).count();
            let instants = |least| (0..30).filter(|time| depth(time) >= least).count() as u64;
            prop_assert_eq!(Intervals::union(ranges()).length_us(), instants(1));
            prop_assert_eq!(Intervals::overlaps(ranges()).length_us(), instants(2));
            let free = (5..20).filter(|time| depth(time) == 0).count() as u64;
            prop_assert_eq!(Intervals::union(ranges()).uncovered_us(Some(5..20)), free);
        }
    }
}
