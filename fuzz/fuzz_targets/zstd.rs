//! Decoding zstd does not depend on how the input is chunked.
#![no_main]

use std::io;

use bbb_store::zstd;
use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _, executor::block_on, stream};
use libfuzzer_sys::fuzz_target;

/// Bounds the memory for highly compressible frames.
const MAX_DECODED_BYTES: usize = 1 << 20;

/// Decodes the input in pieces of `cut` bytes, up to [`MAX_DECODED_BYTES`].
fn decode(bytes: &[u8], cut: usize) -> Option<Vec<u8>> {
    let pieces: Vec<io::Result<Bytes>> =
        bytes.chunks(cut).map(|piece| Ok(Bytes::copy_from_slice(piece))).collect();
    let mut decoded = zstd::decode(stream::iter(pieces).boxed(), |error: io::Error| error);
    let mut all = Vec::new();
    while let Some(piece) = block_on(decoded.try_next()).ok()? {
        all.extend_from_slice(&piece);
        if all.len() > MAX_DECODED_BYTES {
            all.truncate(MAX_DECODED_BYTES);
            break;
        }
    }
    Some(all)
}

fuzz_target!(|input: (u8, &[u8])| {
    let (cut, bytes) = input;
    let all = decode(bytes, bytes.len().max(1));
    // At the limit, one decoder may have stopped before the damage that the other found.
    if let (Some(all), Some(cut)) = (&all, decode(bytes, usize::from(cut) + 1)) {
        assert_eq!(*all, cut);
    }
    // One-shot decoding needs no window, so it accepts some frames that streaming rejects.
    if let (Some(all), Ok(at_once)) = (&all, zstd::decode_bytes(bytes, 1000)) {
        assert_eq!(*all, at_once);
    }
});
