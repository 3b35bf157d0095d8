//! Gathers rows by column, and encodes them as a Parquet row group. It keeps no row, because
//! thousands of them, each with its own allocations, outgrow the processor's caches.

use std::sync::Arc;

use bbb_rows::{AnyRow, Column, ColumnType, RowTable, Value};
use bytes::Bytes;
use parquet::{
    basic::{Compression, ZstdLevel},
    column::writer::ColumnWriter,
    data_type::ByteArray,
    file::{
        properties::{EnabledStatistics, WriterProperties},
        writer::SerializedFileWriter,
    },
    schema::types::Type,
};

use super::columns::{GROUP_ROWS, columns, field};
use crate::{
    error::{Error, Result},
    keys::{BatchKeys, KeyCollector},
};

/// The most memory that the decoded rows of one group take.
const GROUP_BYTES: usize = 8 << 20;
/// Most texts are empty. The address of `b""` is not mapped, which makes the AVX-512 `memcmp` of
/// glibc many times slower, and the dictionary compares each value.
const EMPTY_TEXT: &[u8] = b" ".split_at(0).0;

/// Writes to a buffer, which the caller empties after each row group.
pub(super) type ParquetWriter = SerializedFileWriter<Vec<u8>>;

pub(super) fn parquet_writer(table: RowTable) -> Result<ParquetWriter> {
    let mut properties = WriterProperties::builder()
        .set_compression(Compression::ZSTD(ZstdLevel::default()))
        .set_offset_index_disabled(true)
        .set_statistics_enabled(EnabledStatistics::None)
        .set_column_statistics_enabled("ts".into(), EnabledStatistics::Chunk)
        .set_column_statistics_enabled("invocation".into(), EnabledStatistics::Chunk);
    for column in columns(table).filter(|column| column.kind != ColumnType::Text) {
        properties = properties.set_column_dictionary_enabled(column.name.into(), false);
    }
    let fields = columns(table).map(field).collect::<Result<_>>()?;
    let schema = Type::group_type_builder(table.name()).with_fields(fields).build()?;
    Ok(ParquetWriter::new(Vec::new(), Arc::new(schema), Arc::new(properties.build()))?)
}

/// The row group that is being filled.
pub(super) struct OpenGroup {
    table: RowTable,
    columns: Vec<ColumnValues>,
    segments: ColumnValues,
    keys: KeyCollector,
    rows: usize,
    row_bytes: usize,
}

impl OpenGroup {
    pub(super) fn new(table: RowTable) -> Self {
        Self {
            table,
            columns: vec![ColumnValues::default(); table.columns().len()],
            segments: ColumnValues::default(),
            keys: KeyCollector::new(table),
            rows: 0,
            row_bytes: 0,
        }
    }

    /// Adds a row, with the name of the segment that it came from.
    pub(super) fn add(&mut self, segment: &str, row: &AnyRow) {
        for (index, values) in self.columns.iter_mut().enumerate() {
            values.push(row.get(index));
        }
        self.segments.push(Value::Text(segment));
        self.keys.add(row);
        self.rows += 1;
        self.row_bytes += row.memory_bytes();
    }

    pub(super) const fn is_empty(&self) -> bool {
        self.rows == 0
    }

    pub(super) const fn is_full(&self) -> bool {
        self.rows == GROUP_ROWS || self.row_bytes >= GROUP_BYTES
    }

    /// Writes the group, and begins the next.
    pub(super) fn write(&mut self, writer: &mut ParquetWriter) -> Result<BatchKeys> {
        let full = std::mem::replace(self, Self::new(self.table));
        let mut group = writer.next_row_group()?;
        for (values, column) in
            full.columns.into_iter().chain([full.segments]).zip(columns(self.table))
        {
            let mut chunk =
                group.next_column()?.ok_or_else(|| Error::damaged("too few columns"))?;
            values.write(chunk.untyped(), column)?;
            chunk.close()?;
        }
        group.close()?;
        full.keys.finish()
    }
}

#[derive(Clone, Default)]
struct ColumnValues {
    /// Parquet's definition levels: 1 for a row with a value, 0 for null.
    levels: Vec<i16>,
    /// Each value, or for a text its length.
    numbers: Vec<i64>,
    texts: String,
}

impl ColumnValues {
    fn push(&mut self, value: Value<'_>) {
        self.levels.push((value != Value::Null).into());
        self.numbers.push(match value {
            Value::Null => return,
            Value::Bool(flag) => flag.into(),
            Value::Int(number) => number,
            Value::Text("") => 0,
            Value::Text(text) => {
                self.texts.push_str(text);
                text.len() as i64
            }
        });
    }

    fn write(self, writer: &mut ColumnWriter<'_>, column: &Column) -> Result<usize> {
        let levels = column.nullable.then_some(&*self.levels);
        Ok(match writer {
            ColumnWriter::BoolColumnWriter(writer) => {
                let flags: Vec<_> = self.numbers.iter().map(|&number| number != 0).collect();
                writer.write_batch(&flags, levels, None)?
            }
            ColumnWriter::Int64ColumnWriter(writer) => {
                writer.write_batch(&self.numbers, levels, None)?
            }
            ColumnWriter::ByteArrayColumnWriter(writer) => {
                let mut rest = Bytes::from(self.texts);
                let texts = self.numbers.iter().map(|&length| match length {
                    0 => Bytes::from_static(EMPTY_TEXT),
                    _ => rest.split_to(length as usize),
                });
                writer.write_batch(&texts.map(ByteArray::from).collect::<Vec<_>>(), levels, None)?
            }
            _ => return Err(Error::damaged("unexpected column type")),
        })
    }
}
