//! The parameters of content-defined chunking, which `Capabilities` announces and `splitter` uses. Equal regions of
//! different blobs yield equal chunks.
//!
//! They follow `FastCdc2020Params` in REAPI, whose test vectors come from the crate `fastcdc`.

use fastcdc::v2020::{FastCDC, Normalization};

/// The average chunk size in bytes, as REAPI recommends.
pub(crate) const AVERAGE_CHUNK_BYTES: usize = 512 << 10;

/// The size of the smallest chunk but the last of a blob, in bytes.
pub(super) const MIN_CHUNK_BYTES: usize = AVERAGE_CHUNK_BYTES / 4;

/// The size of the largest chunk, in bytes.
pub(super) const MAX_CHUNK_BYTES: usize = AVERAGE_CHUNK_BYTES * 4;

/// The length of the first chunk of `data`, which must have [`MAX_CHUNK_BYTES`] or end with the blob.
pub(super) fn first_chunk_len(data: &[u8]) -> usize {
    let level = Normalization::Level2;
    let mut chunks =
        FastCDC::with_level(data, MIN_CHUNK_BYTES, AVERAGE_CHUNK_BYTES, MAX_CHUNK_BYTES, level);
    chunks.next().map_or(0, |chunk| chunk.length)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn noise(len: usize, seed: u64) -> Vec<u8> {
        let mut state = seed | 1;
        let byte = |_| {
            state ^= state << 13;
            state ^= state >> 7;
            state ^= state << 17;
            (state >> 32) as u8
        };
        (0..len).map(byte).collect()
    }

    /// The chunks of `data`, each found from no more bytes than `splitter` has buffered.
    fn lengths(mut data: &[u8]) -> Vec<usize> {
        let mut lengths = Vec::new();
        while !data.is_empty() {
            let len = first_chunk_len(&data[..data.len().min(MAX_CHUNK_BYTES)]);
            lengths.push(len);
            data = &data[len..];
        }
        lengths
    }

    /// Clients and other releases must find the same chunks, whatever the version of the crate.
    #[test]
    fn chunk_boundaries_never_change() {
        assert_eq!(lengths(&noise(3 << 20, 1)), [644_937, 1_134_494, 720_560, 528_942, 116_795]);
        assert_eq!(lengths(&vec![0; 3 << 20]), [2 << 20, 1 << 20]);
    }
}
