//! A compact set of pack IDs, stored as number ranges within each writer's series. Nodes use it to
//! publish which packs are deleted or lost (`retired.rs`).

use prost::Message;

use super::entry::{PackId, SeriesId};

/// The packs of a series from `first` up to and including `last`.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Message)]
pub(super) struct PackRange {
    #[prost(fixed64, tag = "1")]
    pub(super) series: SeriesId,
    #[prost(uint32, tag = "2")]
    pub(super) first: u32,
    #[prost(uint32, tag = "3")]
    pub(super) last: u32,
}

impl From<PackId> for PackRange {
    fn from(PackId { series, number }: PackId) -> Self {
        Self { series, first: number, last: number }
    }
}

/// Sorted ranges that do not touch each other.
#[derive(Clone, PartialEq, Eq, Message)]
pub(super) struct PackSet {
    #[prost(message, repeated, tag = "1")]
    ranges: Vec<PackRange>,
}

impl PackSet {
    pub(super) fn contains(&self, PackId { series, number }: PackId) -> bool {
        let at = self.ranges.partition_point(|it| (it.series, it.last) < (series, number));
        self.ranges.get(at).is_some_and(|it| it.series == series && it.first <= number)
    }

    pub(super) const fn is_empty(&self) -> bool {
        self.ranges.is_empty()
    }

    pub(super) fn ranges(&self) -> impl Iterator<Item = PackRange> {
        self.ranges.iter().copied()
    }

    pub(super) fn union(&self, other: &Self) -> Self {
        self.ranges().chain(other.ranges()).collect()
    }
}

impl<T: Into<PackRange>> FromIterator<T> for PackSet {
    fn from_iter<I: IntoIterator<Item = T>>(ranges: I) -> Self {
        let mut ranges: Vec<PackRange> = ranges.into_iter().map(Into::into).collect();
        ranges.sort();
        ranges.dedup_by(|next, kept| {
            let touches = next.series == kept.series && next.first <= kept.last.saturating_add(1);
            if touches {
                kept.last = kept.last.max(next.last);
            }
            touches
        });
        Self { ranges }
    }
}
