//! The AVX2 and AVX-512 compression function of multi-buffer SHA-256 (FIPS 180-4, section 6.2.2).
//! Each 256-bit register holds the same word of eight messages.
//!
//! Plain loops over arrays are vectorized only under some compiler settings, so this names AVX2's
//! instructions. It is compiled a second time for AVX-512, where the compiler turns each rotation
//! and each logical function of three words into one instruction. That needs all of it to be
//! inlined.
#![expect(clippy::inline_always, reason = "the caller decides which instructions may be used")]

use std::arch::x86_64::__m256i as Words;

use pulp::{
    NullaryFnOnce, cast,
    x86::{V3, V4},
};

use super::{Block, LANES, State, constants::ROUND_CONSTANTS};

/// Eight registers: the same words of each message, or eight words of one message each.
type WordMatrix = [Words; LANES];

macro_rules! rotate_right {
    ($avx2:ident, $x:ident, $bits:literal) => {
        $avx2._mm256_or_si256(
            $avx2._mm256_srli_epi32::<$bits>($x),
            $avx2._mm256_slli_epi32::<{ 32 - $bits }>($x),
        )
    };
}

/// An instruction set that this processor has.
#[derive(Clone, Copy, Debug)]
pub(super) enum Instructions {
    Avx512(V4),
    Avx2(V3),
}

impl Instructions {
    /// The fastest first.
    pub(super) fn available() -> impl Iterator<Item = Self> {
        [V4::try_new().map(Self::Avx512), V3::try_new().map(Self::Avx2)].into_iter().flatten()
    }

    /// Adds the blocks of each lane to its state. All lanes must have equally many.
    pub(super) fn compress(self, states: &mut [State; LANES], blocks: [&[Block]; LANES]) {
        match self {
            Self::Avx512(simd) => simd.vectorize(CompressCall(Lanes(*simd), states, blocks)),
            Self::Avx2(simd) => simd.vectorize(CompressCall(Lanes(simd), states, blocks)),
        }
    }
}

/// A call of [`Lanes::compress`]. A closure would not be inlined when optimizing for size.
struct CompressCall<'a>(Lanes, &'a mut [State; LANES], [&'a [Block]; LANES]);

impl NullaryFnOnce for CompressCall<'_> {
    type Output = ();

    #[inline(always)]
    fn call(self) {
        let Self(lanes, states, blocks) = self;
        lanes.compress(states, blocks);
    }
}

/// SHA-256 on eight messages at once. `V3` is `pulp`'s proof that the processor has AVX2.
#[derive(Clone, Copy)]
struct Lanes(V3);

impl Lanes {
    #[inline(always)]
    fn compress(self, states: &mut [State; LANES], blocks: [&[Block]; LANES]) {
        let mut schedule = [self.0.avx._mm256_setzero_si256(); 64];
        // Copy one row at a time. A larger copy would use 512-bit registers, which lower the clock
        // of some processors.
        let mut state = [schedule[0]; LANES];
        for (row, words) in state.iter_mut().zip(&*states) {
            *row = cast(*words);
        }
        state = self.transpose(state);
        for index in 0..blocks[0].len() {
            for half in 0..2 {
                let words = self.load(blocks, index, half);
                schedule[half * 8..][..8].copy_from_slice(&words);
            }
            let added = self.rounds(state, &mut schedule);
            for (word, added) in state.iter_mut().zip(added) {
                *word = self.add(*word, added);
            }
        }
        for (words, row) in states.iter_mut().zip(&self.transpose(state)) {
            *words = cast(*row);
        }
    }

    /// Reads half a block of each message as big-endian words.
    #[inline(always)]
    fn load(self, blocks: [&[Block]; LANES], index: usize, half: usize) -> WordMatrix {
        // Byte indices that reverse each 32-bit word.
        let swap_bytes = cast([[0x0405_0607_0001_0203_u64, 0x0c0d_0e0f_0809_0a0b]; 2]);
        let mut rows = [swap_bytes; LANES];
        for (row, blocks) in rows.iter_mut().zip(blocks) {
            let bytes: [u8; 32] = blocks[index].as_chunks().0[half];
            *row = self.0.avx2._mm256_shuffle_epi8(cast(bytes), swap_bytes);
        }
        self.transpose(rows)
    }

    #[inline(always)]
    fn transpose(self, [r0, r1, r2, r3, r4, r5, r6, r7]: WordMatrix) -> WordMatrix {
        let [a, b, c, d] = self.transpose_halves([r0, r1, r2, r3]);
        let [e, f, g, h] = self.transpose_halves([r4, r5, r6, r7]);
        let mut square = [a; LANES];
        for (row, (x, y)) in [(a, e), (b, f), (c, g), (d, h)].into_iter().enumerate() {
            // 0x20 joins the low halves of two registers, and 0x31 the high halves.
            square[row] = self.0.avx2._mm256_permute2x128_si256::<0x20>(x, y);
            square[row + 4] = self.0.avx2._mm256_permute2x128_si256::<0x31>(x, y);
        }
        square
    }

    /// Transposes four rows within each half of their registers.
    #[inline(always)]
    fn transpose_halves(self, [a, b, c, d]: [Words; 4]) -> [Words; 4] {
        let avx2 = self.0.avx2;
        let (ab_low, ab_high) =
            (avx2._mm256_unpacklo_epi32(a, b), avx2._mm256_unpackhi_epi32(a, b));
        let (cd_low, cd_high) =
            (avx2._mm256_unpacklo_epi32(c, d), avx2._mm256_unpackhi_epi32(c, d));
        [
            avx2._mm256_unpacklo_epi64(ab_low, cd_low),
            avx2._mm256_unpackhi_epi64(ab_low, cd_low),
            avx2._mm256_unpacklo_epi64(ab_high, cd_high),
            avx2._mm256_unpackhi_epi64(ab_high, cd_high),
        ]
    }

    /// Runs the 64 rounds. Each waits for the one before, so the rest of the schedule is computed
    /// meanwhile.
    #[inline(always)]
    fn rounds(self, mut state: WordMatrix, schedule: &mut [Words; 64]) -> WordMatrix {
        for (first, constants) in (0..64).step_by(8).zip(ROUND_CONSTANTS.as_chunks::<8>().0) {
            // After eight rounds each word is back in its register, so unrolling by eight saves all
            // moves.
            macro_rules! unrolled {
                ($($t:literal)*) => {$(
                    state = self.round(state, schedule[first + $t], constants[$t]);
                    if first < 48 {
                        self.expand(schedule, first + $t + 16);
                    }
                )*};
            }
            unrolled!(0 1 2 3 4 5 6 7);
        }
        state
    }

    #[inline(always)]
    fn expand(self, words: &mut [Words; 64], t: usize) {
        let avx2 = self.0.avx2;
        let (x, y) = (words[t - 15], words[t - 2]);
        let sigma0 = self.parity(
            rotate_right!(avx2, x, 7),
            rotate_right!(avx2, x, 18),
            avx2._mm256_srli_epi32::<3>(x),
        );
        let sigma1 = self.parity(
            rotate_right!(avx2, y, 17),
            rotate_right!(avx2, y, 19),
            avx2._mm256_srli_epi32::<10>(y),
        );
        words[t] = self.add(self.add(self.add(words[t - 16], words[t - 7]), sigma0), sigma1);
    }

    #[inline(always)]
    fn round(self, [a, b, c, d, e, f, g, h]: WordMatrix, word: Words, constant: u32) -> WordMatrix {
        let avx2 = self.0.avx2;
        let input = self.add(word, self.0.avx._mm256_set1_epi32(constant.cast_signed()));
        let sigma1 = self.parity(
            rotate_right!(avx2, e, 6),
            rotate_right!(avx2, e, 11),
            rotate_right!(avx2, e, 25),
        );
        let sigma0 = self.parity(
            rotate_right!(avx2, a, 2),
            rotate_right!(avx2, a, 13),
            rotate_right!(avx2, a, 22),
        );
        let choice = self.xor(g, self.and(e, self.xor(f, g)));
        let majority = self.xor(b, self.and(self.xor(a, b), self.xor(b, c)));
        let t1 = self.add(self.add(self.add(h, input), choice), sigma1);
        [self.add(t1, self.add(majority, sigma0)), a, b, c, self.add(d, t1), e, f, g]
    }

    #[inline(always)]
    fn parity(self, x: Words, y: Words, z: Words) -> Words {
        self.xor(self.xor(x, y), z)
    }

    #[inline(always)]
    fn add(self, x: Words, y: Words) -> Words {
        self.0.avx2._mm256_add_epi32(x, y)
    }

    #[inline(always)]
    fn and(self, x: Words, y: Words) -> Words {
        self.0.avx2._mm256_and_si256(x, y)
    }

    #[inline(always)]
    fn xor(self, x: Words, y: Words) -> Words {
        self.0.avx2._mm256_xor_si256(x, y)
    }
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, prelude::*};
    use sha2::block_api::compress256;

    use super::*;

    proptest! {
        #[test]
        fn every_instruction_set_computes_what_the_library_does(
            before: [State; LANES],
            blocks in vec(any::<Block>(), 0..4 * LANES),
        ) {
            let len = blocks.len() / LANES;
            let blocks = std::array::from_fn(|lane| &blocks[lane * len..][..len]);
            let mut expected = before;
            expected.iter_mut().zip(blocks).for_each(|(state, blocks)| compress256(state, blocks));
            for instructions in Instructions::available() {
                let mut states = before;
                instructions.compress(&mut states, blocks);
                prop_assert_eq!(states, expected, "{:?}", instructions);
            }
        }
    }
}
