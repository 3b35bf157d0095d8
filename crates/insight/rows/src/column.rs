//! Access to rows by column, for code that treats all tables alike: Parquet, SQL and the manual.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

/// A row of one table. The first columns are always `ts`, `instance` and `node`.
pub trait Row: Clone + Default + Serialize + DeserializeOwned + Send + Sync + 'static {
    /// The name of the table.
    const NAME: &'static str;
    /// What one row stands for.
    const DOC: &'static str;
    /// The columns, in the order of [`Row::get`]. New ones go last.
    const COLUMNS: &'static [Column];

    /// The value of the column with this index; null past the last one.
    fn get(&self, column: usize) -> Value<'_>;
    /// Sets the column with this index. Null, or a value of another type, empties it.
    fn set(&mut self, column: usize, value: Value<'_>);
    /// The length of all free text in the row.
    fn text_bytes(&self) -> usize;
}

/// One column of a table.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub struct Column {
    /// The name in JSON, Parquet and SQL. No name needs quotes in SQL.
    pub name: &'static str,
    /// The type of its values.
    pub kind: ColumnType,
    /// Whether values can be null. Other columns use `""`, 0 or false for "not known".
    pub nullable: bool,
    /// The column's description in the manual.
    pub doc: &'static str,
    /// The stored text and the meaning of each variant; empty unless the column is an enumeration.
    pub words: &'static [(&'static str, &'static str)],
}

/// The type of a column.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum ColumnType {
    /// [`Value::Bool`].
    Bool,
    /// [`Value::Int`].
    Int,
    /// [`Value::Int`]: microseconds since 1970, UTC.
    Timestamp,
    /// [`Value::Text`].
    Text,
}

/// The value of one column in one row.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Value<'a> {
    /// SQL's `NULL`; only nullable columns have it.
    Null,
    /// A flag; SQLite stores it as 0 or 1.
    Bool(bool),
    /// A number or a timestamp.
    Int(i64),
    /// UTF-8 text.
    Text(&'a str),
}

/// Microseconds since 1970, UTC. A number in JSON.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
#[serde(transparent)]
pub struct Timestamp(pub i64);

impl Timestamp {
    /// The time of this machine's clock.
    pub fn now() -> Self {
        SystemTime::now().into()
    }

    /// Microseconds from `earlier` to this time; 0 if `earlier` is later.
    pub fn micros_since(self, earlier: Self) -> u64 {
        u64::try_from(self.0.saturating_sub(earlier.0)).unwrap_or(0)
    }
}

impl From<SystemTime> for Timestamp {
    fn from(time: SystemTime) -> Self {
        let micros = time.duration_since(UNIX_EPOCH).unwrap_or_default().as_micros();
        Self(i64::try_from(micros).unwrap_or(i64::MAX))
    }
}

impl From<Timestamp> for SystemTime {
    fn from(time: Timestamp) -> Self {
        UNIX_EPOCH + Duration::from_micros(time.micros_since(Timestamp(0)))
    }
}

/// A Rust type that a column can have. Its default is the empty value, which JSON leaves out.
pub trait Cell: Default + PartialEq {
    /// See [`Column::kind`].
    const TYPE: ColumnType;
    /// See [`Column::nullable`].
    const NULLABLE: bool = false;
    /// See [`Column::words`].
    const WORDS: &'static [(&'static str, &'static str)] = &[];

    /// The value as it is stored.
    fn to_value(&self) -> Value<'_>;
    /// Reads a stored value; `None` if it does not fit this type.
    fn from_value(value: Value<'_>) -> Option<Self>;
    /// The length of the free text in this value.
    fn text_bytes(&self) -> usize {
        0
    }
}

pub(crate) fn is_empty<T: Cell>(cell: &T) -> bool {
    *cell == T::default()
}

impl Cell for String {
    const TYPE: ColumnType = ColumnType::Text;

    fn to_value(&self) -> Value<'_> {
        Value::Text(self)
    }

    fn from_value(value: Value<'_>) -> Option<Self> {
        if let Value::Text(text) = value { Some(text.to_owned()) } else { None }
    }

    fn text_bytes(&self) -> usize {
        self.len()
    }
}

impl Cell for bool {
    const TYPE: ColumnType = ColumnType::Bool;

    fn to_value(&self) -> Value<'_> {
        Value::Bool(*self)
    }

    fn from_value(value: Value<'_>) -> Option<Self> {
        match value {
            Value::Bool(value) => Some(value),
            // SQLite stores booleans as numbers.
            Value::Int(value) => Some(value != 0),
            Value::Null | Value::Text(_) => None,
        }
    }
}

impl Cell for i64 {
    const TYPE: ColumnType = ColumnType::Int;

    fn to_value(&self) -> Value<'_> {
        Value::Int(*self)
    }

    fn from_value(value: Value<'_>) -> Option<Self> {
        if let Value::Int(number) = value { Some(number) } else { None }
    }
}

impl Cell for u64 {
    const TYPE: ColumnType = ColumnType::Int;

    fn to_value(&self) -> Value<'_> {
        Value::Int(i64::try_from(*self).unwrap_or(i64::MAX))
    }

    fn from_value(value: Value<'_>) -> Option<Self> {
        i64::from_value(value)?.try_into().ok()
    }
}

impl Cell for Timestamp {
    const TYPE: ColumnType = ColumnType::Timestamp;

    fn to_value(&self) -> Value<'_> {
        Value::Int(self.0)
    }

    fn from_value(value: Value<'_>) -> Option<Self> {
        i64::from_value(value).map(Self)
    }
}

impl Cell for Option<i64> {
    const TYPE: ColumnType = ColumnType::Int;
    const NULLABLE: bool = true;

    fn to_value(&self) -> Value<'_> {
        self.map_or(Value::Null, Value::Int)
    }

    fn from_value(value: Value<'_>) -> Option<Self> {
        Some(i64::from_value(value))
    }
}
