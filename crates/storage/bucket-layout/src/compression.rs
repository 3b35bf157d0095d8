//! Decides whether a blob is stored compressed in the bucket. A sample is tried first, so that
//! incompressible data costs little CPU.

use std::io;

use bbb_store::zstd as codec;
use bytes::Bytes;

/// A blob is compressed only if its beginning shrinks by about one part in this many.
const MIN_SAVING_DIVISOR: usize = 32;

/// The size of the sample that tests whether a blob compresses.
const SAMPLE_BYTES: usize = 128 << 10;

/// Compresses a blob's first chunk, or returns `None` if that saves too little.
pub fn compress_if_worthwhile(chunk: &[u8]) -> io::Result<Option<Bytes>> {
    let saves_enough =
        |from: &[u8], to: &[u8]| to.len() + to.len() / MIN_SAVING_DIVISOR < from.len();
    if let Some((sample, _)) = chunk.split_at_checked(SAMPLE_BYTES)
        && !saves_enough(sample, &codec::encode_bytes(sample)?)
    {
        return Ok(None);
    }
    let frame = codec::encode_bytes(chunk)?;
    Ok(saves_enough(chunk, &frame).then_some(frame))
}

/// The size limit for storing a blob's zstd frames as received. Normal encoders stay below it.
pub const fn max_encoded_bytes(size_bytes: u64) -> u64 {
    size_bytes + size_bytes / 64 + 1024
}
