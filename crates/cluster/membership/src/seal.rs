//! Authenticated encryption ("sealing") of gossip packets, announcements and member list entries.
//!
//! A [`Sealer`] opens only unmodified, recent packets sealed for the same purpose with a key of its
//! [`KeyRing`]. Network packets open only once. It never panics, bounds its memory, and rejects
//! packets of other clusters before any cryptography. Payloads are opaque to it.
//!
//! # Format
//!
//! | bytes | content |
//! |---|---|
//! | 3 | `bbb` |
//! | 1 | format version: 1 |
//! | 4 | cluster tag, derived from the cluster name |
//! | 4 | key id, derived from the key and the cluster name |
//! | 24 | random nonce |
//! | 8 | encrypted: boot id, random per sealer |
//! | 8 | encrypted: packet counter of that sealer |
//! | 8 | encrypted: time of sealing, in Unix milliseconds |
//! | … | encrypted: payload |
//! | 16 | authentication tag |
//!
//! The cipher is XChaCha20-Poly1305 (draft-irtf-cfrg-xchacha). Numbers are little-endian. The first
//! twelve bytes are associated data. They are unencrypted so that a refusal can distinguish another
//! cluster, another key and garbage.

mod replay;

use std::{
    sync::{
        Mutex,
        atomic::{AtomicU64, Ordering},
    },
    time::{Duration, SystemTime},
};

use bbb_sync::{lock, unix_ms};
use chacha20poly1305::{AeadInOut as _, KeyInit as _, XChaCha20Poly1305};

use crate::keys::{KeyId, KeyRing};

use replay::ReplayFilter;

const MAGIC: &[u8; 3] = b"bbb";
const VERSION: u8 = 1;
const HEADER_BYTES: usize = 12;
const NONCE_BYTES: usize = 24;
/// The boot id, the counter and the time, which precede the payload.
const STAMP_BYTES: usize = 24;
const TAG_BYTES: usize = 16;

/// Tolerated clock skew between two nodes, including transit time.
const MAX_SKEW: Duration = Duration::from_mins(2);

/// Maximum age of a member list entry. Within this time, anyone with write access to the bucket can
/// replay an old entry.
const MAX_ENTRY_AGE: Duration = Duration::from_mins(10);

/// The use of a sealed packet. Each purpose has its own key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SealPurpose {
    /// Gossip packets. Replays are refused.
    Gossip,
    /// UDP announcements. Replays are refused.
    Udp,
    /// Member list entries in the bucket. They can be opened repeatedly until they expire.
    BucketList,
}

impl SealPurpose {
    const fn label(self) -> &'static [u8] {
        match self {
            Self::Gossip => b"gossip",
            Self::Udp => b"udp",
            Self::BucketList => b"bucket list",
        }
    }

    const fn opens_once(self) -> bool {
        !matches!(self, Self::BucketList)
    }

    const fn max_age(self) -> Duration {
        match self {
            Self::Gossip | Self::Udp => MAX_SKEW,
            Self::BucketList => MAX_ENTRY_AGE,
        }
    }
}

/// Seals and opens for one purpose, with the keys of one cluster.
pub struct Sealer {
    purpose: SealPurpose,
    ring: KeyRing,
    /// Never empty. The first key seals, and any can open.
    keys: Vec<(KeyId, XChaCha20Poly1305)>,
    /// Random for each sealer. Receivers detect replays by this id and the counter.
    boot_id: u64,
    counter: AtomicU64,
    replays: Mutex<ReplayFilter>,
}

/// An authenticated, decrypted packet.
#[derive(Debug, PartialEq, Eq)]
pub struct UnsealedPacket {
    /// The plaintext.
    pub payload: Vec<u8>,
}

/// Why a packet was refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum UnsealError {
    /// The bytes are not a sealed packet.
    #[error("is not a cluster packet")]
    NotOurs,
    /// The format version is unknown.
    #[error(
        "is a packet of version {version}, and this node knows {VERSION}: run the same version on all nodes"
    )]
    OtherVersion {
        /// The version that it claims.
        version: u8,
    },
    /// The sender has a different cluster name.
    #[error("belongs to a cluster with another --cluster_name")]
    OtherCluster,
    /// The sender has another key.
    #[error(
        "has another --secret_key, or without one another bucket: give all nodes the same, or both keys during a rotation"
    )]
    OtherKey,
    /// The key id is known but authentication failed: the packet is forged, modified or for another
    /// purpose.
    #[error("is forged or was corrupted in transit")]
    Forged,
    /// The packet was opened before, or is older than the replay window.
    #[error("is a replay of an earlier packet")]
    Replayed,
    /// The sender's clock is ahead of ours.
    #[error("is from the future by {} s: set the clocks of both machines", by.as_secs())]
    Early {
        /// The difference between the packet's time and this node's clock.
        by: Duration,
    },
    /// The sender's clock is behind ours, or it is an old packet.
    #[error("is {} s old: set the clocks of both machines", by.as_secs())]
    Late {
        /// The difference between the packet's time and this node's clock.
        by: Duration,
    },
}

impl UnsealError {
    /// Whether the refusal is routine and needs no warning. Other programs and clusters may share
    /// the network, and networks duplicate packets.
    pub const fn is_noise(self) -> bool {
        matches!(self, Self::NotOurs | Self::OtherCluster | Self::Replayed)
    }
}

impl Sealer {
    /// The bytes that sealing adds to a payload.
    pub const OVERHEAD_BYTES: usize = HEADER_BYTES + NONCE_BYTES + STAMP_BYTES + TAG_BYTES;

    /// Creates a sealer with a random boot id.
    pub fn new(ring: &KeyRing, purpose: SealPurpose) -> Self {
        let keys = ring
            .roots()
            .iter()
            .map(|root| {
                let key = root.derive::<32>(purpose.label());
                (root.id, XChaCha20Poly1305::new((&*key).into()))
            })
            .collect();
        Self {
            purpose,
            ring: ring.clone(),
            keys,
            boot_id: rand::random(),
            counter: AtomicU64::new(0),
            replays: Mutex::default(),
        }
    }

    /// Seals a payload: the result is [`OVERHEAD_BYTES`](Self::OVERHEAD_BYTES) longer.
    #[expect(clippy::expect_used, reason = "the cipher takes up to 256 GiB")]
    pub fn seal(&self, now: SystemTime, payload: &[u8]) -> Vec<u8> {
        let (id, cipher) = &self.keys[0];
        let nonce: [u8; NONCE_BYTES] = rand::random();
        let mut packet = Vec::with_capacity(payload.len() + Self::OVERHEAD_BYTES);
        packet.extend_from_slice(MAGIC);
        packet.push(VERSION);
        packet.extend_from_slice(&self.ring.tag().0);
        packet.extend_from_slice(&id.0);
        packet.extend_from_slice(&nonce);
        let counter = self.counter.fetch_add(1, Ordering::Relaxed);
        for number in [self.boot_id, counter, unix_ms(now)] {
            packet.extend_from_slice(&number.to_le_bytes());
        }
        packet.extend_from_slice(payload);
        let (clear, secret) = packet.split_at_mut(HEADER_BYTES + NONCE_BYTES);
        let tag = cipher
            .encrypt_inout_detached(&nonce.into(), &clear[..HEADER_BYTES], secret.into())
            .expect("shorter than the cipher's limit");
        packet.extend_from_slice(&tag);
        packet
    }

    /// Authenticates and decrypts a packet.
    ///
    /// If the header names this cluster and a known key, this allocates a copy of the packet. The
    /// caller must bound its size.
    ///
    /// # Errors
    /// See [`UnsealError`]. A refused packet must be ignored.
    pub fn open(&self, now: SystemTime, packet: &[u8]) -> Result<UnsealedPacket, UnsealError> {
        let packet = self.parse(packet)?;
        let mut known = self.keys.iter().filter(|(id, _)| *id == packet.key).peekable();
        if known.peek().is_none() {
            self.ring.count_mismatch();
            return Err(UnsealError::OtherKey);
        }
        let opened = known.find_map(|(_, cipher)| packet.decrypt(cipher));
        let mut secret = opened.ok_or(UnsealError::Forged)?;
        let [boot_id, counter, sealed_ms] = stamp(&secret).ok_or(UnsealError::Forged)?;
        secret.drain(..STAMP_BYTES);
        self.check_time(unix_ms(now), sealed_ms)?;
        if self.purpose.opens_once() {
            let mut replays = lock(&self.replays);
            if !replays.admit(boot_id, counter, sealed_ms) {
                return Err(UnsealError::Replayed);
            }
        }
        Ok(UnsealedPacket { payload: secret })
    }

    /// Splits a packet into fields and checks magic, version and cluster tag.
    fn parse<'a>(&self, packet: &'a [u8]) -> Result<SealedPacket<'a>, UnsealError> {
        let (header, rest) =
            packet.split_first_chunk::<HEADER_BYTES>().ok_or(UnsealError::NotOurs)?;
        let [m0, m1, m2, version, t0, t1, t2, t3, id @ ..] = *header;
        if [m0, m1, m2] != *MAGIC {
            return Err(UnsealError::NotOurs);
        }
        if version != VERSION {
            return Err(UnsealError::OtherVersion { version });
        }
        if [t0, t1, t2, t3] != self.ring.tag().0 {
            return Err(UnsealError::OtherCluster);
        }
        let (nonce, sealed) = rest.split_first_chunk().ok_or(UnsealError::NotOurs)?;
        Ok(SealedPacket { header, key: KeyId(id), nonce, sealed })
    }

    fn check_time(&self, now_ms: u64, sealed_ms: u64) -> Result<(), UnsealError> {
        let late = Duration::from_millis(now_ms.saturating_sub(sealed_ms));
        let early = Duration::from_millis(sealed_ms.saturating_sub(now_ms));
        if late > self.purpose.max_age() {
            Err(UnsealError::Late { by: late })
        } else if early > MAX_SKEW {
            Err(UnsealError::Early { by: early })
        } else {
            Ok(())
        }
    }
}

/// The fields of a packet, not yet authenticated.
struct SealedPacket<'a> {
    header: &'a [u8; HEADER_BYTES],
    key: KeyId,
    nonce: &'a [u8; NONCE_BYTES],
    sealed: &'a [u8],
}

impl SealedPacket<'_> {
    /// Returns stamp and payload if the packet authenticates under `cipher`.
    fn decrypt(&self, cipher: &XChaCha20Poly1305) -> Option<Vec<u8>> {
        let (secret, tag) = self.sealed.split_last_chunk::<TAG_BYTES>()?;
        let mut secret = secret.to_vec();
        let buffer = secret.as_mut_slice().into();
        cipher.decrypt_inout_detached(self.nonce.into(), self.header, buffer, tag.into()).ok()?;
        Some(secret)
    }
}

/// Boot id, counter and time.
fn stamp(secret: &[u8]) -> Option<[u64; 3]> {
    let (stamp, _) = secret.split_first_chunk::<STAMP_BYTES>()?;
    let mut numbers = [0; 3];
    for (number, bytes) in numbers.iter_mut().zip(stamp.as_chunks::<8>().0) {
        *number = u64::from_le_bytes(*bytes);
    }
    Some(numbers)
}

#[cfg(test)]
mod tests;
