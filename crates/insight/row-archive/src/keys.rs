//! The keys by which rows are looked up, and the Bloom filters that let a query skip row batches
//! without the key. A batch is a Parquet row group, or one table's rows in a journal segment.
//!
//! The compactor and `bbb-row-index` build the filters, and the index tests them.

use std::{
    collections::{BTreeSet, HashSet},
    sync::Arc,
};

use bbb_rows::{AnyRow, RowTable, Value};
use parquet::bloom_filter::Sbbf;
use serde::{Deserialize, Serialize};

use crate::error::Result;

/// A filter is a sequence of *pages*: Bloom filters of at most this size. A lookup reads one page
/// for each batch.
pub const FILTER_PAGE_BYTES: usize = 960;

/// Gives about one false match in 6,000 batches. A search tests hundreds of keys against each.
const FILTER_BYTES_PER_KEY: usize = 3;

/// The block size of Parquet's Bloom filter.
const FILTER_BLOCK_BYTES: usize = 32;

/// What to look up.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LookupKey {
    /// The id of an invocation.
    Invocation(String),
    /// The hash of an action or of an evicted entry, without a size.
    Hash(String),
    /// The shape of an action: a hash of its instance, target, mnemonic and output paths, which
    /// stays the same when its inputs change.
    Shape(i64),
    /// The label of a target.
    Target(String),
}

impl LookupKey {
    /// Selects the filter page for this key: take the result modulo the number of pages.
    pub fn page_selector(&self) -> u32 {
        crc32fast::hash(&self.bytes())
    }

    /// Whether a batch may hold the key, judged by the page that `page_selector` selects. Not for
    /// invocations, which are listed in `BatchKeys::invocations` instead.
    pub fn may_be_in(&self, page: &[u8]) -> bool {
        page.len() >= FILTER_BLOCK_BYTES && Sbbf::new(page).check(&self.bytes())
    }

    pub(crate) fn column(&self, table: RowTable) -> Option<usize> {
        match self {
            Self::Invocation(_) => table.column("invocation"),
            Self::Hash(_) => hash_column(table),
            Self::Shape(_) => table.column("shape"),
            Self::Target(_) => table.column("target"),
        }
    }

    pub(crate) fn matches(&self, value: Value<'_>) -> bool {
        match self {
            Self::Invocation(text) | Self::Target(text) => value == Value::Text(text),
            Self::Hash(hash) => hash_of(value) == hash,
            Self::Shape(shape) => value == Value::Int(*shape),
        }
    }

    /// Text that the JSON form of every matching row contains.
    pub(crate) fn json_fragment(&self) -> String {
        match self {
            Self::Invocation(text) | Self::Hash(text) | Self::Target(text) => {
                serde_json::Value::from(text.as_str()).to_string().trim_matches('"').to_owned()
            }
            Self::Shape(shape) => shape.to_string(),
        }
    }

    fn bytes(&self) -> Vec<u8> {
        match self {
            Self::Invocation(text) | Self::Hash(text) | Self::Target(text) => text.clone().into(),
            Self::Shape(shape) => shape.to_le_bytes().into(),
        }
    }
}

/// Selects the rows of a batch before they are decoded. An empty list selects all.
#[derive(Clone, Debug, Default)]
pub struct RowFilter {
    /// The sorted ids of which a row's invocation must be one.
    pub invocations: Arc<[String]>,
    /// The keys of which a row must have one.
    pub keys: Vec<LookupKey>,
}

impl RowFilter {
    pub(crate) fn has_invocation(&self, id: &str) -> bool {
        self.invocations.is_empty()
            || self.invocations.binary_search_by(|it| it.as_str().cmp(id)).is_ok()
    }

    pub(crate) fn matches(&self, row: &AnyRow) -> bool {
        let has =
            |key: &LookupKey| key.column(row.table()).is_some_and(|at| key.matches(row.get(at)));
        self.has_invocation(invocation_of(row).unwrap_or_default())
            && (self.keys.is_empty() || self.keys.iter().any(has))
    }
}

impl From<LookupKey> for RowFilter {
    fn from(key: LookupKey) -> Self {
        match key {
            LookupKey::Invocation(id) => Self { invocations: [id].into(), keys: Vec::new() },
            key => Self { invocations: Arc::default(), keys: vec![key] },
        }
    }
}

/// What an index knows about a batch. Day files store this with postcard, so the fields are fixed.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct BatchKeys {
    /// The number of rows.
    pub rows: u32,
    /// The earliest `ts`.
    pub first_us: i64,
    /// The latest `ts`.
    pub last_us: i64,
    /// All invocations with rows in the batch.
    pub invocations: Vec<String>,
    /// The pages of the filter for all other keys.
    pub filter: Vec<u8>,
}

impl BatchKeys {
    /// Describes rows of one table.
    pub fn of(table: RowTable, rows: &[AnyRow]) -> Result<Self> {
        let values =
            |column: Option<usize>| rows.iter().filter_map(move |row| Some(row.get(column?)));
        let shapes: Vec<_> = values(table.column("shape")).filter_map(shape_bytes).collect();
        let mut keys: HashSet<&[u8]> = HashSet::with_capacity(2 * rows.len());
        keys.extend(shapes.iter().map(|shape| &shape[..]));
        keys.extend(values(hash_column(table)).map(|value| hash_of(value).as_bytes()));
        keys.extend(values(table.column("target")).map(|value| text_of(value).as_bytes()));
        keys.remove(&b""[..]);
        let mut invocations = BTreeSet::new();
        invocations
            .extend(values(table.column("invocation")).map(text_of).filter(|id| !id.is_empty()));
        let times = || rows.iter().map(|row| row.ts().0);
        Ok(Self {
            rows: rows.len() as u32,
            first_us: times().min().unwrap_or(0),
            last_us: times().max().unwrap_or(0),
            invocations: invocations.into_iter().map(str::to_owned).collect(),
            filter: filter(&keys)?,
        })
    }

    pub(crate) fn heap_bytes(&self) -> usize {
        let ids = self.invocations.iter().map(|id| size_of::<String>() + id.len());
        self.filter.len() + ids.sum::<usize>()
    }
}

/// The invocation that a row belongs to, if any.
pub fn invocation_of(row: &AnyRow) -> Option<&str> {
    Some(text_of(row.get(row.table().column("invocation")?))).filter(|id| !id.is_empty())
}

fn filter(keys: &HashSet<&[u8]>) -> Result<Vec<u8>> {
    let bytes = (keys.len() * FILTER_BYTES_PER_KEY).next_multiple_of(FILTER_BLOCK_BYTES);
    let empty = vec![0; bytes.min(FILTER_PAGE_BYTES)];
    let count = bytes.div_ceil(FILTER_PAGE_BYTES);
    let mut pages: Vec<_> = (0..count).map(|_| Sbbf::new(&empty)).collect();
    for &key in keys {
        pages[crc32fast::hash(key) as usize % count].insert(key);
    }
    let mut filter = Vec::with_capacity(count * empty.len());
    for page in pages {
        page.write_bitset(&mut filter)?;
    }
    Ok(filter)
}

fn hash_column(table: RowTable) -> Option<usize> {
    table.column("action").or_else(|| table.column("digest"))
}

/// `None` for the shape 0, which means not known.
fn shape_bytes(value: Value<'_>) -> Option<[u8; 8]> {
    if let Value::Int(shape @ 1..) = value { Some(shape.to_le_bytes()) } else { None }
}

fn hash_of(digest: Value<'_>) -> &str {
    let digest = text_of(digest);
    digest.rsplit_once('/').map_or(digest, |(hash, _size)| hash)
}

pub(crate) fn text_of(value: Value<'_>) -> &str {
    if let Value::Text(text) = value { text } else { "" }
}
