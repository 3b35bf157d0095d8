//! The stored formats of the bucket's index. As in an LSM tree, a manifest lists immutable sorted
//! runs, and each run consists of pages of entries. Does no I/O.
//!
//! ```text
//! manifest = protobuf message, checksum (32 bytes of BLAKE3); notices and saved progress have the same form
//! page     = entries in the order of their keys, checksum (32 bytes of BLAKE3, also over the page's name)
//! ```

use std::{collections::BTreeMap, ops::Range};

use bbb_bucket_layout::damage::Damage;
use bytes::Bytes;
use prost::Message;

use super::{
    entry::{ENTRY_BYTES, Entry, Key, PackId, SeriesId},
    times::JOB_GRACE_S,
};

/// A run has at most `1 << MAX_BITS` pages, which hold 68 billion entries.
pub(super) const MAX_BITS: u32 = 24;

/// The root of the index. Its sorted runs, plus the packs from each series' `end` on, hold all
/// entries.
#[derive(Clone, PartialEq, Message)]
pub(super) struct Manifest {
    #[prost(message, repeated, tag = "1")]
    pub(super) runs: Vec<SortedRun>,
    #[prost(btree_map = "fixed64, message", tag = "2")]
    pub(super) series: BTreeMap<SeriesId, SeriesCoverage>,
    /// When the last sweep finished, or the bucket was created. Times are Unix seconds by the
    /// server's clock.
    #[prost(uint32, tag = "3")]
    pub(super) swept_at: u32,
    /// To keep the bucket within its size limit, entries last used before this time expire at
    /// `evicted_at`.
    #[prost(uint32, tag = "4")]
    pub(super) evicted_before: u32,
    #[prost(uint32, tag = "5")]
    pub(super) evicted_at: u32,
    /// This share of the entries last used in the minute from `evicted_before` expires too (see
    /// `ages.rs`). A stored manifest may lack this field and the following ones, which only
    /// makes nodes evict less or repeat work.
    #[prost(uint32, tag = "6")]
    pub(super) evicted_share: u32,
    /// The size limit of that eviction; 0 if there is none.
    #[prost(uint64, tag = "7")]
    pub(super) evicted_for_bytes: u64,
    /// The start time of the last sweep that compacted the index.
    #[prost(uint32, tag = "8")]
    pub(super) compacted_at: u32,
    /// The ID of the last sorted run that was built by reading pack tables again. Such a run can
    /// bring entries back, so a change invalidates running sweeps.
    #[prost(fixed64, tag = "9")]
    pub(super) rebuilt_run_id: u64,
    /// The size of the packs that the runs cover. A sweep measures it, and checkpoints add to it.
    #[prost(uint64, optional, tag = "10")]
    pub(super) stored_bytes: Option<u64>,
}

/// How much of a series the runs contain.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub(super) struct SeriesCoverage {
    /// The number of the first pack whose entries are in no sorted run.
    #[prost(uint32, tag = "1")]
    pub(super) end: u32,
    /// When the series was closed; 0 while it can grow.
    #[prost(uint32, tag = "2")]
    pub(super) closed_at: u32,
}

/// Entries sorted by key, in `1 << bits` pages. The first bits of a key are the number of its page.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub(super) struct SortedRun {
    #[prost(fixed64, tag = "1")]
    pub(super) id: u64,
    #[prost(uint32, tag = "2")]
    pub(super) bits: u32,
    #[prost(uint64, tag = "3")]
    pub(super) entries: u64,
}

impl SortedRun {
    pub(super) fn total_entries(runs: &[Self]) -> u64 {
        runs.iter().map(|run| run.entries).sum()
    }

    pub(super) const fn page_numbers(self) -> Range<u32> {
        0..1 << self.bits
    }

    pub(super) fn pages(self) -> impl Iterator<Item = PageId> {
        self.page_numbers().map(move |number| PageId { run: self.id, number })
    }
}

impl Manifest {
    pub(super) fn to_bytes(&self) -> Vec<u8> {
        encode_message(self, "manifest")
    }

    pub(super) fn parse(object: &Bytes) -> Result<Self, Damage> {
        let manifest = Some(parse_message::<Self>(object, "manifest")?);
        let manifest = manifest.filter(|it| it.runs.iter().all(|run| run.bits <= MAX_BITS));
        manifest.ok_or_else(|| Damage::new("is not a manifest"))
    }

    pub(super) fn is_closed(&self, series: SeriesId) -> bool {
        self.series.get(&series).is_some_and(|covered| covered.closed_at != 0)
    }

    /// The number of the first pack of a series that the runs lack.
    pub(super) fn end(&self, series: SeriesId) -> u32 {
        self.series.get(&series).map_or(0, |covered| covered.end)
    }

    /// Whether the sorted runs include the entries of a pack that was written at the time
    /// `written`.
    pub(super) fn covers(&self, id: PackId, written: u32) -> bool {
        self.series.get(&id.series).map_or(self.may_forget_series(written), |it| id.number < it.end)
    }

    /// Whether a series that was closed at this time may be left out of the manifest, because a
    /// later sweep has indexed any pack of it that arrived late.
    pub(super) const fn may_forget_series(&self, closed_at: u32) -> bool {
        closed_at.saturating_add(JOB_GRACE_S) < self.swept_at
    }

    /// The `bits` of the largest run.
    pub(super) fn bits(&self) -> u32 {
        self.runs.iter().map(|run| run.bits).max().unwrap_or(0)
    }

    /// Whether the manifest has an eviction that was planned for a limit below `limit_bytes`.
    pub(super) fn evicts_below(&self, limit_bytes: u64) -> bool {
        (1..limit_bytes).contains(&self.evicted_for_bytes)
    }

    pub(super) fn without_eviction(&self) -> Self {
        Self {
            evicted_before: 0,
            evicted_at: 0,
            evicted_share: 0,
            evicted_for_bytes: 0,
            ..self.clone()
        }
    }

    /// This manifest with `new` in place of those runs of `old` that it has.
    pub(super) fn replace_runs(&self, old: &[SortedRun], new: SortedRun) -> Self {
        let kept = self.runs.iter().copied().filter(|run| !old.contains(run) && run.id != new.id);
        Self { runs: kept.chain([new]).collect(), ..self.clone() }
    }
}

/// Names a page.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct PageId {
    pub(super) run: u64,
    pub(super) number: u32,
}

impl PageId {
    fn to_bytes(self) -> Vec<u8> {
        [&self.run.to_le_bytes()[..], &self.number.to_le_bytes()].concat()
    }
}

/// The verified entries of a page, still encoded.
#[derive(Clone, Debug)]
pub(super) struct Page(Bytes);

impl Page {
    /// The object for sorted entries.
    pub(super) fn encode(id: PageId, entries: &[Entry]) -> Vec<u8> {
        let mut object = Vec::with_capacity(entries.len() * ENTRY_BYTES + blake3::OUT_LEN);
        entries.iter().for_each(|entry| entry.encode(&mut object));
        append_checksum(object, &id.to_bytes())
    }

    pub(super) fn parse(id: PageId, object: &Bytes) -> Result<Self, Damage> {
        strip_checksum(object, &id.to_bytes()).map(Self)
    }

    pub(super) fn len(&self) -> usize {
        self.0.len()
    }

    pub(super) fn get(&self, key: Key) -> Option<Entry> {
        let (entries, _) = self.0.as_chunks::<ENTRY_BYTES>();
        let at = entries.binary_search_by(|entry| entry[..key.0.len()].cmp(&key.0)).ok()?;
        Some(Entry::decode(&entries[at]))
    }

    pub(super) fn entries(&self) -> impl Iterator<Item = Entry> {
        self.0.as_chunks().0.iter().map(Entry::decode)
    }
}

/// Encodes a message and appends a checksum, which also covers `kind`.
pub(super) fn encode_message(message: &impl Message, kind: &str) -> Vec<u8> {
    append_checksum(message.encode_to_vec(), kind.as_bytes())
}

pub(super) fn parse_message<M: Message + Default>(object: &Bytes, kind: &str) -> Result<M, Damage> {
    M::decode(strip_checksum(object, kind.as_bytes())?)
        .map_err(|_| Damage::new(format!("is not a {kind}")))
}

pub(super) fn append_checksum(mut content: Vec<u8>, name: &[u8]) -> Vec<u8> {
    let checksum = checksum(&content, name);
    content.extend_from_slice(checksum.as_bytes());
    content
}

fn strip_checksum(object: &Bytes, name: &[u8]) -> Result<Bytes, Damage> {
    match object.split_last_chunk() {
        Some((content, stored)) if checksum(content, name).as_bytes() == stored => {
            Ok(object.slice(..content.len()))
        }
        _ => Err(Damage::new("has a wrong checksum")),
    }
}

fn checksum(content: &[u8], name: &[u8]) -> blake3::Hash {
    blake3::Hasher::new_derive_key("buildbuildbuild index 2")
        .update(content)
        .update(name)
        .finalize()
}

/// The content of the object that registers a series with `count` packs.
pub(super) fn registration(count: u32) -> String {
    format!("{count} {count}\n")
}

/// The number of packs that a registration states. It is written twice, in place of a checksum.
pub(super) fn parse_registration(content: &[u8]) -> Result<u32, Damage> {
    let numbers = str::from_utf8(content).ok().and_then(|text| text.trim_end().split_once(' '));
    let end = numbers.filter(|(one, other)| one == other).and_then(|(end, _)| end.parse().ok());
    end.ok_or_else(|| Damage::new("is not a registration"))
}
