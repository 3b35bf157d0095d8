//! Tests of sealing (authenticated encryption of cluster packets): keys, clock skew and replays.
//!
//! `ring` takes a cluster name and keys, of which the first seals and any opens.
//! `ReplayFilter::admit` takes the sender's boot id, its packet counter and the time of sealing in
//! milliseconds.

use std::assert_matches;
use std::collections::HashSet;

use proptest::prelude::*;

use super::{
    replay::{MAX_SENDERS, WINDOW},
    *,
};
use crate::SecretKey;

const A: &str = "Zm9vYmFyIGlzIG5vdCBhIGtleSwgYnV0IHRoaXM/Xx8=";
const B: &str = "8c2f0e51b7d94a6638f1c5027be9ad34";

fn ring(name: &str, keys: &[&str]) -> KeyRing {
    let keys: Vec<SecretKey> = keys.iter().map(|key| key.parse().unwrap()).collect();
    KeyRing::new(name, &keys).unwrap()
}

fn now() -> SystemTime {
    SystemTime::UNIX_EPOCH + Duration::from_secs(1_800_000_000)
}

/// Seals a packet with one ring and opens it with another.
fn seal_and_open(from: &KeyRing, to: &KeyRing) -> Result<Vec<u8>, UnsealError> {
    let packet = Sealer::new(from, SealPurpose::Gossip).seal(now(), b"hello");
    Sealer::new(to, SealPurpose::Gossip).open(now(), &packet).map(|opened| opened.payload)
}

#[test]
fn opens_only_with_the_same_key_and_cluster_name() {
    let ok = || Ok(b"hello".to_vec());
    for (from, to, expected) in
        [(&[B][..], &[B][..], ok()), (&[A], &[A], ok()), (&[A], &[B], Err(UnsealError::OtherKey))]
    {
        assert_eq!(seal_and_open(&ring("x", from), &ring("x", to)), expected, "{from:?} to {to:?}");
        assert_eq!(seal_and_open(&ring("x", from), &ring("y", to)), Err(UnsealError::OtherCluster));
    }
}

/// Follows the documented key rotation. Nodes at consecutive steps must understand each other.
#[test]
fn key_rotation_keeps_packets_readable() {
    let steps = [ring("x", &[A]), ring("x", &[A, B]), ring("x", &[B, A]), ring("x", &[B])];
    for step in steps.windows(2) {
        for (from, to) in [(0, 1), (1, 0), (0, 0), (1, 1)] {
            assert!(
                seal_and_open(&step[from], &step[to]).is_ok(),
                "{:?}",
                [&step[from], &step[to]]
            );
        }
    }
    assert_eq!(
        seal_and_open(&steps[2], &steps[0]),
        Err(UnsealError::OtherKey),
        "a step was left out"
    );
}

#[test]
fn refuses_packets_sealed_for_another_purpose() {
    let ring = ring("x", &[A]);
    let packet = Sealer::new(&ring, SealPurpose::Gossip).seal(now(), b"hello");
    for purpose in [SealPurpose::Udp, SealPurpose::BucketList] {
        assert_eq!(Sealer::new(&ring, purpose).open(now(), &packet), Err(UnsealError::Forged));
    }
}

#[test]
fn tolerates_limited_clock_skew() {
    let ring = ring("x", &[A]);
    let minutes = Duration::from_mins;
    let opened = |purpose, sealed| {
        let packet = Sealer::new(&ring, purpose).seal(sealed, b"");
        Sealer::new(&ring, purpose).open(now(), &packet).map(|_| ())
    };
    for (purpose, max_age) in
        [(SealPurpose::Gossip, minutes(2)), (SealPurpose::BucketList, minutes(10))]
    {
        let late = max_age + Duration::from_secs(1);
        assert_eq!(opened(purpose, now() - max_age), Ok(()));
        assert_eq!(opened(purpose, now() - late), Err(UnsealError::Late { by: late }));
        assert_eq!(opened(purpose, now() + minutes(2)), Ok(()));
        let refusal = opened(purpose, now() + minutes(3)).unwrap_err();
        assert_eq!(refusal, UnsealError::Early { by: minutes(3) });
        assert!(refusal.to_string().contains("180 s: set the clocks"), "{refusal}");
    }
    assert_matches!(
        opened(SealPurpose::Gossip, SystemTime::UNIX_EPOCH),
        Err(UnsealError::Late { .. })
    );
}

#[test]
fn member_list_entries_open_repeatedly() {
    let sealer = Sealer::new(&ring("x", &[A]), SealPurpose::BucketList);
    let entry = sealer.seal(now(), b"hello");
    for _ in 0..3 {
        assert_eq!(sealer.open(now(), &entry).unwrap().payload, b"hello");
    }
    assert_eq!(sealer.replays.lock().unwrap().len(), 0);
}

#[test]
fn refusals_say_what_to_do() {
    let mut other = Sealer::new(&ring("x", &[A]), SealPurpose::Udp).seal(now(), b"");
    // The fourth byte is the format version.
    other[3] = 2;
    let refusal = Sealer::new(&ring("x", &[A]), SealPurpose::Udp).open(now(), &other).unwrap_err();
    assert_eq!(refusal, UnsealError::OtherVersion { version: 2 });
    assert!(UnsealError::OtherKey.to_string().contains("--secret_key"));
    for noise in [UnsealError::OtherCluster, UnsealError::NotOurs, UnsealError::Replayed] {
        assert!(noise.is_noise());
    }
    assert!(!UnsealError::OtherKey.is_noise() && !UnsealError::Forged.is_noise());
}

#[test]
fn packets_too_far_behind_are_refused() {
    let mut replays = ReplayFilter::default();
    assert!(replays.admit(1, 0, 0));
    assert!(replays.admit(1, WINDOW, 0));
    assert!(!replays.admit(1, 0, 0));
    assert!(replays.admit(1, 1, 0), "just within the window");
    assert!(replays.admit(1, u64::MAX, 0), "a leap");
    assert!(!replays.admit(1, u64::MAX, 0));
    assert!(replays.admit(1, u64::MAX - WINDOW + 1, 0));
    assert!(!replays.admit(1, u64::MAX - WINDOW, 0));
}

#[test]
fn eviction_does_not_readmit_old_packets() {
    let mut replays = ReplayFilter::default();
    let senders = MAX_SENDERS as u64 + 100;
    for boot in 0..senders {
        assert!(replays.admit(boot, 0, 1_000 + boot));
    }
    assert_eq!(replays.len(), MAX_SENDERS);
    for boot in 0..senders {
        assert!(!replays.admit(boot, 0, 1_000 + boot), "{boot}");
    }
    assert!(replays.admit(0, 1, 1_000 + senders), "who was dropped may come again");
    // An unknown sender's packet must be newer than the last packet of every evicted sender.
    assert!(!replays.admit(senders, 0, 1_000), "younger than who was dropped? nobody can tell");
}

#[test]
fn sender_that_returns_after_its_eviction_cannot_be_replayed() {
    let mut replays = ReplayFilter::default();
    assert!(replays.admit(0, 0, 1_000) && replays.admit(0, 1, 1_001));
    for boot in 1..=MAX_SENDERS as u64 {
        assert!(replays.admit(boot, 0, 2_000));
    }
    assert!(replays.admit(0, 3, 3_000));
    assert!(!replays.admit(0, 0, 1_000) && !replays.admit(0, 1, 1_001));
    assert!(replays.admit(0, 2, 1_002), "a late packet that was never admitted");
}

proptest! {
    /// Against a model that remembers everything.
    #[test]
    fn nothing_is_admitted_twice(
        packets in prop::collection::vec((0..4_u64, 0..3_000_u64), 1..400),
    ) {
        let mut replays = ReplayFilter::default();
        let mut admitted = HashSet::new();
        let mut highest = [None; 4];
        for (boot, counter) in packets {
            let highest = &mut highest[boot as usize];
            let is_in_reach = highest.is_none_or(|highest| counter + WINDOW > highest);
            let expected = is_in_reach && !admitted.contains(&(boot, counter));
            prop_assert_eq!(replays.admit(boot, counter, counter), expected);
            if expected {
                admitted.insert((boot, counter));
                *highest = (*highest).max(Some(counter));
            }
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(16))]
    #[test]
    fn packets_may_come_in_any_order(order in Just((0..200_usize).collect::<Vec<_>>()).prop_shuffle()) {
        let ring = KeyRing::for_tests("x");
        let from = Sealer::new(&ring, SealPurpose::Gossip);
        let to = Sealer::new(&ring, SealPurpose::Gossip);
        let packets: Vec<_> = (0..200).map(|_| from.seal(now(), b"")).collect();
        for expected in [None, Some(UnsealError::Replayed)] {
            for &at in &order {
                prop_assert_eq!(to.open(now(), &packets[at]).err(), expected);
            }
        }
    }
}

#[test]
#[ignore = "a measurement: prints microseconds"]
fn measure_sealing() {
    let ring = ring("x", &[A]);
    let from = Sealer::new(&ring, SealPurpose::Gossip);
    let to = Sealer::new(&ring, SealPurpose::Gossip);
    let payload = [7; 1_300];
    let begun = std::time::Instant::now();
    let packets: Vec<_> = (0..20_000).map(|_| from.seal(now(), &payload)).collect();
    let sealed = begun.elapsed() / 20_000;
    let begun = std::time::Instant::now();
    assert!(packets.iter().all(|packet| to.open(now(), packet).is_ok()));
    let opened = begun.elapsed() / 20_000;
    let begun = std::time::Instant::now();
    assert!(packets.iter().all(|packet| to.open(now(), &packet[1..]).is_err()));
    println!("seal {sealed:?}, open {opened:?}, refuse garbage {:?}", begun.elapsed() / 20_000);
}
