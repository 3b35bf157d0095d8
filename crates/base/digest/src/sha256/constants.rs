//! The constants of SHA-256, computed from their definitions (FIPS 180-4, sections 4.2.2 and
//! 5.3.3).

#[cfg(target_arch = "x86_64")]
pub(super) const ROUND_CONSTANTS: [u32; 64] = prime_roots(3);

pub(super) const INITIAL_STATE: [u32; 8] = prime_roots(2);

/// The first 32 fractional bits of the roots of this `degree` of the first `N` primes.
const fn prime_roots<const N: usize>(degree: u32) -> [u32; N] {
    let mut roots = [0; N];
    let mut found = 0;
    let mut number = 2u128;
    while found < N {
        let mut divisor = 2;
        while !number.is_multiple_of(divisor) {
            divisor += 1;
        }
        if divisor == number {
            roots[found] = integer_root(number << (32 * degree), degree) as u32;
            found += 1;
        }
        number += 1;
    }
    roots
}

/// Rounds down. The root must be below 2^37.
const fn integer_root(number: u128, degree: u32) -> u128 {
    let mut root = 0u128;
    let mut bit = 1 << 36;
    while bit > 0 {
        if (root | bit).pow(degree) <= number {
            root |= bit;
        }
        bit >>= 1;
    }
    root
}
