//! Which files and segments of one day the index holds, and what it lacks of a listing.

use std::collections::{BTreeMap, BTreeSet};

use bbb_row_archive::{Day, DayFile, SealedName, Segment, SegmentSet};
use bbb_rows::RowTable;
use rusqlite::Connection;

use crate::sqlite::json_column;

/// What the row archive holds of a day.
#[derive(Debug, Default)]
pub(crate) struct ListedDay {
    pub(crate) files: Vec<DayFile>,
    /// Sorted.
    pub(crate) segments: Vec<Segment>,
}

/// What the index holds of a day. It mirrors the SQL tables `day_files` and `parts`.
#[derive(Debug, Default)]
pub(crate) struct LoadedDay(BTreeMap<RowTable, LoadedTable>);

#[derive(Debug, Default)]
pub(super) struct LoadedTable {
    versions: BTreeMap<Option<SealedName>, String>,
    pub(super) in_first_file: SegmentSet,
    pub(super) in_sealed_files: SegmentSet,
    /// The segments that were read for rows that the files lack.
    pub(super) journal: BTreeSet<Segment>,
}

impl LoadedDay {
    pub(crate) fn all(db: &Connection) -> rusqlite::Result<BTreeMap<Day, Self>> {
        let mut select = db.prepare("SELECT day FROM days")?;
        let days = select.query_map([], |row| row.get(0).map(Day))?;
        days.map(|day| day.and_then(|day| Ok((day, Self::read(db, day)?)))).collect()
    }

    pub(super) fn read(db: &Connection, day: Day) -> rusqlite::Result<Self> {
        let mut this = Self::default();
        let mut select = db.prepare_cached("SELECT file, segments FROM day_files WHERE day = ?")?;
        let mut rows = select.query([day.0])?;
        while let Some(row) = rows.next()? {
            this.add_file(&json_column(row, 0)?, &json_column(row, 1)?);
        }
        let mut select = db.prepare_cached("SELECT of_table, source FROM parts WHERE day = ?")?;
        let mut rows = select.query([day.0])?;
        while let Some(row) = rows.next()? {
            if let Some(table) = RowTable::parse(row.get_ref(0)?.as_str()?) {
                this.table(table).journal.extend(Segment::parse(row.get_ref(1)?.as_str()?));
            }
        }
        Ok(this)
    }

    pub(crate) fn is_current(&self, listed: &ListedDay) -> bool {
        self.has_only_listed_files(listed)
            && self.has_only_listed_segments(listed)
            && listed.files.iter().all(|file| self.has_file(file))
            && listed.segments.iter().all(|&segment| self.missing_tables(segment).next().is_none())
    }

    /// Whether no file was deleted, and no sealed file rewritten.
    pub(super) fn has_only_listed_files(&self, listed: &ListedDay) -> bool {
        let remains = |file: &&DayFile| {
            self.version(file).is_some_and(|it| file.sealed.is_none() || *it == file.version)
        };
        listed.files.iter().filter(remains).count()
            == self.0.values().map(|it| it.versions.len()).sum::<usize>()
    }

    pub(super) fn has_only_listed_segments(&self, listed: &ListedDay) -> bool {
        self.0
            .values()
            .flat_map(|table| &table.journal)
            .all(|segment| listed.segments.binary_search(segment).is_ok())
    }

    pub(super) fn has_file(&self, file: &DayFile) -> bool {
        self.version(file) == Some(&file.version)
    }

    /// The tables whose rows in `segment` the index lacks.
    pub(super) fn missing_tables(&self, segment: Segment) -> impl Iterator<Item = RowTable> {
        let has = move |it: &LoadedTable| {
            it.in_first_file.contains(segment)
                || it.in_sealed_files.contains(segment)
                || it.journal.contains(&segment)
        };
        segment.row_tables().filter(move |table| !self.0.get(table).is_some_and(has))
    }

    /// Notes that the rows of `segments` are now read from `file`.
    pub(super) fn add_file(&mut self, file: &DayFile, segments: &SegmentSet) {
        let table = self.table(file.table);
        table.versions.insert(file.sealed, file.version.clone());
        table.journal.retain(|segment| !segments.contains(*segment));
        match file.sealed {
            Some(_) => table.in_sealed_files.add_all(segments),
            None => table.in_first_file.add_all(segments),
        }
    }

    pub(super) fn table(&mut self, table: RowTable) -> &mut LoadedTable {
        self.0.entry(table).or_default()
    }

    pub(super) fn version(&self, file: &DayFile) -> Option<&String> {
        self.0.get(&file.table)?.versions.get(&file.sealed)
    }
}
