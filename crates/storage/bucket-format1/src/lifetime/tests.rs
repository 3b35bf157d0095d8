//! Tests of renewal, the collector's lease and the deletion of expired objects.
//!
//! E is `--expire_after`. An object is *renewed* (its `Last-Modified` set to now) if it is used at
//! an age of E/2 or more. Results expire at E and blobs at 3E/2; the *collector* deletes them after
//! a margin. The collector announces the keys that it will delete, and deletes them only within
//! fixed time *windows*.

mod promises;

use std::{
    sync::Arc,
    time::{Duration, SystemTime},
};

use bbb_bucket_client::{
    budget::BufferBudget,
    folder::Folder,
    retry::Failure,
    stats::BucketStats,
    store::{BucketClient, ObjectClients},
};
use bbb_bucket_layout::{
    expiry_policies::ExpiryPolicies,
    format::{Format, FormatWatch},
    keys::{ANNOUNCED, ObjectKeys, ObjectKind},
    policy::ExpiryPolicy,
};
use bbb_digest::{Digest, Function, InstanceName};
use bbb_lifecycle::TaskGroup;
use bbb_test_bucket::{Copies, Faults, Op, Quirks, TestBucket};
use object_store::{ObjectMeta, ObjectStore, ObjectStoreExt as _, path::Path};
use tokio::time::{self, Instant};

use super::{
    Lifetime, ReadVerdict,
    lease::{CollectorLease, LEASE_TTL},
    renewal::Renewer,
    window::DeletionWindow,
};

const HOUR: Duration = Duration::from_secs(3600);
const GRACE: Duration = Duration::from_secs(10);

fn keys() -> ObjectKeys {
    ObjectKeys::new(&Path::from("test"))
}

/// The key of the entry whose digest is the hash of `number`.
fn key(kind: ObjectKind, number: u64) -> Path {
    let digest = Digest::of(Function::Sha256, &number.to_be_bytes());
    keys().entry(kind, &InstanceName::default(), digest)
}

/// A bucket in simulated time.
fn simulated(quirks: Quirks) -> Arc<TestBucket> {
    let server = TestBucket::simulated(SystemTime::UNIX_EPOCH + Duration::from_secs(2_000_000_200));
    *server.quirks() = quirks;
    server
}

fn objects(server: &Arc<TestBucket>) -> ObjectClients {
    ObjectClients::basic(Arc::clone(server) as Arc<dyn ObjectStore>)
}

fn bucket(objects: ObjectClients) -> Arc<BucketClient> {
    Arc::new(BucketClient::new(objects, Duration::from_secs(50)))
}

fn budget() -> Arc<BufferBudget> {
    Arc::new(BufferBudget::new(64 << 20, Duration::from_secs(50)))
}

fn renewer(objects: ObjectClients, group: &TaskGroup) -> Arc<Renewer> {
    Arc::new(Renewer::new(bucket(objects), &keys(), budget(), group))
}

async fn start(
    server: &Arc<TestBucket>,
    expire_after: Duration,
    tasks: &TaskGroup,
) -> Arc<Lifetime> {
    let policy = ExpiryPolicy::new(expire_after).unwrap();
    let honours_conditions = !server.quirks().ignores_conditions;
    let store = bucket(objects(server));
    let expiry_policies = Arc::new(ExpiryPolicies::new(&store, &keys(), policy));
    let format = FormatWatch::new(&store, None, Format::One);
    let life = Lifetime::start(
        &store,
        &keys(),
        &expiry_policies,
        &budget(),
        &format,
        honours_conditions,
        tasks,
    );
    life.ready().await.unwrap();
    life
}

fn stats(life: &Lifetime) -> BucketStats {
    life.context.store.counters.stats()
}

#[tokio::test(start_paused = true)]
async fn selects_the_cheapest_working_renewal_method() {
    // The expected copies and puts for ten renewals, per kind of server. A copy onto itself is one
    // copy, and a copy through a temporary key is two. A server that ignores the first kind costs
    // one more copy to find that out. Without copies, each object is written again.
    for (kind, copies, puts) in [
        (Copies::Made, 10, 0),
        (Copies::RefusedOntoItself, 20, 0),
        (Copies::IgnoredOntoItself, 1 + 20, 0),
        (Copies::Refused, 0, 10),
    ] {
        let store = simulated(Quirks { copies: kind, ..Quirks::default() });
        let tasks = TaskGroup::new("test");
        let client = bucket(objects(&store));
        let renewer = Arc::new(Renewer::new(Arc::clone(&client), &keys(), budget(), &tasks));
        for number in 0..10 {
            let key = key(ObjectKind::Blob, number);
            store.put(&key, "hello".into()).await.unwrap();
            store.set_age(&key, HOUR);
            let before = store.now();
            let renewed = renewer.renew(&store.head(&key).await.unwrap(), before).await.unwrap();
            let after = store.head(&key).await.unwrap();
            assert!(renewed <= SystemTime::from(after.last_modified), "{kind:?}");
            assert!(store.now().duration_since(renewed).unwrap() <= Duration::from_secs(1));
            assert_eq!(store.get(&key).await.unwrap().bytes().await.unwrap(), "hello");
        }
        assert_eq!(client.counters.stats().renewed, 10);
        assert_eq!(store.succeeded(Op::Copy), copies, "{kind:?}");
        // The test itself made 10 puts.
        assert_eq!(store.succeeded(Op::Put) - 10, puts, "{kind:?}");
        assert_eq!(store.keys().await.len(), 10, "something was left aside");
    }
}

#[tokio::test(start_paused = true)]
async fn large_object_is_not_copied_onto_itself() {
    let store = simulated(Quirks::default());
    let renewer = renewer(objects(&store), &TaskGroup::new("test"));
    let key = key(ObjectKind::Blob, 1);
    // Above 4 MiB an object is copied to a temporary key and back.
    for (len, copies) in [((4 << 20) + 1, 2), (4 << 20, 2 + 1)] {
        store.put(&key, vec![0; len].into()).await.unwrap();
        store.set_age(&key, HOUR);
        renewer.renew(&store.head(&key).await.unwrap(), store.now()).await.unwrap();
        assert_eq!(store.succeeded(Op::Copy), copies, "{len}");
        assert_eq!(store.keys().await, std::slice::from_ref(&key));
    }
}

/// A blob that nobody has used for an hour.
async fn hour_old_blob(store: &TestBucket) -> ObjectMeta {
    let key = key(ObjectKind::Blob, 1);
    store.put(&key, "hello".into()).await.unwrap();
    store.set_age(&key, HOUR);
    store.head(&key).await.unwrap()
}

#[tokio::test(start_paused = true)]
async fn outage_does_not_change_the_renewal_method() {
    let store = simulated(Quirks::default());
    let tasks = TaskGroup::new("test");
    let renewer = renewer(objects(&store), &tasks);
    let meta = hour_old_blob(&store).await;
    store.set(Faults { outage: true, ..Faults::default() });
    for _ in 0..10 {
        renewer.renew(&meta, store.now()).await.unwrap_err();
    }
    store.set(Faults::default());
    renewer.renew(&meta, store.now()).await.unwrap();
    // One copy onto itself; the put is that of `hour_old_blob`.
    assert_eq!((store.succeeded(Op::Copy), store.succeeded(Op::Put)), (1, 1));
}

#[tokio::test(start_paused = true)]
async fn concurrent_renewals_share_one_request() {
    let store = simulated(Quirks::default());
    store.set(Faults { latency: Duration::from_millis(5), ..Faults::default() });
    let tasks = TaskGroup::new("test");
    let renewer = renewer(objects(&store), &tasks);
    let meta = hour_old_blob(&store).await;
    let all = (0..100).map(|_| renewer.renew(&meta, store.now()));
    futures::future::try_join_all(all).await.unwrap();
    assert_eq!(store.succeeded(Op::Copy), 1);
    // A cancelled caller does not block later ones.
    let _ = time::timeout(Duration::ZERO, renewer.renew(&meta, store.now())).await;
    renewer.renew(&meta, store.now()).await.unwrap();
    store.delete(&meta.location).await.unwrap();
    let gone = renewer.renew(&meta, store.now()).await.unwrap_err();
    assert!(matches!(gone, Failure::Missing), "{gone}");
}

#[tokio::test(start_paused = true)]
async fn rewrite_does_not_truncate_a_replaced_object() {
    let store = simulated(Quirks { copies: Copies::Refused, ..Quirks::default() });
    let tasks = TaskGroup::new("test");
    let life = start(&store, HOUR, &tasks).await;
    let seen = hour_old_blob(&store).await;
    store.put(&seen.location, "hello in another form".into()).await.unwrap();
    let renewed = life.renew(&seen).await;
    assert!(matches!(renewed, Err(Failure::Conflict)), "{renewed:?}");
    assert!(
        life.ensure_alive(ObjectKind::Blob, &seen, HOUR).await.unwrap(),
        "it was written a moment ago"
    );
    let there = store.get(&seen.location).await.unwrap().bytes().await.unwrap();
    assert_eq!(there, "hello in another form");
    assert_eq!(tasks.shut_down(GRACE).await, 0);
}

#[tokio::test]
async fn files_are_renewed_in_place() {
    let folder = tempfile::tempdir().unwrap();
    let store = Folder::open(folder.path()).unwrap();
    let tasks = TaskGroup::new("test");
    let renewer = renewer(ObjectClients::folder(store.clone()), &tasks);
    let key = key(ObjectKind::Blob, 1);
    store.put(&key, "hello".into()).await.unwrap();
    let path = folder.path().join(key.as_ref());
    let now = SystemTime::now();
    std::fs::File::open(&path).unwrap().set_modified(now - HOUR).unwrap();
    let meta = store.head(&key).await.unwrap();
    let renewed = renewer.renew(&meta, now).await.unwrap();
    assert!(renewed + Duration::from_secs(1) > now);
    assert_eq!(std::fs::metadata(&path).unwrap().modified().unwrap(), renewed);
    assert_eq!(std::fs::read_dir(path.parent().unwrap()).unwrap().count(), 1);
    store.delete(&key).await.unwrap();
    assert!(matches!(renewer.renew(&meta, now).await, Err(Failure::Missing)));
}

#[tokio::test(start_paused = true)]
async fn lease_is_exclusive_until_it_expires_or_is_released() {
    for ignores_conditions in [false, true] {
        let store = simulated(Quirks { ignores_conditions, ..Quirks::default() });
        let lease = || CollectorLease::new(bucket(objects(&store)), &keys(), !ignores_conditions);
        let mut one = lease();
        let mut two = lease();
        let now = || store.now();
        let (first, second) =
            tokio::join!(one.acquire_or_renew(now()), two.acquire_or_renew(now()));
        assert_eq!(u8::from(first.unwrap()) + u8::from(second.unwrap()), 1);
        let (holder, other) = if two.acquire_or_renew(now()).await.unwrap() {
            (&mut two, &mut one)
        } else {
            (&mut one, &mut two)
        };
        for _ in 0..10 {
            time::sleep(LEASE_TTL / 2).await;
            assert!(holder.acquire_or_renew(now()).await.unwrap());
            assert!(!other.acquire_or_renew(now()).await.unwrap());
        }
        time::sleep(LEASE_TTL * 2).await;
        assert!(other.acquire_or_renew(now()).await.unwrap());
        assert!(!holder.acquire_or_renew(now()).await.unwrap());
        other.release().await;
        assert!(holder.acquire_or_renew(now()).await.unwrap());
    }
}

#[tokio::test(start_paused = true)]
async fn collects_expired_results_before_blobs_and_keeps_the_rest() {
    let store = simulated(Quirks::default());
    let day = 24 * HOUR;
    for number in 0..2500 {
        for kind in ObjectKind::ALL {
            store.put(&key(kind, number), "x".into()).await.unwrap();
            // E is 8 days. Half of the objects are 10 days old, past E and its margin of E/8; the
            // others are recent.
            store.set_age(&key(kind, number), if number % 2 == 0 { 10 * day } else { 4 * HOUR });
        }
    }
    let foreign = [Path::from("test/v1/00/cas/not-ours"), Path::from("other/v1/00/cas/x")];
    for key in &foreign {
        store.put(key, "x".into()).await.unwrap();
        store.set_age(key, 1000 * day);
    }
    let left = keys().meta("aside/left");
    store.put(&left, "x".into()).await.unwrap();
    let journal = ["journal/a/old", "journal/a/young"].map(|name| keys().meta(name));
    for (key, days) in journal.iter().zip([8, 5]) {
        store.put(key, "x".into()).await.unwrap();
        store.set_age(key, days * day);
    }
    let count = async |kind| {
        let keys_here = store.keys().await;
        let kinds = keys_here.iter().filter_map(|key| keys().parse(key));
        kinds.filter(|(found, _)| *found == kind).count()
    };
    let tasks = TaskGroup::new("test");
    let life = start(&store, 8 * day, &tasks).await;
    time::sleep(2 * day + HOUR).await;
    assert_eq!((count(ObjectKind::Result).await, count(ObjectKind::Blob).await), (1250, 2500));
    assert_eq!((count(ObjectKind::Log).await, count(ObjectKind::Asset).await), (1250, 1250));
    // The old half of the results, logs and assets.
    assert_eq!(stats(&life).expired, 3 * 1250);
    assert_eq!(stats(&life).rounds, 1);
    let there = store.keys().await;
    assert_eq!(
        [&left, &journal[0], &journal[1]].map(|key| there.contains(key)),
        [false, false, true]
    );
    // The blobs follow at 3E/2 and the margin.
    time::sleep(6 * day).await;
    assert_eq!((count(ObjectKind::Result).await, count(ObjectKind::Blob).await), (1250, 1250));
    for key in &foreign {
        store.head(key).await.unwrap();
    }
    let collected = stats(&life);
    assert_eq!((collected.expired, collected.left, collected.spared), (4 * 1250, 0, 0));
    assert_eq!(tasks.shut_down(GRACE).await, 0);
    assert!(!store.keys().await.contains(&keys().meta("lease")), "the lease was not released");
}

#[tokio::test(start_paused = true)]
async fn another_node_resumes_the_round() {
    let store = simulated(Quirks::default());
    let tasks = TaskGroup::new("first");
    let first = start(&store, 16 * HOUR, &tasks).await;
    time::sleep(2 * HOUR).await;
    assert_eq!(tasks.shut_down(GRACE).await, 0);
    let tasks = TaskGroup::new("second");
    let second = start(&store, 16 * HOUR, &tasks).await;
    time::sleep(2 * HOUR).await;
    assert_eq!(stats(&first).rounds, 0);
    assert_eq!(stats(&second).rounds, 1);
    assert_eq!(tasks.shut_down(GRACE).await, 0);
}

#[tokio::test(start_paused = true)]
async fn writes_to_announced_keys_wait_for_the_window_to_end() {
    let store = simulated(Quirks::default());
    let collector = TaskGroup::new("collector");
    let nodes = TaskGroup::new("nodes");
    let life = start(&store, HOUR, &nodes).await;
    let announced = key(ObjectKind::Blob, 1);
    let other = key(ObjectKind::Blob, 2);
    let window = DeletionWindow::next_announceable(store.now()).next();
    let deletions = &life.context.deletions;
    let list = deletions.list_key(ANNOUNCED, window, "test");
    deletions.publish(&list, std::slice::from_ref(&announced)).await.unwrap();
    // Returns whether the write survived, and whether it had to wait.
    let write = async |key: &Path, life: &Lifetime| {
        let begun = Instant::now();
        let write = life.begin_write();
        store.put(key, "x".into()).await.unwrap();
        let survived = life.end_write(ObjectKind::Blob, key, write).await.unwrap();
        (survived, begun.elapsed() > Duration::from_secs(5))
    };
    assert_eq!(write(&announced, &life).await, (true, false), "long before the window");
    time::sleep(window.opens.duration_since(store.now()).unwrap()).await;
    assert_eq!(write(&other, &life).await, (true, false));
    let meta = store.head(&other).await.unwrap();
    assert_eq!(life.record_read(ObjectKind::Blob, &meta).await, ReadVerdict::Alive);
    let patience = Duration::from_secs(50);
    let check_presence = async || {
        // Another node wrote it, and waits as this one does.
        store.put(&announced, "x".into()).await.unwrap();
        let meta = store.head(&announced).await.unwrap();
        assert_eq!(life.record_read(ObjectKind::Blob, &meta).await, ReadVerdict::Aging);
        assert!(life.ensure_alive(ObjectKind::Blob, &meta, Duration::from_secs(1)).await.is_err());
        life.ensure_alive(ObjectKind::Blob, &meta, patience).await.unwrap()
    };
    let delete = async {
        time::sleep(Duration::from_secs(6)).await;
        store.delete(&announced).await.unwrap();
    };
    let (survived, is_there, ()) = tokio::join!(write(&announced, &life), check_presence(), delete);
    assert_eq!((survived, is_there), ((false, true), false));
    assert!(store.now() >= window.latest_delete());
    assert_eq!(write(&announced, &life).await, (true, false), "after the window");

    // A node that could not read the lists acknowledges no write.
    let window = DeletionWindow::next_announceable(store.now()).next();
    time::sleep(window.opens.duration_since(store.now()).unwrap() - HOUR / 60).await;
    assert_eq!(nodes.shut_down(GRACE).await, 0);
    time::sleep(HOUR / 60).await;
    life.end_write(ObjectKind::Blob, &other, life.begin_write()).await.unwrap_err();
    assert_eq!(collector.shut_down(GRACE).await, 0);
}

#[tokio::test(start_paused = true)]
async fn read_renews_an_aging_object_in_the_background() {
    let store = simulated(Quirks::default());
    let tasks = TaskGroup::new("test");
    let life = start(&store, HOUR, &tasks).await;
    let key = key(ObjectKind::Blob, 1);
    store.put(&key, "x".into()).await.unwrap();
    store.set_age(&key, HOUR);
    let meta = store.head(&key).await.unwrap();
    assert_eq!(life.record_read(ObjectKind::Blob, &meta).await, ReadVerdict::Aging);
    assert_eq!(life.record_read(ObjectKind::Result, &meta).await, ReadVerdict::Dead);
    time::sleep(Duration::from_secs(1)).await;
    assert_eq!(stats(&life).renewed, 1);
    store.set_age(&key, 2 * HOUR);
    let meta = store.head(&key).await.unwrap();
    assert_eq!(life.record_read(ObjectKind::Blob, &meta).await, ReadVerdict::Dead);
    assert!(!life.ensure_alive(ObjectKind::Blob, &meta, HOUR).await.unwrap());
    assert_eq!(tasks.shut_down(GRACE).await, 0);
}
