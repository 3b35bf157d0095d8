//! Changes of the policy, of tokens and of distrusted writers while nodes run.

use std::{
    sync::Arc,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use bbb_store::Provenance;
use bbb_test_bucket::{Faults, Op, TestBucket};
use object_store::{ObjectStoreExt as _, memory::InMemory};
use tokio::time::sleep;

use super::rig::*;
use crate::{
    entries::{AccessEntry, StoredToken, now},
    *,
};

const POLICY: &str = "rule = [{ token = '*', rights = 'upload' }]";
const DAY: u64 = 24 * 3600;

/// A node that finds the token `bbb_old` in its store.
async fn with_old_token(created: u64, expires: u64) -> Rig {
    let (name, created_by, expires) = ("old".into(), String::new(), Some(expires));
    let token =
        StoredToken { kind: TokenKind::Named, name, created, created_by, expires, person: None };
    let json = serde_json::to_vec(&AccessEntry::Token(token)).unwrap();
    let store = InMemory::new();
    store.put(&TokenHash::of("bbb_old").object_name().into(), json.into()).await.unwrap();
    Rig::on(Arc::new(store), POLICY).await
}

#[tokio::test(start_paused = true)]
async fn a_changed_policy_applies_to_known_tokens_and_a_broken_one_is_only_reported() {
    let rig = Rig::new(POLICY).await;
    let (token, identities) = (bearing(&rig.token("ci").await), &rig.identities);
    let rights = async || rig.gate.policy().rights(&rig.send(&token).await.unwrap(), &instance());
    let fingerprint = identities.policy_fingerprint();

    rig.change_policy("rule = [").await;
    assert!(identities.policy_refusal().unwrap().contains("line 1"));
    assert_eq!(
        (rights().await, identities.policy_version()),
        (Rights::UPLOAD.with(Rights::READ), 0)
    );
    assert!(!identities.admits_workers() && identities.shadowed_restriction().is_none());

    rig.change_policy("rule = [{ token = '*', rights = 'work' }, { token = 'ci', rights = [] }]")
        .await;
    assert_eq!(identities.policy_refusal(), None);
    assert_eq!((rights().await, identities.policy_version()), (Rights::WORK, 1));
    assert!(identities.admits_workers() && identities.shadowed_restriction().is_some());
    assert_ne!(identities.policy_fingerprint(), fingerprint);
}

#[tokio::test(start_paused = true)]
async fn revoking_by_id_ends_one_token_and_by_name_all_of_that_name() {
    let rig = Rig::new(&format!("tokens.fixed = '{}'\n{POLICY}", TokenHash::of("bbb_fixed"))).await;
    let id = TokenHash::of(&rig.token("ci").await).id();
    for name in ["ci", "ci", "dev"] {
        rig.token(name).await;
    }
    let revoke = async |which| rig.identities.revoke(&Caller::ANONYMOUS, which).await;
    assert_eq!((id.len(), revoke(&id).await.unwrap().len()), (12, 1));
    assert_eq!(revoke("ci").await.unwrap().len(), 2);
    let left = rig.identities.tokens().await.unwrap();
    assert_eq!(
        Vec::from_iter(left.iter().map(|it| format!("{} {}", it.kind, it.identity))),
        ["named token:dev", "policy token:fixed"]
    );
    assert_eq!(rig.name_of("bbb_fixed").await.unwrap(), "token:fixed");
    assert_eq!(revoke("fixed").await.unwrap().len(), 1);
    assert!(refusal(rig.name_of("bbb_fixed").await).contains("revoked"));
    assert!(refusal(revoke("fixed").await).contains("revoked already"));
    assert_eq!(rig.identities.tokens().await.unwrap().len(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_token_is_announced_to_expire_in_its_last_quarter_but_for_at_most_two_weeks() {
    for (age, left, is_soon) in [(4, 1, true), (2, 1, false), (300, 13, true), (300, 15, false)] {
        let rig = with_old_token(now() - age * DAY, now() + left * DAY).await;
        let expiring_in = rig.identities.expiring_in(&bearing("bbb_old"));
        assert_eq!(expiring_in.map(|it| it.as_secs().div_ceil(DAY)), is_soon.then_some(left));
        let is_meant_to_last = age + left > 14;
        assert_eq!(
            rig.identities.expiring_tokens().len(),
            usize::from(is_soon && is_meant_to_last)
        );
    }
}

#[tokio::test(start_paused = true)]
async fn an_expired_token_is_reported_while_it_is_presented_and_not_revoked() {
    let rig = with_old_token(now() - 90 * DAY, now() - DAY).await;
    let in_use_after = |days| rig.identities.expired_tokens_in_use_at(now() + days * DAY);
    rig.name_of("bbb_unknown").await.unwrap_err();
    assert!(in_use_after(0).is_empty());
    rig.name_of("bbb_old").await.unwrap_err();
    assert_eq!(in_use_after(1), [format!("old with the id {}", TokenHash::of("bbb_old").id())]);
    assert!(in_use_after(2).is_empty());
    rig.name_of("bbb_old").await.unwrap_err();
    rig.identities.revoke(&Caller::ANONYMOUS, "old").await.unwrap();
    assert!(in_use_after(0).is_empty());
}

#[tokio::test(start_paused = true)]
async fn a_new_token_gets_its_lifetime() {
    let (rig, began) = (Rig::new(POLICY).await, now());
    rig.identities.create_token(&Caller::ANONYMOUS, "ci", Some("1d")).await.unwrap();
    let expires_ms = rig.identities.tokens().await.unwrap()[0].expires_ms.unwrap();
    assert!((began..=now()).contains(&(expires_ms / 1000 - DAY)));
}

#[tokio::test(start_paused = true)]
async fn an_expired_token_is_called_expired_for_a_week() {
    for (days, message) in [(6, "has expired"), (8, "is not known")] {
        let rig = with_old_token(0, now() - days * DAY).await;
        // The first wait lets the node start its timers.
        sleep(Duration::from_secs(1)).await;
        tokio::time::advance(Duration::from_hours(1)).await;
        sleep(Duration::from_secs(1)).await;
        assert!(refusal(rig.name_of("bbb_old").await).contains(message));
    }
}

#[tokio::test(start_paused = true)]
async fn distrust_covers_the_named_writers_and_its_cutoff_only_rises() {
    let rig = Rig::new(POLICY).await;
    let at = |seconds| UNIX_EPOCH + Duration::from_secs(seconds);
    for (kind, name, seconds) in [
        (WriterKind::Node, "a", 4),
        (WriterKind::Node, "a", 1),
        (WriterKind::Node, "b", 3),
        (WriterKind::Scope, "a", 2),
        (WriterKind::Identity, "*", 1),
    ] {
        rig.identities.distrust(kind, name, Some(at(seconds))).await.unwrap();
    }
    let nobody = Provenance::default;
    for (writer, seconds) in [
        (Provenance { node: "a".into(), scope: "a".into(), ..nobody() }, 4),
        (Provenance { node: "b".into(), ..nobody() }, 3),
        (Provenance { scope: "a".into(), ..nobody() }, 2),
        (Provenance { worker_identity: "token:w".into(), ..nobody() }, 1),
        (Provenance { scope: "b".into(), ..nobody() }, 0),
    ] {
        assert_eq!(rig.identities.writers().cutoff_for(&writer), at(seconds), "{writer:?}");
    }
    assert!(
        refusal(rig.identities.distrust(WriterKind::Scope, "b", None).await)
            .contains("is not distrusted")
    );
}

#[tokio::test(start_paused = true)]
async fn a_node_waits_out_a_short_outage_but_does_not_start_without_the_distrusted_writers() {
    let bucket = TestBucket::simulated(SystemTime::now());
    bucket.set(Faults { outage: true, ..Faults::default() });
    let tasks = bbb_lifecycle::TaskGroup::new("test");
    let open =
        || Identities::start(AccessRules::open(), bucket.clone(), None, Audit::default(), &tasks);
    let gave_up = tokio::time::timeout(Duration::from_mins(5), open()).await.unwrap();
    assert!(refusal(gave_up).contains("unavailable"));
    let recover = async {
        sleep(Duration::from_millis(200)).await;
        bucket.set(Faults::default());
    };
    tokio::join!(open(), recover).0.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_token_whose_object_is_deleted_ends_with_the_listing_after_five_minutes() {
    let bucket = TestBucket::simulated(SystemTime::now());
    let rig = Rig::on(bucket.clone(), POLICY).await;
    let token = rig.token("ci").await;
    sleep(Duration::from_secs(6)).await;
    bucket.delete(&TokenHash::of(&token).object_name().into()).await.unwrap();
    let (lists, gets) = (bucket.received(Op::List), bucket.received(Op::Get));
    sleep(Duration::from_mins(1)).await;
    // These are polls, of which a node's client of the bucket passes on at most every fourth.
    assert_eq!((bucket.received(Op::List) - lists, bucket.received(Op::Get) - gets), (0, 60));
    tokio::time::advance(Duration::from_mins(4)).await;
    sleep(Duration::from_secs(6)).await;
    assert!(rig.name_of(&token).await.is_err());
    assert_eq!(rig.identities.writers().take_losses(), ["the token ci is gone, and is refused"]);
}

#[tokio::test(start_paused = true)]
async fn a_policy_file_does_not_apply_while_it_is_being_written() {
    let rig = Rig::new(POLICY).await;
    for length in 0..10 {
        std::fs::write(&rig.policy, "#".repeat(length)).unwrap();
        sleep(Duration::from_millis(700)).await;
    }
    assert_eq!(rig.identities.policy_version(), 0);
}

#[tokio::test(start_paused = true)]
async fn with_a_thousand_distrusted_writers_only_their_cutoffs_can_change() {
    let store = InMemory::new();
    for number in 0..1000 {
        let json = format!(r#"{{"distrust":{{"kind":"node","name":"{number}","before_ns":1}}}}"#);
        store.put(&format!("distrust-{number:010}-0.json").into(), json.into()).await.unwrap();
    }
    let rig = Rig::on(Arc::new(store), POLICY).await;
    let distrust = |name| rig.identities.distrust(WriterKind::Node, name, Some(SystemTime::now()));
    assert!(refusal(distrust("new").await).contains("withdraw some"));
    distrust("7").await.unwrap();
}
