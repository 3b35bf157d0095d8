//! [`Digest`]: the function, hash and size that identify a blob. Every store and service uses it as
//! its key. `hasher` computes digests.

use std::{cmp, fmt, hash, str, sync::LazyLock};

use crate::Function;

mod hasher;

pub use hasher::{Hasher, hashed_bytes};

/// The largest blob size that a digest may state: 1 TiB. Larger sizes are rejected at parse time,
/// before any store reserves space for them.
pub const MAX_BLOB_SIZE_BYTES: u64 = 1 << 40;

const MAX_HASH_LEN: usize = 64;

/// Identifies a blob by digest function, hash and size in bytes.
#[derive(Clone, Copy)]
pub struct Digest {
    /// Padded with zeros, so whole arrays can be compared.
    hash: [u8; MAX_HASH_LEN],
    size_bytes: u64,
    function: Function,
}

/// Why a digest is invalid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum DigestError {
    /// The hash has the wrong length for its function.
    #[error("hash has {found} characters, but {function} gives {expected}")]
    HashLength {
        /// The function that the hash was parsed for.
        function: Function,
        /// The expected number of hexadecimal digits.
        expected: usize,
        /// The actual number of characters.
        found: usize,
    },
    /// The hash contains a character other than a lowercase hexadecimal digit.
    #[error("hash is not lowercase hexadecimal")]
    NotHexadecimal,
    /// The size is negative or above [`MAX_BLOB_SIZE_BYTES`].
    #[error("size {0} is not between 0 and {MAX_BLOB_SIZE_BYTES} bytes")]
    Size(i64),
}

impl Digest {
    /// The digest of `data`.
    pub fn of(function: Function, data: &[u8]) -> Self {
        let mut hasher = Hasher::new(function, data.len() as u64);
        hasher.update(data);
        hasher.finish()
    }

    /// The digest of the empty blob, which every store has at all times.
    pub fn empty(function: Function) -> Self {
        Self::of(function, &[])
    }

    /// Reads a digest as messages and resource names carry it.
    ///
    /// # Errors
    /// If the hash is not the lowercase hexadecimal form of a hash of `function`, or the size is
    /// out of range.
    pub fn parse(function: Function, hex: &str, size_bytes: i64) -> Result<Self, DigestError> {
        Self::parse_bytes(function, hex.as_bytes(), size_bytes)
    }

    /// Like [`Self::parse`], for digits that were not checked to be UTF-8.
    ///
    /// # Errors
    /// As [`Self::parse`].
    #[inline]
    pub fn parse_bytes(
        function: Function,
        hex: &[u8],
        size_bytes: i64,
    ) -> Result<Self, DigestError> {
        let expected = function.hash_len() * 2;
        if hex.len() != expected {
            let found = String::from_utf8_lossy(hex).chars().count();
            return Err(DigestError::HashLength { function, expected, found });
        }
        let mut digest =
            Self { hash: [0; MAX_HASH_LEN], size_bytes: size_bytes.cast_unsigned(), function };
        if !decode_lowercase(hex, &mut digest.hash[..function.hash_len()]) {
            return Err(DigestError::NotHexadecimal);
        }
        // A negative size has become a huge one.
        if digest.size_bytes > MAX_BLOB_SIZE_BYTES {
            return Err(DigestError::Size(size_bytes));
        }
        Ok(digest)
    }

    /// Builds a digest from raw hash bytes, as index files store them.
    ///
    /// # Errors
    /// If the hash has the wrong length for `function`, or the size is out of range.
    pub fn from_raw(function: Function, hash: &[u8], size_bytes: u64) -> Result<Self, DigestError> {
        let expected = function.hash_len();
        if hash.len() != expected {
            let expected = expected * 2;
            let found = hash.len() * 2;
            return Err(DigestError::HashLength { function, expected, found });
        }
        match size_bytes {
            0..=MAX_BLOB_SIZE_BYTES => Ok(Self::from_hash(function, hash, size_bytes)),
            _ => Err(DigestError::Size(i64::try_from(size_bytes).unwrap_or(i64::MAX))),
        }
    }

    /// Builds a digest without validation. `hash` must have the function's length.
    fn from_hash(function: Function, hash: &[u8], size_bytes: u64) -> Self {
        let mut padded = [0; MAX_HASH_LEN];
        padded[..hash.len()].copy_from_slice(hash);
        Self { hash: padded, size_bytes, function }
    }

    /// The function that gave the hash.
    pub const fn function(&self) -> Function {
        self.function
    }

    /// The size of the blob in bytes.
    pub const fn size_bytes(&self) -> u64 {
        self.size_bytes
    }

    /// The raw hash: [`Function::hash_len`] bytes.
    #[inline]
    pub fn hash(&self) -> &[u8] {
        &self.hash[..self.function.hash_len()]
    }

    /// Whether this is the digest of the empty blob. Size 0 with any other hash matches no blob.
    #[inline]
    pub fn is_empty(&self) -> bool {
        static EMPTY: LazyLock<[Digest; Function::ALL.len()]> =
            LazyLock::new(|| Function::ALL.map(Digest::empty));
        self.size_bytes == 0 && EMPTY.contains(self)
    }

    /// The hash in lowercase hexadecimal.
    #[inline]
    pub fn hex(&self) -> Hex {
        let mut digits = [0; MAX_HASH_LEN * 2];
        let len = self.function.hash_len() * 2;
        // Fails only if the lengths do not agree.
        let _ = const_hex::encode_to_slice(self.hash(), &mut digits[..len]);
        Hex { digits, len }
    }
}

/// Decodes the digits of a hash. False unless they are lowercase hexadecimal.
#[inline]
fn decode_lowercase(hex: &[u8], hash: &mut [u8]) -> bool {
    /// Of all hexadecimal digits, only uppercase letters lack this bit.
    const LOWERCASE: u64 = u64::from_ne_bytes([0x20; 8]);
    // The digits of every function come in whole groups of eight.
    let groups = hex.as_chunks().0.iter().map(|group| u64::from_ne_bytes(*group));
    const_hex::decode_to_slice(hex, hash).is_ok()
        && groups.fold(LOWERCASE, |all, group| all & group) == LOWERCASE
}

/// A hash in lowercase hexadecimal, stored inline.
#[derive(Clone, Copy)]
pub struct Hex {
    digits: [u8; MAX_HASH_LEN * 2],
    len: usize,
}

impl Hex {
    /// The digits.
    pub fn as_str(&self) -> &str {
        // Only hexadecimal digits are ever written here, so the fallback is never taken.
        str::from_utf8(self.as_bytes()).unwrap_or_default()
    }

    /// The digits in ASCII.
    pub fn as_bytes(&self) -> &[u8] {
        &self.digits[..self.len]
    }
}

impl fmt::Display for Hex {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

impl PartialEq for Digest {
    #[inline]
    fn eq(&self, other: &Self) -> bool {
        self.size_bytes == other.size_bytes
            && self.function == other.function
            && self.hash == other.hash
    }
}

impl Eq for Digest {}

impl hash::Hash for Digest {
    /// The hash's first 16 bytes are as good a key as all of them, and every function gives at
    /// least 20.
    fn hash<H: hash::Hasher>(&self, state: &mut H) {
        state.write(&self.hash[..16]);
    }
}

impl Ord for Digest {
    fn cmp(&self, other: &Self) -> cmp::Ordering {
        let key = |digest: &Self| (digest.function, digest.hash, digest.size_bytes);
        key(self).cmp(&key(other))
    }
}

impl PartialOrd for Digest {
    fn partial_cmp(&self, other: &Self) -> Option<cmp::Ordering> {
        Some(self.cmp(other))
    }
}

/// Formats as `hash/size`, like Bazel. Prefixes the function if the length does not imply it.
impl fmt::Display for Digest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if !self.function.is_inferred() {
            write!(f, "{}/", self.function)?;
        }
        write!(f, "{}/{}", self.hex(), self.size_bytes)
    }
}

impl fmt::Debug for Digest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    #[test]
    fn parses_what_it_prints() {
        for function in Function::ALL {
            let digest = Digest::of(function, b"hello");
            let parsed = Digest::parse(function, digest.hex().as_str(), 5).unwrap();
            assert_eq!(digest, parsed);
            assert_eq!(digest.hash().len(), function.hash_len());
        }
    }

    #[test]
    fn only_the_hash_of_the_empty_blob_is_empty() {
        for function in Function::ALL {
            assert!(Digest::empty(function).is_empty());
            let other = Digest::of(function, b"x").hex();
            assert!(!Digest::parse(function, other.as_str(), 0).unwrap().is_empty());
        }
    }

    #[test]
    fn rejects_invalid_hashes_and_sizes() {
        let hex = Digest::empty(Function::Sha256).hex();
        let parse = |hex: &str, size| Digest::parse(Function::Sha256, hex, size);
        assert!(parse(hex.as_str(), 0).is_ok());
        assert_eq!(parse(hex.as_str(), -1), Err(DigestError::Size(-1)));
        assert_eq!(parse(hex.as_str(), i64::MAX), Err(DigestError::Size(i64::MAX)));
        assert_eq!(parse(&hex.as_str().to_uppercase(), 0), Err(DigestError::NotHexadecimal));
        assert_matches!(
            parse(&hex.as_str()[1..], 0),
            Err(DigestError::HashLength { found: 63, .. })
        );
        assert_eq!(
            parse(&format!("0x{}", &hex.as_str()[2..]), 0),
            Err(DigestError::NotHexadecimal)
        );
        let multibyte = "é".repeat(32);
        assert_eq!(parse(&multibyte, 0), Err(DigestError::NotHexadecimal));
    }

    #[test]
    fn rejects_non_hex_characters_at_every_position() {
        for function in Function::ALL {
            let good = Digest::of(function, b"x").hex();
            for at in 0..good.as_str().len() {
                for character in 0..128 {
                    let mut hex = good.as_str().as_bytes().to_vec();
                    hex[at] = character;
                    let hex = String::from_utf8(hex).unwrap();
                    let parsed = Digest::parse(function, &hex, 1);
                    if b"0123456789abcdef".contains(&character) {
                        assert_eq!(parsed.unwrap().hex().as_str(), hex);
                    } else {
                        assert_eq!(parsed, Err(DigestError::NotHexadecimal), "{hex}");
                    }
                }
            }
        }
    }

    #[test]
    fn function_and_size_tell_digests_apart() {
        let sha256 = Digest::of(Function::Sha256, b"x");
        let other_size = Digest::parse(Function::Sha256, sha256.hex().as_str(), 2).unwrap();
        let other_function = Digest::parse(Function::Blake3, sha256.hex().as_str(), 1).unwrap();
        assert_ne!(sha256, other_size);
        assert_ne!(sha256, other_function);
    }
}
