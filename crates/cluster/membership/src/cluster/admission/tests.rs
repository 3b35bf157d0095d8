//! Tests of admission: when a live node becomes or stops being a member, and when its next
//! introduction (the handshake between nodes) is due.
//!
//! `id` takes a name and a generation. The last argument of `introduced` is the jitter: with 0.5, a
//! member's next introduction is due after exactly 5 s in a small cluster.

use std::net::SocketAddr;

use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};

use super::*;

const SECOND: Duration = Duration::from_secs(1);

fn id(name: &str, generation: u64) -> MemberId {
    let address = SocketAddr::from(([10, 0, 0, 1], 7946));
    MemberId { name: name.into(), generation, gossip: address, port: address }
}

fn unreachable() -> Result<MemberProperties, IntroduceError> {
    Err(IntroduceError::Unreachable("no answer".into()))
}

fn refused() -> Result<MemberProperties, IntroduceError> {
    Err(IntroduceError::Refused("another bucket".to_owned()))
}

fn names(admission: &Admission) -> Vec<String> {
    admission.members().map(|member| member.id.name.to_string()).collect()
}

/// One live node whose first introduction ended with `outcome`.
fn after_introduction(outcome: Result<MemberProperties, IntroduceError>) -> Admission {
    let mut admission = Admission::default();
    admission.set_live(&[id("a", 1)], SECOND);
    assert_eq!(admission.take_due(SECOND), [id("a", 1)]);
    assert!(admission.take_due(SECOND).is_empty(), "once is enough");
    admission.introduced(&id("a", 1), outcome, SECOND, 0.5);
    admission
}

#[test]
fn introduced_node_is_a_member_while_it_is_live() {
    let mut admission = after_introduction(Ok(MemberProperties::default()));
    assert_eq!(names(&admission), ["a"]);
    assert_eq!(admission.next_due(), Some(6 * SECOND));
    // Another generation is another node.
    admission.set_live(&[id("a", 2)], 2 * SECOND);
    assert!(names(&admission).is_empty());
    assert_eq!(admission.take_due(2 * SECOND), [id("a", 2)]);
    admission.introduced(&id("a", 1), Ok(MemberProperties::default()), 2 * SECOND, 0.5);
    assert!(names(&admission).is_empty(), "the answer of the old one came too late");
}

#[test]
fn unreachable_node_is_retried_with_backoff() {
    let mut admission = after_introduction(unreachable());
    let mut attempts = 0;
    for tenth in 10..610 {
        let now = SECOND * tenth / 10;
        for id in admission.take_due(now) {
            attempts += 1;
            admission.introduced(&id, unreachable(), now, 0.5);
        }
    }
    // In one minute, with a delay that doubles from 250 ms to 5 s.
    assert!((14..20).contains(&attempts), "{attempts}");
    assert!(names(&admission).is_empty());
}

#[test]
fn unreachable_member_is_dropped_after_a_grace_period() {
    let mut admission = after_introduction(Ok(MemberProperties::default()));
    let mut dropped = None;
    for tenth in 10..610 {
        let now = SECOND * tenth / 10;
        for id in admission.take_due(now) {
            admission.introduced(&id, unreachable(), now, 0.5);
        }
        // Incoming introductions do not keep a node in the view.
        admission.update_properties(&id("a", 1), MemberProperties::default(), now);
        if names(&admission).is_empty() {
            dropped.get_or_insert(now);
        }
    }
    let dropped = dropped.expect("it is dropped");
    // At the first failed attempt once 30 s (`DROP_AFTER`) have passed since the success at 1 s.
    assert!(dropped >= 31 * SECOND && dropped <= 37 * SECOND, "{dropped:?}");
    admission.make_all_due(70 * SECOND);
    let due = admission.take_due(70 * SECOND);
    admission.introduced(&due[0], Ok(MemberProperties::default()), 70 * SECOND, 0.5);
    assert_eq!(names(&admission), ["a"], "and taken back");
}

#[test]
fn refused_node_is_dropped_at_once_and_retried_later() {
    let mut admission = after_introduction(Ok(MemberProperties::default()));
    admission.make_all_due(2 * SECOND);
    assert_eq!(admission.take_due(2 * SECOND).len(), 1);
    admission.introduced(&id("a", 1), refused(), 2 * SECOND, 0.5);
    assert!(names(&admission).is_empty());
    // 30 s (`REFUSED_RETRY_INTERVAL`) after the refusal.
    assert_eq!(admission.next_due(), Some(32 * SECOND));
}

#[test]
fn incoming_properties_update_a_member_and_make_a_non_member_due() {
    let leaving = MemberProperties { is_leaving: true, ..MemberProperties::default() };
    let mut admission = after_introduction(Ok(MemberProperties::default()));
    admission.update_properties(&id("a", 1), leaving.clone(), 2 * SECOND);
    assert!(admission.members().next().unwrap().properties.is_leaving);

    let mut admission = after_introduction(refused());
    admission.update_properties(&id("a", 1), leaving.clone(), 2 * SECOND);
    assert!(names(&admission).is_empty(), "its word alone makes it no member");
    assert_eq!(admission.take_due(2 * SECOND), [id("a", 1)]);
    admission.update_properties(&id("nobody", 1), leaving, 2 * SECOND);
    assert_eq!(admission.next_due(), None);
}

#[test]
fn change_during_an_introduction_is_sent_right_after_it() {
    let mut admission = after_introduction(Ok(MemberProperties::default()));
    admission.make_all_due(2 * SECOND);
    assert_eq!(admission.take_due(2 * SECOND), [id("a", 1)]);
    // The running introduction predates this change.
    admission.make_all_due(3 * SECOND);
    assert!(admission.take_due(3 * SECOND).is_empty());
    // After the outdated introduction the next is due at once; after that one, in 5 s.
    for (now, due) in [(3 * SECOND, 3 * SECOND), (4 * SECOND, 9 * SECOND)] {
        admission.introduced(&id("a", 1), Ok(MemberProperties::default()), now, 0.5);
        assert_eq!(admission.next_due(), Some(due));
        admission.take_due(due);
    }
}

#[test]
fn introductions_are_bounded() {
    let mut admission = Admission::default();
    let live: Vec<MemberId> = (0..100).map(|number| id(&format!("node-{number}"), 1)).collect();
    admission.set_live(&live, SECOND);
    let first = admission.take_due(SECOND);
    assert_eq!(first.len(), MAX_INTRODUCTIONS);
    assert_eq!(admission.next_due(), None);
    for id in &first[..10] {
        admission.introduced(id, Ok(MemberProperties::default()), SECOND, 0.0);
    }
    assert_eq!(admission.take_due(SECOND).len(), 10);
}

/// Runs until `end` with members that all answer. Returns the number of introductions.
fn answer_all(admission: &mut Admission, end: Duration, rng: &mut StdRng) -> usize {
    let mut count = 0;
    while let Some(now) = admission.next_due().filter(|due| *due < end) {
        for id in admission.take_due(now) {
            admission.introduced(&id, Ok(MemberProperties::default()), now, rng.random());
            count += 1;
        }
    }
    count
}

/// A node that admitted `count` members at the time 1 s.
fn with_members(count: usize, rng: &mut StdRng) -> Admission {
    let mut admission = Admission::default();
    admission.set_live(&Vec::from_iter((0..count).map(|it| id(&it.to_string(), 1))), SECOND);
    assert_eq!(answer_all(&mut admission, 2 * SECOND, rng), count);
    admission
}

#[test]
fn an_idle_node_makes_about_one_introduction_a_second_in_a_cluster_of_any_size() {
    let rng = &mut StdRng::seed_from_u64(1);
    for count in [3, 24, 100, 2_000] {
        let made = answer_all(&mut with_members(count, rng), 600 * SECOND, rng);
        assert!((250..700).contains(&made), "{count} members: {made} in ten minutes");
    }
}

#[test]
fn a_reader_of_the_loads_refreshes_each_old_one_once() {
    let rng = &mut StdRng::seed_from_u64(1);
    let mut admission = with_members(100, rng);
    admission.make_stale_due(3 * SECOND);
    assert_eq!(answer_all(&mut admission, 4 * SECOND, rng), 0);
    assert_eq!(answer_all(&mut admission, 8 * SECOND, rng), 100);
}

#[test]
fn a_failure_after_a_long_pause_drops_no_member_and_its_retries_are_not_hurried() {
    let mut admission = with_members(100, &mut StdRng::seed_from_u64(1));
    let now = 300 * SECOND;
    let due = admission.take_due(now);
    admission.introduced(&due[0], unreachable(), now, 0.5);
    assert_eq!(names(&admission).len(), 100);
    admission.make_due(&due[0], now);
    assert!(admission.nodes[&due[0]].due > now);
}
