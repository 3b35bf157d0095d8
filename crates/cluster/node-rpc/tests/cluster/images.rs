//! Pulls of container images at the nodes that own their repositories, from a registry on loopback.

use std::{assert_matches, sync::Arc, time::Duration};

use bbb_assets::{FetchPolicy, OriginClient};
use bbb_bucket::Bucket;
use bbb_disk::Disk;
use bbb_lifecycle::TaskGroup;
use bbb_node_rpc::PeerTimeouts;
use bbb_registry::{
    Image, ImageRequest, ImageSource as _, PullCredentials, PullError, PullProgress, Registries,
    Settings,
};
use bbb_store::{BackingStores as _, Instances, Stores, TreeCache, Trees};
use bbb_test_bucket::Faults;
use bbb_tiers::Tiers;
use futures::future::try_join_all;
use tokio::{sync::watch, time::Instant};

use crate::{
    registry::{Response, Server, gated, name},
    rig::{Node, Rig, blob, instance, scaled_timeouts, until},
};

/// A node's own source of images. It may reach only the registries that `settings` allows.
pub(crate) fn registries(
    tiers: &Arc<Tiers>,
    disk: &Arc<Disk>,
    bucket: &Arc<Bucket>,
    settings: Settings,
    tasks: &TaskGroup,
) -> Registries {
    let tiers = Arc::clone(tiers);
    let bucket = Arc::clone(bucket);
    let instances = Instances::new(move |name| {
        let cas = tiers.cas(name);
        let trees = Trees::new(name.clone(), Arc::clone(&cas), Arc::new(TreeCache::new(1 << 20)));
        let trees = Arc::new(trees.with_index(Arc::clone(&bucket).index()));
        Stores { cas, action_cache: tiers.action_cache(name), records: bucket.records(name), trees }
    });
    let tls = crate::rig::node_tls();
    let policy = FetchPolicy::new(Vec::new(), Vec::new(), Arc::new(|_| true));
    let origins = OriginClient::with(policy, bbb_assets::system_lookup(), tls.client());
    Registries::new(Arc::new(instances), Arc::clone(disk), origins, tasks, settings)
}

fn settings(server: &Server) -> Settings {
    Settings { allowed: vec![server.host.parse().unwrap()], ..Settings::default() }
}

/// Starts the nodes `caller` and `owner`. `caller` believes that `owner` owns everything.
async fn pair(caller: Settings, owner: Option<Settings>, bounds: PeerTimeouts) -> Rig {
    let mut rig = Rig::with(&[], bounds).await;
    rig.images = Some(caller);
    rig.add("caller").await;
    rig.images = owner;
    rig.add("owner").await;
    rig.cede_ownership("caller", "owner");
    rig
}

fn patient() -> PeerTimeouts {
    scaled_timeouts(20)
}

fn pull(server: &Server) -> ImageRequest {
    let reference = server.reference(":1");
    ImageRequest {
        instance: instance(),
        reference,
        architecture: "amd64".into(),
        credentials: None,
    }
}

async fn fetch(node: &Node, pull: &ImageRequest) -> Result<Arc<Image>, PullError> {
    let image = node.images.resolve(pull).await?;
    let progress = watch::Sender::default();
    node.images.fetch_layers(pull, &image, &progress).await?;
    assert_eq!(
        *progress.borrow(),
        PullProgress { stored_layers: image.layers.len(), bytes: image.packed_bytes() }
    );
    Ok(image)
}

async fn pull_on_three_nodes(write_back: bool) {
    let server = Server::start().await;
    let layers = [blob(100), blob(300_000), blob(2_000)];
    server.push("1", &layers.each_ref().map(|layer| &layer.1[..]));
    let mut rig = Rig::of(&[]).await;
    rig.images = Some(settings(&server));
    let names = ["a", "b", "c"];
    for name in names {
        rig.add_node(name, write_back).await;
    }
    rig.meet();
    for name in names {
        rig.introduce(name).await;
        // The bucket refuses the uploads, so the layers stay pending.
        rig.node(name).faulty.set(Faults { full: write_back, ..Faults::default() });
    }
    let pull = pull(&server);
    let images = try_join_all(rig.nodes.iter().cycle().take(30).map(async |node| {
        let image = fetch(node, &pull).await?;
        for layer in &layers {
            node.read(layer).await;
        }
        Ok::<_, PullError>(image)
    }));
    let images = images.await.unwrap();
    assert!(images.iter().all(|image| *image == images[0]), "{images:?}");
    assert_eq!((server.count("/manifests/"), server.count("/blobs/")), (1, 1 + layers.len()));
}

#[tokio::test(flavor = "multi_thread")]
async fn thirty_pulls_on_three_nodes_get_each_part_once() {
    pull_on_three_nodes(false).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn with_write_back_every_node_can_read_the_layers_at_once() {
    pull_on_three_nodes(true).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_owner_gets_the_login_and_reports_progress() {
    let server = Server::start().await;
    server.push("1", &[b"lower", &[1; 1000]]);
    let (open, gate) = watch::channel(false);
    server.script(move |request, usual| match request.header("authorization") {
        Some("Basic bWU6cHc=") if request.is_for(&[1; 1000]) => gated(usual, &gate),
        Some("Basic bWU6cHc=") => usual,
        _ => Response::new(401, "").with("www-authenticate", "Basic"),
    });
    // The caller's fetch policy keeps it from pulling for itself.
    let rig = pair(Settings::default(), Some(settings(&server)), patient()).await;
    let images = &rig.node("caller").images;
    let login = Some(PullCredentials { username: "me".into(), password: "pw".into() });
    let pull = ImageRequest { credentials: login, ..pull(&server) };
    let image = images.resolve(&pull).await.unwrap();
    let progress = watch::Sender::default();
    let observer = async {
        until(|| *progress.borrow() == PullProgress { stored_layers: 1, bytes: 505 }).await;
        open.send_replace(true);
    };
    tokio::join!(images.fetch_layers(&pull, &image, &progress), observer).0.unwrap();

    // Without the owner, only the caller's memory can answer with the very same allocation.
    rig.kill("owner");
    assert!(Arc::ptr_eq(&images.resolve(&pull).await.unwrap(), &image));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_follows_a_moved_tag_as_soon_as_its_owner_does() {
    let server = Server::start().await;
    server.push("1", &[b"old"]);
    let tag_fresh_for = Duration::from_millis(600);
    let settings = Settings { tag_fresh_for, ..settings(&server) };
    let rig = pair(settings.clone(), Some(settings), patient()).await;
    let pull = pull(&server);
    rig.node("owner").images.resolve(&pull).await.unwrap();
    let recorded = Instant::now();
    let new = server.push("1", &[b"new"]);
    until(|| recorded.elapsed() > tag_fresh_for / 2).await;
    rig.node("caller").images.resolve(&pull).await.unwrap();
    until(|| recorded.elapsed() > tag_fresh_for + Duration::from_millis(20)).await;
    assert_eq!(rig.node("caller").images.resolve(&pull).await.unwrap().manifest, new);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_pulls_for_itself_if_the_owner_is_old_or_cannot_reach_the_registry() {
    for owner in [None, Some(Settings::default())] {
        let server = Server::start().await;
        server.push("1", &[b"layer"]);
        let rig = pair(settings(&server), owner, patient()).await;
        fetch(rig.node("caller"), &pull(&server)).await.unwrap();
        assert_eq!(server.requests().len(), 3);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_pulls_for_itself_if_the_owner_dies_or_stalls() {
    let brief = Duration::from_millis(300);
    let impatient = PeerTimeouts { image_resolved: brief, image_progress: brief, ..patient() };
    for (bounds, dies) in [(patient(), true), (impatient, false)] {
        let server = Server::start().await;
        let layer = blob(1000);
        server.push("1", &[&layer.1]);
        // Only the owner uses this mirror, at which its downloads stall.
        let mirror = Server::start().await;
        mirror.push("1", &[&layer.1]);
        let (_closed, gate) = watch::channel(false);
        let bytes = layer.1.clone();
        mirror.script(
            move |request, usual| if request.is_for(&bytes) { gated(usual, &gate) } else { usual },
        );
        let mirrors = vec![format!("{}=http://{}", server.host, mirror.host).parse().unwrap()];
        let rig =
            pair(settings(&server), Some(Settings { mirrors, ..settings(&server) }), bounds).await;
        let pull = pull(&server);
        let failure = async {
            if dies {
                until(|| mirror.count(&name(layer.0)) > 0).await;
                rig.kill("owner");
            }
        };
        tokio::join!(fetch(rig.node("caller"), &pull), failure).0.unwrap();
        assert_eq!(server.count(&name(layer.0)), 1);
        rig.node("caller").read(&layer).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_callers_policy_applies_although_the_owner_has_none() {
    let server = Server::start().await;
    server.push("1", &[b"layer"]);
    let digests = Settings { require_digests: true, ..settings(&server) };
    let small = Settings { max_packed_bytes: 4, ..settings(&server) };
    for (caller, expected) in [(digests, "--require_image_digests"), (small, "limit of 4")] {
        let rig = pair(caller, Some(settings(&server)), patient()).await;
        let refused = rig.node("caller").images.resolve(&pull(&server)).await;
        assert_matches!(&refused, Err(PullError::Refused(why)) if why.contains(expected));
    }
}
