//! Multi-buffer SHA-256: hashes several messages at once, one in each SIMD lane. Used by
//! [`Hasher`](crate::Hasher).
//!
//! Without the processor's SHA extensions this hashes two to four times as many bytes a second as
//! one message at a time. Libraries hide the state that the lanes need, so padding is done here.

mod constants;
#[cfg(target_arch = "x86_64")]
mod lanes;

use std::array;

use sha2::block_api::compress256;

use constants::INITIAL_STATE;

/// How many messages are hashed at once: the 32-bit words in an AVX2 register.
pub const LANES: usize = 8;

type Block = [u8; 64];
type State = [u32; 8];

const BLOCK_LEN: usize = size_of::<Block>();

/// With fewer messages, hashing one after the other is faster.
pub const MIN_LANES: usize = 2;

/// Whether this processor hashes SHA-256 faster in lanes.
pub(crate) fn lanes_are_faster() -> bool {
    #[cfg(target_arch = "x86_64")]
    return lanes::Instructions::available().next().is_some() && !is_x86_feature_detected!("sha");
    #[cfg(not(target_arch = "x86_64"))]
    false
}

/// The hash of one message, which may be continued alone or in a lane.
#[derive(Clone)]
pub(crate) struct Sha256 {
    state: State,
    /// The bytes after the last whole block.
    tail: Block,
    size_bytes: u64,
}

impl Sha256 {
    pub(crate) const fn new() -> Self {
        Self { state: INITIAL_STATE, tail: [0; BLOCK_LEN], size_bytes: 0 }
    }

    pub(crate) fn update(&mut self, data: &[u8]) {
        let (blocks, rest) = self.complete_tail(data).as_chunks();
        compress256(&mut self.state, blocks);
        self.tail[..rest.len()].copy_from_slice(rest);
        self.size_bytes += (size_of_val(blocks) + rest.len()) as u64;
    }

    pub(crate) fn finish(mut self) -> [u8; 32] {
        // The padding: a one bit, zeros up to the last 8 bytes of a block, and the length in bits.
        let bits = (self.size_bytes * 8).to_be_bytes();
        self.update(&[0x80]);
        let zeros = (2 * BLOCK_LEN - bits.len() - self.tail_len()) % BLOCK_LEN;
        self.update(&[0; BLOCK_LEN][..zeros]);
        self.update(&bits);
        let bytes = self.state.map(u32::to_be_bytes);
        array::from_fn(|index| bytes.as_flattened()[index])
    }

    /// Fills up a partial block from `data`, and returns the rest.
    fn complete_tail<'a>(&mut self, data: &'a [u8]) -> &'a [u8] {
        let start = self.tail_len();
        if start == 0 {
            return data;
        }
        let (head, rest) = data.split_at(data.len().min(BLOCK_LEN - start));
        self.tail[start..start + head.len()].copy_from_slice(head);
        self.size_bytes += head.len() as u64;
        if self.tail_len() == 0 {
            compress256(&mut self.state, &[self.tail]);
        }
        rest
    }

    fn tail_len(&self) -> usize {
        self.size_bytes as usize % BLOCK_LEN
    }
}

/// Hashes up to [`LANES`] inputs until the shortest is used up, and advances each input slice past
/// the bytes that were hashed.
pub(crate) fn update_lanes(inputs: &mut [(&mut Sha256, &mut &[u8])]) {
    for (hasher, data) in &mut *inputs {
        **data = hasher.complete_tail(data);
    }
    let Some(shortest) = inputs.iter().map(|(_, data)| data.len()).min() else { return };
    let len = shortest - shortest % BLOCK_LEN;
    // Unused lanes repeat an input.
    let input = |lane: usize| &inputs[lane % inputs.len()];
    let mut states = array::from_fn(|lane| input(lane).0.state);
    compress_lanes(&mut states, array::from_fn(|lane| input(lane).1[..len].as_chunks().0));
    for ((hasher, data), state) in inputs.iter_mut().zip(states) {
        hasher.state = state;
        hasher.size_bytes += len as u64;
        **data = &data[len..];
        if data.len() < BLOCK_LEN {
            hasher.update(std::mem::take(data));
        }
    }
}

/// Adds the blocks of each lane to its state. All lanes must have equally many.
fn compress_lanes(states: &mut [State; LANES], blocks: [&[Block]; LANES]) {
    #[cfg(target_arch = "x86_64")]
    if let Some(fastest) = lanes::Instructions::available().next() {
        return fastest.compress(states, blocks);
    }
    states.iter_mut().zip(blocks).for_each(|(state, blocks)| compress256(state, blocks));
}
