//! A set of segments whose size follows the number of writers, not the number of segments.
//!
//! A *segment* is an object with one node's new rows. Compacted files and the row index note in such a set which
//! segments they contain.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::segment::Segment;

/// For each writer, the first and last number of each run of consecutive segments.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SegmentSet(BTreeMap<u64, BTreeMap<u32, u32>>);

impl SegmentSet {
    /// Whether the segment was inserted.
    pub fn contains(&self, segment: Segment) -> bool {
        let runs = self.0.get(&segment.writer);
        let run = runs.and_then(|runs| runs.range(..=segment.number).next_back());
        run.is_some_and(|(_, &last)| segment.number <= last)
    }

    /// Adds a segment.
    pub fn insert(&mut self, segment: Segment) {
        if self.contains(segment) {
            return;
        }
        let number = segment.number;
        let runs = self.0.entry(segment.writer).or_default();
        // Joins the run that begins just after `number`, and the one that ends just before it.
        let last = number.checked_add(1).and_then(|next| runs.remove(&next)).unwrap_or(number);
        let before = runs.range(..number).next_back().filter(|&(_, &end)| end + 1 == number);
        let first = before.map_or(number, |(&first, _)| first);
        runs.insert(first, last);
    }

    /// The number of segments.
    pub fn count(&self) -> usize {
        self.0.values().flatten().map(|(&first, &last)| (first..=last).count()).sum()
    }
}
