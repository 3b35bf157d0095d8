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
        self.end_of_range_from(segment.writer, segment.number) >= Some(segment.number)
    }

    /// Adds a segment.
    pub fn insert(&mut self, segment: Segment) {
        self.insert_range(segment.writer, segment.number, segment.number);
    }

    /// Adds all segments of `other`.
    pub fn add_all(&mut self, other: &Self) {
        other.ranges().for_each(|(writer, first, last)| self.insert_range(writer, first, last));
    }

    /// Whether a segment of `other` is in this set.
    pub fn overlaps(&self, other: &Self) -> bool {
        other
            .ranges()
            .any(|(writer, first, last)| self.end_of_range_from(writer, last) >= Some(first))
    }

    /// Whether all segments of `other` are in this set.
    pub fn includes(&self, other: &Self) -> bool {
        other
            .ranges()
            .all(|(writer, first, last)| self.end_of_range_from(writer, first) >= Some(last))
    }

    /// The segments that are not in `other`.
    pub(crate) fn without(&self, other: &Self) -> Self {
        let mut rest = Self::default();
        for (writer, first, last) in self.ranges() {
            let own = (first..=last)
                .filter(|&number| other.end_of_range_from(writer, number) < Some(number));
            own.for_each(|number| rest.insert_range(writer, number, number));
        }
        rest
    }

    fn ranges(&self) -> impl Iterator<Item = (u64, u32, u32)> {
        self.0.iter().flat_map(|(&writer, ranges)| {
            ranges.iter().map(move |(&first, &last)| (writer, first, last))
        })
    }

    /// The end of the last range that begins at or before `number`.
    fn end_of_range_from(&self, writer: u64, number: u32) -> Option<u32> {
        Some(*self.0.get(&writer)?.range(..=number).next_back()?.1)
    }

    /// Joins the new range with those that it overlaps or touches.
    fn insert_range(&mut self, writer: u64, mut first: u32, mut last: u32) {
        let ranges = self.0.entry(writer).or_default();
        while let Some((&start, &end)) = ranges.range(..=last.saturating_add(1)).next_back()
            && end.saturating_add(1) >= first
        {
            ranges.remove(&start);
            first = first.min(start);
            last = last.max(end);
        }
        ranges.insert(first, last);
    }
}
