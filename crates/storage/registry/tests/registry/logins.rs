//! Basic and Bearer authentication, and where logins may and may not go.

use std::{
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use bbb_registry::{DockerConfig, ImageSource as _, Settings};
use serde_json::json;

use crate::{
    rig::{Log, Rig, assert_refused, fetch, forgetful, pull, with_password},
    server::{REPOSITORY, Request, Response, Server, name},
};

pub(crate) fn basic(password: &str) -> String {
    format!("Basic {}", STANDARD.encode(format!("me:{password}")))
}

/// Returns the challenge for a request that lacks `password`.
fn challenge(request: &Request, password: &str) -> Option<Response> {
    let is_right = request.header("authorization") == Some(&basic(password));
    (!is_right).then(|| Response::new(401, "").with("www-authenticate", r#"Basic realm="r""#))
}

pub(crate) fn require(server: &Server, password: &'static str) {
    server.script(move |request, usual| challenge(request, password).unwrap_or(usual));
}

pub(crate) fn write_config(rig: &Rig, server: &Server, password: &str) -> Option<DockerConfig> {
    let json = json!({"auths": {&server.host: {"username": "me", "password": password}}});
    std::fs::write(rig.path("config.json"), json.to_string()).unwrap();
    Some(DockerConfig::load(rig.path("config.json")).unwrap())
}

/// Makes `server` require a token from the returned server, which wants `password`. Incrementing
/// the counter revokes all tokens.
async fn require_token(
    server: &Server,
    password: Option<&'static str>,
    field: &'static str,
) -> (Server, Arc<AtomicUsize>) {
    let tokens = Server::start().await;
    let counter = Arc::new(AtomicUsize::new(0));
    let generation = Arc::clone(&counter);
    let token = move || format!("secret-token-{}", generation.load(Ordering::Relaxed));
    let issue = token.clone();
    tokens.script(move |request, _| {
        if request.header("authorization") != password.map(basic).as_deref() {
            return Response::new(401, format!("{request:?}"));
        }
        Response::new(200, json!({field: issue(), "expires_in": 300}).to_string())
    });
    let challenge = format!(r#"Bearer realm="http://{}/token?a=b",service="s""#, tokens.host);
    server.script(move |request, usual| {
        if request.header("authorization") == Some(&format!("Bearer {}", token())) {
            return usual;
        }
        Response::new(401, format!("{request:?}")).with("www-authenticate", &challenge)
    });
    (tokens, counter)
}

#[tokio::test]
async fn one_token_serves_until_it_is_rejected() {
    for (password, field) in [(None, "token"), (Some("secret"), "access_token")] {
        let server = Server::start().await;
        let rig = Rig::new();
        let (tokens, generation) = require_token(&server, password, field).await;
        server.push("1", &[b"a", b"b", b"c"]);
        let source = rig.start(Settings::default());
        let pull = pull(server.reference(":1"));
        let pull = password.map_or(pull.clone(), |password| with_password(&pull, password));
        source.resolve(&pull).await.unwrap();
        let lines: Vec<_> = tokens.requests().into_iter().map(|request| request.line).collect();
        assert_eq!(lines, ["GET /token?a=b&service=s&scope=repository%3Ateam%2Ftools%3Apull"]);
        generation.fetch_add(1, Ordering::Relaxed);
        fetch(&source, &pull).await.unwrap();
        assert_eq!(tokens.requests().len(), 2, "three layers share the second token");
    }
}

#[tokio::test]
async fn a_private_image_is_remembered_for_its_login_alone() {
    let server = Server::start().await;
    let rig = Rig::new();
    require(&server, "secret");
    let pinned = format!("@{}", name(server.push("1", &[b"a"])));
    let source = rig.start(Settings::default());
    let pulls = [":1", &pinned].map(|suffix| pull(server.reference(suffix)));
    fetch(&source, &with_password(&pulls[0], "secret")).await.unwrap();
    for pull in &pulls {
        assert_refused(source.resolve(pull).await, "401 Unauthorized: it needs a login");
        let wrong = source.resolve(&with_password(pull, "wrong")).await;
        assert_refused(wrong, "container-registry-password is refused");
    }
    let requests = server.requests().len();
    let restarted = rig.start(Settings::default());
    for pull in &pulls {
        restarted.resolve(&with_password(pull, "secret")).await.unwrap();
    }
    assert_eq!(server.requests().len(), requests);
}

#[tokio::test]
async fn many_actions_with_a_wrong_password_make_one_attempt() {
    let server = Server::start().await;
    let rig = Rig::new();
    require(&server, "secret");
    let failure_remembered_for = Duration::from_secs(3600);
    let source = rig.start(Settings { failure_remembered_for, ..Settings::default() });
    let pull = with_password(&pull(server.reference(":1")), "wrong");
    for _ in 0..10 {
        let outcomes = futures::future::join_all((0..100).map(|_| source.resolve(&pull))).await;
        outcomes.into_iter().for_each(|outcome| assert_refused(outcome, "is refused"));
    }
    assert_eq!(server.requests().len(), 2, "the challenge and the attempt");
}

#[tokio::test]
async fn the_operators_login_may_rotate() {
    let server = Server::start().await;
    let rig = Rig::new();
    require(&server, "first");
    server.push("1", &[b"a"]);
    let source =
        rig.start(Settings { config: write_config(&rig, &server, "first"), ..forgetful() });
    let tag = pull(server.reference(":1"));
    let pinned = pull(source.resolve(&tag).await.unwrap().digest_reference.clone());
    require(&server, "second");
    assert_refused(source.resolve(&tag).await, "the login from --registry_config is refused");
    write_config(&rig, &server, "second");
    fetch(&source, &tag).await.unwrap();
    std::fs::write(rig.path("config.json"), "{\"auths").unwrap();
    assert_eq!(source.resolve(&tag).await.unwrap().unconfirmed, None);
    assert_refused(source.resolve(&with_password(&tag, "wrong")).await, "is refused");
    assert_refused(rig.start(forgetful()).resolve(&pinned).await, "it needs a login");
}

#[tokio::test]
async fn another_host_gets_a_redirect_without_the_login() {
    let server = Server::start().await;
    let storage = Server::start().await;
    let rig = Rig::new();
    storage.push("1", &[b"a"]);
    storage.push("2", &[b"b"]);
    let target = storage.host.clone();
    server.script(move |request, _| {
        let path = request.line.split_once(' ').unwrap().1;
        let redirect = Response::new(307, "").with("location", format!("http://{target}{path}"));
        challenge(request, "secret").unwrap_or(redirect)
    });
    let source = rig.start(Settings::default());
    let [one, two] = [":1", ":2"].map(|tag| with_password(&pull(server.reference(tag)), "secret"));
    fetch(&source, &one).await.unwrap();
    assert_eq!(storage.count(REPOSITORY), 3);
    let realm = format!(r#"Bearer realm="http://{}/token""#, storage.host);
    storage.script(move |_, _| Response::new(401, "").with("www-authenticate", &realm));
    assert_refused(source.resolve(&two).await, "401");
    assert!(storage.requests().iter().all(|request| request.header("authorization").is_none()));
}

#[tokio::test]
async fn no_secret_is_in_an_error_a_log_or_a_record() {
    let (log, _guard) = Log::capture();
    let server = Server::start().await;
    let rig = Rig::new();
    let (tokens, generation) = require_token(&server, Some("secret"), "token").await;
    server.push("1", &[b"a"]);
    let config = write_config(&rig, &server, "secret-of-operator");
    let source = rig.start(Settings { config, ..forgetful() });
    let operators = pull(server.reference(":1"));
    let clients = with_password(&operators, "secret");
    let mut seen = format!("{source:?} {clients:?} {:?}", fetch(&source, &clients).await.unwrap());
    seen += &format!("{:?}", source.resolve(&operators).await.unwrap_err());
    let records = rig.stored_records();
    assert!(records.contains("image 1 docker://"), "{records}");
    seen += &records;
    generation.fetch_add(1, Ordering::Relaxed);
    let absent = with_password(&pull(server.reference(":2")), "secret");
    for response in [
        Response::new(200, r#"{"token": ["secret"]}"#),
        Response::new(200, r#"{"token": "secret\n"}"#),
        Response::new(500, "secret"),
        Response::new(307, "").with("location", "/loop?signature=secret"),
    ] {
        tokens.script(move |_, _| response.clone());
        seen += &format!("{:?}", source.resolve(&absent).await.unwrap_err());
    }
    seen += &log.text();
    for expected in ["Resolved an image", "retrying", "without a token", "amd64 login:"] {
        assert!(seen.contains(expected), "{expected}: {seen}");
    }
    assert!(!seen.contains("secret") && !seen.contains(&basic("secret")[6..16]), "{seen}");
}
