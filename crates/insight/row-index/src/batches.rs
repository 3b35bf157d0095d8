//! The SQLite catalog of [`RowBatch`]es: where each is stored, and a Bloom filter of its keys.
//! Queries use it to read only the batches that may hold their rows. The SQL tables call a batch a
//! `part`.

use bbb_row_archive::{
    BatchKeys, Day, DayFile, FILTER_PAGE_BYTES, GroupLayout, LookupKey, RowArchive, RowFilter,
    blocking, decode_rows,
};
use bbb_rows::{AnyRow, InvocationAttemptId, RowTable, Timestamp};
use bytes::Bytes;
use rusqlite::{Connection, OptionalExtension as _, Params};

use crate::sqlite::{json_column, to_json};

/// The unit in which rows are read: a Parquet row group, or one table's rows in a journal segment.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RowBatch {
    /// Valid within the transaction that found it.
    pub(crate) id: i64,
    pub(crate) table: RowTable,
    /// The time of its latest row.
    pub(crate) last: Timestamp,
}

/// Where the rows of a batch are.
pub(crate) enum BatchSource {
    /// In the row archive.
    RowGroup(DayFile, GroupLayout),
    /// In the index, in the form of a segment: a build can span thousands of small ones.
    Segment(Bytes),
}

impl BatchSource {
    pub(crate) fn of(db: &Connection, batch: RowBatch) -> rusqlite::Result<Self> {
        let mut select =
            db.prepare_cached("SELECT row_group, segment FROM part_sources WHERE part = ?")?;
        select.query_row([batch.id], |row| match row.get::<_, Option<Vec<u8>>>(1)? {
            Some(content) => Ok(Self::Segment(content.into())),
            None => json_column(row, 0).map(|(file, layout)| Self::RowGroup(file, layout)),
        })
    }

    pub(crate) async fn rows(
        self,
        archive: &RowArchive,
        table: RowTable,
        filter: Option<RowFilter>,
    ) -> bbb_row_archive::Result<Vec<AnyRow>> {
        match self {
            Self::RowGroup(file, layout) => {
                let bytes = file.fetch(archive, layout.range.clone()).await?;
                blocking(move || layout.decode(&bytes, filter.as_ref())).await
            }
            Self::Segment(content) => {
                blocking(move || decode_rows(&content, table, filter.as_ref())).await
            }
        }
    }
}

// The queries of `find`. Each takes the table, the time and one more argument. The third column is
// the page of the batch's filter that remains to be tested, if there is one.
const ALL: &str = "
    SELECT id, last_us, NULL FROM parts
    WHERE of_table = ?1 AND first_us < ?2 AND ?3 ORDER BY last_us DESC";
const BY_INVOCATION: &str = "
    SELECT id, last_us, NULL FROM part_builds CROSS JOIN parts ON part = id
    WHERE of_table = ?1 AND first_us < ?2 AND invocation = ?3 ORDER BY last_us DESC";
const WITH_FILTER_PAGE: &str = "
    SELECT id, last_us, bits FROM parts CROSS JOIN part_filters ON part = id
    WHERE of_table = ?1 AND first_us < ?2 AND page = ?3 % filter_pages ORDER BY last_us DESC";

/// The batches that may hold rows with `key` from before a time, latest first.
pub(crate) fn find(
    db: &Connection,
    table: RowTable,
    key: Option<&LookupKey>,
    before: Option<Timestamp>,
) -> rusqlite::Result<Vec<RowBatch>> {
    let (query, argument): (_, rusqlite::types::Value) = match key {
        None => (ALL, 1.into()),
        Some(LookupKey::Invocation(id)) => {
            (BY_INVOCATION, InvocationAttemptId::parse(id).invocation.to_owned().into())
        }
        Some(key) => (WITH_FILTER_PAGE, key.page_selector().into()),
    };
    let mut select = db.prepare_cached(query)?;
    let mut rows =
        select.query((table.name(), before.map_or(i64::MAX, |time| time.0), argument))?;
    let mut batches = Vec::new();
    while let Some(row) = rows.next()? {
        let page: Option<Vec<u8>> = row.get(2)?;
        if key.zip(page).is_none_or(|(key, page)| key.may_be_in(&page)) {
            batches.push(RowBatch { id: row.get(0)?, table, last: Timestamp(row.get(1)?) });
        }
    }
    Ok(batches)
}

/// The ids of all batches with rows of an invocation.
pub(crate) fn of_build(db: &Connection, id: &str) -> rusqlite::Result<Vec<i64>> {
    let mut select = db.prepare_cached("SELECT part FROM part_builds WHERE invocation = ?")?;
    select.query_map([InvocationAttemptId::parse(id).invocation], |row| row.get(0))?.collect()
}

/// The first and last day with rows of an invocation.
pub(crate) fn days_of_build(db: &Connection, id: &str) -> rusqlite::Result<Option<[Day; 2]>> {
    let mut select = db.prepare_cached(
        "SELECT min(day), max(day) FROM part_builds JOIN parts ON part = id WHERE invocation = ? GROUP BY invocation",
    )?;
    select.query_row([id], |row| Ok([Day(row.get(0)?), Day(row.get(1)?)])).optional()
}

/// `name` is that of the segment, or the key of the file.
pub(crate) fn add(
    db: &Connection,
    (table, day): (RowTable, Day),
    name: &str,
    keys: &BatchKeys,
    source: &BatchSource,
) -> rusqlite::Result<()> {
    let pages = keys.filter.chunks(FILTER_PAGE_BYTES);
    let values =
        (day.0, table.name(), keys.rows, keys.first_us, keys.last_us, pages.len() as i64, name);
    let id = db
        .prepare_cached("INSERT INTO parts VALUES (NULL, ?, ?, ?, ?, ?, ?, ?)")?
        .insert(values)?;
    let mut insert = db.prepare_cached("INSERT INTO part_sources VALUES (?, ?, ?)")?;
    insert.execute(match source {
        BatchSource::RowGroup(file, layout) => (id, Some(to_json(&(file, layout))?), None),
        BatchSource::Segment(content) => (id, None, Some(&content[..])),
    })?;
    let mut insert = db.prepare_cached("INSERT INTO part_builds VALUES (?, ?)")?;
    for invocation in &keys.invocations {
        insert.execute((id, invocation))?;
    }
    let mut insert = db.prepare_cached("INSERT INTO part_filters VALUES (?, ?, ?)")?;
    for (page, bits) in (0..).zip(pages) {
        insert.execute((id, page, bits))?;
    }
    Ok(())
}

/// Deletes a table's batches from the files and segments with these names. Returns their rows.
pub(crate) fn delete_from(
    db: &Connection,
    table: RowTable,
    names: &[String],
) -> rusqlite::Result<usize> {
    names.iter().map(|name| delete(db, "source = ? AND of_table = ?", (name, table.name()))).sum()
}

pub(crate) fn delete_day(db: &Connection, day: Day) -> rusqlite::Result<()> {
    delete(db, "day = ?", [day.0]).map(drop)
}

fn delete(db: &Connection, condition: &str, values: impl Params + Copy) -> rusqlite::Result<usize> {
    for table in ["part_sources", "part_builds", "part_filters"] {
        let delete =
            format!("DELETE FROM {table} WHERE part IN (SELECT id FROM parts WHERE {condition})");
        db.prepare_cached(&delete)?.execute(values)?;
    }
    let mut delete =
        db.prepare_cached(&format!("DELETE FROM parts WHERE {condition} RETURNING row_count"))?;
    delete.query_map(values, |row| Ok(row.get::<_, u32>(0)? as usize))?.sum()
}
