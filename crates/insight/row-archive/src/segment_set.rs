//! A set of journal [`Segment`]s, stored as ranges so that it stays small. Day files and the row
//! index use it to list the segments that they contain, so that no row is counted twice.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::segment::Segment;

/// For each writer, the first and last number of each range of consecutive segments.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SegmentSet(BTreeMap<u64, BTreeMap<u32, u32>>);

impl SegmentSet {
    /// Whether the segment was inserted.
    pub fn contains(&self, segment: Segment) -> bool {
        let ranges = self.0.get(&segment.writer);
        let range = ranges.and_then(|ranges| ranges.range(..=segment.number).next_back());
        range.is_some_and(|(_, &last)| segment.number <= last)
    }

    /// Adds a segment.
    pub fn insert(&mut self, segment: Segment) {
        if self.contains(segment) {
            return;
        }
        let number = segment.number;
        let ranges = self.0.entry(segment.writer).or_default();
        // Joins the range that begins just after `number`, and the one that ends just before it.
        let last = number.checked_add(1).and_then(|next| ranges.remove(&next)).unwrap_or(number);
        let before = ranges.range(..number).next_back().filter(|&(_, &end)| end + 1 == number);
        let first = before.map_or(number, |(&first, _)| first);
        ranges.insert(first, last);
    }

    /// The number of segments.
    pub fn count(&self) -> usize {
        self.0.values().flatten().map(|(&first, &last)| (first..=last).count()).sum()
    }
}
