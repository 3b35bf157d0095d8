//! Decompresses the data of one `ByteStream.Write` call for the store, or passes it through
//! unchanged.
//!
//! A client resumes a compressed upload at an offset into the *uncompressed* blob, with a new zstd
//! frame. So each call has its own decoder, and the upload that outlives the call sees decoded
//! bytes only.

use std::io;

use bbb_reapi::{BlobResource, Compressor};
use bbb_store::Encoding;
use bytes::{Buf as _, Bytes};
use tonic::Status;
use zstd::stream::raw::{self, InBuffer, Operation as _, OutBuffer};

use crate::status::internal;

/// Compressed blobs up to this size reach the store as they came, which saves compressing them
/// again for a bucket. An interrupted upload of such a blob restarts at offset 0.
const MAX_PASSED_THROUGH_BYTES: u64 = 1 << 20;

/// Bytes read and written per decoding step: well below a millisecond of work.
const STEP_BYTES: usize = 128 << 10;

/// The encoding in which the store receives an upload of several messages.
pub(super) fn store_encoding(blob: &BlobResource) -> Encoding {
    match blob.compressor {
        Compressor::Zstd if blob.digest.size_bytes() <= MAX_PASSED_THROUGH_BYTES => Encoding::Zstd,
        Compressor::Zstd | Compressor::Identity => Encoding::Identity,
    }
}

/// Whether an interrupted upload of this blob can continue at an offset above 0.
pub(super) fn is_resumable(blob: &BlobResource) -> bool {
    store_encoding(blob) == Encoding::Identity
}

/// Whether the store receives other bytes than the client sends.
pub(super) fn is_decoded(blob: &BlobResource) -> bool {
    blob.compressor == Compressor::Zstd && is_resumable(blob)
}

/// Converts the data of one call to the [`store_encoding`].
pub(super) struct Decoder {
    /// None if the data passes through unchanged.
    zstd: Option<raw::Decoder<'static>>,
    is_within_frame: bool,
    has_buffered_output: bool,
}

impl Decoder {
    pub(super) fn new(blob: &BlobResource) -> Result<Self, Status> {
        let zstd = is_decoded(blob).then(bbb_store::zstd::decoder).transpose();
        let zstd = zstd.map_err(|error| internal(format!("creating a zstd decoder: {error}")))?;
        Ok(Self { zstd, is_within_frame: false, has_buffered_output: false })
    }

    /// Consumes some of `input` and returns its output, which may be empty. None once more input is
    /// needed.
    pub(super) fn step(&mut self, input: &mut Bytes) -> io::Result<Option<Bytes>> {
        if input.is_empty() && !self.has_buffered_output {
            return Ok(None);
        }
        let Some(zstd) = &mut self.zstd else { return Ok(Some(std::mem::take(input))) };
        let mut output = Vec::with_capacity(STEP_BYTES);
        let mut source = InBuffer::around(&input[..input.len().min(STEP_BYTES)]);
        self.is_within_frame = zstd.run(&mut source, &mut OutBuffer::around(&mut output))? != 0;
        self.has_buffered_output = self.is_within_frame && output.len() == output.capacity();
        input.advance(source.pos());
        output.shrink_to_fit();
        Ok(Some(output.into()))
    }

    /// Checks that the data may end here.
    pub(super) fn finish(&self) -> io::Result<()> {
        if self.is_within_frame {
            return Err(io::Error::other("the data ends within a zstd frame"));
        }
        Ok(())
    }
}
