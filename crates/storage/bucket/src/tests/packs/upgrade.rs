//! The change from format 1 to format 2.

use std::assert_matches;
use std::time::Duration;

use bbb_bucket_client::{BucketError, ObjectClients, store::BucketClient};
use bbb_bucket_format1::samples::{blob_object, record_object};
use bbb_bucket_layout::{
    format::Format,
    keys::{ObjectKeys, ObjectKind},
};
use bbb_bucket_packs::Packs;
use bbb_digest::{Digest, Function, InstanceName};
use bbb_lifecycle::TaskGroup;
use bbb_store::{ActionResult, Encoding, Error};
use bbb_test_bucket::Faults;
use object_store::{ObjectStoreExt as _, path::Path};
use tokio::time::{sleep, timeout};

use super::rig::*;
use crate::Bucket;

const VERSION: &str = "v1/meta/version";
const OLD_MARK: &str = "0123456789abcdef0123456789abcdef";

impl World {
    /// A bucket of format 1 with blobs, and with the result of the action `old`.
    async fn with_format_1(&self) -> Vec<Blob> {
        self.put(VERSION, Format::One.text()).await;
        let key = key(ObjectKind::Result, Digest::of(Function::Blake3, b"old"));
        let result = ActionResult { exit_code: 1, ..ActionResult::default() };
        self.put(key.clone(), record_object(&key, &result, Encoding::Zstd).unwrap()).await;
        self.add_objects(20, 100).await
    }

    async fn add_objects(&self, count: usize, len: usize) -> Vec<Blob> {
        let blobs = blobs(count, len);
        for Blob { digest, bytes } in &blobs {
            let object = blob_object(*digest, bytes, /* frame_bytes */ None).unwrap();
            self.put(key(ObjectKind::Blob, *digest), object).await;
        }
        blobs
    }

    async fn add_old_member(&self) {
        self.put(format!("v1/meta/nodes/{OLD_MARK}"), OLD_MARK).await;
    }

    async fn put(&self, key: impl Into<Path>, content: impl Into<object_store::PutPayload>) {
        self.server.put(&key.into(), content.into()).await.unwrap();
    }

    async fn version(&self) -> String {
        let object = self.server.get(&VERSION.into()).await.unwrap();
        String::from_utf8(object.bytes().await.unwrap().into()).unwrap()
    }

    /// A node that starts now serves all of it, and nothing is damaged.
    async fn assert_opens_whole(&self, blobs: &[Blob]) {
        let node = self.start(settings()).await;
        assert_eq!(self.version().await, Format::Two.text());
        assert_eq!((node.missing(blobs).await, node.result("old").await.unwrap()), (0, Some(1)));
        node.read_all(blobs).await;
        let report = self.check(/* repair */ false).await;
        assert!(report.problems.is_empty(), "{report:?}");
    }
}

fn key(kind: ObjectKind, digest: Digest) -> Path {
    ObjectKeys::new(&Path::default()).entry(kind, &InstanceName::default(), digest)
}

#[tokio::test(start_paused = true)]
async fn a_starting_node_upgrades_the_bucket_and_copies_nothing() {
    for has_version in [true, false] {
        let world = World::new(1);
        let mut all = world.with_format_1().await;
        all.extend(world.add_objects(1, 5 << 20).await);
        if !has_version {
            world.delete(VERSION).await;
        }
        let before = world.stored_bytes().await;
        world.assert_opens_whole(&all).await;
        assert!(world.stored_bytes().await < before + 20_000);
        world.check(/* repair */ true).await;
        world.assert_opens_whole(&all).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_node_refuses_to_start_while_a_member_uses_format_1() {
    let world = World::new(1);
    let all = world.with_format_1().await;
    world.add_old_member().await;
    let refused = world.try_start(settings()).await.unwrap_err();
    let line = refused.to_string();
    assert_matches!(refused, BucketError::Upgrade { .. }, "{line}");
    assert!(line.contains("stop them") && line.contains("bucket upgrade --force"), "{line}");
    assert!(world.list("v2").await.is_empty());
    // The member has crashed.
    sleep(2 * HOUR).await;
    world.assert_opens_whole(&all).await;
}

#[tokio::test(start_paused = true)]
async fn a_kill_at_any_moment_of_an_upgrade_loses_nothing() {
    let mut versions = Vec::new();
    // A request takes 30 ms.
    for moment_ms in (0..2400).step_by(29) {
        let world = World::new(moment_ms);
        let all = world.with_format_1().await;
        let link = world.link();
        let group = TaskGroup::new("killed");
        let open = Bucket::open_over(ObjectClients::basic(link.clone()), settings(), &group);
        let _killed = timeout(Duration::from_millis(moment_ms), open).await;
        link.set(Faults { outage: true, ..Faults::default() });
        versions.push(world.version().await);
        world.assert_opens_whole(&all).await;
    }
    versions.dedup();
    assert_eq!(versions, [Format::One, Format::Two].map(Format::text));
}

#[tokio::test(start_paused = true)]
async fn nodes_that_start_at_once_keep_the_old_data_and_each_others_writes() {
    for delay_ms in (0..2000).step_by(70) {
        let world = World::new(delay_ms);
        let old = world.with_format_1().await;
        let start_and_write = async |delay_ms, action| {
            sleep(Duration::from_millis(delay_ms)).await;
            let node = world.start(settings()).await;
            let new = blobs(3, 100);
            node.put_all(&new).await;
            node.put_result(action, 2).await.unwrap();
            node.read_all(&old).await;
            new
        };
        let new = tokio::join!(start_and_write(0, "first"), start_and_write(delay_ms, "second"));
        world.assert_opens_whole(&[old, new.0, new.1].concat()).await;
        let node = world.start(settings()).await;
        for action in ["first", "second"] {
            assert_eq!(node.result(action).await.unwrap(), Some(2));
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_late_upgrade_neither_takes_the_format_back_nor_revives_a_replaced_result() {
    for version in [Format::One, Format::Upgrading] {
        let world = World::new(1);
        world.with_format_1().await;
        if version == Format::Upgrading {
            let client = BucketClient::new(ObjectClients::basic(world.link()), settings().deadline);
            Packs::create(&client, &settings()).await.unwrap();
            world.put(VERSION, version.text()).await;
        }
        let late = world.maintenance().await;
        assert_eq!(late.format(), version);
        world.start(settings()).await.put_result("old", 2).await.unwrap();
        let watch = async {
            sleep(Duration::from_secs(5)).await;
            assert_eq!(world.version().await, Format::Two.text());
        };
        tokio::join!(late.upgrade(/* force */ false, &drop), watch).0.unwrap();
        assert_eq!(world.start(settings()).await.result("old").await.unwrap(), Some(2));
    }
}

#[tokio::test(start_paused = true)]
async fn a_damaged_object_of_format_1_can_be_uploaded_again() {
    let world = World::new(1);
    let all = world.with_format_1().await;
    world.damage("v1", &all[0].bytes).await;
    let node = world.start(settings()).await;
    assert_matches!(node.read(&all[0]).await, Err(Error::Unavailable { .. }));
    assert_matches!(node.read(&all[0]).await, Err(Error::Missing(_)));
    assert_eq!(node.missing(&all).await, 1);
    node.put_all(&all[..1]).await;
    world.assert_opens_whole(&all).await;
}

#[tokio::test(start_paused = true)]
async fn objects_of_format_1_expire_by_their_use_after_the_upgrade() {
    let world = World::new(1);
    let all = world.with_format_1().await;
    let node = world.start(expiring(HOUR)).await;
    for _ in 0..6 {
        sleep(25 * MINUTE).await;
        node.read(&all[0]).await.unwrap();
    }
    let listed = world.list("v1").await;
    let kept = listed.iter().filter(|meta| meta.location.as_ref().contains("/cas/")).count();
    assert_eq!((kept, node.missing(&all).await, node.bucket.stats().copy), (1, 19, 0));
}

#[tokio::test(start_paused = true)]
async fn an_upgrade_keeps_ages_and_one_missing_object_reveals_the_others() {
    let world = World::new(1);
    world.put(VERSION, Format::One.text()).await;
    world.put("v1/meta/expiry/14400", "in use\n").await;
    let old = world.add_objects(3, 100).await;
    sleep(3 * HOUR).await;
    let (deleted, new) = (world.add_objects(3, 123).await, world.add_objects(3, 100).await);
    let node = world.start(expiring(4 * HOUR)).await;
    sleep(4 * HOUR).await;
    assert_eq!(world.delete("-123").await, 3);
    node.read(&deleted[0]).await.unwrap_err();
    // The rebuild of the index runs in the background.
    sleep(MINUTE).await;
    assert_eq!(
        [node.missing(&old).await, node.missing(&deleted).await, node.missing(&new).await],
        [3, 3, 0]
    );
}
