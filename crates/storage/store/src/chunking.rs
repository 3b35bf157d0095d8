//! Content-defined chunking, for `SplitBlob` and for large blobs in the bucket. Equal regions of
//! different blobs yield equal chunks.
//!
//! The parameters follow `FastCdc2020Params` in REAPI, whose test vectors come from the crate
//! `fastcdc`.

use bbb_digest::{Digest, Function};
use bytes::{Bytes, BytesMut};
use fastcdc::v2020::{FastCDC, Normalization};
use futures::{
    StreamExt as _, TryStreamExt as _,
    stream::{self, BoxStream},
};

use crate::{Error, blocking};

/// The average chunk size in bytes, as REAPI recommends.
pub const AVERAGE_CHUNK_BYTES: usize = 512 << 10;

/// The size of the smallest chunk but the last of a blob, in bytes.
pub const MIN_CHUNK_BYTES: usize = AVERAGE_CHUNK_BYTES / 4;

/// The size of the largest chunk, in bytes.
pub const MAX_CHUNK_BYTES: usize = AVERAGE_CHUNK_BYTES * 4;

/// The length of the first chunk of `data`, which must have [`MAX_CHUNK_BYTES`] or end with the
/// blob.
fn first_chunk_len(data: &[u8]) -> usize {
    let level = Normalization::Level2;
    let mut chunks =
        FastCDC::with_level(data, MIN_CHUNK_BYTES, AVERAGE_CHUNK_BYTES, MAX_CHUNK_BYTES, level);
    chunks.next().map_or(0, |chunk| chunk.length)
}

/// Cuts a stream into chunks and hashes them, off the reactor.
pub fn cut(
    pieces: BoxStream<'static, Result<Bytes, Error>>,
    function: Function,
) -> BoxStream<'static, Result<(Digest, Bytes), Error>> {
    let start = (pieces.fuse(), BytesMut::new());
    stream::try_unfold(start, move |(mut pieces, mut buffer)| async move {
        while buffer.len() < MAX_CHUNK_BYTES {
            let Some(piece) = pieces.try_next().await? else { break };
            buffer.extend_from_slice(&piece);
        }
        if buffer.is_empty() {
            return Ok(None);
        }
        blocking("splitting a blob", move || {
            // A copy, because a slice would keep the whole buffer allocated while the chunk is
            // stored.
            let chunk = Bytes::copy_from_slice(&buffer.split_to(first_chunk_len(&buffer)));
            Ok(Some(((Digest::of(function, &chunk), chunk), (pieces, buffer))))
        })
        .await
    })
    .boxed()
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

    /// The chunks of `data`, each found from no more bytes than [`cut`] has buffered.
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
