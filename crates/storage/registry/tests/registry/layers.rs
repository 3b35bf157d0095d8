//! Downloads of layers.

use std::sync::atomic::{AtomicUsize, Ordering};

use bbb_registry::{ImageSource as _, PullProgress, Settings};
use tokio::sync::watch;

use crate::{
    rig::{Rig, assert_refused, assert_unreachable, fetch, forgetful, pull, until, with_password},
    server::{Response, Server, digest, gated, name},
};

#[tokio::test]
async fn layers_arrive_concurrently_and_progress_counts_from_the_lowest() {
    let server = Server::start().await;
    let rig = Rig::new();
    let source = rig.start(Settings::default());
    server.push("base", &[b"present"]);
    fetch(&source, &pull(server.reference(":base"))).await.unwrap();
    server.push("1", &[b"present", &[1; 1000], &[2; 30]]);
    let (open, gate) = watch::channel(false);
    server.script(
        move |request, usual| {
            if request.is_for(&[1; 1000]) { gated(usual, &gate) } else { usual }
        },
    );
    let pull = pull(server.reference(":1"));
    let image = source.resolve(&pull).await.unwrap();
    let progress = watch::Sender::default();
    let observer = async {
        until(|| *progress.borrow() == PullProgress { stored_layers: 1, bytes: 7 + 500 + 30 })
            .await;
        open.send_replace(true);
    };
    let (fetched, ()) = tokio::join!(source.fetch_layers(&pull, &image, &progress), observer);
    fetched.unwrap();
    assert_eq!(*progress.borrow(), PullProgress { stored_layers: 3, bytes: 1037 });
    assert_eq!(server.count(&name(digest(b"present"))), 1);
}

#[tokio::test]
async fn only_the_lowest_layers_start_and_cancelling_leaves_nothing() {
    let server = Server::start().await;
    let rig = Rig::new();
    let source = rig.start(Settings::default());
    let layers: Vec<[u8; 2]> = (0..10).map(|number| [number; 2]).collect();
    server.push("1", &layers.iter().map(|layer| &layer[..]).collect::<Vec<_>>());
    let pull = pull(server.reference(":1"));
    let image = source.resolve(&pull).await.unwrap();
    let (_closed, gate) = watch::channel(false);
    server.script(move |_, usual| gated(usual, &gate));
    let progress = watch::Sender::<PullProgress>::default();
    tokio::select! {
        fetched = source.fetch_layers(&pull, &image, &progress) => panic!("{fetched:?}"),
        () = until(|| progress.borrow().bytes >= 4) => {}
    }
    let requested: Vec<_> = layers.iter().map(|layer| server.count(&name(digest(layer)))).collect();
    assert_eq!(requested, [1, 1, 1, 1, 0, 0, 0, 0, 0, 0]);
    rig.assert_only_blobs(0).await;
}

#[tokio::test]
async fn a_shared_download_survives_the_pull_that_started_it() {
    let server = Server::start().await;
    let rig = Rig::new();
    let source = rig.start(Settings::default());
    server.push("1", &[b"shared"]);
    server.push("2", &[b"shared", b"more"]);
    let (open, gate) = watch::channel(false);
    server.script(
        move |request, usual| {
            if request.is_for(b"shared") { gated(usual, &gate) } else { usual }
        },
    );
    let downloads = || server.count(&name(digest(b"shared")));
    let [one, two] = [":1", ":2"].map(|tag| pull(server.reference(tag)));
    let mut second = Box::pin(async {
        until(|| downloads() == 1).await;
        fetch(&source, &two).await
    });
    tokio::select! {
        fetched = fetch(&source, &one) => panic!("{fetched:?}"),
        fetched = &mut second => panic!("{fetched:?}"),
        () = until(|| server.count(&name(digest(b"more"))) == 1) => {}
    }
    open.send_replace(true);
    second.await.unwrap();
    assert_eq!(downloads(), 1);
    rig.assert_has(b"shared").await;
}

#[tokio::test]
async fn a_pull_does_not_inherit_the_refusal_of_another_login() {
    let server = Server::start().await;
    let rig = Rig::new();
    let source = rig.start(Settings::default());
    server.push("1", &[b"shared"]);
    server.push("2", &[b"shared", b"more"]);
    let (open, gate) = watch::channel(false);
    server.script(move |request, usual| {
        if request.is_for(b"shared") && request.header("authorization").is_none() {
            return gated(Response::new(401, "").with("www-authenticate", "Basic"), &gate);
        }
        usual
    });
    let anonymous = pull(server.reference(":1"));
    let logged_in = async {
        until(|| server.count(&name(digest(b"shared"))) == 1).await;
        fetch(&source, &with_password(&pull(server.reference(":2")), "right")).await
    };
    let opener = async {
        until(|| server.count(&name(digest(b"more"))) == 1).await;
        open.send_replace(true);
    };
    let (refused, fetched, ()) = tokio::join!(fetch(&source, &anonymous), logged_in, opener);
    assert_refused(refused, "needs a login");
    fetched.unwrap();
}

#[tokio::test]
async fn an_interrupted_layer_is_resumed() {
    let server = Server::start().await;
    let rig = Rig::new();
    let layer: Vec<u8> = (0..3_000_000_u32).map(|at| (at % 251) as u8).collect();
    server.push("1", &[&layer]);
    let suffix = name(digest(&layer));
    server.script(move |request, mut usual| {
        let is_first = request.line.ends_with(&suffix) && request.header("range").is_none();
        usual.cut_at = is_first.then_some(2_000_000);
        usual
    });
    fetch(&rig.start(Settings::default()), &pull(server.reference(":1"))).await.unwrap();
    assert_eq!(server.requests().last().unwrap().header("range"), Some("bytes=2000000-"));
    rig.assert_has(&layer).await;
}

#[tokio::test]
async fn a_pull_keeps_its_bytes_through_breaks_outages_and_tokens_that_expire() {
    const PIECE: usize = 100_000;
    let server = Server::start().await;
    let rig = Rig::new();
    let layer: Vec<u8> = (0..8 * PIECE).map(|at| (at % 251) as u8).collect();
    server.push("1", &[&layer]);
    let suffix = name(digest(&layer));
    let [outages, pieces] = [5, 0].map(AtomicUsize::new);
    server.script(move |request, mut usual| {
        let token = format!("piece{}", pieces.load(Ordering::Relaxed));
        if request.line.contains("/token") {
            return Response::new(200, format!(r#"{{"token": "{token}"}}"#));
        }
        if outages.try_update(Ordering::Relaxed, Ordering::Relaxed, |it| it.checked_sub(1)).is_ok()
        {
            return Response::new(503, "");
        }
        if request.header("authorization") != Some(&format!("Bearer {token}")) {
            return Response::new(401, "").with("www-authenticate", r#"Bearer realm="/token""#);
        }
        if request.line.ends_with(&suffix) {
            usual.cut_at = Some(PIECE);
            // Twice, the token expires without an outage.
            let sent = pieces.fetch_add(1, Ordering::Relaxed);
            outages.store(if sent < 3 { 0 } else { 5 }, Ordering::Relaxed);
        }
        usual
    });
    let patience = std::time::Duration::from_secs(6);
    let source = rig.start(Settings { outage_timeout: patience, ..Settings::default() });
    fetch(&source, &pull(server.reference(":1"))).await.unwrap();
    rig.assert_has(&layer).await;
    assert_eq!(source.pulled_bytes(), layer.len() as u64);
    let last = server.requests().pop().unwrap();
    assert_eq!(last.header("range"), Some("bytes=700000-"));
    assert_eq!(last.header("authorization"), Some("Bearer piece7"), "no piece was sent twice");
}

#[tokio::test]
async fn wrong_layers_fail_with_the_cause_and_leave_nothing() {
    let server = Server::start().await;
    let rig = Rig::new();
    let source = rig.start(forgetful());
    server.push("1", &[b"layer"]);
    let pull = pull(server.reference(":1"));
    let answer_with = |response: Response| {
        server.script(
            move |request, usual| if request.is_for(b"layer") { response.clone() } else { usual },
        );
    };
    for (response, expected) in [
        (Response::new(200, "LAYER"), "sends 5 bytes with the digest sha256:"),
        (Response::new(200, "lay"), "sends 3 bytes with the digest sha256:"),
        (Response::new(200, "layers"), "sends more than 5 bytes"),
        (Response::new(404, ""), "does not have the layer sha256:"),
    ] {
        answer_with(response);
        assert_refused(fetch(&source, &pull).await, expected);
    }
    let mut truncated = Response::new(200, "layer");
    truncated.cut_at = Some(2);
    answer_with(truncated);
    assert_unreachable(fetch(&source, &pull).await, "after 2 bytes");
    rig.assert_only_blobs(0).await;
    server.script(|_, usual| usual);
    fetch(&source, &pull).await.unwrap();
}

#[tokio::test]
async fn a_corrupt_layer_is_not_downloaded_for_every_action() {
    let server = Server::start().await;
    let rig = Rig::new();
    let failure_remembered_for = std::time::Duration::from_secs(3600);
    let source = rig.start(Settings { failure_remembered_for, ..Settings::default() });
    server.push("1", &[b"layer"]);
    server.script(
        |request, usual| {
            if request.is_for(b"layer") { Response::new(200, "LAYER") } else { usual }
        },
    );
    for _ in 0..20 {
        assert_refused(fetch(&source, &pull(server.reference(":1"))).await, "with the digest");
    }
    assert_eq!(server.count(&name(digest(b"layer"))), 1);
}
