//! Promises hold through slow deletes, suspends, clock changes and rolling changes of
//! `--expire_after`.
//!
//! A node *promises* a blob by reporting it as present; the blob must then stay readable for half
//! of `--expire_after`. The *collector* is the node that deletes expired objects.

use std::{
    sync::Arc,
    time::{Duration, SystemTime},
};

use bbb_bucket_client::BucketSettings;
use bbb_bucket_layout::{
    keys::{ObjectKeys, ObjectKind},
    policy::MAX_DELETE_DELAY,
};
use bbb_digest::{Digest, Function, InstanceName};
use bbb_dyn_async::dyn_async;
use bbb_lifecycle::TaskGroup;
use bbb_store::{Cas, CasExt as _, Error, Result};
use bbb_sync::{SimulatedMachine, replace_machine};
use bbb_test_bucket::{Op, Request, Script, TestBucket};
use bytes::Bytes;
use object_store::{ObjectStoreExt as _, path::Path};
use tokio::{
    sync::Notify,
    time::{sleep, timeout},
};

use super::{GRACE, HOUR, objects, simulated};
use crate::Bucket;

const SECOND: Duration = Duration::from_secs(1);
const MINUTE: Duration = Duration::from_secs(60);
const LIFETIME: Option<Duration> = Some(Duration::from_secs(8 * 3600));

/// Its hash begins with 0, so the collector finds it at the start of a round.
const BLOB: Bytes = Bytes::from_static(b"39");

fn digest() -> Digest {
    Digest::of(Function::Sha256, &BLOB)
}

fn key() -> Path {
    ObjectKeys::new(&Path::from("test")).entry(ObjectKind::Blob, &InstanceName::default(), digest())
}

/// How the server deletes blobs and results.
#[derive(Debug, Default)]
struct Deletes {
    delay: Duration,
    /// They end in a broken connection; the test executes them when it likes.
    are_dropped: bool,
    arrived: Notify,
}

#[dyn_async]
impl Script for Deletes {
    async fn before(&self, request: &mut Request) -> object_store::Result<()> {
        if request.op == Op::Delete && !request.key.as_ref().contains("/meta/") {
            self.arrived.notify_one();
            if self.are_dropped {
                return Err(object_store::Error::Generic { store: "test", source: "reset".into() });
            }
            sleep(self.delay).await;
        }
        Ok(())
    }
}

#[derive(Debug)]
struct ClockAhead(Duration);

impl SimulatedMachine for ClockAhead {
    fn wall_clock(&self) -> SystemTime {
        SystemTime::now() + self.0
    }

    fn random(&self) -> u64 {
        rand::random()
    }
}

fn set_wall_clock_ahead(offset: Duration) {
    replace_machine(Some(Arc::new(ClockAhead(offset))));
}

struct Node {
    cas: Arc<dyn Cas>,
    tasks: TaskGroup,
}

impl Node {
    async fn start(server: &Arc<TestBucket>, expire_after: Option<Duration>) -> Self {
        let tasks = TaskGroup::new("node");
        let settings = BucketSettings { expire_after, ..settings() };
        crate::tests::begin_format_1(&**server, &settings).await;
        let bucket = Bucket::open_over(objects(server), settings, &tasks).await.unwrap();
        Self { cas: bucket.cas(&InstanceName::default()), tasks }
    }

    async fn write(&self) -> Result<()> {
        self.cas.put(digest(), BLOB.into()).await
    }

    async fn has(&self) -> Result<bool> {
        Ok(self.cas.find_missing(&[digest()]).await?.is_empty())
    }

    async fn stop(self) {
        assert_eq!(self.tasks.shut_down(GRACE).await, 0);
    }
}

fn settings() -> BucketSettings {
    BucketSettings::new("s3://builds/test".parse().unwrap())
}

/// A server with a day-old blob and no registered node.
async fn server_with_old_blob() -> Arc<TestBucket> {
    let server = simulated();
    let bucket = Bucket::over(
        objects(&server),
        settings(),
        /* honours_conditions */ true,
        &TaskGroup::new("setup"),
    );
    bucket.cas(&InstanceName::default()).put(digest(), BLOB.into()).await.unwrap();
    server.set_age(&key(), 24 * HOUR);
    server
}

/// Returns a server and its collector at the moment when the delete of the old blob arrives.
async fn delete_in_flight(deletes: Deletes) -> (Arc<TestBucket>, Node) {
    let server = server_with_old_blob().await;
    let deletes = Arc::new(deletes);
    server.set_script(Arc::clone(&deletes));
    let collector = Node::start(&server, LIFETIME).await;
    timeout(10 * MINUTE, deletes.arrived.notified()).await.unwrap();
    (server, collector)
}

async fn is_stored(server: &TestBucket) -> bool {
    server.keys().await.contains(&key())
}

#[tokio::test(start_paused = true)]
async fn write_during_a_slow_delete_survives() {
    for seconds in [0, 9, 21, 25, 39, 41] {
        // The writer is the collector itself, a new node with expiry, or a new node without.
        for new_node in [None, Some(LIFETIME), Some(None)] {
            let deletes = Deletes { delay: 40 * SECOND, ..Deletes::default() };
            let (server, mut writer) = delete_in_flight(deletes).await;
            sleep(seconds * SECOND).await;
            if let Some(expire_after) = new_node {
                writer = Node::start(&server, expire_after).await;
            }
            assert!(!writer.has().await.unwrap());
            writer.write().await.unwrap();
            sleep(MINUTE).await;
            assert!(is_stored(&server).await, "after {seconds} s on {new_node:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn unanswered_delete_blocks_only_its_keys_for_a_bounded_time() {
    let (server, collector) =
        delete_in_flight(Deletes { are_dropped: true, ..Deletes::default() }).await;
    collector.stop().await;
    sleep(7 * MINUTE).await;
    let node = Node::start(&server, LIFETIME).await;
    assert!(matches!(node.write().await, Err(Error::Unavailable { .. })));
    assert!(matches!(node.has().await, Err(Error::Unavailable { .. })));
    let other = Bytes::from("other");
    node.cas.put(Digest::of(Function::Sha256, &other), other.into()).await.unwrap();
    server.connect(/* seed */ 0).delete(&key()).await.unwrap();
    sleep(MAX_DELETE_DELAY - 7 * MINUTE).await;
    node.write().await.unwrap();
    assert!(is_stored(&server).await);
}

#[tokio::test(start_paused = true)]
async fn stopping_collector_waits_for_its_delete_and_releases_the_keys() {
    let (server, collector) =
        delete_in_flight(Deletes { delay: 5 * SECOND, ..Deletes::default() }).await;
    collector.stop().await;
    Node::start(&server, LIFETIME).await.write().await.unwrap();
    assert!(is_stored(&server).await);
}

#[tokio::test(start_paused = true)]
async fn shorter_lifetime_applies_after_the_last_old_node_and_its_promises() {
    for old_lifetime in [None, Some(30 * 24 * HOUR)] {
        let server = server_with_old_blob().await;
        let old = Node::start(&server, old_lifetime).await;
        let new = Node::start(&server, LIFETIME).await;
        sleep(12 * HOUR).await;
        assert!(old.has().await.unwrap());
        old.stop().await;
        sleep(4 * HOUR).await;
        assert!(is_stored(&server).await, "promised for half of the new lifetime");
        sleep(3 * HOUR).await;
        assert!(!is_stored(&server).await);
        new.stop().await;
    }
}

#[tokio::test(start_paused = true)]
async fn longer_lifetime_cancels_an_announced_delete() {
    let server = server_with_old_blob().await;
    let _short = Node::start(&server, LIFETIME).await;
    sleep(SECOND).await;
    // The collector has announced the delete.
    assert!(server.keys().await.iter().any(|key| key.as_ref().contains("/doomed/")));
    assert!(Node::start(&server, None).await.has().await.unwrap());
    sleep(HOUR).await;
    assert!(is_stored(&server).await);
}

#[tokio::test(start_paused = true)]
async fn blob_promised_under_a_longer_lifetime_is_readable_on_every_node_at_once() {
    let server = server_with_old_blob().await;
    let short = Node::start(&server, LIFETIME).await;
    assert!(!short.has().await.unwrap());
    assert!(Node::start(&server, None).await.has().await.unwrap());
    assert_eq!(short.cas.get_bytes(digest(), 100).await.unwrap(), BLOB);
}

#[tokio::test(start_paused = true)]
async fn blob_that_expired_during_a_suspend_is_missing_and_stored_again() {
    let server = simulated();
    let node = Node::start(&server, LIFETIME).await;
    node.write().await.unwrap();
    server.set_skew_s(48 * 3600);
    set_wall_clock_ahead(48 * HOUR);
    assert!(!node.has().await.unwrap());
    server.delete(&key()).await.unwrap();
    node.write().await.unwrap();
    assert!(is_stored(&server).await);
}

#[tokio::test(start_paused = true)]
async fn setting_the_wall_clock_expires_nothing() {
    let server = simulated();
    let node = Node::start(&server, LIFETIME).await;
    node.write().await.unwrap();
    for offset in [1000 * HOUR, Duration::ZERO] {
        set_wall_clock_ahead(offset);
        assert!(node.has().await.unwrap());
        assert_eq!(node.cas.get_bytes(digest(), 100).await.unwrap(), BLOB);
    }
}

#[tokio::test(start_paused = true)]
async fn delete_of_a_damaged_object_is_not_repeated_after_a_new_upload() {
    let server = simulated();
    let deletes = Arc::new(Deletes { are_dropped: true, ..Deletes::default() });
    server.set_script(Arc::clone(&deletes));
    let node = Node::start(&server, None).await;
    server.put(&key(), "damaged".into()).await.unwrap();
    let upload = async {
        timeout(MINUTE, deletes.arrived.notified()).await.unwrap();
        node.write().await.unwrap();
    };
    let (read, ()) = tokio::join!(node.cas.get_bytes(digest(), 100), upload);
    read.unwrap_err();
    timeout(HOUR, deletes.arrived.notified()).await.unwrap_err();
}
