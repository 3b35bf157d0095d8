//! Tests of several nodes over one store, and of the stored format.

use std::assert_matches;
use std::time::SystemTime;

use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use bbb_store::Provenance;
use http::HeaderMap;
use object_store::{ObjectStoreExt as _, local::LocalFileSystem, memory::InMemory};

use super::*;
use crate::{
    AccessRules, DistrustedWriter, Rights, WriterKind,
    tests::{issuer, rig::Rig},
};

const POLICY: &str = r#"
[issuer.people]
url = "http://127.0.0.1:1"
audience = "builds"
[sign_in]
issuer = "people"
[[rule]]
token = "ci"
rights = "upload"
[[rule]]
token = "pr/*"
rights = "upload"
scope = "{identity}"
[[rule]]
issuer = "people"
claims = { groups = "eng" }
rights = "execute"
"#;

async fn start(store: Arc<dyn ObjectStore>) -> Rig {
    Rig::on(store, POLICY).await
}

#[tokio::test]
async fn a_token_works_on_another_node_at_once_and_ends_there_with_its_sessions() {
    let store = Arc::new(InMemory::new());
    let (one, other) = (start(store.clone()).await, start(store.clone()).await);
    let admin = Caller::ANONYMOUS;
    let token = one.identities.create_token(&admin, " ci ", None).await.unwrap();
    assert_eq!(other.name_of(&token).await.unwrap(), "token:ci");
    let stored = store.get(&TokenHash::of(&token).object_name().into()).await.unwrap();
    assert!(!String::from_utf8_lossy(&stored.bytes().await.unwrap()).contains(&token[4..]));

    let line = format!("build --remote_header='x-build-key={token}'");
    let cookie = one.identities.sign_in_with_token(&admin, &line, 100).await.unwrap();
    assert_eq!(other.identities.session(&cookie, 99).await.unwrap().name(), "token:ci");
    assert_eq!(other.identities.session(&cookie, 100).await, None);
    assert_eq!(other.identities.session(&cookie.replace("_100-", "_101-"), 99).await, None);
    assert!(other.name_of(&cookie).await.is_err());

    one.identities.revoke(&admin, "ci").await.unwrap();
    assert!(one.name_of(&token).await.is_err());
    other.identities.access_store.catch_up().await.unwrap();
    assert!(other.name_of(&token).await.is_err());
    assert_eq!(other.identities.session(&cookie, 99).await, None);
}

#[tokio::test]
async fn a_token_without_a_rule_or_with_a_wrong_lifetime_is_not_made() {
    let rig = start(Arc::new(InMemory::new())).await;
    for (name, lifetime) in
        [("cj", None), ("c i", None), ("", None), ("ci", Some("soon")), ("ci", Some("0"))]
    {
        let made = rig.identities.create_token(&Caller::ANONYMOUS, name, lifetime).await;
        assert_matches!(made, Err(Error::Invalid(_)), "{name} {lifetime:?}");
    }
}

#[tokio::test]
async fn known_tokens_outlast_a_failing_store_and_unknown_ones_are_not_called_wrong() {
    let folder = tempfile::tempdir().unwrap();
    let root = folder.path().join("store");
    std::fs::create_dir(&root).unwrap();
    let rig = start(Arc::new(LocalFileSystem::new_with_prefix(&root).unwrap())).await;
    let token = rig.identities.create_token(&Caller::ANONYMOUS, "ci", None).await.unwrap();
    // A link to itself makes every read fail.
    std::fs::remove_file(root.join("changed")).unwrap();
    std::os::unix::fs::symlink("changed", root.join("changed")).unwrap();
    assert_matches!(rig.name_of(&crate::new_token()).await, Err(Error::Unavailable(_)));
    assert_eq!(rig.name_of(&token).await.unwrap(), "token:ci");
}

#[tokio::test]
async fn of_several_credentials_the_most_specific_counts_and_equal_ranks_are_refused() {
    let store = Arc::new(InMemory::new());
    let rig = start(store.clone()).await;
    let new =
        async |name| rig.identities.create_token(&Caller::ANONYMOUS, name, None).await.unwrap();
    let unsigned = |audience: &str| {
        let claims = format!(r#"{{"iss":"http://127.0.0.1:1","aud":"{audience}"}}"#);
        let parts = [r#"{"alg":"HS256"}"#, &claims, "x"];
        parts.map(|part| URL_SAFE_NO_PAD.encode(part)).join(".")
    };
    let words = [
        ("CI", new("ci").await),
        ("ROTATED", new("ci").await),
        ("PULL", new("pr/1").await),
        ("FORGED", unsigned("builds")),
        ("PROXY", unsigned("proxy")),
    ];
    let writers = ["x-old=root", "x-build-key=bbb_root"].map(|it| it.parse().unwrap()).into();
    let rules = AccessRules { writers, ..rig.identities.settings.clone() };
    let rig = Rig::with(store, rules).await;
    let authenticator = rig.gate.authenticator();
    let ci = "token:ci in the header x-build-key";
    let both = "refused: the request has two credentials, token:ci in the header x-build-key and token:pr/1";
    for (sent, expected, unused) in [
        ("x-build-key=CI;authorization=Bearer PULL", "token:pr/1", ci),
        ("x-build-key=bbb_root;authorization=Bearer PULL", "token:pr/1", "header:required in"),
        ("x-old=root;x-build-key=PULL", "token:pr/1", "header:required in the header x-old"),
        ("x-build-key=bbb_root, PULL", "token:pr/1", ""),
        ("x-build-key=bbb_gone;authorization=Bearer PULL", "token:pr/1", "a token that is refused"),
        ("x-build-key=;authorization=Bearer PULL", "token:pr/1", ""),
        ("x-build-key=bbb_root", "header:required", ""),
        ("authorization=Bearer bbb_root", "header:required", ""),
        ("x-build-key=CI;authorization=Bearer bbb_gone", "refused: the token is not known", ""),
        ("x-old=root;authorization=Bearer FORGED", "refused: ", ""),
        ("x-build-key=CI;authorization=Bearer PROXY", "token:ci", ""),
        ("x-build-key=CI;authorization=Basic YTpi", "token:ci", ""),
        ("x-build-key=CI;x-build-key=ROTATED", "token:ci", ""),
        ("x-build-key=CI;x-build-key=PULL", both, ""),
        ("x-build-key=CI;x-buildbuddy-api-key=PULL", both, ""),
        ("x-buildbuddy-api-key=CI", "token:ci", ""),
        ("x-buildbuddy-api-key=theirs", "anonymous", ""),
        ("x-build-key=typo", "refused: the credential is neither", ""),
    ] {
        let header = |line: &str| {
            let (name, value) = line.split_once('=').unwrap();
            let value = words
                .iter()
                .find(|it| value.ends_with(it.0))
                .map_or_else(|| value.to_owned(), |(word, token)| value.replace(word, token));
            (name.parse().unwrap(), value.parse().unwrap())
        };
        let (headers, client) =
            (sent.split(';').map(header).collect::<HeaderMap>(), Client::default());
        let (name, named) = match authenticator.authenticate(&headers, &client).await {
            Ok(caller) => {
                let named = authenticator.unused_credentials(&caller, &headers, &client).await;
                (caller.name().to_owned(), named.concat())
            }
            Err(why) => (format!("refused: {why}"), String::new()),
        };
        assert!(name.starts_with(expected), "{sent}: {name}");
        assert!(
            named.starts_with(unused) && named.is_empty() == unused.is_empty(),
            "{sent}: {named}"
        );
    }
}

#[tokio::test]
async fn a_token_is_named_by_its_name_its_identity_or_its_id_also_once_it_is_revoked() {
    let rig = start(Arc::new(InMemory::new())).await;
    let identities = &rig.identities;
    let token = identities.create_token(&Caller::ANONYMOUS, "pr/1", None).await.unwrap();
    identities.revoke(&Caller::ANONYMOUS, "token:pr/1").await.unwrap();
    for typed in [" pr/1 ", "token:pr/1", &TokenHash::of(&token).id().to_uppercase()] {
        assert_eq!(identities.full_name(typed), "token:pr/1");
        let again = identities.revoke(&Caller::ANONYMOUS, typed).await.unwrap_err();
        assert!(again.to_string().ends_with("revoked already"), "{again}");
    }
    for typed in ["anonymous", "*", "peo*", "people:ann", "gone:*"] {
        assert_eq!(identities.full_name(typed), typed);
    }
    assert_eq!(["pr*", "pr/*"].map(|it| identities.full_name(it)), ["token:pr*", "token:pr/*"]);
    assert_eq!(["token:pr*", "token:pr/2"].map(|it| identities.has_token_of(it)), [true, false]);
}

#[tokio::test]
async fn a_node_without_a_policy_obeys_a_distrust_that_has_the_bare_name_of_a_token() {
    let store = Arc::new(InMemory::new());
    let writers = Rig::with(store.clone(), AccessRules::open()).await.identities.writers();
    let rig = start(store).await;
    let bare = DistrustedWriter { kind: WriterKind::Identity, name: "ci".into(), before_ns: 7 };
    rig.identities.access_store.put_distrusted(bare).await.unwrap();
    let cutoff = async || {
        writers.catch_up().await.unwrap();
        writers.cutoff_for(&Provenance { identity: "token:ci".into(), ..Provenance::default() })
    };
    assert_eq!(cutoff().await, SystemTime::UNIX_EPOCH + Duration::from_nanos(7));
    rig.identities.distrust(WriterKind::Identity, "token:ci", None).await.unwrap();
    assert_eq!(cutoff().await, SystemTime::UNIX_EPOCH);
}

#[tokio::test]
async fn reads_the_sample_of_format_1() {
    let sample = concat!(env!("CARGO_MANIFEST_DIR"), "/../../../tests/released/access-1");
    // A copy, because a node writes to its store.
    let store = InMemory::new();
    for file in std::fs::read_dir(sample).unwrap().map(Result::unwrap) {
        let name = file.file_name().into_string().unwrap();
        store.put(&name.into(), std::fs::read(file.path()).unwrap().into()).await.unwrap();
    }
    let rig = start(Arc::new(store)).await;
    assert_eq!(rig.name_of("bbb_named").await.unwrap(), "token:ci");
    assert_eq!(rig.name_of("bbb_expired").await, Err(Error::invalid("the token has expired")));
    let person = rig.identities.identify(b"bbb_login").await.unwrap();
    assert!(
        &**person.name() == "people:1" && person.rights_everywhere().allows_any(Rights::EXECUTE)
    );
    let distrusted = rig.identities.writers().all();
    let distrusted: Vec<_> =
        distrusted.iter().map(|it| (it.kind, &*it.name, it.before_ns)).collect();
    assert_eq!(distrusted, [(WriterKind::Scope, "pr/*", 7)]);
    assert_eq!(rig.identities.access_store.snapshot().keys.len(), 1);
}

#[tokio::test]
async fn only_valid_tokens_count_against_the_limit() {
    for (expires, is_made) in [(now() - 1, true), (u64::MAX, false)] {
        let store = Arc::new(InMemory::new());
        let json = format!(
            r#"{{"token":{{"kind":"named","name":"ci","created":1,"created_by":"","expires":{expires}}}}}"#
        );
        for number in 0..tokens::MAX_TOKENS {
            let name = TokenHash::of(&number.to_string()).object_name();
            store.put(&name.into(), json.clone().into()).await.unwrap();
        }
        let rig = start(store).await;
        let made = rig.identities.create_token(&Caller::ANONYMOUS, "ci", None).await;
        assert_eq!(made.is_ok(), is_made, "{made:?}");
    }
}

#[tokio::test]
async fn a_token_of_an_issuer_is_verified_once_a_minute() {
    let (issuer, began) = (issuer::Issuer::start(), now());
    let rig = Rig::new(&POLICY.replace("http://127.0.0.1:1", &issuer.url)).await;
    let token = issuer.token(&serde_json::json!({})).into_bytes();
    let identify = async || rig.identities.identify(&token).await.unwrap();
    let first = identify().await;
    let cached = rig.identities.by_header.get(&*token).unwrap();
    assert!((began..=now()).contains(&(cached.until - 60)));
    for (until, is_reused) in [(u64::MAX, true), (now(), false)] {
        rig.identities
            .by_header
            .insert(token.clone().into(), CachedIdentity { until, ..cached.clone() });
        assert_eq!(Arc::ptr_eq(&identify().await, &first), is_reused);
    }
}
