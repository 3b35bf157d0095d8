//! The data that the durability checker (`ledger`) writes. A *step* is some blobs and perhaps a
//! result, generated from a seed and the step's number, so that the ledger file need not store
//! them.

use bbb_digest::{Digest, Function};
use bbb_reapi::{
    ToProto as _,
    proto::reapi::{ActionResult, OutputFile},
};
use bytes::Bytes;
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};

/// The second half of each piece repeats the first, which makes the data compressible.
const PIECE_BYTES: usize = 4096;

/// How a step's blobs are uploaded.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum UploadMode {
    /// All in one call.
    Batch,
    /// As a stream of bytes.
    Stream,
    /// As a stream of zstd frames with this many uncompressed bytes each.
    Frames(usize),
}

/// Blobs that are uploaded together, and optionally a result that references them.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Step {
    seed: u64,
    number: u64,
    pub(super) upload_mode: UploadMode,
    sizes_bytes: Vec<usize>,
    pub(super) has_result: bool,
}

impl Step {
    /// Generates step `number`. Most steps have several small blobs; the rest have one of up to 24
    /// MiB.
    pub(super) fn of(seed: u64, number: u64) -> Self {
        let mut rng = StdRng::from_seed(key(seed, number, 0));
        // Bytes per zstd frame. `usize::MAX` puts the whole blob in one.
        let frames = if rng.random_ratio(1, 2) { 256 << 10 } else { usize::MAX };
        let (upload_mode, sizes_bytes) = match rng.random_range(0..100) {
            0..60 => {
                let count = rng.random_range(1..=24);
                (UploadMode::Batch, (0..count).map(|_| rng.random_range(1..8 << 10)).collect())
            }
            60..85 => (UploadMode::Stream, vec![rng.random_range(8 << 10..2 << 20)]),
            85..95 => (UploadMode::Frames(frames), vec![rng.random_range(8 << 10..2 << 20)]),
            95..98 => (UploadMode::Stream, vec![rng.random_range(5 << 20..24 << 20)]),
            _ => (UploadMode::Frames(frames), vec![rng.random_range(5 << 20..24 << 20)]),
        };
        Self { seed, number, upload_mode, sizes_bytes, has_result: rng.random_ratio(1, 3) }
    }

    /// A step with one blob of this size and no result. Odd steps are uploaded compressed.
    pub(super) fn of_size(seed: u64, number: u64, bytes: usize) -> Self {
        let upload_mode = if number.is_multiple_of(2) {
            UploadMode::Stream
        } else {
            UploadMode::Frames(256 << 10)
        };
        Self { seed, number, upload_mode, sizes_bytes: vec![bytes], has_result: false }
    }

    pub(super) const fn blobs(&self) -> usize {
        self.sizes_bytes.len()
    }

    /// Generates a blob. `index` must be below `blobs()`.
    pub(super) fn blob(&self, index: usize) -> Bytes {
        // In the debug build, BLAKE3 is optimized and the generators of `rand` are not.
        let key = key(self.seed, self.number, 1 + index as u64);
        let mut random = blake3::Hasher::new_keyed(&key).finalize_xof();
        let mut data = vec![0; self.sizes_bytes[index]];
        for piece in data.chunks_mut(PIECE_BYTES) {
            let (half, other) = piece.split_at_mut(piece.len().div_ceil(2));
            random.fill(half);
            other.copy_from_slice(&half[..other.len()]);
        }
        data.into()
    }

    /// The action digest under which the result is stored.
    pub(super) fn action(&self) -> Digest {
        Digest::of(Function::Sha256, format!("action {} {}", self.seed, self.number).as_bytes())
    }

    /// A result that references all blobs of the step and differs by edition.
    pub(super) fn result(&self, edition: u32) -> ActionResult {
        let file = |index| OutputFile {
            path: format!("out/{edition}/{index}"),
            digest: Some(Digest::of(Function::Sha256, &self.blob(index)).to_proto()),
            ..OutputFile::default()
        };
        ActionResult {
            output_files: (0..self.blobs()).map(file).collect(),
            stdout_raw: format!("step {}", self.number).into_bytes(),
            ..ActionResult::default()
        }
    }
}

/// The key of a generator for step `number`. `stream` is 0 for the step's sizes and modes, and
/// `1 + index` for a blob's bytes.
fn key(seed: u64, number: u64, stream: u64) -> [u8; 32] {
    let mut key = [0; 32];
    for (part, value) in key.as_chunks_mut::<8>().0.iter_mut().zip([seed, number, stream]) {
        part.copy_from_slice(&value.to_le_bytes());
    }
    key
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn steps_are_deterministic() {
        for number in 0..50 {
            let step = Step::of(7, number);
            assert_eq!(step, Step::of(7, number));
            assert_eq!(step.blob(0), Step::of(7, number).blob(0));
            assert_ne!(step.blob(0), Step::of(8, number).blob(0));
        }
    }

    #[test]
    fn steps_cover_all_sizes_and_upload_modes() {
        let steps: Vec<_> = (0..200).map(|number| Step::of(7, number)).collect();
        assert!(steps.iter().any(|step| step.upload_mode == UploadMode::Batch && step.blobs() > 1));
        assert!(steps.iter().any(|step| step.sizes_bytes[0] > 5 << 20));
        assert!(steps.iter().any(|step| step.has_result));
        assert!(steps.iter().any(|step| step.upload_mode == UploadMode::Frames(usize::MAX)));
        assert!(steps.iter().any(|step| step.upload_mode == UploadMode::Frames(256 << 10)));
    }
}
