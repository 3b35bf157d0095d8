//! Decodes and verifies a big blob of format 1 as it is downloaded, chunk by chunk (`object.rs` has
//! the format).
//!
//! No byte is returned before its chunk's hash is verified. When the whole blob is read, the last
//! piece is held back until the digest matches. CPU work only; `read.rs` runs it on a blocking
//! thread.

use std::{collections::VecDeque, io, mem, sync::Arc};

use bbb_bucket_layout::damage::Damage;
use bbb_digest::{Digest, Hasher};
use bbb_store::{Encoding, zstd as codec};
use bytes::Bytes;
use zstd::stream::raw::{Decoder, InBuffer, Operation as _, OutBuffer};

use super::{
    fetch::FetchedRange,
    object::{ObjectIndex, chunk_hash},
};

/// How much is decoded at a time.
const PIECE_BYTES: usize = 128 << 10;

/// The largest zstd block (RFC 8878). Bounds how far the consumed input can be ahead of the decoded
/// output.
const MAX_BLOCK_BYTES: u64 = 128 << 10;

/// The result of [`ObjectDecoder::pull`].
#[derive(Debug, PartialEq, Eq)]
pub(super) enum DecoderOutput {
    /// More of the body is needed.
    NeedsInput,
    /// Verified bytes, in the requested encoding.
    Piece(Bytes),
    /// The end of the requested range.
    End,
}

/// Decodes and verifies a range of a big object's body.
pub(super) struct ObjectDecoder {
    digest: Digest,
    index: Arc<ObjectIndex>,
    /// The encoding of the output. `index.encoding` is that of the input.
    output_encoding: Encoding,
    input: VecDeque<FetchedRange>,
    input_ended: bool,
    /// `None` if the body is uncompressed.
    decoder: Option<Decoder<'static>>,
    between_frames: bool,
    /// Whether zstd filled its last output buffer, and so may have more output without more input.
    has_pending_output: bool,
    /// How many decoded bytes are yet to be skipped before the first chunk begins.
    skip: u64,
    /// The decoded offset of the next chunk to verify.
    at: u64,
    /// The decoded offset at which the last requested chunk ends.
    end: u64,
    /// The decoded bytes of the next chunk, so far.
    chunk: Vec<u8>,
    /// The hash of the whole blob, if all of it is asked for.
    blob_hasher: Option<Hasher>,
    /// For zstd output: the stored frames that were decoded, and wait to be passed on unchanged.
    pending_frames: VecDeque<UnverifiedFrames>,
    has_digest_mismatch: bool,
}

/// Encoded bytes that may be returned once the blob is verified up to `decoded_end`.
struct UnverifiedFrames {
    bytes: Bytes,
    decoded_end: u64,
}

impl ObjectDecoder {
    /// Decodes the range from `at` to `end`. Both must be chunk boundaries or the end of the blob.
    /// Feed the body from the offset given by [`ObjectIndex::segment_before`]. If `output_encoding`
    /// is zstd, which requires the whole blob, the stored frames are returned unchanged.
    pub(super) fn new(
        digest: Digest,
        index: Arc<ObjectIndex>,
        at: u64,
        end: u64,
        output_encoding: Encoding,
    ) -> io::Result<Self> {
        let (decoder, skip) = match index.encoding {
            Encoding::Identity => (None, 0),
            Encoding::Zstd => (Some(codec::decoder()?), at - index.segment_before(at).decoded_end),
        };
        let is_whole = at == 0 && end == index.size_bytes;
        Ok(Self {
            blob_hasher: is_whole.then(|| Hasher::new(digest.function(), index.size_bytes)),
            digest,
            index,
            output_encoding,
            input: VecDeque::new(),
            input_ended: false,
            decoder,
            between_frames: true,
            has_pending_output: false,
            skip,
            at,
            end,
            chunk: Vec::new(),
            pending_frames: VecDeque::new(),
            has_digest_mismatch: false,
        })
    }

    /// The decoded offset up to which the blob is verified.
    pub(super) const fn verified_end(&self) -> u64 {
        self.at
    }

    /// Whether all chunks match the index but the blob does not match its digest. A retry cannot
    /// help then.
    pub(super) const fn has_digest_mismatch(&self) -> bool {
        self.has_digest_mismatch
    }

    /// Continues the hash of the whole blob where `earlier` stopped. Returns `false` if this
    /// decoder begins elsewhere.
    pub(super) fn continue_hash(&mut self, earlier: &mut Self) -> bool {
        self.blob_hasher = earlier.blob_hasher.take();
        self.blob_hasher.as_ref().is_none_or(|blob_hasher| blob_hasher.size_bytes() == self.at)
    }

    /// Queues the next bytes of the body.
    pub(super) fn feed(&mut self, fetch: FetchedRange) {
        self.input.push_back(fetch);
    }

    /// Marks the end of the input.
    pub(super) fn end_input(&mut self) {
        self.input_ended = true;
    }

    /// Whether progress needs more input. Cheap, unlike [`ObjectDecoder::pull`].
    pub(super) fn needs_input(&self) -> bool {
        self.input.is_empty()
            && !self.input_ended
            && !self.has_pending_output
            && !self.is_verified()
    }

    fn is_verified(&self) -> bool {
        self.at == self.end
    }

    /// Decodes until there is output or the input runs out.
    pub(super) fn pull(&mut self) -> Result<DecoderOutput, Damage> {
        loop {
            if let Some(piece) = self.next_verified_frames() {
                return Ok(DecoderOutput::Piece(piece));
            }
            if self.is_verified() {
                return self.finish();
            }
            let Some(chunk) = self.next_chunk()? else {
                return if self.input_ended {
                    Err(Damage::new("ends before the blob does"))
                } else {
                    Ok(DecoderOutput::NeedsInput)
                };
            };
            if let Some(piece) = self.check(chunk)? {
                return Ok(DecoderOutput::Piece(piece));
            }
        }
    }

    /// Verifies a chunk, and returns it if decoded output was requested.
    fn check(&mut self, chunk: Bytes) -> Result<Option<Bytes>, Damage> {
        let chunk_number = (self.at >> self.index.chunk_log) as usize;
        if self.index.chunks.get(chunk_number) != Some(&chunk_hash(&chunk)) {
            return Err(Damage::new(format!("has a checksum mismatch in chunk {chunk_number}"))
                .of_bytes(&chunk));
        }
        self.at += chunk.len() as u64;
        if let Some(blob_hasher) = &mut self.blob_hasher {
            blob_hasher.update(&chunk);
        }
        if self.is_verified()
            && let Some(blob_hasher) = self.blob_hasher.take()
        {
            let found = blob_hasher.finish();
            if found != self.digest {
                self.has_digest_mismatch = true;
                return Err(Damage::new(format!("contains {found}")));
            }
        }
        Ok((self.output_encoding == Encoding::Identity).then_some(chunk))
    }

    /// The next chunk, if there is enough input.
    fn next_chunk(&mut self) -> Result<Option<Bytes>, Damage> {
        let want = (self.end - self.at).min(self.index.chunk_bytes()) as usize;
        match self.decoder {
            None => Ok(self.cut_chunk(want)),
            Some(_) => self.decode_chunk(want),
        }
    }

    /// Takes a chunk from an uncompressed body. Copies only if the chunk spans input buffers.
    fn cut_chunk(&mut self, want: usize) -> Option<Bytes> {
        while let Some(front) = self.input.front() {
            let available = front.bytes.len();
            if self.chunk.is_empty() && available >= want {
                return Some(self.take_front(want));
            }
            let len = available.min(want - self.chunk.len());
            let bytes = self.take_front(len);
            self.chunk.extend_from_slice(&bytes);
            if self.chunk.len() == want {
                return Some(mem::take(&mut self.chunk).into());
            }
        }
        None
    }

    fn take_front(&mut self, len: usize) -> Bytes {
        let Some(front) = self.input.front_mut() else { return Bytes::new() };
        let bytes = front.bytes.split_to(len);
        if front.bytes.is_empty() {
            self.input.pop_front();
        }
        bytes
    }

    fn decode_chunk(&mut self, want: usize) -> Result<Option<Bytes>, Damage> {
        while !self.input.is_empty() || self.has_pending_output {
            self.decode_some(want)?;
            if self.chunk.len() == want {
                return Ok(Some(mem::take(&mut self.chunk).into()));
            }
        }
        Ok(None)
    }

    /// Runs the decoder once to fill the chunk up to `want` bytes. Discards the output while there
    /// are bytes to skip.
    fn decode_some(&mut self, want: usize) -> Result<(), Damage> {
        let Some(decoder) = &mut self.decoder else { return Ok(()) };
        let front = self.input.front().map_or(&[][..], |front| &front.bytes);
        // With all input and all output space, zstd decodes a whole frame in one pass, without a
        // window buffer.
        let mut input = InBuffer::around(front);
        let filled = self.chunk.len();
        let output_bytes = match self.skip {
            0 => want - filled,
            skip => skip.min(want as u64) as usize,
        };
        self.chunk.resize(filled + output_bytes, 0);
        let mut out = OutBuffer::around(&mut self.chunk[filled..]);
        let hint =
            decoder.run(&mut input, &mut out).map_err(|error| Damage::new(error.to_string()))?;
        let taken = input.pos();
        let decoded = out.pos();
        self.between_frames = hint == 0;
        self.has_pending_output = decoded == output_bytes && !self.between_frames;
        match self.skip {
            0 => self.chunk.truncate(filled + decoded),
            _ => {
                self.skip -= decoded as u64;
                self.chunk.truncate(filled);
            }
        }
        if taken > 0 {
            let bytes = self.take_front(taken);
            if self.output_encoding == Encoding::Zstd {
                let decoded = self.at + self.chunk.len() as u64;
                let decoded_end = (decoded + MAX_BLOCK_BYTES).min(self.end);
                self.pending_frames.push_back(UnverifiedFrames { bytes, decoded_end });
            }
        }
        Ok(())
    }

    /// Returns the next verified piece of the stored frames. The last piece is held back until the
    /// end.
    pub(super) fn next_verified_frames(&mut self) -> Option<Bytes> {
        let is_front_verified =
            self.pending_frames.front().is_some_and(|front| front.decoded_end <= self.at);
        let is_last = self.is_verified() && self.pending_frames.len() == 1;
        if !is_front_verified || is_last {
            return None;
        }
        self.pending_frames.pop_front().map(|pending_frames| pending_frames.bytes)
    }

    /// After the last chunk, returns the rest of the stored frames, which must decode to nothing.
    fn finish(&mut self) -> Result<DecoderOutput, Damage> {
        if self.output_encoding == Encoding::Identity {
            return Ok(DecoderOutput::End);
        }
        while !self.input.is_empty() {
            let Some(decoder) = &mut self.decoder else { break };
            let front = self.input.front().map_or(&[][..], |front| &front.bytes);
            let mut input = InBuffer::around(&front[..front.len().min(PIECE_BYTES)]);
            // One byte of space reveals any further output.
            let mut nothing = [0; 1];
            let mut out = OutBuffer::around(&mut nothing[..]);
            let hint = decoder
                .run(&mut input, &mut out)
                .map_err(|error| Damage::new(error.to_string()))?;
            let taken = input.pos();
            let decoded = out.pos();
            self.between_frames = hint == 0;
            if decoded > 0 || taken == 0 {
                return Err(Damage::new("is longer than the blob"));
            }
            let bytes = self.take_front(taken);
            self.pending_frames.push_back(UnverifiedFrames { bytes, decoded_end: self.at });
            if self.pending_frames.len() > 1
                && let Some(piece) = self.next_verified_frames()
            {
                return Ok(DecoderOutput::Piece(piece));
            }
        }
        match (self.input_ended, self.between_frames) {
            (false, _) => Ok(DecoderOutput::NeedsInput),
            (true, false) => Err(Damage::new("ends within a zstd frame")),
            (true, true) => match self.pending_frames.pop_front() {
                Some(next) => Ok(DecoderOutput::Piece(next.bytes)),
                None => Ok(DecoderOutput::End),
            },
        }
    }
}
