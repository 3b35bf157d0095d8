//! In-memory checksums of a file that the kernel may not have written to the device yet.
//!
//! When write-out fails, the kernel marks the pages clean and later drops them. A read then
//! succeeds and returns zeros or stale blocks. A CRC per page detects that for any range, at a
//! fraction of the cost of the blob's hash.

use std::{fs::File, io, os::unix::fs::FileExt as _, sync::Mutex};

use bbb_sync::lock;

/// Bytes per checksum. No larger than a page, so the rest of a partly read block is in the page
/// cache too.
const BLOCK_LEN: usize = 4096;

/// Bytes read at a time by [`Checksums::of_file`].
const READ_LEN: u64 = 256 << 10;

/// The checksums of a file that may still be growing.
#[derive(Debug, Default)]
pub(super) struct Checksums(Mutex<Blocks>);

#[derive(Debug, Default)]
struct Blocks {
    /// The last CRC may cover less than a block.
    crcs: Vec<u32>,
    len: usize,
}

impl Checksums {
    /// Reads a file to compute its checksums; blocks.
    pub(super) fn of_file(file: &File, size_bytes: u64) -> io::Result<Self> {
        let checksums = Self::default();
        let mut buffer = vec![0; size_bytes.min(READ_LEN) as usize];
        for offset in (0..size_bytes).step_by(READ_LEN as usize) {
            let chunk = &mut buffer[..(size_bytes - offset).min(READ_LEN) as usize];
            file.read_exact_at(chunk, offset)?;
            checksums.append(chunk);
        }
        Ok(checksums)
    }

    /// Records bytes that were appended to the file.
    pub(super) fn append(&self, bytes: &[u8]) {
        let mut blocks = lock(&self.0);
        let gap = blocks.len.next_multiple_of(BLOCK_LEN) - blocks.len;
        let (head, rest) = bytes.split_at(gap.min(bytes.len()));
        if let Some(last) = blocks.crcs.last_mut() {
            let mut hasher = crc32fast::Hasher::new_with_initial(*last);
            hasher.update(head);
            *last = hasher.finalize();
        }
        blocks.crcs.extend(rest.chunks(BLOCK_LEN).map(crc32fast::hash));
        blocks.len += bytes.len();
    }

    /// Checks `bytes`, which were just read from `file` at `offset`.
    ///
    /// # Errors
    /// `InvalidData` if they differ from the bytes that were written.
    pub(super) fn verify(&self, file: &File, offset: u64, bytes: &[u8]) -> io::Result<()> {
        let read = offset as usize..offset as usize + bytes.len();
        let numbers = read.start / BLOCK_LEN..read.end.div_ceil(BLOCK_LEN);
        let blocks = lock(&self.0);
        let len = blocks.len;
        let crcs = blocks.crcs.get(numbers.clone()).ok_or_else(mismatch)?.to_vec();
        drop(blocks);
        for (number, expected) in numbers.zip(crcs) {
            let block = number * BLOCK_LEN..len.min((number + 1) * BLOCK_LEN);
            let found = if read.start <= block.start && block.end <= read.end {
                crc32fast::hash(&bytes[block.start - read.start..block.end - read.start])
            } else {
                // The read covers only part of this block, so read all of it again. A lost page
                // stays lost: if the block is intact now, it was intact for the first read too.
                let whole = &mut [0; BLOCK_LEN][..block.len()];
                file.read_exact_at(whole, block.start as u64)?;
                crc32fast::hash(whole)
            };
            if found != expected {
                return Err(mismatch());
            }
        }
        Ok(())
    }

    /// Compares these checksums with `found`, which come from reading the whole file back.
    pub(super) fn verify_all(&self, found: &Self) -> io::Result<()> {
        if lock(&self.0).crcs == lock(&found.0).crcs { Ok(()) } else { Err(mismatch()) }
    }
}

fn mismatch() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, "the disk lost data written to it")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn detects_a_changed_byte_in_any_range_however_the_file_was_appended() {
        let bytes: Vec<u8> = (0..13_000_u32).map(|at| (at % 251) as u8).collect();
        let file = tempfile::tempfile().unwrap();
        for piece_len in [1, 1000, 4096, 4097, 13_000] {
            let checksums = Checksums::default();
            bytes.chunks(piece_len).for_each(|piece| checksums.append(piece));
            for range in [0..13_000, 0..1, 4095..4097, 4096..8192, 100..12_999, 12_288..13_000] {
                let is_accepted = |content: &[u8]| {
                    file.write_all_at(content, 0).unwrap();
                    checksums.verify(&file, range.start as u64, &content[range.clone()]).is_ok()
                };
                assert!(is_accepted(&bytes), "{piece_len} {range:?}");
                for at in [range.start, range.start.midpoint(range.end), range.end - 1] {
                    let mut changed = bytes.clone();
                    changed[at] ^= 1;
                    assert!(!is_accepted(&changed), "{piece_len} {range:?} {at}");
                }
            }
        }
    }
}
