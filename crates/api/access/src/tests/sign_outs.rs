//! A sign-out ends one session on all nodes, with and without a policy file.

use std::{sync::Arc, time::Duration};

use bbb_telemetry::Client;
use object_store::{ObjectStore, ObjectStoreExt as _, memory::InMemory};

use super::rig::{Rig, header, refusal};
use crate::{AccessRules, Caller, Credential, Gate, TokenHash, entries::now};

const POLICY: &str = "[[rule]]\ntoken = \"dev\"\nrights = [\"pages\"]\n";

async fn without_policy(store: Arc<dyn ObjectStore>) -> Rig {
    let rules = AccessRules { writers: vec!["x-key=root".parse().unwrap()], ..Default::default() };
    Rig::with(store, rules).await
}

async fn accepts(gate: &Gate, cookie: &str) -> bool {
    let headers = header("cookie", &format!("bbb_session={cookie}"));
    let client = Client::default();
    let visitor = gate.authenticator().authenticate_web_ui(&headers, &client, now()).await;
    visitor.unwrap().credential() != Credential::None
}

async fn sign_out(gate: &Gate, cookie: &str) {
    let headers = header("cookie", &format!("bbb_session={cookie}"));
    let by = (&Caller::ANONYMOUS, gate.audit());
    gate.authenticator().sign_out(by, &headers, now()).await.unwrap();
}

fn tomorrow() -> u64 {
    now() + 24 * 3600
}

#[tokio::test(start_paused = true)]
async fn every_spelling_of_the_cookie_ends_on_every_node_and_other_sessions_stay() {
    let store = Arc::new(InMemory::new());
    let (one, other) = (Rig::on(store.clone(), POLICY).await, Rig::on(store.clone(), POLICY).await);
    let (token, expires) = (one.token("dev").await, tomorrow());
    tokio::time::sleep(Duration::from_secs(6)).await;
    let of_token = async |expires| {
        one.identities.sign_in_with_token(&Caller::ANONYMOUS, &token, expires).await.unwrap()
    };
    let of_header = |expires| one.gate.authenticator().sign_in("root", expires).unwrap();
    for (cookie, second) in [
        (of_token(expires).await, of_token(expires + 1).await),
        (of_header(expires), of_header(expires + 1)),
    ] {
        let padded = cookie.replace(&format!("{expires}-"), &format!("+0{expires}-"));
        let spellings = [cookie.to_uppercase(), padded, cookie.clone()];
        for spelling in &spellings {
            assert!(accepts(&other.gate, spelling).await);
        }
        sign_out(&one.gate, &cookie).await;
        tokio::time::sleep(Duration::from_secs(6)).await;
        let restarted = Rig::on(store.clone(), POLICY).await;
        for node in [&one, &other, &restarted] {
            for spelling in &spellings {
                assert!(!accepts(&node.gate, spelling).await, "{spelling}");
            }
            assert!(accepts(&node.gate, &second).await);
        }
    }
    assert_eq!(other.name_of(&token).await.unwrap(), "token:dev");
    assert!((0..20_000).all(|_| one.gate.authenticator().session_expiry(expires) < expires));
}

#[tokio::test(start_paused = true)]
async fn nodes_without_a_policy_file_follow_too() {
    let store = Arc::new(InMemory::new());
    let (one, other) = (without_policy(store.clone()).await, without_policy(store.clone()).await);
    let cookie = one.gate.authenticator().sign_in("root", tomorrow()).unwrap();
    assert!(accepts(&other.gate, &cookie).await);
    sign_out(&one.gate, &cookie).await;
    // Later releases must find the record under this name.
    let name = TokenHash::of(cookie.split_once('-').unwrap().1).revocation_name();
    assert!(store.head(&name.into()).await.is_ok());
    tokio::time::sleep(Duration::from_secs(6)).await;
    for node in [one, other, without_policy(store).await] {
        assert!(!accepts(&node.gate, &cookie).await);
    }
}

#[tokio::test]
async fn a_cookie_that_is_not_valid_stores_nothing() {
    let store = Arc::new(InMemory::new());
    let rig = without_policy(store.clone()).await;
    let before = store.list_with_delimiter(None).await.unwrap().objects;
    sign_out(&rig.gate, &format!("{}-{}", tomorrow(), "0".repeat(64))).await;
    assert_eq!(store.list_with_delimiter(None).await.unwrap().objects, before);
}

#[tokio::test(start_paused = true)]
async fn a_form_makes_one_token_on_any_node_and_does_not_revive_it() {
    let store = Arc::new(InMemory::new());
    let (one, other) = (Rig::on(store.clone(), POLICY).await, Rig::on(store, POLICY).await);
    let send = async |rig: &Rig, form| {
        // With the clock paused, the last poll would count as one that began after this request.
        tokio::time::advance(Duration::from_millis(1)).await;
        rig.identities.create_token_once(&Caller::ANONYMOUS, "dev", "", form).await
    };
    let token = send(&one, "a").await.unwrap();
    assert_eq!(send(&other, "a").await.unwrap(), token);
    assert_ne!(send(&other, "b").await.unwrap(), token);
    tokio::time::advance(Duration::from_millis(1)).await;
    assert_eq!(one.identities.revoke(&Caller::ANONYMOUS, "dev").await.unwrap().len(), 2);
    assert!(refusal(send(&other, "a").await).contains("revoked"));
}
