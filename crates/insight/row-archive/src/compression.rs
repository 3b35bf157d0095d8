//! zstd for journal segments and for the index blocks of day files, with a checksum and a size
//! limit so that a damaged object gives an error.

use std::io::{self, Read as _};

use bytes::Bytes;

use crate::error::{Error, Result};

/// Writers stay far below this size; it stops a damaged object from filling the memory.
const MAX_DECOMPRESSED_BYTES: u64 = 256 << 20;

pub(crate) fn compress(bytes: &[u8]) -> io::Result<Bytes> {
    let mut compressor = zstd::bulk::Compressor::new(1)?;
    compressor.include_checksum(true)?;
    // The vector has the capacity of the input, which a queue of segments must not retain.
    Ok(compressor.compress(bytes)?.into_boxed_slice().into())
}

pub(crate) fn decompress(compressed: &[u8]) -> Result<Vec<u8>> {
    let decoder = zstd::Decoder::with_buffer(compressed).map_err(Error::damaged)?;
    let mut limited = decoder.take(MAX_DECOMPRESSED_BYTES);
    let mut bytes = Vec::new();
    limited.read_to_end(&mut bytes).map_err(Error::damaged)?;
    if compressed.is_empty() || limited.limit() == 0 {
        return Err(Error::damaged("an object is empty or too large"));
    }
    Ok(bytes)
}
