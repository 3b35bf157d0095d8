//! Unit tests of the parts of gossip: identities, packets, probes of unconfirmed peers, the limit
//! on new generations and neighbour monitoring. Whole clusters are tested in `sim`.
//!
//! A *generation* identifies one life of a node; to *renew* is to take a higher one. An
//! *incarnation* is SWIM's counter within a generation. An *unconfirmed peer* is an address that is
//! probed until it becomes a member. `id` and `node` take a name and a generation.

use std::net::SocketAddr;

use foca::{Identity as _, State};
use proptest::prelude::*;

use super::{
    identity::{MAX_GENERATION, MAX_NAME_BYTES},
    *,
};

const SECOND: Duration = Duration::from_secs(1);

fn address(last: u16) -> SocketAddr {
    SocketAddr::from(([10, 0, (last >> 8) as u8, last as u8], 7946))
}

fn id(name: &str, generation: u64) -> MemberId {
    MemberId { name: name.into(), generation, gossip: address(1), port: address(2) }
}

fn node(name: &str, generation: u64) -> GossipId {
    GossipId::try_from(id(name, generation)).unwrap()
}

#[test]
fn an_id_that_cannot_be_reached_or_named_is_refused() {
    assert!(GossipId::try_from(id("a", 1)).is_ok());
    assert_eq!(GossipId::try_from(id("", 1)), Err(InvalidId::Name));
    assert_eq!(GossipId::try_from(id("a\n", 1)), Err(InvalidId::Name));
    assert_eq!(GossipId::try_from(id(&"a".repeat(MAX_NAME_BYTES + 1), 1)), Err(InvalidId::Name));
    assert_eq!(GossipId::try_from(id("a", 0)), Err(InvalidId::Generation));
    assert_eq!(GossipId::try_from(id("a", MAX_GENERATION + 1)), Err(InvalidId::Generation));
    for wrong in ["0.0.0.0:1", "[::]:1", "10.0.0.1:0", "224.0.0.1:1"] {
        let wrong: SocketAddr = wrong.parse().unwrap();
        assert_eq!(
            GossipId::try_from(MemberId { gossip: wrong, ..id("a", 1) }),
            Err(InvalidId::Address(wrong))
        );
        assert_eq!(
            GossipId::try_from(MemberId { port: wrong, ..id("a", 1) }),
            Err(InvalidId::Address(wrong))
        );
    }
}

#[test]
fn the_newer_generation_wins_and_there_is_always_a_winner() {
    let old = node("b", 1);
    let new = node("a", 2);
    assert!(new.win_addr_conflict(&old) && !old.win_addr_conflict(&new));
    // Between equal generations, the greater name wins.
    let other = node("c", 2);
    assert!(other.win_addr_conflict(&new) && !new.win_addr_conflict(&other));
    assert!(old.renewed(9).win_addr_conflict(&new));
    assert_eq!(old.renewed(u64::MAX).id().generation, MAX_GENERATION + 1, "and is refused then");
}

#[test]
fn packets_round_trip() {
    let known = Some(KnownGeneration { gossip: address(1), generation: 3, is_down: true });
    let packets = [
        Packet::Swim(b"swim"),
        Packet::Hello(Hello { from: node("a", 1), known, wants_reply: true }),
        Packet::Hello(Hello {
            from: node(&"n".repeat(MAX_NAME_BYTES), 1),
            known: None,
            wants_reply: false,
        }),
        Packet::Suspicion(Suspicion {
            from: node("a", 1),
            suspect_id: node("b", 2),
            incarnation: 7,
        }),
    ];
    for packet in packets {
        let bytes = packet.encode();
        assert_eq!(Packet::parse(&bytes), Some(packet.clone()));
        if !matches!(packet, Packet::Swim(_)) {
            for short in 0..bytes.len() {
                assert_eq!(Packet::parse(&bytes[..short]), None);
            }
            assert_eq!(Packet::parse(&[bytes, vec![0]].concat()), None, "and nothing more");
        }
    }
    assert_eq!(Packet::parse(&[0; MAX_PACKET_BYTES + 1]), None);
}

proptest! {
    #[test]
    fn arbitrary_packets_do_not_panic(bytes in prop::collection::vec(any::<u8>(), 0..1_300)) {
        crate::hostile::check_gossip(&bytes);
    }
}

#[test]
fn discovered_address_is_probed_for_a_few_seconds() {
    let mut unconfirmed = UnconfirmedPeers::default();
    unconfirmed.add_discovered(address(1), SECOND);
    let mut probed = 0;
    for tenth in 10..200 {
        let now = SECOND * tenth / 10;
        // Rediscovery must not raise the probe rate.
        if tenth < 20 {
            unconfirmed.add_discovered(address(1), now);
        }
        probed += unconfirmed.take_due(now).len();
    }
    // One probe every 500 ms (`DISCOVERED_INTERVAL`) for 5 s (`DISCOVERED_LIFETIME`).
    assert_eq!(probed, 10);
    assert!(unconfirmed.take_due(SECOND * 10_000).is_empty());
}

#[test]
fn former_member_is_probed_for_hours_with_backoff() {
    let mut unconfirmed = UnconfirmedPeers::default();
    unconfirmed.add_former_member(address(1), Duration::ZERO);
    // The probes in each of eight hours.
    let mut probed = [0; 8];
    for second in 0..8 * 3_600 {
        probed[second / 3_600] += unconfirmed.take_due(SECOND * second as u32).len();
    }
    // Every 2 s for five minutes, which is 150 probes, then at intervals of 1% of the downtime.
    assert!(probed[0] > 150 && probed[0] < 500, "{probed:?}");
    // The interval stops growing at a minute, and probing ends after six hours.
    assert!(probed[5] >= 59 && probed[5] <= 61, "{probed:?}");
    assert_eq!(probed[6..], [0, 0]);
}

#[test]
fn unconfirmed_peers_are_bounded_and_all_probed() {
    let mut unconfirmed = UnconfirmedPeers::default();
    for number in 0..5_000 {
        unconfirmed.add_discovered(address(number), Duration::from_millis(u64::from(number) / 10));
    }
    let mut probed = std::collections::BTreeSet::new();
    for round in 0..100 {
        let due = unconfirmed.take_due(SECOND + Duration::from_millis(round * 10));
        // `PROBES_PER_ROUND`.
        assert!(due.len() <= 16);
        probed.extend(due);
    }
    // Only the newest `MAX_PEERS` addresses are retained.
    assert_eq!(probed.len(), 512);
    assert!(probed.contains(&address(4_999)));
}

#[test]
fn new_generations_are_bounded() {
    let mut renewals = RejoinLimiter::new(SECOND);
    let taken = (0..100).filter(|_| renewals.allow(SECOND * 60)).count();
    // A burst of 8 is allowed, then one renewal every 5 s.
    assert_eq!(taken, 8);
    assert!(!renewals.allow(SECOND * 64));
    assert!(renewals.allow(SECOND * 65));
    assert!(!renewals.allow(SECOND * 66));
    assert_eq!((0..100).filter(|_| renewals.allow(SECOND * 10_000)).count(), 8);
}

#[test]
fn peer_cannot_force_unlimited_renewals() {
    let seed = 1;
    let mut gossip = Gossip::new(node("me", 1), seed, SECOND);
    let from = GossipId::try_from(MemberId { gossip: address(9), ..id("other", 1) }).unwrap();
    for _ in 0..1_000 {
        // It claims to have seen a newer generation each time.
        let known = Some(KnownGeneration {
            gossip: address(1),
            generation: gossip.me().generation + 5,
            is_down: false,
        });
        let hello = Packet::Hello(Hello { from: from.clone(), known, wants_reply: true });
        gossip.receive(address(9), &hello.encode(), SECOND * 2);
    }
    // Only a burst of 8 renewals is allowed. Generations count milliseconds, so the first goes one
    // above the first generation plus the elapsed second: 1 + 1,000 + 1. Each of the other seven
    // goes one above the claim, which is 5 ahead.
    assert_eq!(gossip.me().generation, 1_002 + 7 * 6);
}

#[test]
fn handles_maximum_generation_and_incarnation() {
    let seed = 1;
    let mut gossip = Gossip::new(node("me", 1), seed, SECOND);
    let from =
        GossipId::try_from(MemberId { gossip: address(9), ..id("other", MAX_GENERATION) }).unwrap();
    for generation in [u64::MAX, MAX_GENERATION] {
        let known = Some(KnownGeneration { gossip: address(1), generation, is_down: true });
        let hello = Packet::Hello(Hello { from: from.clone(), known, wants_reply: true });
        gossip.receive(address(9), &hello.encode(), SECOND * 2);
    }
    assert_eq!(gossip.me().generation, 1, "there is none above");
    let suspect_id = node("me", 1);
    let last = Packet::Suspicion(Suspicion { from, suspect_id, incarnation: u16::MAX });
    gossip.receive(address(9), &last.encode(), SECOND * 2);
    // A suspicion of the last incarnation cannot be refuted, so the node renews: one above its
    // first generation plus the 1,000 elapsed milliseconds.
    assert_eq!(gossip.me().generation, 1_002, "no incarnation is left, but generations are");
}

#[test]
fn silent_neighbour_is_suspected_until_it_replies() {
    let mut neighbours = Neighbours::new(Duration::ZERO);
    let me = node("me", 1);
    let other = node("other", 1);
    let at = |tenth: u32| SECOND * tenth / 10;
    assert_eq!(
        neighbours.take_due(&me, std::iter::once(&other), at(0)),
        std::slice::from_ref(&other)
    );
    // What SWIM knows of the neighbour: its state and incarnation.
    let alive = |_: &GossipId| Some((State::Alive, 3));
    let suspect = |_: &GossipId| Some((State::Suspect, 3));
    // A neighbour is suspected after 1.2 s of silence, and declared down 2 s later.
    assert!(neighbours.detect_failures(alive, at(11)).is_empty());
    assert_eq!(neighbours.detect_failures(alive, at(12))[0].state(), State::Suspect);
    assert!(neighbours.detect_failures(suspect, at(31)).is_empty());
    assert_eq!(neighbours.detect_failures(suspect, at(32))[0].state(), State::Down);
    // A hello ends the suspicion. The next one begins 1.2 s later.
    neighbours.record_hello(&other, at(33));
    assert!(neighbours.detect_failures(suspect, at(34)).is_empty());
    assert_eq!(neighbours.detect_failures(alive, at(45))[0].state(), State::Suspect);
    // A refutation through other members restarts the timeout.
    let refuted = |_: &GossipId| Some((State::Alive, 4));
    assert_eq!(neighbours.detect_failures(refuted, at(60))[0].incarnation(), 4);
    neighbours.reset_timeouts(at(61));
    assert!(neighbours.detect_failures(refuted, at(62)).is_empty());
}
