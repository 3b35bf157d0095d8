//! The Parquet columns of a table, and the decoding of a row group. A group can be decoded without
//! the file's footer, so a lookup needs one range request for each group.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
    sync::Arc,
};

use bbb_rows::{AnyRow, Column, ColumnType, RowTable, Value};
use bytes::Bytes;
use parquet::{
    basic::{Compression, LogicalType, Repetition, TimeUnit, Type as Physical, ZstdLevel},
    column::reader::ColumnReaderImpl,
    data_type::{BoolType, ByteArrayType, DataType, Int64Type},
    file::{
        metadata::{ColumnChunkMetaData, RowGroupMetaData},
        serialized_reader::SerializedPageReader,
    },
    schema::types::{ColumnDescriptor, Type},
};
use serde::{Deserialize, Serialize};

use crate::{
    error::{Error, Result},
    keys::{RowFilter, text_of},
};

/// The most rows in a row group. A lookup reads whole groups.
pub(super) const GROUP_ROWS: usize = 8192;

/// Parquet's definition level of a null.
const NULL_LEVEL: i16 = 0;

/// The last column of every file. With it, a query engine such as DuckDB can read the day files
/// together with the journal's segments without counting a row twice.
const SEGMENT: Column = Column {
    name: "segment",
    kind: ColumnType::Text,
    nullable: false,
    doc: "The segment that the row came from.",
    words: &[],
};

/// Where a row group lies in its file. It is enough to decode the group without the footer.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct GroupLayout {
    table: RowTable,
    rows: usize,
    /// The bytes of the file to pass to [`GroupLayout::decode`].
    pub range: Range<u64>,
    /// Offset within `range` and length of each column of this release; `None` if the file lacks
    /// it.
    chunks: Vec<Option<(u64, u64)>>,
}

impl GroupLayout {
    pub(super) fn of(table: RowTable, group: &RowGroupMetaData) -> Result<Self> {
        let ranges = || group.columns().iter().map(ColumnChunkMetaData::byte_range);
        let start = ranges().map(|(start, _)| start).min().unwrap_or(0);
        let end = ranges().map(|(start, length)| start + length).max().unwrap_or(0);
        let chunk = |column: &Column| {
            let chunk =
                group.columns().iter().find(|chunk| chunk.column_descr().name() == column.name)?;
            let (offset, length) = chunk.byte_range();
            Some((offset - start, length))
        };
        let rows = usize::try_from(group.num_rows()).ok().filter(|&rows| rows <= GROUP_ROWS);
        let rows = rows.ok_or_else(|| Error::damaged("a row group is too large"))?;
        Ok(Self { table, rows, range: start..end, chunks: columns(table).map(chunk).collect() })
    }

    /// The number of rows.
    pub const fn rows(&self) -> usize {
        self.rows
    }

    /// The rows of the group, or those that pass `filter`.
    pub fn decode(&self, bytes: &Bytes, filter: Option<&RowFilter>) -> Result<Vec<AnyRow>> {
        let selected = self.select(bytes, filter.unwrap_or(&RowFilter::default()))?;
        let mut rows = vec![self.table.empty_row(); selected.len()];
        for column in 0..self.table.columns().len() {
            self.visit(bytes, column, &selected, &mut |row, value| rows[row].set(column, value))?;
        }
        rows.iter_mut().for_each(AnyRow::hide_private_digests);
        Ok(rows)
    }

    /// The numbers of the rows that pass `filter`, in ascending order.
    fn select(&self, bytes: &Bytes, filter: &RowFilter) -> Result<Vec<usize>> {
        let mut selected: Vec<_> = (0..self.rows).collect();
        if !filter.invocations.is_empty() {
            let Some(column) = self.table.column("invocation") else { return Ok(Vec::new()) };
            selected =
                self.rows_where(bytes, column, &selected, |id| filter.has_invocation(text_of(id)))?;
        }
        if filter.keys.is_empty() {
            return Ok(selected);
        }
        let mut keys_by_column = BTreeMap::<_, Vec<_>>::new();
        for key in &filter.keys {
            if let Some(column) = key.column(self.table) {
                keys_by_column.entry(column).or_default().push(key);
            }
        }
        let mut with_any_key = BTreeSet::new();
        for (column, keys) in keys_by_column {
            let has_key = |value: Value<'_>| keys.iter().any(|key| key.matches(value));
            with_any_key.extend(self.rows_where(bytes, column, &selected, has_key)?);
        }
        Ok(Vec::from_iter(with_any_key))
    }

    /// Those of the rows `among` whose value in `column` passes.
    fn rows_where(
        &self,
        bytes: &Bytes,
        column: usize,
        among: &[usize],
        passes: impl Fn(Value<'_>) -> bool,
    ) -> Result<Vec<usize>> {
        let mut passed = Vec::new();
        self.visit(bytes, column, among, &mut |position, value| {
            if passes(value) {
                passed.push(among[position]);
            }
        })?;
        Ok(passed)
    }

    /// The column `segment`.
    pub(super) fn segments(&self, bytes: &Bytes) -> Result<Vec<Arc<str>>> {
        let all: Vec<_> = (0..self.rows).collect();
        let mut names: Vec<_> = all.iter().map(|_| Arc::default()).collect();
        // It follows the columns of the table.
        let column = self.table.columns().len();
        self.visit(bytes, column, &all, &mut |row, value| names[row] = text_of(value).into())?;
        Ok(names)
    }

    /// Calls `visit` with the position in `selected` and the value, for each selected row that has
    /// one.
    fn visit(
        &self,
        bytes: &Bytes,
        index: usize,
        selected: &[usize],
        visit: &mut dyn FnMut(usize, Value<'_>),
    ) -> Result<()> {
        let Some(&Some((offset, length))) = self.chunks.get(index) else { return Ok(()) };
        let column = self.table.columns().get(index).unwrap_or(&SEGMENT);
        let descriptor = descriptor(column)?;
        let chunk = ColumnChunkMetaData::builder(Arc::clone(&descriptor))
            .set_compression(Compression::ZSTD(ZstdLevel::default()))
            .set_data_page_offset(offset as i64)
            .set_total_compressed_size(length as i64)
            .build()?;
        let page_locations = None;
        let pages =
            SerializedPageReader::new(Arc::new(bytes.clone()), &chunk, self.rows, page_locations)?;
        let pages = Box::new(pages);
        match column.kind {
            ColumnType::Bool => {
                let reader = ColumnReaderImpl::<BoolType>::new(descriptor, pages);
                read_column(reader, selected, |row, &flag| visit(row, Value::Bool(flag)))
            }
            ColumnType::Int | ColumnType::Timestamp => {
                let reader = ColumnReaderImpl::<Int64Type>::new(descriptor, pages);
                read_column(reader, selected, |row, &number| visit(row, Value::Int(number)))
            }
            ColumnType::Text => {
                let reader = ColumnReaderImpl::<ByteArrayType>::new(descriptor, pages);
                read_column(reader, selected, |row, text| {
                    visit(row, text.as_utf8().map_or(Value::Null, Value::Text));
                })
            }
        }
    }
}

/// Visits the rows in `selected`, which must ascend, as `GroupLayout::visit` does.
fn read_column<T: DataType>(
    mut reader: ColumnReaderImpl<T>,
    selected: &[usize],
    mut visit: impl FnMut(usize, &T::T),
) -> Result<()> {
    let mut levels = Vec::new();
    let mut values = Vec::new();
    let mut next_row = 0;
    let mut position = 0;
    for consecutive in selected.chunk_by(|row, next| row + 1 == *next) {
        levels.clear();
        values.clear();
        reader.skip_records(consecutive[0] - next_row)?;
        let repetition_levels = None;
        let (rows_read, ..) = reader.read_records(
            consecutive.len(),
            Some(&mut levels),
            repetition_levels,
            &mut values,
        )?;
        if rows_read < consecutive.len() {
            return Err(Error::damaged("a column is too short"));
        }
        // A column that cannot be null has no levels.
        let present = (0..consecutive.len()).filter(|&row| levels.get(row) != Some(&NULL_LEVEL));
        present.zip(&values).for_each(|(row, value)| visit(position + row, value));
        next_row = consecutive[0] + consecutive.len();
        position += consecutive.len();
    }
    Ok(())
}

pub(super) fn columns(table: RowTable) -> impl Iterator<Item = &'static Column> {
    table.columns().iter().chain([&SEGMENT])
}

/// What a reader would otherwise learn of a column from the footer.
fn descriptor(column: &Column) -> Result<Arc<ColumnDescriptor>> {
    let max_definition_level = i16::from(column.nullable);
    // No column is a list.
    let max_repetition_level = 0;
    let path = column.name.into();
    Ok(Arc::new(ColumnDescriptor::new(
        field(column)?,
        max_definition_level,
        max_repetition_level,
        path,
    )))
}

pub(super) fn field(column: &Column) -> Result<Arc<Type>> {
    let (physical, logical) = match column.kind {
        ColumnType::Bool => (Physical::BOOLEAN, None),
        ColumnType::Int => (Physical::INT64, None),
        ColumnType::Timestamp => {
            (
                Physical::INT64,
                Some(LogicalType::timestamp(/* is_adjusted_to_utc */ true, TimeUnit::MICROS)),
            )
        }
        ColumnType::Text => (Physical::BYTE_ARRAY, Some(LogicalType::String)),
    };
    let repetition = if column.nullable { Repetition::OPTIONAL } else { Repetition::REQUIRED };
    let field = Type::primitive_type_builder(column.name, physical).with_logical_type(logical);
    Ok(Arc::new(field.with_repetition(repetition).build()?))
}
