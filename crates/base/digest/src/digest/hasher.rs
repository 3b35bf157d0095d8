//! [`Hasher`]: computes a [`Digest`] as the bytes of a blob arrive.
//!
//! SHA-256 can also hash several blobs at once, one in each SIMD lane, which
//! is faster on processors without SHA extensions.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use ring::digest::{Context, SHA256};
use sha1::Sha1;
use sha2::{Digest as _, Sha384, Sha512};

use crate::{
    Digest, Function, LANES, MIN_LANES,
    sha256::{self, Sha256},
    sha256tree::Sha256Tree,
};

static HASHED_BYTES: AtomicU64 = AtomicU64::new(0);

/// The total size of the blobs whose digests this process has computed.
pub fn hashed_bytes() -> u64 {
    HASHED_BYTES.load(Relaxed)
}

/// Computes a digest incrementally. A clone continues from the same state.
#[derive(Clone)]
pub struct Hasher {
    state: HashState,
    function: Function,
    size_bytes: u64,
}

#[derive(Clone)]
enum HashState {
    /// Without SHA extensions, ring's assembly is a third faster than `sha2`.
    Sha256(Box<Context>),
    /// This crate's own SHA-256, whose state can be loaded into a SIMD lane.
    Sha256Lane(Sha256),
    Sha1(Sha1),
    Sha384(Box<Sha384>),
    Sha512(Box<Sha512>),
    Sha256Tree(Box<Sha256Tree>),
    Blake3(Box<blake3::Hasher>),
}

impl Hasher {
    /// Creates a hasher for a blob of `size_bytes`. Only GITSHA1 uses the size, as part of its
    /// header.
    pub fn new(function: Function, size_bytes: u64) -> Self {
        let state = match function {
            Function::Sha256 => HashState::Sha256(Box::new(Context::new(&SHA256))),
            Function::Sha1 => HashState::Sha1(Sha1::new()),
            Function::Sha384 => HashState::Sha384(Box::new(Sha384::new())),
            Function::Sha512 => HashState::Sha512(Box::new(Sha512::new())),
            Function::Sha256Tree => HashState::Sha256Tree(Box::default()),
            Function::Blake3 => HashState::Blake3(Box::default()),
            Function::GitSha1 => {
                HashState::Sha1(Sha1::new_with_prefix(format!("blob {size_bytes}\0")))
            }
        };
        Self { state, function, size_bytes: 0 }
    }

    /// Whether this processor gains from [`Self::update_side_by_side`] for this function.
    pub fn lanes_are_faster(function: Function) -> bool {
        function == Function::Sha256 && sha256::lanes_are_faster()
    }

    /// Like [`Self::new`], for a blob that can share vector registers with others. Alone it may be
    /// hashed more slowly.
    pub fn for_lanes(function: Function, size_bytes: u64) -> Self {
        match function {
            Function::Sha256 => {
                Self { state: HashState::Sha256Lane(Sha256::new()), function, size_bytes: 0 }
            }
            _ => Self::new(function, size_bytes),
        }
    }

    /// Hashes the next bytes of several blobs, until at least one input is used up. Each input is
    /// shortened by what was hashed. Only hashers from [`Self::for_lanes`] share registers.
    pub fn update_side_by_side(inputs: &mut [(&mut Self, &[u8])]) {
        let mut lanes = Vec::with_capacity(LANES);
        // For each lane: its hasher's byte count, and the length of its input before hashing.
        let mut sizes = Vec::with_capacity(LANES);
        for (hasher, data) in &mut *inputs {
            if lanes.len() < LANES
                && let HashState::Sha256Lane(lane) = &mut hasher.state
            {
                sizes.push((&mut hasher.size_bytes, data.len()));
                lanes.push((lane, data));
            }
        }
        if lanes.len() >= MIN_LANES {
            sha256::update_lanes(&mut lanes);
            for ((size_bytes, len), (_, rest)) in sizes.into_iter().zip(lanes) {
                *size_bytes += (len - rest.len()) as u64;
            }
        } else {
            for (hasher, data) in inputs {
                hasher.update(std::mem::take(data));
            }
        }
    }

    /// Hashes the next bytes.
    pub fn update(&mut self, data: &[u8]) {
        self.size_bytes += data.len() as u64;
        match &mut self.state {
            HashState::Sha256(hasher) => hasher.update(data),
            HashState::Sha256Lane(hasher) => hasher.update(data),
            HashState::Sha1(hasher) => hasher.update(data),
            HashState::Sha384(hasher) => hasher.update(data),
            HashState::Sha512(hasher) => hasher.update(data),
            HashState::Sha256Tree(hasher) => hasher.update(data),
            HashState::Blake3(hasher) => {
                hasher.update(data);
            }
        }
    }

    /// The number of bytes hashed so far.
    pub const fn size_bytes(&self) -> u64 {
        self.size_bytes
    }

    /// Returns the digest of all bytes hashed.
    pub fn finish(self) -> Digest {
        HASHED_BYTES.fetch_add(self.size_bytes, Relaxed);
        let digest = |hash: &[u8]| Digest::from_hash(self.function, hash, self.size_bytes);
        match self.state {
            HashState::Sha256(hasher) => digest(hasher.finish().as_ref()),
            HashState::Sha256Lane(hasher) => digest(&hasher.finish()),
            HashState::Sha1(hasher) => digest(&hasher.finalize()),
            HashState::Sha384(hasher) => digest(&hasher.finalize()),
            HashState::Sha512(hasher) => digest(&hasher.finalize()),
            HashState::Sha256Tree(hasher) => digest(&hasher.finish()),
            HashState::Blake3(hasher) => digest(hasher.finalize().as_bytes()),
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, prelude::*};

    use super::*;

    proptest! {
        /// Blobs start with a partial block, end at different times, and outnumber the lanes.
        #[test]
        fn lanes_give_the_digests_of_the_library(
            blobs in vec((vec(any::<u8>(), 0..700), 0..130usize, prop::bool::weighted(0.9)), 1..20),
        ) {
            let mut hashers = Vec::new();
            let mut rests = Vec::new();
            for (blob, head_len, in_lanes) in &blobs {
                let new = if *in_lanes { Hasher::for_lanes } else { Hasher::new };
                let mut hasher = new(Function::Sha256, blob.len() as u64);
                let (head, rest) = blob.split_at(blob.len().min(*head_len));
                hasher.update(head);
                hashers.push(hasher);
                rests.push(rest);
            }
            let mut inputs: Vec<_> = hashers.iter_mut().zip(rests).collect();
            while !inputs.is_empty() {
                let before = inputs.len();
                Hasher::update_side_by_side(&mut inputs);
                inputs.retain(|(_, rest)| !rest.is_empty());
                prop_assert!(inputs.len() < before);
            }
            for (hasher, (blob, ..)) in hashers.into_iter().zip(&blobs) {
                prop_assert_eq!(hasher.finish(), Digest::of(Function::Sha256, blob));
            }
        }
    }

    #[test]
    fn gives_the_published_hashes_of_abc() {
        for (function, hex) in [
            (Function::Sha256, "ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad"),
            (Function::Sha1, "a9993e364706816aba3e25717850c26c9cd0d89d"),
            (Function::GitSha1, "f2ba8f84ab5c1bce84a7b441cb1959cfc7093b7f"),
            (Function::Blake3, "6437b3ac38465133ffb63b75273a8db548c558465d79db03fd359c6cd5bd9d85"),
        ] {
            assert_eq!(Digest::of(function, b"abc").hex().as_str(), hex, "{function}");
        }
    }

    #[test]
    fn digest_is_independent_of_chunking() {
        let data: Vec<u8> = (0..10_000u32).map(|i| ((i * i) >> 3) as u8).collect();
        for function in Function::ALL {
            let mut hasher = Hasher::new(function, data.len() as u64);
            data.chunks(333).for_each(|chunk| hasher.update(chunk));
            assert_eq!(hasher.finish(), Digest::of(function, &data), "{function}");
        }
    }
}
