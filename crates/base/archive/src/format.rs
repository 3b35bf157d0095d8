//! Detects an archive's format from its first bytes, and decompresses tar archives.

use std::io::{self, BufRead, BufReader, Read, SeekFrom};

use bzip2::bufread::BzDecoder;
use flate2::bufread::GzDecoder;
use lzma_rust2::XzReader;

use super::{
    error::UnpackError,
    source::{Archive, ArchiveReader},
    tar,
};

/// How many bytes are read from an archive at a time.
const READ_BYTES: usize = 128 << 10;

/// Decoder memory limits, 128 MiB each. That is zstd's default limit; `xz -9` needs 64 MiB.
/// bzip2 never needs more than 4 MiB.
const ZSTD_WINDOW_LOG: u32 = 27;
const XZ_MEMORY_KIB: u32 = 128 << 10;

/// The magic numbers of ar, cpio (ASCII and binary) and RAR, which can store a file uncompressed.
const OTHER_ARCHIVES: [&[u8]; 4] = [b"!<arch>\n", b"07070", b"\xc7\x71", b"Rar!\x1a\x07"];

/// Returns the tar stream inside `packed`, which is plain or compressed with gzip, bzip2, zstd or
/// xz. No bytes at all count as a plain archive. The size of the output is not limited.
///
/// [`TarEntries`](crate::TarEntries) can tell from the returned reader's errors whether `packed`
/// was unreadable or damaged, even through another reader.
///
/// # Errors
/// If the first bytes cannot be read, or are of another format.
pub fn decompress_tar<'a>(mut packed: impl Read + 'a) -> Result<Box<dyn Read + 'a>, UnpackError> {
    let mut start = Vec::with_capacity(tar::BLOCK_BYTES);
    let read = packed.by_ref().take(tar::BLOCK_BYTES as u64).read_to_end(&mut start);
    read.map_err(UnpackError::Unreadable)?;
    let format = match Format::starting_with(&start) {
        _ if start.is_empty() => Format::Tar,
        Ok(Format::Zip) | Err(_) => {
            return Err(UnpackError::Format(
                "it is neither tar, tar.gz, tar.bz2, tar.zst nor tar.xz",
            ));
        }
        Ok(format) => format,
    };
    format.reader(io::Cursor::new(start).chain(packed))
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Format {
    Tar,
    Gzip,
    Bzip2,
    Zstd,
    Xz,
    /// Also any unknown start: a zip archive is found from its end, and may have a prefix.
    Zip,
}

impl Format {
    /// Detects the format from the first block and rewinds the archive.
    pub(super) fn of(archive: &mut dyn Archive) -> Result<Self, UnpackError> {
        let mut start = Vec::with_capacity(tar::BLOCK_BYTES);
        archive
            .rewind()
            .and_then(|()| archive.take(tar::BLOCK_BYTES as u64).read_to_end(&mut start))
            .and_then(|_| archive.seek(SeekFrom::Start(0)))
            .map_err(UnpackError::Unreadable)?;
        Self::starting_with(&start)
    }

    fn starting_with(start: &[u8]) -> Result<Self, UnpackError> {
        match start {
            [] => Err(UnpackError::Format("it is empty")),
            // The name of the first entry may begin like the magic number of another format.
            start if tar::is_first_block(start) => Ok(Self::Tar),
            [0x1f, 0x8b, ..] => Ok(Self::Gzip),
            // A zstd frame or a skippable frame.
            [0x28, 0xb5, 0x2f, 0xfd, ..] | [0x50..=0x5f, 0x2a, 0x4d, 0x18, ..] => Ok(Self::Zstd),
            [0xfd, b'7', b'z', b'X', b'Z', 0, ..] => Ok(Self::Xz),
            [b'B', b'Z', b'h', ..] => Ok(Self::Bzip2),
            [b'7', b'z', 0xbc, 0xaf, ..] => Err(UnpackError::Format("7z is not supported")),
            [b'P', b'K', 7, 8, ..] => {
                Err(UnpackError::Format("split zip archives are not supported"))
            }
            [b'P', b'K', 3, 4, ..] => Ok(Self::Zip),
            // These may end in a zip file, and would then pass for its prefix.
            start if tar::header::has_magic(start) => {
                Err(UnpackError::damaged("its first tar header is invalid"))
            }
            start if OTHER_ARCHIVES.iter().any(|magic| start.starts_with(magic)) => {
                Err(UnpackError::Format("ar, cpio and RAR are not supported"))
            }
            _ => Ok(Self::Zip),
        }
    }

    /// Returns the decompressed tar stream. A zip archive passes through unchanged.
    pub(super) fn reader<'a>(
        self,
        archive: impl Read + 'a,
    ) -> Result<Box<dyn Read + 'a>, UnpackError> {
        let source = BufReader::with_capacity(READ_BYTES, ArchiveReader(archive));
        Ok(match self {
            Self::Tar | Self::Zip => Box::new(source),
            Self::Gzip => members(source, 0x1f, GzDecoder::new, GzDecoder::into_inner),
            Self::Bzip2 => members(source, b'B', BzDecoder::new, BzDecoder::into_inner),
            Self::Zstd => {
                let mut decoder =
                    zstd::Decoder::with_buffer(source).map_err(UnpackError::from_reader)?;
                decoder.window_log_max(ZSTD_WINDOW_LOG).map_err(UnpackError::from_reader)?;
                Box::new(decoder)
            }
            Self::Xz => {
                // `true` allows concatenated streams.
                Box::new(XzReader::new_mem_limit(source, true, XZ_MEMORY_KIB))
            }
        })
    }
}

/// Reads the concatenated members of a gzip file (RFC 1952, section 2.2) or streams of a bzip2
/// file, which begin with `first_byte`. Skips zero padding, which `bsdtar` writes to a pipe.
fn members<'a, R: BufRead + 'a, D: Read + 'a>(
    source: R,
    first_byte: u8,
    start: fn(R) -> D,
    finish: fn(D) -> R,
) -> Box<dyn Read + 'a> {
    Box::new(Members { state: MemberState::Between(source), first_byte, start, finish })
}

struct Members<R, D> {
    state: MemberState<R, D>,
    first_byte: u8,
    start: fn(R) -> D,
    finish: fn(D) -> R,
}

enum MemberState<R, D> {
    Within(D),
    Between(R),
    /// Finished or failed.
    Done,
}

impl<R: BufRead, D: Read> Read for Members<R, D> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if buffer.is_empty() {
            return Ok(0);
        }
        loop {
            // An error leaves the state at `Done`.
            match std::mem::replace(&mut self.state, MemberState::Done) {
                MemberState::Done => return Ok(0),
                MemberState::Within(mut member) => match member.read(buffer)? {
                    0 => self.state = MemberState::Between((self.finish)(member)),
                    count => {
                        self.state = MemberState::Within(member);
                        return Ok(count);
                    }
                },
                MemberState::Between(mut source) => match source.fill_buf()? {
                    [] => return Ok(0),
                    [first, ..] if *first == self.first_byte => {
                        self.state = MemberState::Within((self.start)(source));
                    }
                    padded => {
                        let zeros = padded.iter().take_while(|byte| **byte == 0).count();
                        if zeros == 0 {
                            return Err(UnpackError::damaged("it has trailing data").into_io());
                        }
                        source.consume(zeros);
                        self.state = MemberState::Between(source);
                    }
                },
            }
        }
    }
}
