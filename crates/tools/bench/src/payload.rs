//! Generates unique blobs at a small constant cost each, so that the server cannot deduplicate
//! uploads and the load generator spends little CPU on hashing.
//!
//! A blob is a shared body plus a unique tail. The body is hashed once, so each blob hashes only
//! its tail. Likewise a zstd frame is the body, compressed once, plus the tail as a raw block (RFC
//! 8878, section 3.1.1.2).

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use bytes::{BufMut, Bytes, BytesMut};
use rand::rngs::SmallRng;
use rand::{Rng, RngExt, SeedableRng};

use bbb_digest::{Function, Hasher};

use crate::digest::{self, Digest, FunctionExt as _};
use crate::failure::Failure;

/// A tail is a readable line: 16 hexadecimal digits of session id, 15 of a counter, and a newline.
pub(crate) const TAIL_BYTES: usize = 32;
/// Half-compressible data alternates random and mostly zero stripes of this length.
const STRIPE_BYTES: usize = 4096;
/// The base-2 logarithm of the number of different words in text.
const VOCABULARY_BITS: u32 = 13;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Compressibility {
    /// Random: does not compress.
    Random,
    /// Compresses to about half.
    Half,
    /// Words, which compress to about a third. That takes much longer than for `Half`.
    Text,
}

/// A blob: its digest and its bytes in two parts.
#[derive(Clone, Debug)]
pub(crate) struct Blob {
    /// Hash and size of both parts together.
    pub(crate) digest: Digest,
    /// Body and tail; either may be empty.
    pub(crate) parts: [Bytes; 2],
}

impl Blob {
    /// A blob of one piece.
    pub(crate) fn whole(function: Function, data: impl Into<Bytes>) -> Self {
        let data = data.into();
        Self { digest: function.digest(&data), parts: [data, Bytes::new()] }
    }

    pub(crate) fn len(&self) -> usize {
        self.parts.iter().map(Bytes::len).sum()
    }

    /// Both parts copied into one.
    pub(crate) fn to_vec(&self) -> Vec<u8> {
        self.parts.concat()
    }

    /// Checks that this blob has `bytes` at `offset`.
    ///
    /// # Errors
    /// [`Failure::BadResponse`] if the bytes differ or extend past the end.
    pub(crate) fn expect_at(&self, offset: usize, bytes: &[u8]) -> Result<(), Failure> {
        let [body, tail] = &self.parts;
        let from_body = body.len().saturating_sub(offset).min(bytes.len());
        let (first, second) = bytes.split_at(from_body);
        let body_end = offset.saturating_add(from_body).min(body.len());
        let tail_start = offset.saturating_sub(body.len());
        let matches = body[body_end - from_body..body_end] == *first
            && tail.get(tail_start..tail_start.saturating_add(second.len())) == Some(second);
        if matches {
            return Ok(());
        }
        Err(Failure::bad_response(format!(
            "bytes at {offset} of {}/{} differ from what was written",
            self.digest.hash, self.digest.size_bytes
        )))
    }
}

/// Generates the blobs of one benchmark session.
#[derive(Debug)]
pub(crate) struct BlobSource {
    /// Random, so that a server has seen none of the blobs in an earlier benchmark.
    session: u64,
    next_tail: AtomicU64,
    /// The buffers from which bodies are sliced, one for each [`Compressibility`].
    buffers: Mutex<[Bytes; 3]>,
    function: Function,
}

impl BlobSource {
    /// A source whose blobs differ from those of every other session.
    pub(crate) fn new(function: Function) -> Self {
        let (session, _) = uuid::Uuid::new_v4().as_u64_pair();
        Self { session, next_tail: AtomicU64::new(0), buffers: Mutex::default(), function }
    }

    pub(crate) fn function(&self) -> Function {
        self.function
    }

    /// A line that no server has seen, for a blob's tail or an action's salt.
    pub(crate) fn unique_line(&self) -> [u8; TAIL_BYTES] {
        let mut text = [0; TAIL_BYTES];
        let count = self.next_tail.fetch_add(1, Ordering::Relaxed);
        let line = format!("{:016x}{count:015x}\n", self.session);
        text.copy_from_slice(&line.as_bytes()[..TAIL_BYTES]);
        text
    }

    /// A unique blob of one line.
    pub(crate) fn unique_blob(&self) -> Blob {
        Blob::whole(self.function, Bytes::copy_from_slice(&self.unique_line()))
    }

    /// The first `size` bytes of the matching buffer, which grows as needed.
    fn buffer(&self, compressibility: Compressibility, size: usize) -> Bytes {
        let mut buffers = self.buffers.lock().unwrap_or_else(PoisonError::into_inner);
        let buffer = &mut buffers[compressibility as usize];
        if buffer.len() < size {
            *buffer = fill(self.session, compressibility, size);
        }
        buffer.slice(..size)
    }

    /// A template for blobs of `size` bytes (at least [`TAIL_BYTES`]).
    pub(crate) fn template(
        self: &Arc<Self>,
        compressibility: Compressibility,
        size: usize,
    ) -> BlobTemplate {
        let body = self.buffer(compressibility, size.max(TAIL_BYTES) - TAIL_BYTES);
        let mut hasher = Hasher::new(self.function, size.max(TAIL_BYTES) as u64);
        hasher.update(&body);
        BlobTemplate { source: Arc::clone(self), body, hasher }
    }
}

/// Generates `size` bytes, seeded by `session`.
fn fill(session: u64, compressibility: Compressibility, size: usize) -> Bytes {
    let mut random = SmallRng::seed_from_u64(session);
    let mut bytes = BytesMut::zeroed(size);
    match compressibility {
        Compressibility::Random => random.fill_bytes(&mut bytes),
        Compressibility::Half => {
            bytes.chunks_mut(STRIPE_BYTES).step_by(2).for_each(|stripe| random.fill_bytes(stripe));
            // Pure zeros would decode unrealistically fast, so add sparse noise.
            bytes.chunks_mut(STRIPE_BYTES).skip(1).step_by(2).for_each(|stripe| {
                stripe.iter_mut().step_by(64).for_each(|byte| *byte = random.random_range(0..4));
            });
        }
        Compressibility::Text => bytes.copy_from_slice(&text(&mut random, size)[..size]),
    }
    bytes.freeze()
}

/// At least `size` bytes of words, of which a few are frequent and many are rare.
fn text(random: &mut SmallRng, size: usize) -> Vec<u8> {
    let words: Vec<String> = (0..1_u64 << VOCABULARY_BITS)
        .map(|_| format!("{:x} ", random.next_u64() >> random.random_range(16..56)))
        .collect();
    let mut text = Vec::new();
    while text.len() < size {
        let bits = random.random_range(1..=VOCABULARY_BITS);
        text.extend_from_slice(words[random.random_range(0..1 << bits)].as_bytes());
    }
    text
}

/// Makes blobs of one size that differ in their tails.
#[derive(Clone)]
pub(crate) struct BlobTemplate {
    source: Arc<BlobSource>,
    body: Bytes,
    hasher: Hasher,
}

impl BlobTemplate {
    /// A unique blob.
    pub(crate) fn blob(&self) -> Blob {
        let tail = Bytes::copy_from_slice(&self.source.unique_line());
        let mut hasher = self.hasher.clone();
        hasher.update(&tail);
        let digest = digest::finish(hasher);
        Blob { digest, parts: [self.body.clone(), tail] }
    }

    /// A compressor for this template's blobs.
    ///
    /// # Errors
    /// If zstd fails.
    pub(crate) fn frames(&self) -> Result<FrameCompressor, Failure> {
        let mut encoder =
            zstd::Encoder::new(Vec::new(), FRAME_LEVEL).map_err(|e| Failure::connection(&e))?;
        let written = std::io::Write::write_all(&mut encoder, &self.body)
            .and_then(|()| std::io::Write::flush(&mut encoder));
        written.map_err(|error| Failure::connection(&error))?;
        Ok(FrameCompressor { unfinished_frame: Bytes::from(encoder.get_ref().clone()) })
    }
}

/// Level at which bodies are compressed.
const FRAME_LEVEL: i32 = 1;

/// Turns the blobs of one template into zstd frames.
#[derive(Clone, Debug)]
pub(crate) struct FrameCompressor {
    /// The compressed body: a frame without its last block.
    unfinished_frame: Bytes,
}

impl FrameCompressor {
    /// The compressed form of `blob`: one frame, in two parts.
    pub(crate) fn compress(&self, blob: &Blob) -> [Bytes; 2] {
        /// Block header: last block (bit 0), type raw (bits 1 and 2 are zero), size above.
        const LAST_RAW: u32 = 1;
        let tail = &blob.parts[1];
        let header = LAST_RAW | ((tail.len() as u32) << 3);
        let mut last = BytesMut::with_capacity(3 + tail.len());
        last.put_uint_le(u64::from(header), 3);
        last.extend_from_slice(tail);
        [self.unfinished_frame.clone(), last.freeze()]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn source() -> Arc<BlobSource> {
        Arc::new(BlobSource::new(Function::Sha256))
    }

    #[test]
    fn digests_are_those_of_the_bytes() {
        for size in [32, 33, 1024, 100_000] {
            let blob = source().template(Compressibility::Random, size).blob();
            assert_eq!(blob.len(), size);
            assert_eq!(Function::Sha256.digest(&blob.to_vec()), blob.digest);
        }
    }

    #[test]
    fn blobs_of_a_template_differ() {
        let template = source().template(Compressibility::Random, 64);
        assert_ne!(template.blob().digest, template.blob().digest);
    }

    #[test]
    fn frames_decompress_to_their_blobs() {
        let template = source().template(Compressibility::Half, 1 << 20);
        let frames = template.frames().unwrap();
        for _ in 0..2 {
            let blob = template.blob();
            let frame = frames.compress(&blob).concat();
            assert!((400_000..700_000).contains(&frame.len()), "{} bytes", frame.len());
            assert_eq!(zstd::decode_all(frame.as_slice()).unwrap(), blob.to_vec());
        }
    }

    #[test]
    fn text_compresses_to_about_a_third() {
        let text = text(&mut SmallRng::seed_from_u64(1), 1 << 20);
        let frame = zstd::encode_all(text.as_slice(), FRAME_LEVEL).unwrap();
        assert!((280_000..420_000).contains(&frame.len()), "{} bytes", frame.len());
    }

    #[test]
    fn detects_wrong_bytes() {
        let blob = source().template(Compressibility::Random, 100).blob();
        let bytes = blob.to_vec();
        for start in 0..=100 {
            for end in start..=100 {
                blob.expect_at(start, &bytes[start..end]).unwrap();
            }
        }
        let mut damaged = bytes.clone();
        damaged[99] ^= 1;
        assert!(blob.expect_at(0, &damaged).is_err());
        assert!(blob.expect_at(50, &damaged[50..]).is_err());
        assert!(blob.expect_at(0, &[bytes, vec![0]].concat()).is_err());
        assert!(blob.expect_at(101, &[0]).is_err());
    }
}
