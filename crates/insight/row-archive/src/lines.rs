//! The content of a journal segment: one line `{"TABLE":{COLUMNS}}` for each row, compressed with
//! zstd.

use std::{borrow::Cow, collections::BTreeSet};

use bbb_rows::{AnyRow, RowTable};
use bytes::Bytes;
use zstd::zstd_safe::find_frame_compressed_size;

use crate::{
    compression::{compress, decompress},
    error::{Error, Result},
    keys::{LookupKey, RowFilter, invocation_of},
    tombstone::Tombstones,
};

/// An index keeps a large segment as this many zstd frames, so that a lookup decompresses only the
/// frame of its build.
const FRAMES: usize = 32;
const MIN_FRAMED_ROWS: usize = 256;
/// Searching a line for more texts than this takes as long as parsing it.
const MAX_NEEDLES: usize = 8;

/// A decompressed segment.
#[derive(Debug)]
pub struct SegmentLines(String);

impl SegmentLines {
    /// Decompresses `content`.
    pub fn decode(content: &[u8]) -> Result<Self> {
        String::from_utf8(decompress(content)?).map(Self).map_err(Error::damaged)
    }

    /// Visits the rows of `table` that `tombstones` leave, or the error of a damaged line. Returns
    /// them in the form that an index keeps for [`decode_rows`].
    pub fn frame_by_build(
        &self,
        table: RowTable,
        tombstones: &Tombstones,
        mut visit: impl FnMut(Result<&AnyRow>),
    ) -> Result<Bytes> {
        let is_small = self.of(table).nth(MIN_FRAMED_ROWS - 1).is_none();
        let count = if is_small { 1 } else { FRAMES };
        let mut frames = vec![Vec::<Cow<'_, str>>::new(); count];
        for line in self.of(table) {
            match parse(line) {
                Err(error) => visit(Err(error)),
                Ok(ref row) if tombstones.hides(row) => {}
                Ok(ref mut row) => {
                    let line = if tombstones.scrub_name(row) {
                        serde_json::to_string(row).map_err(Error::damaged)?.into()
                    } else {
                        line.into()
                    };
                    frames[frame_of(invocation_of(row).unwrap_or_default()) % count].push(line);
                    visit(Ok(row));
                }
            }
        }
        let frames = frames
            .iter()
            .map(|lines| compress((lines.join("\n") + "\n").as_bytes()).map_err(Error::damaged));
        Ok(frames.collect::<Result<Vec<_>>>()?.concat().into())
    }

    pub(crate) fn of(&self, table: RowTable) -> impl Iterator<Item = &str> {
        let start = format!("{{\"{}\":", table.name());
        split(&self.0).filter(move |line| line.starts_with(&start))
    }
}

/// The content of a segment with these rows.
pub fn encode_rows(rows: &[AnyRow]) -> Result<Bytes> {
    let mut lines = Vec::new();
    for row in rows {
        serde_json::to_writer(&mut lines, row).map_err(Error::damaged)?;
        lines.push(b'\n');
    }
    compress(&lines).map_err(Error::damaged)
}

/// The rows of one table in a segment, or those of them that pass `filter`.
pub fn decode_rows(
    content: &[u8],
    table: RowTable,
    filter: Option<&RowFilter>,
) -> Result<Vec<AnyRow>> {
    let Some(filter) = filter else {
        return SegmentLines::decode(content)?.of(table).map(parse).collect();
    };
    let needles: Vec<_> = match (&*filter.invocations, filter.keys.len()) {
        (_, 1..=MAX_NEEDLES) => filter.keys.iter().map(LookupKey::json_fragment).collect(),
        ([only], _) => vec![LookupKey::Invocation(only.clone()).json_fragment()],
        _ => vec![String::new()],
    };
    let mut rows = Vec::new();
    for frame in frames_with(content, &filter.invocations) {
        let lines = SegmentLines::decode(frame)?;
        for line in lines.of(table).filter(|line| needles.iter().any(|it| line.contains(it))) {
            rows.extend(Some(parse(line)?).filter(|row| filter.matches(row)));
        }
    }
    Ok(rows)
}

/// Like `text.split('\n')`, but with vector instructions.
pub(crate) fn split(text: &str) -> impl Iterator<Item = &str> {
    let mut start = 0;
    let ends = memchr::memchr_iter(b'\n', text.as_bytes()).chain([text.len()]);
    ends.map(move |end| &text[std::mem::replace(&mut start, end + 1)..end])
}

/// Unknown columns are skipped.
pub(crate) fn parse(line: &str) -> Result<AnyRow> {
    let mut row: AnyRow = serde_json::from_str(line).map_err(Error::damaged)?;
    row.hide_private_digests();
    Ok(row)
}

/// The parts of `content` that can have rows of these invocations.
fn frames_with<'a>(content: &'a [u8], invocations: &[String]) -> Vec<&'a [u8]> {
    let mut rest = content;
    let next_frame = || rest.split_off(..find_frame_compressed_size(rest).ok()?);
    let frames: Vec<_> = std::iter::from_fn(next_frame).collect();
    if frames.len() != FRAMES || invocations.is_empty() {
        return vec![content];
    }
    let wanted: BTreeSet<_> = invocations.iter().map(|id| frame_of(id)).collect();
    wanted.into_iter().map(|at| frames[at]).collect()
}

fn frame_of(invocation: &str) -> usize {
    crc32fast::hash(invocation.as_bytes()) as usize % FRAMES
}
