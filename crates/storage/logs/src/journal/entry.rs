//! The encoding of a journal entry, which backs up the new bytes of a node's live logs: a magic
//! line, a checksum, the uncompressed length and a zstd-compressed message. The checksum covers the
//! entry's name and all bytes after the checksum.
//!
//! The message is an `ActionResult` with one inlined file per log, named `{log}/{offset}`.

use std::io;

use bbb_reapi::{LogResource, Resource, proto::reapi};
use bbb_store::{Error, Result, zstd};
use bytes::Bytes;
use prost::Message as _;

use super::{EntryName, MAX_ENTRY_BYTES};

const MAGIC: &[u8] = b"bbb journal 1\n";

const CHECKSUM_LEN: usize = 32;

/// A range of bytes appended to one log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct LogSegment {
    pub(super) log: LogResource,
    pub(super) offset: u64,
    pub(super) bytes: Bytes,
}

impl LogSegment {
    pub(super) fn end(&self) -> u64 {
        self.offset + self.bytes.len() as u64
    }
}

/// Encodes an entry. Blocks while compressing.
pub(super) fn encode(name: &EntryName, segments: &[LogSegment]) -> Result<Bytes> {
    let files = segments.iter().map(|segment| reapi::OutputFile {
        path: format!("{}/{}", segment.log, segment.offset),
        contents: segment.bytes.clone().into(),
        ..reapi::OutputFile::default()
    });
    let message =
        reapi::ActionResult { output_files: files.collect(), ..reapi::ActionResult::default() };
    let plain = message.encode_to_vec();
    let compressed = zstd::encode_bytes(&plain)
        .map_err(|error| Error::unavailable("compressing a log journal entry", error))?;
    let mut rest = (plain.len() as u32).to_le_bytes().to_vec();
    rest.extend_from_slice(&compressed);
    Ok([MAGIC, checksum(name, &rest).as_bytes(), &rest].concat().into())
}

/// Decodes an entry.
///
/// # Errors
/// If the entry is corrupt or was written under another name.
pub(super) fn decode(name: &EntryName, entry: &[u8]) -> io::Result<Vec<LogSegment>> {
    let bad = |what: &str| io::Error::new(io::ErrorKind::InvalidData, what.to_owned());
    let rest = entry.strip_prefix(MAGIC).ok_or_else(|| bad("is not a journal entry"))?;
    let (sum, rest) = rest.split_at_checked(CHECKSUM_LEN).ok_or_else(|| bad("is too short"))?;
    if checksum(name, rest).as_bytes() != sum {
        return Err(bad("has a wrong checksum"));
    }
    let (len, compressed) = rest.split_first_chunk().ok_or_else(|| bad("is too short"))?;
    let len = u32::from_le_bytes(*len);
    if u64::from(len) > MAX_ENTRY_BYTES {
        return Err(bad("is too long"));
    }
    let message = reapi::ActionResult::decode(zstd::decode_bytes(compressed, len as usize)?)
        .map_err(io::Error::other)?;
    let segments = message.output_files.into_iter().map(parse_segment);
    segments.collect::<Option<_>>().ok_or_else(|| bad("has an invalid log name"))
}

fn parse_segment(file: reapi::OutputFile) -> Option<LogSegment> {
    let (log, offset) = file.path.rsplit_once('/')?;
    match Resource::parse(log).ok()? {
        Resource::Log(log) => {
            Some(LogSegment { log, offset: offset.parse().ok()?, bytes: file.contents.into() })
        }
        _ => None,
    }
}

fn checksum(name: &EntryName, rest: &[u8]) -> blake3::Hash {
    let mut hasher = blake3::Hasher::new_derive_key("buildbuildbuild journal of logs 1");
    let name = name.to_string();
    hasher.update(&(name.len() as u64).to_le_bytes());
    hasher.update(name.as_bytes());
    hasher.update(rest);
    hasher.finalize()
}
