//! One pass over the files of one table and day: which segments they contain, and the writing of
//! the others.

use std::{
    collections::BTreeSet,
    sync::{Arc, Mutex},
};

use bbb_rows::{RowTable, Timestamp};
use bbb_sync::lock;
use futures::{StreamExt as _, TryStreamExt as _, stream};

use super::{CONCURRENT_REQUESTS, CompactionSchedule, Compactor, before, sorter::Sorter};
use crate::{
    day::Day,
    day_file::{DayFile, DayWriter, Footer, RowSummary, SealedName},
    error::{Error, Result, blocking},
    lines::SegmentLines,
    segment::{Segment, schema_version},
    segment_set::SegmentSet,
    tombstone::Tombstones,
};

/// This many pending segments are compacted whatever their age, because each index copies them.
const MANY_SEGMENTS: usize = 2000;
/// Extending the first file copies it. That is done if the file is smaller than a full one by this
/// factor, or at most [`MAX_COPIED_PER_ADDED`] times as large as the new rows.
const ALWAYS_COPIED_DIVISOR: u64 = 40;
const MAX_COPIED_PER_ADDED: u64 = 16;

/// What all steps of one pass share.
pub(super) struct Pass<'a, S> {
    pub(super) compactor: &'a Compactor<S>,
    pub(super) schedule: CompactionSchedule,
    /// A time of the object store's clock, from before the listings.
    pub(super) now: Timestamp,
    pub(super) tombstones: &'a Arc<Tombstones>,
}

/// The files of one table and day.
pub(super) struct TableDay<'a, S> {
    pass: &'a Pass<'a, S>,
    table: RowTable,
    day: Day,
    /// The keys and versions of all files. Any other means that another compactor is at work.
    versions: BTreeSet<(Option<SealedName>, String)>,
    /// The footer of the first file, while this pass may extend it.
    first: Option<Footer>,
    /// Whether all files that were read have been unchanged for long enough.
    is_settled: bool,
    contained: SegmentSet,
    /// The segments of the files that may still be replaced, or that have duplicates.
    unsettled: SegmentSet,
    /// A file that repeats segments of earlier files, and the segments of those.
    duplicate: Option<(Footer, SegmentSet)>,
}

impl<'a, S: RowSummary> TableDay<'a, S> {
    /// Reads the footers of those `files` that can contain one of the sorted `segments`.
    pub(super) async fn read(
        pass: &'a Pass<'a, S>,
        (table, day): (RowTable, Day),
        files: &[DayFile],
        segments: &[Segment],
    ) -> Result<Self> {
        let archive = &pass.compactor.archive;
        let mut files: Vec<_> =
            files.iter().filter(|it| it.table == table && it.day == day).cloned().collect();
        files.sort_by_key(|file| file.sealed);
        let mut this = Self {
            pass,
            table,
            day,
            versions: versions(&files),
            first: None,
            is_settled: true,
            contained: SegmentSet::default(),
            unsettled: SegmentSet::default(),
            duplicate: None,
        };
        // A first file with a lower schema can repeat any segment, even one that is deleted by now.
        let mut reads_all = false;
        if files.first().is_some_and(|file| file.sealed.is_none()) {
            let footer = files.remove(0).footer(archive).await?;
            reads_all = footer.manifest.schema < schema_version();
            this.add(footer);
        }
        let is_in_journal = |name: SealedName| {
            let later = &segments[segments.partition_point(|it| it.written < name.first)..];
            later.first().is_some_and(|segment| segment.written <= name.last)
        };
        files.retain(|file| reads_all || file.sealed.is_some_and(is_in_journal));
        let mut footers =
            stream::iter(files).map(|file| file.footer(archive)).buffered(CONCURRENT_REQUESTS);
        while let Some(footer) = footers.try_next().await? {
            this.add(footer);
        }
        Ok(this)
    }

    fn add(&mut self, footer: Footer) {
        let Pass { now, schedule, .. } = *self.pass;
        let is_settled = footer.file.modified <= before(now, schedule.delete_segments_after);
        let segments = footer.segments().clone();
        let is_duplicate = self.contained.overlaps(&segments);
        // The rows that a repair leaves out must be safe in the earlier files.
        if is_duplicate && is_settled && !self.unsettled.overlaps(&segments) {
            self.duplicate = Some((footer, self.contained.clone()));
        } else if is_settled && footer.file.sealed.is_none() {
            self.first = Some(footer);
        }
        if is_duplicate || !is_settled {
            self.unsettled.add_all(&segments);
        }
        self.is_settled &= is_settled;
        self.contained.add_all(&segments);
    }

    /// Whether the segment has rows of this table that are in no file yet.
    pub(super) fn is_pending(&self, segment: Segment) -> bool {
        segment.has(self.table) && !self.contained.contains(segment)
    }

    /// Whether all of the segment's rows of this table are in files that will not be replaced.
    pub(super) fn allows_deleting(&self, segment: Segment) -> bool {
        !segment.has(self.table)
            || self.contained.contains(segment) && !self.unsettled.contains(segment)
    }

    /// Removes duplicates, or else adds the pending `segments`, if they are many or the
    /// day `is_due`.
    pub(super) async fn update(&mut self, segments: &[Segment], is_due: bool) -> Result<()> {
        let Pass { compactor, tombstones, .. } = *self.pass;
        if let Some((footer, earlier)) = self.duplicate.take() {
            return compactor.rewrite(&footer, earlier, tombstones).await;
        }
        let mut pending: BTreeSet<_> =
            segments.iter().copied().filter(|it| self.is_pending(*it)).collect();
        if pending.len() < MANY_SEGMENTS && !(is_due && self.is_settled) {
            return Ok(());
        }
        while !pending.is_empty() {
            let sorter = self.gather(&mut pending).await?;
            let added: Vec<_> = lock(&sorter).segments().collect();
            let written = self.write(&sorter, &added, segments).await;
            let damaged = lock(&sorter).damaged;
            if let (Some(segment), Err(error)) = (damaged, &written) {
                skip_damaged(segment, error);
                pending.extend(added.into_iter().filter(|it| *it != segment));
                continue;
            }
            written?;
            if !pending.is_empty() {
                compactor.mark_pass().await?;
            }
        }
        Ok(())
    }

    /// Takes the oldest `pending` segments, until their rows fill a file.
    async fn gather(&self, pending: &mut BTreeSet<Segment>) -> Result<Arc<Mutex<Sorter>>> {
        let table = self.table;
        let archive = &self.pass.compactor.archive;
        let fetch =
            |segment: Segment| async move { segment.fetch(archive).await.map(|it| (segment, it)) };
        let mut fetched = stream::iter(pending.clone()).map(fetch).buffered(CONCURRENT_REQUESTS);
        let mut sorter = Sorter::default();
        while sorter.bytes() < self.pass.schedule.file_bytes
            && let Some((segment, content)) = fetched.try_next().await?
        {
            pending.remove(&segment);
            sorter = blocking(move || -> Result<_> {
                match SegmentLines::decode(&content) {
                    Ok(lines) => sorter.add(segment, &lines, table)?,
                    Err(error) => skip_damaged(segment, &error),
                }
                Ok(sorter)
            })
            .await?;
        }
        blocking(move || sorter.pack().map(|()| Arc::new(Mutex::new(sorter)))).await
    }

    /// Writes the rows of the segments `added` to the first file, or to a new sealed one. `listed`
    /// has all segments of the day.
    async fn write(
        &mut self,
        sorter: &Arc<Mutex<Sorter>>,
        added: &[Segment],
        listed: &[Segment],
    ) -> Result<()> {
        let Self { table, day, .. } = *self;
        let archive = &self.pass.compactor.archive;
        let (Some(first), Some(last)) = (added.first(), added.last()) else { return Ok(()) };
        let added_bytes = lock(sorter).bytes();
        let old = self.first.as_ref().filter(|old| self.is_worth_extending(old, added_bytes));
        let sealed = (old.is_none() && !self.versions.is_empty()).then(|| SealedName {
            first: first.written,
            last: last.written,
            random: rand::random(),
        });
        let mut segments = old.map(|old| old.segments().clone()).unwrap_or_default();
        // The set stores ranges of segment numbers, which segments of other tables would split.
        let unrelated = listed.iter().filter(|it| sealed.is_none() && !it.has(table));
        added.iter().chain(unrelated).for_each(|segment| segments.insert(*segment));

        let mut writer = DayWriter::<S>::new(
            archive,
            (table, day, sealed),
            old.map(|old| &old.file),
            self.pass.tombstones,
        )?;
        let key = DayFile::key_of(table, day, sealed);
        let changed = || Error::Changed(key.to_string());
        let fill = async {
            if let Some(old) = old {
                writer.carry_over(archive, old, &Arc::default()).await?;
            }
            while !lock(sorter).is_empty() {
                let sorter = Arc::clone(sorter);
                writer.add(move |add| lock(&sorter).take_rows(add)).await?;
            }
            writer.finish(segments).await?;
            let current = versions(&DayFile::list_day(archive, table, day).await?);
            if current == self.versions { Ok(()) } else { Err(changed()) }
        };
        let filled = fill.await;
        writer.commit(filled).await?;
        let written = DayFile::find(archive, &key).await?.ok_or_else(changed)?;
        self.versions.retain(|(name, _)| *name != sealed);
        self.versions.insert((sealed, written.version));
        self.first = None;
        Ok(())
    }

    fn is_worth_extending(&self, old: &Footer, added_bytes: u64) -> bool {
        let full_bytes = self.pass.schedule.file_bytes;
        let max_bytes = (added_bytes * MAX_COPIED_PER_ADDED)
            .max(full_bytes / ALWAYS_COPIED_DIVISOR)
            .min(full_bytes.saturating_sub(added_bytes));
        old.file.bytes <= max_bytes
    }
}

fn versions(files: &[DayFile]) -> BTreeSet<(Option<SealedName>, String)> {
    files.iter().map(|file| (file.sealed, file.version.clone())).collect()
}

fn skip_damaged(segment: Segment, error: &Error) {
    tracing::warn!(
        id = "segment_damaged", %segment, %error,
        "Skipping a damaged segment of the journal; pages lack its rows. Delete it from insight/v1/journal to end this warning"
    );
}
