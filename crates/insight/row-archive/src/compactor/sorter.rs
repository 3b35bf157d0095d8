//! Orders the rows of one file by build, so that a build's page reads few row groups.
//!
//! The rows stay JSON lines, and are compressed while they wait. They then take about as much
//! memory as the file will have bytes.

use std::{
    collections::{BTreeMap, VecDeque},
    mem::take,
    sync::Arc,
};

use bbb_rows::{AnyRow, RowTable};
use bytes::Bytes;

use crate::{
    compression::{compress, decompress},
    error::{Error, Result},
    lines::{self, SegmentLines},
    segment::Segment,
};

/// The most uncompressed text of all builds, and of one.
const MAX_OPEN_BYTES: usize = 8 << 20;
const PIECE_BYTES: usize = 512 << 10;
/// The memory of a build's entry, beside its lines.
const BUILD_BYTES: usize = 256;

/// Rows of one table. Within a build they keep their order.
#[derive(Default)]
pub(super) struct Sorter {
    /// The segments that were added, each with its name.
    segments: Vec<(Segment, Arc<str>)>,
    builds: BTreeMap<String, BuildLines>,
    open_bytes: usize,
    packed_bytes: usize,
    /// The segment with a line that [`Self::take_rows`] could not parse.
    pub(super) damaged: Option<Segment>,
}

/// Each line begins with the position of its segment and a space.
#[derive(Default)]
struct BuildLines {
    packed: VecDeque<Bytes>,
    open: String,
}

impl Sorter {
    pub(super) fn add(
        &mut self,
        segment: Segment,
        lines: &SegmentLines,
        table: RowTable,
    ) -> Result<()> {
        let prefix = format!("{} ", self.segments.len());
        self.segments.push((segment, segment.to_string().into()));
        for line in lines.of(table) {
            let build = self.builds.entry(invocation_in(line).to_owned()).or_default();
            build.open.extend([&prefix, line, "\n"]);
            self.open_bytes += line.len();
            if build.open.len() >= PIECE_BYTES {
                self.packed_bytes += build.pack()?;
            }
        }
        if self.open_bytes >= MAX_OPEN_BYTES { self.pack() } else { Ok(()) }
    }

    /// Compresses all lines. Call it after the last segment.
    pub(super) fn pack(&mut self) -> Result<()> {
        self.open_bytes = 0;
        for build in self.builds.values_mut().filter(|build| !build.open.is_empty()) {
            self.packed_bytes += build.pack()?;
        }
        Ok(())
    }

    /// About the memory of the compressed rows, and so the size of their file.
    pub(super) fn bytes(&self) -> u64 {
        (self.packed_bytes + self.builds.len() * BUILD_BYTES) as u64
    }

    pub(super) fn segments(&self) -> impl Iterator<Item = Segment> {
        self.segments.iter().map(|(segment, _)| *segment)
    }

    /// The next rows, each with the name of its segment. Empty at the end.
    pub(super) fn take_rows(&mut self) -> Result<Vec<(Arc<str>, AnyRow)>> {
        let mut text = Vec::new();
        while text.len() < PIECE_BYTES
            && let Some(mut build) = self.builds.first_entry()
        {
            match build.get_mut().packed.pop_front() {
                Some(piece) => text.extend(decompress(&piece)?),
                None => _ = build.remove(),
            }
        }
        let parse = |line: &str| {
            let (position, line) = line.split_once(' ').unwrap_or_default();
            let (segment, name) =
                &self.segments[position.parse::<usize>().map_err(Error::damaged)?];
            let row = lines::parse(line).inspect_err(|_| self.damaged = Some(*segment))?;
            Ok((Arc::clone(name), row))
        };
        str::from_utf8(&text).map_err(Error::damaged)?.lines().map(parse).collect()
    }
}

impl BuildLines {
    /// Returns the compressed size.
    fn pack(&mut self) -> Result<usize> {
        let piece = compress(take(&mut self.open).as_bytes()).map_err(Error::damaged)?;
        let bytes = piece.len();
        self.packed.push_back(piece);
        Ok(bytes)
    }
}

/// The invocation of a row, as far as it decides the order. Quotes inside of values are escaped.
fn invocation_in(line: &str) -> &str {
    let after = line.split_once("\"invocation\":\"").unwrap_or_default().1;
    after.split('"').next().unwrap_or_default()
}
