//! Orders the rows of one file by build, so that a build's page reads few row groups.
//!
//! The rows stay JSON lines, and are compressed while they wait. They then take about as much
//! memory as the file will have bytes.

use std::{
    collections::{BTreeMap, VecDeque},
    mem::take,
    sync::LazyLock,
};

use bbb_rows::RowTable;
use bytes::Bytes;
use memchr::memmem::Finder;

use crate::{
    compression::{compress, decompress},
    day_file::AddRow,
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
    segments: Vec<(Segment, String)>,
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
        self.segments.push((segment, segment.to_string()));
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

    /// Passes the next rows to `add`, each with the name of its segment.
    pub(super) fn take_rows(&mut self, add: &mut AddRow<'_>) -> Result<()> {
        let mut taken_bytes = 0;
        while taken_bytes < PIECE_BYTES
            && let Some(mut build) = self.builds.first_entry()
        {
            let Some(piece) = build.get_mut().packed.pop_front() else {
                build.remove();
                continue;
            };
            let text = String::from_utf8(decompress(&piece)?).map_err(Error::damaged)?;
            taken_bytes += text.len();
            for (position, line) in lines::split(&text).filter_map(|line| line.split_once(' ')) {
                let (segment, name) =
                    &self.segments[position.parse::<usize>().map_err(Error::damaged)?];
                let mut row = lines::parse(line).inspect_err(|_| self.damaged = Some(*segment))?;
                add(name, &mut row)?;
            }
        }
        Ok(())
    }

    pub(super) fn is_empty(&self) -> bool {
        self.builds.is_empty()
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
    static KEY: LazyLock<Finder<'_>> = LazyLock::new(|| Finder::new("\"invocation\":\""));
    let after = KEY.find(line.as_bytes()).map_or("", |at| &line[at + KEY.needle().len()..]);
    after.split('"').next().unwrap_or_default()
}
