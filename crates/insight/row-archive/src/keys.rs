//! The keys by which rows are looked up, and the Bloom filters that let a query skip row batches
//! without the key. A batch is a Parquet row group, or one table's rows in a journal segment.
//!
//! The compactor and `bbb-row-index` build the filters, and the index tests them.

use std::{ops::Range, sync::Arc};

use bbb_rows::{AnyRow, RowTable, Value};
use hashbrown::HashSet;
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
    pub(crate) fn heap_bytes(&self) -> usize {
        let ids = self.invocations.iter().map(|id| size_of::<String>() + id.len());
        self.filter.len() + ids.sum::<usize>()
    }
}

/// Makes the [`BatchKeys`] of rows that come one by one.
#[derive(Debug)]
pub struct KeyCollector {
    /// The columns of the shape, the hash, the target and the invocation.
    columns: [Option<usize>; 4],
    times_us: Vec<i64>,
    invocations: HashSet<String>,
    /// All other keys, one after the other.
    joined: Vec<u8>,
    ranges: Vec<Range<usize>>,
}

impl KeyCollector {
    /// A collector for rows of `table`.
    pub fn new(table: RowTable) -> Self {
        let [shape, target, invocation] =
            ["shape", "target", "invocation"].map(|it| table.column(it));
        Self {
            columns: [shape, hash_column(table), target, invocation],
            times_us: Vec::new(),
            invocations: HashSet::new(),
            joined: Vec::new(),
            ranges: Vec::new(),
        }
    }

    /// Notes the keys of a row.
    pub fn add(&mut self, row: &AnyRow) {
        let [shape, hash, target, invocation] =
            self.columns.map(|column| column.map_or(Value::Null, |at| row.get(at)));
        // The shape 0 means not known.
        if let Value::Int(shape @ 1..) = shape {
            self.add_key(&shape.to_le_bytes());
        }
        self.add_key(hash_of(hash).as_bytes());
        self.add_key(text_of(target).as_bytes());
        self.invocations.get_or_insert_with(text_of(invocation), str::to_owned);
        self.times_us.push(row.ts().0);
    }

    /// Builds the filter.
    pub fn finish(self) -> Result<BatchKeys> {
        let mut invocations: Vec<_> =
            self.invocations.into_iter().filter(|id| !id.is_empty()).collect();
        invocations.sort_unstable();
        Ok(BatchKeys {
            rows: self.times_us.len() as u32,
            first_us: self.times_us.iter().copied().min().unwrap_or(0),
            last_us: self.times_us.iter().copied().max().unwrap_or(0),
            invocations,
            filter: filter(&self.ranges.into_iter().map(|range| &self.joined[range]).collect())?,
        })
    }

    fn add_key(&mut self, key: &[u8]) {
        if !key.is_empty() {
            self.ranges.push(self.joined.len()..self.joined.len() + key.len());
            self.joined.extend_from_slice(key);
        }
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

fn hash_of(digest: Value<'_>) -> &str {
    let digest = text_of(digest);
    digest.rsplit_once('/').map_or(digest, |(hash, _size)| hash)
}

pub(crate) fn text_of(value: Value<'_>) -> &str {
    if let Value::Text(text) = value { text } else { "" }
}
