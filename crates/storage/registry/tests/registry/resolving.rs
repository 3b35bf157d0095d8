//! From a reference to an image.

use std::assert_matches;
use std::sync::atomic::{AtomicUsize, Ordering};

use bbb_registry::{ANY_ARCHITECTURE, Image, ImageRequest, ImageSource as _, PullError, Settings};
use futures::future::try_join_all;
use serde_json::{Value, json};

use crate::{
    rig::{Rig, assert_absent, assert_refused, assert_unreachable, fetch, forgetful, pull},
    server::{Response, Server, digest, name},
};

fn index(server: &Server, manifests: &[(Option<&str>, &Value)]) -> Value {
    let entry = |(architecture, manifest): &(Option<&str>, &Value)| {
        let mut entry = server.add("", manifest.to_string().as_bytes());
        entry["platform"] =
            json!(architecture.map(|it| json!({"os": "linux", "architecture": it})));
        entry
    };
    json!({"schemaVersion": 2, "manifests": manifests.iter().map(entry).collect::<Vec<_>>()})
}

#[tokio::test]
async fn concurrent_pulls_get_each_part_once() {
    let server = Server::start().await;
    let rig = Rig::new();
    let manifest = server.push("1", &[b"lower", b"upper", b"lower"]);
    let source = rig.start(Settings::default());
    let pull = pull(server.reference(":1"));
    let images = try_join_all((0..30).map(|_| fetch(&source, &pull))).await.unwrap();
    let expected = Image {
        manifest,
        digest_reference: server.reference(&format!("@{}", name(manifest))),
        layers: vec![digest(b"lower"), digest(b"upper"), digest(b"lower")],
        environment: vec![("PATH".into(), "/opt".into())],
        entrypoint: Some(Vec::new()),
        documents: images[0].documents.clone(),
        unconfirmed: None,
    };
    assert_eq!((expected.documents.len(), digest(&expected.documents[0])), (2, manifest));
    assert!(images.iter().all(|image| **image == expected), "{images:?}");
    assert_eq!((server.count("/manifests/"), server.count("/blobs/")), (1, 3));
    rig.assert_has(b"lower").await;
    rig.assert_has(b"upper").await;
    let warm = source.resolve(&pull).await.unwrap();
    assert!(std::sync::Arc::ptr_eq(&warm, &images[0]), "a warm call reads no record");
}

#[tokio::test]
async fn an_index_gives_each_architecture_its_image() {
    let server = Server::start().await;
    let rig = Rig::new();
    let amd64 = server.manifest("amd64", &[b"x86"]);
    let arm64 = server.manifest("arm64", &[b"arm"]);
    let inner = index(&server, &[(Some("arm64"), &arm64), (Some("amd64"), &amd64)]);
    let outer = server.tag("latest", &index(&server, &[(None, &inner)]));
    let source = rig.start(Settings::default());
    let on = |architecture: &str| ImageRequest {
        architecture: architecture.into(),
        ..pull(server.reference(""))
    };
    for (architecture, manifest, layer) in [("amd64", amd64, b"x86"), ("arm64", arm64, b"arm")] {
        let image = source.resolve(&on(architecture)).await.unwrap();
        assert_eq!(image.layers, [digest(layer)]);
        assert_eq!(image.manifest, digest(manifest.to_string().as_bytes()));
        assert!(image.digest_reference.ends_with(&name(outer)));
    }
    let expected = "is for linux/amd64, linux/arm64, but the worker needs linux/riscv64";
    assert_refused(source.resolve(&on("riscv64")).await, expected);
}

#[tokio::test]
async fn any_architecture_gets_what_no_action_may_run_in() {
    let server = Server::start().await;
    let rig = Rig::new();
    let source = rig.start(Settings::default());
    let arm64 = server.manifest("arm64", &[b"arm"]);
    let nested = index(&server, &[(Some("arm64"), &arm64)]);
    let mut attestation = server.manifest("unknown", &[b"statement"]);
    attestation["layers"][0]["mediaType"] = "application/vnd.in-toto+json".into();
    let artifact = json!({"schemaVersion": 2, "config": server.add("text/plain", b"no JSON")});
    for (manifest, refusal) in
        [(arm64, "arm64"), (nested, "arm64"), (attestation, "in-toto"), (artifact, "artifact")]
    {
        let own = pull(server.reference(&format!("@{}", name(server.tag("1", &manifest)))));
        let any = ImageRequest { architecture: ANY_ARCHITECTURE.into(), ..own.clone() };
        assert_eq!(fetch(&source, &any).await.unwrap().documents[0], manifest.to_string());
        assert_refused(source.resolve(&own).await, refusal);
    }
    rig.assert_has(b"arm").await;
    rig.assert_has(b"statement").await;
}

#[tokio::test]
async fn only_a_404_for_the_named_manifest_means_absent() {
    let server = Server::start().await;
    let rig = Rig::new();
    let source = rig.start(forgetful());
    let pull = pull(server.reference(":1"));
    assert_absent(source.resolve(&pull).await, "does not have the tag 1");
    server.tag("1", &index(&server, &[(Some("amd64"), &server.manifest("amd64", &[b"a"]))]));
    for lost in ["/manifests/sha256:", "/blobs/"] {
        server.script(
            move |request, usual| {
                if request.line.contains(lost) { Response::new(404, "") } else { usual }
            },
        );
        assert_refused(source.resolve(&pull).await, "does not have");
    }
    server.script(|request, _| {
        let status = if request.line.contains("/token") { 404 } else { 401 };
        Response::new(status, "").with("www-authenticate", r#"Bearer realm="/token""#)
    });
    assert_refused(source.resolve(&pull).await, "404");
}

#[tokio::test]
async fn unusable_images_are_refused_with_the_cause() {
    let server = Server::start().await;
    let rig = Rig::new();
    let source = rig.start(Settings::default());
    let arm64 = server.manifest("arm64", &[b"arm"]);
    let nested = (0..4).fold(arm64.clone(), |inner, _| index(&server, &[(None, &inner)]));
    server.tag("arm", &arm64);
    server.tag("nested", &nested);
    server.tag("old", &json!({"schemaVersion": 1}));
    server.tag("huge", &json!({"padding": " ".repeat(4 << 20)}));
    for (suffix, expected) in [
        (":arm", "is for linux/arm64"),
        (":nested", "more than 3 nested indexes"),
        (":old", "schema 1"),
        (":huge", "more than 4194304 bytes"),
    ] {
        assert_refused(source.resolve(&pull(server.reference(suffix))).await, expected);
    }
    let invalid = source.resolve(&pull("debian:12".into())).await.unwrap_err();
    assert_matches!(&invalid, PullError::Invalid(why) if why.ends_with("begin with docker://"));
    assert_eq!(rig.stored_records(), "");
}

#[tokio::test]
async fn documents_that_differ_from_their_digests_are_refused() {
    let server = Server::start().await;
    let rig = Rig::new();
    let source = rig.start(forgetful());
    let manifest = server.manifest("amd64", &[b"a"]);
    let pinned = format!("@{}", name(server.tag("1", &manifest)));
    server.tag("index", &index(&server, &[(Some("amd64"), &manifest)]));
    let other = server.manifest("amd64", &[b"b"]).to_string();
    let stated = name(digest(manifest.to_string().as_bytes()));
    server.script(move |request, usual| {
        if request.line.ends_with("/index") {
            return usual;
        }
        Response::new(200, other.clone()).with("docker-content-digest", &stated)
    });
    for suffix in [":1", ":index", &pinned] {
        let resolved = source.resolve(&pull(server.reference(suffix))).await;
        assert_refused(resolved, "sends a manifest with the digest");
    }
    server.script(
        |request, usual| {
            if request.line.contains("/blobs/") { Response::new(200, "{}") } else { usual }
        },
    );
    let resolved = source.resolve(&pull(server.reference(":1"))).await;
    assert_refused(resolved, "sends a configuration with the digest");
}

#[tokio::test]
async fn rate_limits_are_retried_unless_the_wait_is_long() {
    let server = Server::start().await;
    let rig = Rig::new();
    let source = rig.start(Settings::default());
    server.push("1", &[b"a"]);
    let requests = AtomicUsize::new(0);
    server.script(move |_, usual| match requests.fetch_add(1, Ordering::Relaxed) % 2 {
        0 => Response::new(429, "").with("retry-after", "0"),
        _ => usual,
    });
    fetch(&source, &pull(server.reference(":1"))).await.unwrap();
    assert_eq!(server.requests().len(), 6);
    server.script(|_, _| Response::new(429, "").with("retry-after", "3600"));
    assert_unreachable(
        source.resolve(&pull(server.reference(":2"))).await,
        "429 Too Many Requests",
    );
    assert_eq!(server.requests().len(), 7);
}

#[tokio::test]
async fn instances_share_nothing() {
    let server = Server::start().await;
    let rig = Rig::new();
    let source = rig.start(Settings::default());
    server.push("1", &[b"a"]);
    let pull = pull(server.reference(":1"));
    let other = ImageRequest { instance: "other".parse().unwrap(), ..pull.clone() };
    tokio::try_join!(fetch(&source, &pull), fetch(&source, &other)).unwrap();
    assert_eq!((server.count("/manifests/"), server.count(&name(digest(b"a")))), (2, 2));
}
