//! Tests of tokens, keys and sign-ins against an issuer on loopback. A key has a name of one
//! letter.

use std::{
    assert_matches,
    collections::{BTreeMap, HashMap},
    io::{BufRead as _, BufReader, Read as _, Write as _},
    net::{TcpListener, TcpStream},
    sync::{Arc, Mutex},
    time::{Duration, UNIX_EPOCH},
};

use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD as BASE64};
use bbb_sync::lock;
use futures::future::join_all;
use ring::signature::{Ed25519KeyPair, KeyPair as _};
use serde_json::{Value, json};
use url::Url;

use super::*;

const DISCOVERY: &str = "/.well-known/openid-configuration";
/// The verifier of RFC 7636, appendix B.
const ATTEMPT: SignInAttempt<'_> = SignInAttempt("dBjftJeZ4CVP-mB92K27uhbUJU1p1r_wW1gFWFOEjXk");
const CLIENT: ClientRegistration<'_> = ClientRegistration {
    client_id: "builds",
    client_secret: Some("secret"),
    scopes: "openid",
    parameters: &BTreeMap::new(),
    redirect_url: "https://builds.example/back",
};

/// Answers with the document of a path: with 400 if that has an `error`, and with 503 if there is
/// none.
#[derive(Default)]
struct Server {
    documents: HashMap<&'static str, Value>,
    /// The path and the body of each request.
    requests: Vec<(String, String)>,
}

impl Server {
    fn answer(&mut self, mut stream: &TcpStream) {
        let mut reader = BufReader::new(stream);
        let head: Vec<_> =
            (&mut reader).lines().map(Result::unwrap).take_while(|it| !it.is_empty()).collect();
        let length =
            head.iter().find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
        let mut body = String::new();
        reader.take(length.unwrap_or(0)).read_to_string(&mut body).unwrap();
        let path = head[0].split(' ').nth(1).unwrap();
        self.requests.push((path.to_owned(), body));
        let document = self.documents.get(path);
        let status = document.map_or(503, |it| if it.get("error").is_some() { 400 } else { 200 });
        write!(stream, "HTTP/1.0 {status} -\r\n\r\n{}", document.unwrap_or(&Value::Null)).unwrap();
    }
}

struct Rig {
    issuer: Issuer,
    server: Arc<Mutex<Server>>,
}

impl Rig {
    /// An issuer that publishes the key `a`.
    fn new() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let rig = Self { issuer: Issuer::new(&url), server: Arc::default() };
        let server = Arc::clone(&rig.server);
        std::thread::spawn(move || {
            listener.incoming().for_each(|it| lock(&server).answer(&it.unwrap()));
        });
        let mut discovery = json!({ "issuer": url, "jwks_uri": format!("{url}/keys") });
        for name in ["authorization", "token", "userinfo"] {
            discovery[format!("{name}_endpoint")] = json!(format!("{url}/{name}"));
        }
        rig.serve(DISCOVERY, discovery);
        rig.publish([public_key('a')]);
        rig
    }

    fn serve(&self, path: &'static str, document: Value) {
        lock(&self.server).documents.insert(path, document);
    }

    fn publish<const N: usize>(&self, keys: [Value; N]) {
        self.serve("/keys", json!({ "keys": keys[..] }));
    }

    fn bodies_sent_to(&self, path: &str) -> Vec<String> {
        let server = lock(&self.server);
        server.requests.iter().filter(|it| it.0 == path).map(|it| it.1.clone()).collect()
    }

    /// A valid token with `changes` to its claims. A change to `null` removes a claim.
    fn token(&self, header: &Value, signer: char, changes: &Value) -> String {
        let valid =
            json!({ "iss": self.issuer.url, "aud": "builds", "sub": "ann", "exp": now() + 3600 });
        let mut claims = valid.as_object().unwrap().clone();
        claims.extend(changes.as_object().unwrap().clone());
        claims.retain(|_, value| !value.is_null());
        let signed = [header, &claims.into()].map(|it| BASE64.encode(it.to_string())).join(".");
        format!("{signed}.{}", BASE64.encode(key_pair(signer).sign(signed.as_bytes())))
    }

    async fn verify(&self, key: char, changes: Value) -> Result<Claims, Error> {
        self.issuer.verify(&self.token(&header(key), key, &changes), "builds").await
    }

    async fn accepts(&self, key: char) -> bool {
        self.verify(key, json!({})).await.is_ok()
    }

    async fn sign_in_query(&self) -> HashMap<String, String> {
        let url = self.issuer.sign_in_url(CLIENT, ATTEMPT).await.unwrap();
        Url::parse(&url).unwrap().query_pairs().into_owned().collect()
    }
}

fn key_pair(name: char) -> Ed25519KeyPair {
    Ed25519KeyPair::from_seed_unchecked(&[name as u8; 32]).unwrap()
}

fn public_key(name: char) -> Value {
    let x = BASE64.encode(key_pair(name).public_key());
    json!({ "kty": "OKP", "crv": "Ed25519", "kid": name, "x": x })
}

fn header(key: char) -> Value {
    json!({ "alg": "EdDSA", "kid": key })
}

fn now() -> u64 {
    UNIX_EPOCH.elapsed().unwrap().as_secs()
}

/// The clock runs between calls, because a paused one would let every request time out.
async fn skip_minutes(minutes: u64) {
    tokio::time::pause();
    tokio::time::advance(Duration::from_mins(minutes)).await;
    tokio::time::resume();
}

#[track_caller]
fn assert_invalid(outcome: Result<Claims, Error>, reason: &str) {
    assert_matches!(
        &outcome,
        Err(Error::Invalid(text)) if text.contains(reason),
        "{reason}: {outcome:?}"
    );
}

#[tokio::test]
async fn a_token_needs_its_issuer_audience_subject_and_times() {
    let rig = Rig::new();
    let without_scheme = rig.issuer.url.strip_prefix("http://").unwrap();
    for changes in [
        json!({ "aud": ["other", "builds"] }),
        json!({ "iss": without_scheme }),
        json!({ "nbf": now() + LEEWAY_SECONDS }),
    ] {
        assert_eq!(rig.verify('a', changes).await.unwrap()["sub"], "ann");
    }
    for (changes, reason) in [
        (json!({ "exp": now() - LEEWAY_SECONDS - 1 }), "has expired"),
        (json!({ "nbf": now() + 3600 }), "not valid yet"),
        (json!({ "aud": "other" }), "not for the audience"),
        (json!({ "iss": format!("{}/other", rig.issuer.url) }), "claim iss is not"),
    ] {
        assert_invalid(rig.verify('a', changes).await, reason);
    }
    for claim in ["exp", "iss", "aud", "sub"] {
        assert_invalid(rig.verify('a', json!({ claim: null })).await, "malformed");
    }
}

#[tokio::test]
async fn only_a_public_key_for_signatures_verifies_a_token() {
    let rig = Rig::new();
    let mut for_encryption = public_key('e');
    for_encryption["use"] = json!("enc");
    let shared = json!({ "kty": "oct", "kid": "s", "k": BASE64.encode("secret") });
    rig.publish([
        json!({ "kty": "later" }),
        shared,
        for_encryption,
        public_key('a'),
        public_key('b'),
    ]);
    let verify = async |token: String| rig.issuer.verify(&token, "builds").await;
    let unnamed = json!({ "alg": "EdDSA" });
    assert!(verify(rig.token(&unnamed, 'b', &json!({}))).await.is_ok());
    for (header, signer) in [(unnamed, 'e'), (header('a'), 'b')] {
        assert_invalid(
            verify(rig.token(&header, signer, &json!({}))).await,
            "not signed with a key",
        );
    }
    let token = rig.token(&json!({ "alg": "HS256", "kid": "s" }), 'a', &json!({}));
    let (signed, _) = token.rsplit_once('.').unwrap();
    let secret = ring::hmac::Key::new(ring::hmac::HMAC_SHA256, b"secret");
    let tag = BASE64.encode(ring::hmac::sign(&secret, signed.as_bytes()));
    assert_invalid(verify(format!("{signed}.{tag}")).await, "not signed with a key");
}

#[tokio::test]
async fn a_new_key_works_at_once_and_a_withdrawn_one_until_the_keys_are_old() {
    let rig = Rig::new();
    assert!(rig.accepts('a').await);
    rig.publish([public_key('a'), public_key('b')]);
    assert!(rig.accepts('b').await);
    rig.publish([public_key('b')]);
    rig.issuer.refresh().await;
    assert!(rig.accepts('a').await);
    skip_minutes(10).await;
    rig.issuer.refresh().await;
    assert!(!rig.accepts('a').await);
}

#[tokio::test]
async fn tokens_with_unknown_keys_share_a_read() {
    let rig = Rig::new();
    assert!(rig.accepts('a').await);
    assert_eq!(join_all(('b'..='z').map(|key| rig.accepts(key))).await, [false; 25]);
    // Tokens that arrive after a read has started need the next one.
    assert!((2..=3).contains(&rig.bodies_sent_to("/keys").len()));
}

#[tokio::test]
async fn an_outage_keeps_the_known_keys_and_calls_no_token_wrong() {
    let rig = Rig::new();
    assert!(rig.accepts('a').await);
    lock(&rig.server).documents.remove("/keys");
    assert_matches!(rig.verify('b', json!({})).await, Err(Error::Unavailable(_)));
    assert!(rig.accepts('a').await);
    rig.publish([public_key('b')]);
    skip_minutes(1).await;
    rig.issuer.refresh().await;
    assert!(!rig.accepts('a').await, "a failed read is repeated before the keys are old");
}

#[tokio::test]
async fn the_keys_in_the_document_of_another_issuer_are_not_read() {
    let rig = Rig::new();
    lock(&rig.server).documents.get_mut(DISCOVERY).unwrap()["issuer"] =
        json!("https://other.example");
    assert!(!rig.accepts('a').await);
    assert!(rig.bodies_sent_to("/keys").is_empty());
}

#[tokio::test]
async fn a_sign_in_ends_only_for_the_attempt_and_the_person_that_began_it() {
    let rig = Rig::new();
    let query = rig.sign_in_query().await;
    assert_eq!(query["code_challenge"], "E9Melhoa2OwvFrEMTJguCHaoeK1t8URWbuGJSstw-cM");
    assert_eq!(query["state"], ATTEMPT.state());
    assert!(query["state"] != query["nonce"] && query.values().all(|it| it != ATTEMPT.0));
    let claims = json!({ "nonce": query["nonce"], "name": "signed" });
    rig.serve("/token", json!({ "id_token": rig.token(&header('a'), 'a', &claims) }));
    rig.serve("/userinfo", json!({ "sub": "ann", "name": "unsigned", "groups": "eng" }));
    let other_node = Issuer::new(&rig.issuer.url);
    let finish = |attempt| other_node.finish_sign_in(CLIENT, attempt, "code");
    let claims = finish(ATTEMPT).await.unwrap();
    assert_eq!([&claims["name"], &claims["groups"]], ["signed", "eng"]);
    assert!(rig.bodies_sent_to("/token")[0].contains(&format!("code_verifier={}", ATTEMPT.0)));
    assert_invalid(finish(SignInAttempt("other")).await, "another sign-in");
    rig.serve("/userinfo", json!({ "sub": "bob" }));
    assert_invalid(finish(ATTEMPT).await, "another person");
}

#[tokio::test]
async fn a_code_is_sent_again_only_if_the_client_was_refused() {
    for (error, secret_in_form) in
        [("invalid_client", &[false, true][..]), ("invalid_grant", &[false])]
    {
        let rig = Rig::new();
        rig.serve("/token", json!({ "error": error }));
        assert_invalid(rig.issuer.finish_sign_in(CLIENT, ATTEMPT, "code").await, error);
        let forms = rig.bodies_sent_to("/token");
        let has_secret: Vec<_> = forms.iter().map(|it| it.contains("client_secret=")).collect();
        assert_eq!(has_secret, secret_in_form);
    }
}
