//! Encodes a blob into its object incrementally: decompresses the input if needed, verifies the
//! digest, hashes the chunks and emits the bytes to store.
//!
//! CPU work only. `write.rs` runs it on a blocking thread for all but small blobs.
//!
//! `object.rs` describes the format, with its chunks (the units of verification) and segments
//! (whole zstd frames at which a range read can start).

use std::{io, mem};

use bbb_bucket_layout::compression::{compress_if_worthwhile, max_encoded_bytes};
use bbb_digest::{Digest, Hasher};
use bbb_store::{
    Encoding, Error, Result,
    checked::{Hashing, check_hash, check_size},
    zstd as codec,
};
use zstd::stream::raw::{Decoder, InBuffer, Operation as _, OutBuffer};

use super::object::{self, ChunkHash, ObjectIndex, SMALL_BYTES, Segment, chunk_hash, chunk_log};

/// How many bytes are decoded at a time.
const PIECE_BYTES: usize = 128 << 10;

/// Encodes one blob into an object.
pub(super) struct ObjectEncoder {
    digest: Digest,
    /// `None` if the caller verifies the bytes.
    hasher: Option<Hasher>,
    decoded_bytes: u64,
    chunk_bytes: usize,
    /// The decoded bytes of the chunk that is not full yet.
    chunk: Vec<u8>,
    chunks: Vec<ChunkHash>,
    segments: Vec<Segment>,
    /// How many bytes of the body have been emitted.
    body_bytes: u64,
    mode: EncodeMode,
}

enum EncodeMode {
    /// Uncompressed input. The first chunk decides whether to compress it.
    Undecided,
    /// Uncompressed input, stored unchanged.
    Identity,
    /// Uncompressed input, stored as one zstd frame per chunk.
    Compressed,
    /// Compressed input, stored unchanged.
    Frames(Frames),
}

/// Decodes compressed input, so that it can be hashed.
struct Frames {
    decoder: Decoder<'static>,
    /// Whether the decoder is at a frame boundary, where the stream may end.
    is_between_frames: bool,
    buffer: Vec<u8>,
}

impl ObjectEncoder {
    /// Creates an encoder for input in `encoding`. `compress` allows it to compress uncompressed
    /// input.
    pub(super) fn new(
        digest: Digest,
        encoding: Encoding,
        compress: bool,
        hashing: Hashing,
    ) -> Result<Self> {
        let mode = match (encoding, compress) {
            (Encoding::Identity, true) => EncodeMode::Undecided,
            (Encoding::Identity, false) => EncodeMode::Identity,
            (Encoding::Zstd, _) => EncodeMode::Frames(Frames::new(digest)?),
        };
        let chunk_bytes = match digest.size_bytes() {
            0..=SMALL_BYTES => SMALL_BYTES,
            size_bytes => 1 << chunk_log(size_bytes),
        };
        Ok(Self {
            digest,
            hasher: (hashing == Hashing::Needed)
                .then(|| Hasher::new(digest.function(), digest.size_bytes())),
            decoded_bytes: 0,
            chunk_bytes: chunk_bytes as usize,
            chunk: Vec::with_capacity(chunk_bytes.min(digest.size_bytes()) as usize),
            chunks: Vec::new(),
            segments: Vec::new(),
            body_bytes: 0,
            mode,
        })
    }

    /// Consumes the next input and appends the bytes to store to `out`.
    pub(super) fn feed(&mut self, piece: &[u8], out: &mut Vec<u8>) -> Result<()> {
        if let EncodeMode::Frames(_) = self.mode {
            return self.feed_frames(piece, out);
        }
        self.count_and_hash(piece)?;
        self.fill_chunks(piece, out)
    }

    /// Appends the last chunk and the index. Fails if the blob does not match its digest.
    pub(super) fn finish(mut self, out: &mut Vec<u8>) -> Result<()> {
        let digest = self.digest;
        if let EncodeMode::Frames(Frames { is_between_frames: false, .. }) = self.mode {
            let what = "ends within a zstd frame".to_owned();
            return Err(Error::Unreadable { digest, what });
        }
        if self.is_small() && self.body_bytes > max_encoded_bytes(digest.size_bytes()) {
            // The frames are larger than their content, so treat the blob as uncompressed input.
            self.mode = EncodeMode::Undecided;
            self.body_bytes = 0;
            out.clear();
        }
        if !self.chunk.is_empty() {
            self.store_chunk(out)?;
        }
        match self.hasher.take() {
            Some(hasher) => check_hash(digest, hasher)?,
            None => check_size(digest, self.decoded_bytes)?,
        }
        if !self.is_small() {
            out.extend_from_slice(&self.index().encode(digest));
        }
        Ok(())
    }

    /// Whether the blob is one chunk, with no index.
    const fn is_small(&self) -> bool {
        self.digest.size_bytes() <= SMALL_BYTES
    }

    fn index(self) -> ObjectIndex {
        let encoding = match self.mode {
            EncodeMode::Undecided | EncodeMode::Identity => Encoding::Identity,
            EncodeMode::Compressed | EncodeMode::Frames(_) => Encoding::Zstd,
        };
        let mut segments = self.segments;
        // Trailing frames that decode to nothing, such as a seek table from the client's encoder,
        // belong to the last segment.
        if let Some(last) = segments.last_mut() {
            last.encoded_end = self.body_bytes;
            last.decoded_end = self.digest.size_bytes();
        }
        ObjectIndex {
            encoding,
            size_bytes: self.digest.size_bytes(),
            chunk_log: self.chunk_bytes.trailing_zeros(),
            chunks: self.chunks,
            segments,
        }
    }

    /// Counts and hashes the next decoded bytes. Fails if they exceed the digest's size.
    fn count_and_hash(&mut self, decoded: &[u8]) -> Result<()> {
        let expected = self.digest;
        self.decoded_bytes += decoded.len() as u64;
        if self.decoded_bytes > expected.size_bytes() {
            let found = format!("more than {} bytes", expected.size_bytes());
            return Err(Error::Mismatch { expected, found });
        }
        if let Some(hasher) = &mut self.hasher {
            hasher.update(decoded);
        }
        Ok(())
    }

    /// Hashes the current chunk and emits it, unless the client's frames are stored instead.
    fn store_chunk(&mut self, out: &mut Vec<u8>) -> Result<()> {
        if self.is_small() && matches!(self.mode, EncodeMode::Frames(_)) {
            // The chunk is the whole blob. `finish` needs it if the frames turn out oversized.
            return Ok(());
        }
        if !self.is_small() {
            self.chunks.push(chunk_hash(&self.chunk));
        }
        let broken = |error| Error::unavailable("compressing a blob", error);
        match self.mode {
            EncodeMode::Frames(_) => {}
            EncodeMode::Identity => self.store_identity(out),
            EncodeMode::Compressed => {
                let frame = codec::encode_bytes(&self.chunk).map_err(broken)?;
                self.store_frame(&frame, out);
            }
            EncodeMode::Undecided => match compress_if_worthwhile(&self.chunk).map_err(broken)? {
                Some(frame) => {
                    self.mode = EncodeMode::Compressed;
                    self.store_frame(&frame, out);
                }
                None => {
                    self.mode = EncodeMode::Identity;
                    self.store_identity(out);
                }
            },
        }
        self.chunk.clear();
        Ok(())
    }

    fn store_identity(&mut self, out: &mut Vec<u8>) {
        self.emit_head_once(Encoding::Identity, out);
        out.extend_from_slice(&self.chunk);
        self.body_bytes += self.chunk.len() as u64;
    }

    fn store_frame(&mut self, frame: &[u8], out: &mut Vec<u8>) {
        self.emit_head_once(Encoding::Zstd, out);
        out.extend_from_slice(frame);
        self.body_bytes += frame.len() as u64;
        let before = self.segments.last().map_or(0, |segment| segment.decoded_end);
        let decoded_end = before + self.chunk.len() as u64;
        self.segments.push(Segment { encoded_end: self.body_bytes, decoded_end });
    }

    fn emit_head_once(&self, encoding: Encoding, out: &mut Vec<u8>) {
        if self.body_bytes == 0 {
            out.extend_from_slice(&object::head(encoding));
        }
    }

    /// Decodes frames for hashing and emits them unchanged.
    fn feed_frames(&mut self, mut piece: &[u8], out: &mut Vec<u8>) -> Result<()> {
        if !piece.is_empty() {
            self.emit_head_once(Encoding::Zstd, out);
        }
        // Whether the decoder filled the buffer, and so may have more output without more input.
        let mut has_pending_output = false;
        while !piece.is_empty() || has_pending_output {
            let EncodeMode::Frames(frames) = &mut self.mode else { return Ok(()) };
            let mut buffer = mem::take(&mut frames.buffer);
            let step = frames.step(piece, &mut buffer);
            let (taken, decoded) = step.map_err(|error| unreadable(self.digest, &error))?;
            has_pending_output = decoded == buffer.len() && !frames.is_between_frames;
            out.extend_from_slice(&piece[..taken]);
            piece = &piece[taken..];
            self.body_bytes += taken as u64;
            self.count_and_hash(&buffer[..decoded])?;
            self.fill_chunks(&buffer[..decoded], out)?;
            self.end_frame(buffer)?;
        }
        Ok(())
    }

    /// Adds decoded bytes to the current chunk, and stores each chunk that becomes full.
    fn fill_chunks(&mut self, mut decoded: &[u8], out: &mut Vec<u8>) -> Result<()> {
        while !decoded.is_empty() {
            let (now, rest) =
                decoded.split_at(decoded.len().min(self.chunk_bytes - self.chunk.len()));
            self.chunk.extend_from_slice(now);
            decoded = rest;
            if self.chunk.len() == self.chunk_bytes {
                self.store_chunk(out)?;
            }
        }
        Ok(())
    }

    /// Ends a segment at a frame boundary, if the segment is at least a chunk long or the last one.
    /// Also puts back the decoder's `buffer`, which the caller took.
    fn end_frame(&mut self, buffer: Vec<u8>) -> Result<()> {
        let EncodeMode::Frames(frames) = &mut self.mode else { return Ok(()) };
        frames.buffer = buffer;
        let decoded_end = self.decoded_bytes;
        let before = self.segments.last().map_or(0, |segment| segment.decoded_end);
        let is_long = decoded_end - before >= self.chunk_bytes as u64;
        let is_last = decoded_end == self.digest.size_bytes() && decoded_end > before;
        if frames.is_between_frames && (is_long || is_last) {
            self.segments.push(Segment { encoded_end: self.body_bytes, decoded_end });
        }
        // Without a limit, a client could send empty frames for ever.
        if self.body_bytes > 2 * max_encoded_bytes(self.digest.size_bytes()) {
            let error = io::Error::other("the compressed data is much longer than the blob");
            Err(unreadable(self.digest, &error))
        } else {
            Ok(())
        }
    }
}

impl Frames {
    fn new(digest: Digest) -> Result<Self> {
        let decoder = codec::decoder().map_err(|error| unreadable(digest, &error))?;
        Ok(Self { decoder, is_between_frames: true, buffer: vec![0; PIECE_BYTES] })
    }

    /// Runs the decoder once. Returns the numbers of bytes consumed and produced.
    fn step(&mut self, piece: &[u8], buffer: &mut [u8]) -> io::Result<(usize, usize)> {
        let mut input = InBuffer::around(&piece[..piece.len().min(PIECE_BYTES)]);
        let mut out = OutBuffer::around(buffer);
        self.is_between_frames = self.decoder.run(&mut input, &mut out)? == 0;
        Ok((input.pos(), out.pos()))
    }
}

fn unreadable(digest: Digest, error: &io::Error) -> Error {
    Error::Unreadable { digest, what: error.to_string() }
}

#[cfg(test)]
mod tests {
    use bbb_digest::Function;
    use bytes::Bytes;

    use crate::read::check_small;
    use bbb_store::conformance;

    use super::*;

    #[test]
    fn oversized_frames_are_not_stored() {
        for len in [10_000, SMALL_BYTES as usize - 1, SMALL_BYTES as usize] {
            let bytes = Bytes::from(conformance::data(len));
            let digest = Digest::of(Function::Sha256, &bytes);
            // A skippable zstd frame of half the blob's size: its magic number, its length, then
            // zeros.
            let skippable = [&[0x50, 0x2a, 0x4d, 0x18][..], &(len as u32 / 2).to_le_bytes()];
            let padding = [&skippable.concat()[..], &vec![0; len / 2]].concat();
            let frames = [&codec::encode_bytes(&bytes).unwrap()[..], &padding].concat();
            let mut object = Vec::new();
            let mut encoder =
                ObjectEncoder::new(digest, Encoding::Zstd, true, Hashing::Needed).unwrap();
            for piece in frames.chunks(100_000) {
                encoder.feed(piece, &mut object).unwrap();
            }
            encoder.finish(&mut object).unwrap();
            let stored = check_small(digest, &object.into(), true).unwrap();
            assert!(stored == (Encoding::Identity, bytes), "{len}");
        }
    }
}
