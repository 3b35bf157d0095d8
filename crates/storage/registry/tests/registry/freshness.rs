//! Records, tags that move, and registries that are down.

use std::time::Duration;

use bbb_registry::{ImageSource as _, Settings};
use tokio::{sync::watch, time::Instant};

use crate::{
    rig::{Rig, assert_absent, assert_unreachable, eventually, fetch, forgetful, pull},
    server::{Response, Server, gated},
};

#[tokio::test]
async fn a_restart_needs_no_registry_for_a_fresh_tag_or_any_digest() {
    let server = Server::start().await;
    let rig = Rig::new();
    server.push("1", &[b"a"]);
    let tag = pull(server.reference(":1"));
    let image = fetch(&rig.start(Settings::default()), &tag).await.unwrap();
    let requests = server.requests().len();
    assert_eq!(fetch(&rig.start(Settings::default()), &tag).await.unwrap(), image);
    let ancient = Settings { tag_stale_for: Duration::ZERO, ..forgetful() };
    assert_eq!(
        fetch(&rig.start(ancient), &pull(image.digest_reference.clone())).await.unwrap(),
        image
    );
    assert_eq!(server.requests().len(), requests);
}

#[tokio::test]
async fn a_record_is_as_old_in_memory_as_in_the_store() {
    let server = Server::start().await;
    let rig = Rig::new();
    server.push("1", &[b"a"]);
    let pull = pull(server.reference(":1"));
    let hour = Duration::from_secs(3600);
    let settings = Settings { tag_fresh_for: hour, ..Settings::default() };
    rig.start(settings.clone()).resolve(&pull).await.unwrap();
    let recorded = Instant::now();
    eventually(async || recorded.elapsed() > Duration::from_millis(50)).await;
    let resolved = rig.start(settings).resolve_with_expiry(&pull).await.unwrap();
    assert!(resolved.expires < recorded + hour + Duration::from_millis(25));
}

#[tokio::test]
async fn a_stale_tag_is_confirmed_by_head_and_followed_when_it_moves() {
    let server = Server::start().await;
    let rig = Rig::new();
    let source = rig.start(forgetful());
    let pull = pull(server.reference(":1"));
    let old = server.push("1", &[b"a"]);
    for _ in 0..3 {
        let image = source.resolve(&pull).await.unwrap();
        assert_eq!((image.manifest, &image.unconfirmed), (old, &None));
    }
    assert_eq!((server.count("GET"), server.count("HEAD")), (2, 2));
    let new = server.push("1", &[b"b"]);
    assert_eq!(source.resolve(&pull).await.unwrap().manifest, new);
    let newest = server.push("1", &[b"c"]);
    server.script(
        |request, usual| {
            if request.line.starts_with("HEAD") { Response::new(405, "") } else { usual }
        },
    );
    assert_eq!(source.resolve(&pull).await.unwrap().manifest, newest);
}

#[tokio::test]
async fn a_stale_tag_serves_during_an_outage_for_a_limited_time() {
    let server = Server::start().await;
    let rig = Rig::new();
    let source = rig.start(forgetful());
    let pull = pull(server.reference(":1"));
    let old = server.push("1", &[b"a"]);
    fetch(&source, &pull).await.unwrap();
    server.script(|_, _| Response::new(503, ""));
    let image = fetch(&source, &pull).await.unwrap();
    assert_eq!(image.manifest, old);
    assert!(image.unconfirmed.as_ref().unwrap().contains("503"), "{image:?}");
    let strict = rig.start(Settings { tag_stale_for: Duration::ZERO, ..forgetful() });
    assert_unreachable(strict.resolve(&pull).await, "503");

    let new = server.push("1", &[b"b"]);
    server.script(|_, usual| usual);
    eventually(async || {
        let image = source.resolve(&pull).await.unwrap();
        image.manifest == new && image.unconfirmed.is_none()
    })
    .await;
}

#[tokio::test]
async fn nobody_waits_for_a_registry_that_is_known_to_be_down() {
    let server = Server::start().await;
    let rig = Rig::new();
    let source = rig.start(forgetful());
    let pull = pull(server.reference(":1"));
    server.push("1", &[b"a"]);
    source.resolve(&pull).await.unwrap();
    server.script(|_, _| Response::new(503, ""));
    source.resolve(&pull).await.unwrap();
    let requests = server.requests().len();
    let (_closed, gate) = watch::channel(false);
    server.script(move |_, usual| gated(usual, &gate));
    for _ in 0..20 {
        // A call that waited would report the timeout instead.
        let image = source.resolve(&pull).await.unwrap();
        assert!(image.unconfirmed.as_ref().unwrap().contains("503"), "{image:?}");
    }
    assert!(server.requests().len() <= requests + 1);
}

#[tokio::test]
async fn a_slow_confirmation_ends_in_the_background() {
    let server = Server::start().await;
    let rig = Rig::new();
    let source = rig.start(Settings { confirm_within: Duration::from_millis(20), ..forgetful() });
    let pull = pull(server.reference(":1"));
    let old = server.push("1", &[b"a"]);
    source.resolve(&pull).await.unwrap();
    let new = server.push("1", &[b"b"]);
    let (open, gate) = watch::channel(false);
    server.script(move |_, usual| gated(usual, &gate));
    let image = source.resolve(&pull).await.unwrap();
    assert_eq!(image.manifest, old);
    assert_eq!(image.unconfirmed.as_deref(), Some("the registry did not answer within 20ms"));
    open.send_replace(true);
    // For this source the record is fresh, so it asks no registry itself.
    let recorded = async || rig.start(Settings::default()).resolve(&pull).await.unwrap();
    eventually(async || recorded().await.manifest == new).await;
}

#[tokio::test]
async fn an_outage_does_not_bring_back_a_deleted_tag() {
    let server = Server::start().await;
    let rig = Rig::new();
    let source = rig.start(forgetful());
    let pull = pull(server.reference(":1"));
    server.push("1", &[b"a"]);
    source.resolve(&pull).await.unwrap();
    server.script(|_, _| Response::new(404, ""));
    assert_absent(source.resolve(&pull).await, "does not have the tag 1");
    server.script(|_, _| Response::new(503, ""));
    assert_unreachable(source.resolve(&pull).await, "503");
}
