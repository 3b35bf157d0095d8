//! The tokens of an issuer, single sign-on, and `login`.

use std::time::Duration;

use bbb_oidc::SignInAttempt;
use serde_json::{Value, json};

use super::{
    issuer::{Issuer, parameter},
    rig::*,
};
use crate::{entries::now, *};

const BACK: &str = "https://builds.example/back";

async fn start() -> (Rig, Issuer) {
    let issuer = Issuer::start();
    let policy = format!(
        "issuer.people = {{ url = '{}', audience = 'builds' }}
        sign_in = {{ issuer = 'people', scopes = 'openid', lifetime = '2h' }}
        rule = [
            {{ issuer = 'people', claims.sub = ['ann', 'bob'], rights = 'pages' }},
            {{ token = 'ci', rights = 'pages' }},
        ]",
        issuer.url
    );
    (Rig::new(&policy).await, issuer)
}

/// Returns the session cookie of a person with these claims.
async fn sign_in(rig: &Rig, issuer: &Issuer, mut claims: Value) -> Result<String, Error> {
    let (page, secret) = rig.identities.begin_sign_in(BACK).await?;
    claims["nonce"] = parameter(&page, "nonce").into();
    let query =
        format!("state={}&code={}", parameter(&page, "state").unwrap(), issuer.token(&claims));
    come_back(rig, &secret, &query).await
}

async fn come_back(rig: &Rig, secret: &str, query: &str) -> Result<String, Error> {
    let sent = |name| parameter(query, name);
    let (cookie, lifetime) =
        rig.identities.finish_sign_in(&Caller::ANONYMOUS, BACK, secret, sent).await?;
    assert_eq!(lifetime, Duration::from_hours(2));
    Ok(cookie)
}

#[tokio::test]
async fn a_token_of_the_issuer_outranks_a_required_header_if_it_is_for_this_cluster() {
    let (rig, issuer) = start().await;
    for (claims, expected) in [
        (json!({}), "people:ann"),
        (json!({ "aud": ["builds"], "groups": "g".repeat(4000) }), "people:ann"),
        (json!({ "aud": ["proxy"] }), "header:required"),
        (json!({ "iss": "elsewhere" }), "header:required"),
    ] {
        let mut headers = header("x-key", "root");
        headers.extend(bearing(&issuer.token(&claims)));
        assert_eq!(rig.send(&headers).await.unwrap().name(), expected);
    }
    assert!(refusal(rig.name_of(&issuer.token(&json!({ "exp": 1 }))).await).contains("expired"));
}

#[tokio::test]
async fn a_known_token_is_ignored_once_its_issuer_has_left_the_policy() {
    let (rig, issuer) = start().await;
    let mut headers = header("x-key", "root");
    headers.extend(bearing(&issuer.token(&json!({}))));
    assert_eq!(rig.send(&headers).await.unwrap().name(), "people:ann");
    tokio::time::pause();
    rig.change_policy("").await;
    assert_eq!(rig.send(&headers).await.unwrap().name(), "header:required");
}

#[tokio::test]
async fn a_sign_in_needs_the_browser_that_began_it_and_a_rule_for_the_person() {
    let (rig, issuer) = start().await;
    assert!(rig.identities.has_sign_in() && !Rig::new("").await.identities.has_sign_in());
    for (began_with, secret, message) in
        [("a", "b", "did not begin"), ("", "", "did not begin"), ("a", "a", "The scopes of")]
    {
        let query = format!("error=invalid_scope&state={}", SignInAttempt(began_with).state());
        assert!(refusal(come_back(&rig, secret, &query).await).contains(message), "{secret:?}");
    }
    assert!(refusal(sign_in(&rig, &issuer, json!({ "sub": "eve" })).await).contains("no rule"));
    let huge = json!({ "groups": "g".repeat(32 << 10) });
    assert!(refusal(sign_in(&rig, &issuer, huge).await).contains("claims have more than"));
}

#[tokio::test]
async fn only_a_session_from_the_issuer_approves_a_terminal_and_each_signs_out_alone() {
    let ((rig, issuer), began) = (start().await, now());
    let cookie = sign_in(&rig, &issuer, json!({})).await.unwrap();
    tokio::time::pause();
    let (identities, ann, token) = (&rig.identities, rig.visitor(&cookie).await, new_token());
    assert!((began..=now()).contains(&(identities.signed_in_until(&ann).unwrap() - 7200)));
    let approve = async |by, token| identities.approve_terminal(by, TokenHash::of(token)).await;
    approve(&ann, &token).await.unwrap();
    assert_eq!(rig.name_of(&token).await.unwrap(), "people:ann");
    assert!(refusal(approve(&ann, &token).await).contains("signed in already"));
    let by_token =
        rig.visitor(&identities.sign_in_with_token(&ann, &token, 9).await.unwrap()).await;
    assert!(refusal(approve(&by_token, "another").await).contains("single sign-on first"));

    for (token, survives) in [(&token, false), (&rig.token("ci").await, true)] {
        let headers = bearing(token);
        identities.sign_out(&rig.send(&headers).await.unwrap(), &headers).await.unwrap();
        assert_eq!(rig.send(&headers).await.is_ok(), survives);
    }
    assert_eq!(rig.visitor(&cookie).await.name(), "people:ann");
    identities.sign_out(&ann, &Default::default()).await.unwrap();
    assert_eq!(rig.visitor(&cookie).await.name(), "anonymous");
}

#[tokio::test]
async fn each_person_keeps_at_most_twenty_sign_ins() {
    let (rig, issuer) = start().await;
    sign_in(&rig, &issuer, json!({ "sub": "bob" })).await.unwrap();
    let ann = rig.visitor(&sign_in(&rig, &issuer, json!({})).await.unwrap()).await;
    tokio::time::pause();
    for _ in 0..20 {
        rig.identities.approve_terminal(&ann, TokenHash::of(&new_token())).await.unwrap();
    }
    let tokens = rig.identities.tokens().await.unwrap();
    let count = |identity| tokens.iter().filter(|it| it.identity == identity).count();
    assert_eq!(["people:ann", "people:bob"].map(count), [20, 1]);
}
