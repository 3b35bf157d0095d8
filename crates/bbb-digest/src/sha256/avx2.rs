//! The arithmetic of SHA-256 (FIPS 180-4, section 6.2.2) in AVX2 registers. Each register holds the
//! same word of eight messages.
//!
//! Plain loops over arrays are vectorized only under some compiler settings, so this names the
//! instructions. None of them takes a pointer.

use std::arch::x86_64::{
    __m256i, _mm256_add_epi32 as add, _mm256_and_si256 as and, _mm256_extract_epi32,
    _mm256_or_si256 as or, _mm256_permute2x128_si256, _mm256_permutevar8x32_epi32,
    _mm256_set1_epi32, _mm256_setr_epi64x, _mm256_setzero_si256, _mm256_shuffle_epi8,
    _mm256_slli_epi32, _mm256_srli_epi32, _mm256_unpackhi_epi32, _mm256_unpackhi_epi64,
    _mm256_unpacklo_epi32, _mm256_unpacklo_epi64, _mm256_xor_si256 as xor,
};

use super::{Block, LANES, State, constants::ROUND_CONSTANTS};

/// Eight registers: the same words of each message, or eight words of one message each.
type Square = [__m256i; LANES];

macro_rules! rotate_right {
    ($x:expr, $bits:literal) => {
        or(_mm256_srli_epi32::<$bits>($x), _mm256_slli_epi32::<{ 32 - $bits }>($x))
    };
}

/// Adds the blocks of each lane to its state. All lanes must have equally many.
#[target_feature(enable = "avx2")]
pub(super) fn compress(states: &mut [State; LANES], blocks: [&[Block]; LANES]) {
    let bytes = states.map(|state| state.map(u32::to_be_bytes));
    let mut state = load(bytes.each_ref().map(|words| words.as_flattened()), 0);
    let mut schedule = [_mm256_setzero_si256(); 64];
    for offset in (0..size_of_val(blocks[0])).step_by(size_of::<Block>()) {
        let messages = blocks.map(<[Block]>::as_flattened);
        schedule[..8].copy_from_slice(&load(messages, offset));
        schedule[8..16].copy_from_slice(&load(messages, offset + 32));
        expand(&mut schedule);
        let added = rounds(state, &schedule);
        for (word, added) in state.iter_mut().zip(added) {
            *word = add(*word, added);
        }
    }
    for (lane, words) in (0..).zip(states) {
        for (word, lanes) in words.iter_mut().zip(state) {
            let lanes = _mm256_permutevar8x32_epi32(lanes, _mm256_set1_epi32(lane));
            *word = _mm256_extract_epi32::<0>(lanes).cast_unsigned();
        }
    }
}

/// Reads eight big-endian words at `offset` of each message.
#[inline]
#[target_feature(enable = "avx2")]
fn load(messages: [&[u8]; LANES], offset: usize) -> Square {
    let (low, high) = (0x0405_0607_0001_0203, 0x0c0d_0e0f_0809_0a0b);
    let swap_bytes = _mm256_setr_epi64x(low, high, low, high);
    let mut rows = [_mm256_setzero_si256(); LANES];
    for (row, message) in rows.iter_mut().zip(messages) {
        let quarters = message[offset..offset + 32].as_chunks().0;
        let quarter = |index: usize| i64::from_le_bytes(quarters[index]);
        let bytes = _mm256_setr_epi64x(quarter(0), quarter(1), quarter(2), quarter(3));
        *row = _mm256_shuffle_epi8(bytes, swap_bytes);
    }
    transpose(rows)
}

#[inline]
#[target_feature(enable = "avx2")]
fn transpose([r0, r1, r2, r3, r4, r5, r6, r7]: Square) -> Square {
    // Transposes four rows within each half of their registers.
    let halves = |a, b, c, d| {
        let (ab_low, ab_high) = (_mm256_unpacklo_epi32(a, b), _mm256_unpackhi_epi32(a, b));
        let (cd_low, cd_high) = (_mm256_unpacklo_epi32(c, d), _mm256_unpackhi_epi32(c, d));
        [
            _mm256_unpacklo_epi64(ab_low, cd_low),
            _mm256_unpackhi_epi64(ab_low, cd_low),
            _mm256_unpacklo_epi64(ab_high, cd_high),
            _mm256_unpackhi_epi64(ab_high, cd_high),
        ]
    };
    let [a, b, c, d] = halves(r0, r1, r2, r3);
    let [e, f, g, h] = halves(r4, r5, r6, r7);
    let low = |x, y| _mm256_permute2x128_si256::<0x20>(x, y);
    let high = |x, y| _mm256_permute2x128_si256::<0x31>(x, y);
    [low(a, e), low(b, f), low(c, g), low(d, h), high(a, e), high(b, f), high(c, g), high(d, h)]
}

/// Computes the rest of the message schedule from its first 16 words.
#[inline]
#[target_feature(enable = "avx2")]
fn expand(words: &mut [__m256i; 64]) {
    for t in 16..64 {
        let (x, y) = (words[t - 15], words[t - 2]);
        let sigma0 = xor(xor(rotate_right!(x, 7), rotate_right!(x, 18)), _mm256_srli_epi32::<3>(x));
        let sigma1 =
            xor(xor(rotate_right!(y, 17), rotate_right!(y, 19)), _mm256_srli_epi32::<10>(y));
        words[t] = add(add(words[t - 16], words[t - 7]), add(sigma0, sigma1));
    }
}

#[inline]
#[target_feature(enable = "avx2")]
fn rounds(mut state: Square, schedule: &[__m256i; 64]) -> Square {
    for (word, constant) in schedule.iter().zip(&ROUND_CONSTANTS) {
        let [a, b, c, d, e, f, g, h] = state;
        let input = add(*word, _mm256_set1_epi32(constant.cast_signed()));
        let sigma1 = xor(xor(rotate_right!(e, 6), rotate_right!(e, 11)), rotate_right!(e, 25));
        let sigma0 = xor(xor(rotate_right!(a, 2), rotate_right!(a, 13)), rotate_right!(a, 22));
        let choice = xor(g, and(e, xor(f, g)));
        let majority = xor(b, and(xor(a, b), xor(b, c)));
        let t1 = add(add(h, input), add(choice, sigma1));
        state = [add(t1, add(majority, sigma0)), a, b, c, add(d, t1), e, f, g];
    }
    state
}
