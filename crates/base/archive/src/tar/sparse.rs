//! Reads the maps of sparse files (the GNU tar manual, "Storing Sparse Files"). The archive holds
//! only a file's *regions* of data, and the map gives their offsets and lengths.
//!
//! | format | where the map is |
//! |---|---|
//! | old GNU | in the header, and in further blocks before the data |
//! | pax 0.0 and 0.1 | in pax records |
//! | pax 1.0 | in decimal lines at the start of the data |

use std::io::{self, BufRead, Read};

use super::{
    BLOCK_BYTES,
    header::{decimal, gnu_fields, number},
};
use crate::error::UnpackError;

/// The most regions of one file. A pax header cannot hold more.
const MAX_REGIONS: u64 = 1 << 18;

/// A number of the old GNU format, and the longest line of pax 1.0.
const FIELD_BYTES: usize = 12;
const MAX_LINE_BYTES: u64 = 21;

/// A stretch of a file's content.
#[derive(Clone, Copy, Debug)]
pub(super) struct Run {
    /// A hole is zeros that the archive leaves out.
    pub(super) is_hole: bool,
    pub(super) bytes: u64,
}

/// A sparse file's map, as far as it has been read.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct SparseMap {
    /// The file's real path. The header has a substitute, for tools that know no sparse files.
    pub(super) path: Option<Vec<u8>>,
    /// The file's size, with its holes.
    size_bytes: Option<u64>,
    /// The offset and the length of each region, in turns.
    numbers: Vec<u64>,
    regions: Option<u64>,
    version: (u64, u64),
}

impl SparseMap {
    /// Adds the pax record `GNU.sparse.KEY`. `None` if it is invalid.
    pub(super) fn add_record(&mut self, key: &[u8], value: &[u8]) -> Option<()> {
        let next_key: &[u8] =
            if self.numbers.len().is_multiple_of(2) { b"offset" } else { b"numbytes" };
        match key {
            b"name" => self.path = Some(value.to_vec()),
            b"size" | b"realsize" => self.size_bytes = Some(decimal(value)?),
            b"numblocks" => self.regions = Some(decimal(value)?),
            b"major" => self.version.0 = decimal(value)?,
            b"minor" => self.version.1 = decimal(value)?,
            b"map" if value.is_empty() => {}
            b"map" => {
                self.numbers = value.split(|c| *c == b',').map(decimal).collect::<Option<_>>()?;
            }
            _ if key == next_key => self.numbers.push(decimal(value)?),
            _ => return None,
        }
        Some(())
    }

    /// Reads the map of the old GNU format from `header` and the blocks that continue it.
    pub(super) fn read_gnu(header: &[u8; BLOCK_BYTES], stream: &mut impl Read) -> io::Result<Self> {
        let (mut fields, size) = gnu_fields(header).ok_or_else(invalid)?;
        let mut map = Self { size_bytes: number(size), ..Self::default() };
        let mut block = [0; BLOCK_BYTES];
        loop {
            // The byte after the last pair of numbers says whether another block follows.
            let (pairs, rest) = fields.as_chunks::<{ 2 * FIELD_BYTES }>();
            for pair in pairs.iter().take_while(|pair| pair[0] != 0) {
                for field in pair.chunks(FIELD_BYTES) {
                    map.numbers.push(number(field).ok_or_else(invalid)?);
                }
            }
            check_count(map.numbers.len() as u64 / 2)?;
            if rest[0] == 0 {
                return Ok(map);
            }
            stream.read_exact(&mut block)?;
            fields = &block;
        }
    }

    /// Reads the rest of the map from the start of an entry's `stored_bytes`. Returns the file's
    /// runs, whose data is exactly the remainder of those bytes.
    pub(super) fn into_runs(
        mut self,
        stream: &mut impl BufRead,
        stored_bytes: u64,
    ) -> io::Result<Vec<Run>> {
        let mut stored = stream.take(stored_bytes);
        match self.version {
            (0, 0 | 1) => {}
            (1, 0) if self.numbers.is_empty() => {
                let regions = read_line(&mut stored)?;
                check_count(regions)?;
                self.numbers =
                    (0..2 * regions).map(|_| read_line(&mut stored)).collect::<Result<_, _>>()?;
                let padding = (stored_bytes - stored.limit()).wrapping_neg() % BLOCK_BYTES as u64;
                stored.read_exact(&mut [0; BLOCK_BYTES][..padding as usize])?;
            }
            _ => return Err(invalid()),
        }
        self.runs(stored.limit()).ok_or_else(invalid)
    }

    /// `None` unless the regions are in order, lie within the file, and have `data_bytes` in all.
    fn runs(&self, mut data_bytes: u64) -> Option<Vec<Run>> {
        let (regions, []) = self.numbers.as_chunks() else { return None };
        let mut runs = Vec::new();
        let mut end = 0;
        for &[offset, bytes] in regions {
            runs.push(Run { is_hole: true, bytes: offset.checked_sub(end)? });
            runs.push(Run { is_hole: false, bytes });
            end = offset.checked_add(bytes)?;
            data_bytes = data_bytes.checked_sub(bytes)?;
        }
        runs.push(Run { is_hole: true, bytes: self.size_bytes?.checked_sub(end)? });
        let is_count_right = self.regions.is_none_or(|count| count == regions.len() as u64);
        (data_bytes == 0 && is_count_right).then_some(runs)
    }
}

fn read_line(stream: &mut impl BufRead) -> io::Result<u64> {
    let mut line = Vec::new();
    stream.take(MAX_LINE_BYTES).read_until(b'\n', &mut line)?;
    line.strip_suffix(b"\n").and_then(decimal).ok_or_else(invalid)
}

fn check_count(regions: u64) -> io::Result<()> {
    if regions > MAX_REGIONS {
        let what = format!("{MAX_REGIONS} regions of data in one sparse file");
        return Err(UnpackError::LimitExceeded(what).into_io());
    }
    Ok(())
}

fn invalid() -> io::Error {
    UnpackError::damaged("the map of the sparse file is invalid").into_io()
}
