//! Checks for the fuzz targets and property tests: forged, corrupted or replayed packets are
//! refused, and arbitrary gossip causes only a bounded number of replies.

use std::{
    net::SocketAddr,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

pub use crate::discovery::{check_contact, check_entry_name};
use crate::{
    KeyRing, MemberId, SealPurpose, Sealer, UnsealError,
    gossip::{Gossip, GossipId},
};

/// When the packets of the checks are sealed and opened.
fn now() -> SystemTime {
    UNIX_EPOCH + Duration::from_secs(1_800_000_000)
}

/// Corruption applied to a packet.
#[derive(Clone, Debug, Default)]
pub struct Damage<'a> {
    /// An offset, modulo the packet length, and a byte to XOR there.
    pub change: Option<(usize, u8)>,
    /// Bytes to truncate, modulo the packet length plus one.
    pub cut: usize,
    /// Bytes to append.
    pub more: &'a [u8],
}

/// Checks that arbitrary bytes are refused, with or without a valid header.
///
/// # Panics
/// If they are accepted.
pub fn check_packet(bytes: &[u8]) {
    for ring in [KeyRing::for_tests("hostile"), KeyRing::for_tests("other")] {
        for purpose in [SealPurpose::Gossip, SealPurpose::BucketList] {
            let sealer = Sealer::new(&ring, purpose);
            assert!(sealer.open(now(), bytes).is_err(), "an unsealed packet was accepted");
            // The first 12 bytes are the unencrypted header: magic, version, cluster tag and key
            // id.
            let mut headed = sealer.seal(now(), b"")[..12].to_vec();
            headed.extend_from_slice(bytes);
            let opened = sealer.open(now(), &headed);
            assert!(
                matches!(opened, Err(UnsealError::NotOurs | UnsealError::Forged)),
                "{opened:?}"
            );
        }
    }
}

/// Checks that a corrupted packet is refused and that the original then opens exactly once.
///
/// # Panics
/// If the check fails.
pub fn check_damage(payload: &[u8], damage: &Damage<'_>) {
    let ring = KeyRing::for_tests("hostile");
    let from = Sealer::new(&ring, SealPurpose::Udp);
    let to = Sealer::new(&ring, SealPurpose::Udp);
    let packet = from.seal(now(), payload);
    assert_eq!(packet.len(), payload.len() + Sealer::OVERHEAD_BYTES);
    let mut damaged = packet.clone();
    if let Some((at, with)) = damage.change {
        let at = at % damaged.len();
        damaged[at] ^= with;
    }
    damaged.truncate(damaged.len() - damage.cut % (damaged.len() + 1));
    damaged.extend_from_slice(damage.more);
    if damaged != packet {
        assert!(to.open(now(), &damaged).is_err(), "it was changed");
    }
    let opened = to.open(now(), &packet);
    assert!(opened.is_ok_and(|opened| opened.payload == payload), "it is as it was");
    assert_eq!(to.open(now(), &packet), Err(UnsealError::Replayed));
}

/// Checks that an arbitrary gossip packet causes only a bounded number of replies.
///
/// # Panics
/// If the check fails.
pub fn check_gossip(bytes: &[u8]) {
    let port = SocketAddr::from(([10, 0, 0, 1], 7946));
    let me = MemberId { name: "me".into(), generation: 1, gossip: port, port };
    let Ok(me) = GossipId::try_from(me) else { return };
    let mut gossip = Gossip::new(me, 1, Duration::ZERO);
    gossip.receive(port, bytes, Duration::ZERO);
    gossip.tick(Duration::from_secs(1));
    assert!(gossip.take_outbox().len() < 32);
    assert_eq!(&*gossip.me().name, "me");
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn any_bytes_are_refused(bytes in prop::collection::vec(any::<u8>(), 0..300)) {
            check_packet(&bytes);
        }

        #[test]
        fn any_damage_is_noticed(
            payload in prop::collection::vec(any::<u8>(), 0..300),
            change in any::<Option<(usize, u8)>>(),
            cut in prop_oneof![3 => Just(0), 1 => any::<usize>()],
            more in prop::collection::vec(any::<u8>(), 0..4),
        ) {
            check_damage(&payload, &Damage { change, cut, more: &more });
        }
    }

    #[test]
    fn every_bit_flip_is_detected() {
        for bit in 0..(5 + Sealer::OVERHEAD_BYTES) * 8 {
            let change = Some((bit / 8, 1 << (bit % 8)));
            check_damage(b"hello", &Damage { change, ..Damage::default() });
        }
    }
}
