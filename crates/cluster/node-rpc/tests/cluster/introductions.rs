//! Which nodes the introduction handshake accepts.

use std::assert_matches;
use std::sync::{Arc, Mutex};

use bbb_membership::{Introduce as _, IntroduceError, MemberProperties, SMALL_CLUSTER_PAUSE};

use crate::rig::Rig;

#[tokio::test(flavor = "multi_thread")]
async fn nodes_of_one_bucket_are_introduced_and_look_for_marks_once() {
    let rig = Rig::of(&["a", "b"]).await;
    let a = rig.node("a");
    let b = rig.node("b");
    let received = Arc::new(Mutex::new(Vec::new()));
    let sink = Arc::clone(&received);
    b.introductions.on_introduction(move |from, properties| {
        sink.lock().unwrap().push((from.clone(), properties));
    });
    let mut me = a.member.clone();
    me.properties =
        MemberProperties { version: "1.2".into(), slots: 3, ..MemberProperties::default() };
    for _ in 0..5 {
        let properties =
            a.introductions.introduce(&me, &b.member.id, SMALL_CLUSTER_PAUSE).await.unwrap();
        assert_eq!(properties, MemberProperties::default());
    }
    // Each node looks for the other's marker object in the bucket once, with a HEAD request.
    assert_eq!(rig.looks_for_marks(), 2);
    let received = received.lock().unwrap();
    assert_eq!(received.len(), 5);
    assert!(received.iter().all(|(from, sent)| *from == me.id && *sent == me.properties));
}

#[tokio::test(flavor = "multi_thread")]
async fn node_of_another_bucket_is_refused_with_advice() {
    let rig = Rig::of(&["a"]).await;
    let other = Rig::of(&["b"]).await;
    let a = rig.node("a");
    let b = other.node("b");
    let refused = a.introductions.introduce(&a.member, &b.member.id, SMALL_CLUSTER_PAUSE).await;
    match refused {
        Err(IntroduceError::Refused(why)) => assert!(why.contains("--bucket"), "{why}"),
        other => panic!("{other:?}"),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn dead_or_replaced_node_is_unreachable_rather_than_refused() {
    let rig = Rig::of(&["a", "b", "c"]).await;
    let a = rig.node("a");
    let b = rig.node("b");
    let c = rig.node("c");
    let mut renamed = b.member.id.clone();
    renamed.name = "x".into();
    for to in [&renamed, &{
        rig.kill("c");
        c.member.id.clone()
    }] {
        let answer = a.introductions.introduce(&a.member, to, SMALL_CLUSTER_PAUSE).await;
        assert_matches!(answer, Err(IntroduceError::Unreachable(_)));
    }
}
