//! Tests of discovery through the bucket's member list, against an in-memory bucket with fault
//! injection, on tokio's paused clock.
//!
//! A `Fixture` runs discovery for one node. `next` waits for the next address that it offers to
//! gossip, and `assert_quiet` checks that it offers none.

use std::{collections::BTreeSet, net::SocketAddr};

use bbb_test_bucket::{Faults, Op, TestBucket};
use object_store::local::LocalFileSystem;

use super::{
    super::tests::{Fixture, lone_context, node},
    *,
};
use crate::MemberId;

/// A bucket whose clock is far from the nodes' clocks.
fn bucket() -> Arc<TestBucket> {
    TestBucket::simulated(SystemTime::UNIX_EPOCH + Duration::from_secs(2_000_000_000))
}

async fn put_raw(bucket: &TestBucket, key: &str, bytes: &[u8]) {
    bucket.put(&Path::from(key), bytes.to_vec().into()).await.unwrap();
}

fn counts(bucket: &TestBucket) -> [u64; 3] {
    [Op::Put, Op::Get, Op::List].map(|op| bucket.received(op))
}

fn list(bucket: &Arc<TestBucket>, ring: &KeyRing) -> BucketDiscovery {
    BucketDiscovery::new(Arc::clone(bucket) as Arc<dyn ObjectStore>, "some/members", ring)
}

fn ring() -> KeyRing {
    KeyRing::for_tests("meet")
}

fn fixture(name: &str, gossip: &str, bucket: &Arc<TestBucket>) -> Fixture {
    Fixture::new(node(name, gossip), list(bucket, &ring()))
}

fn address(text: &str) -> SocketAddr {
    text.parse().unwrap()
}

#[tokio::test(start_paused = true)]
async fn ten_nodes_starting_together_find_each_other_quickly() {
    let bucket = bucket();
    let mut fixtures: Vec<Fixture> =
        (0..10).map(|i| fixture(&format!("node/{i}"), &format!("10.0.0.{i}:1"), &bucket)).collect();
    let started = Instant::now();
    for fixture in &mut fixtures {
        fixture.next().await;
    }
    assert!(started.elapsed() < Duration::from_secs(5), "{:?}", started.elapsed());
    for (i, fixture) in fixtures.iter_mut().enumerate() {
        let mut found = BTreeSet::new();
        while found.len() < 9 {
            found.insert(fixture.next().await);
        }
        assert!(!found.contains(&address(&format!("10.0.0.{i}:1"))), "itself");
    }
    assert_eq!(bucket.keys().await.len(), 10);
    for fixture in fixtures {
        fixture.stop().await;
    }
    assert_eq!(bucket.keys().await.len(), 0, "each removed its own");
}

#[tokio::test(start_paused = true)]
async fn node_with_peers_keeps_listing_at_a_low_request_rate() {
    let bucket = bucket();
    let mut a = fixture("a", "10.0.0.1:1", &bucket);
    let b = fixture("b", "10.0.0.2:1", &bucket);
    a.next().await;
    for (fixture, other) in [(&a, node("b", "10.0.0.2:1")), (&b, node("a", "10.0.0.1:1"))] {
        fixture.set_peers([other]);
    }
    tokio::time::sleep(STARTUP_PHASE).await;
    while a.found.try_recv().is_ok() {}
    let before = counts(&bucket);
    a.assert_quiet(Duration::from_secs(3600)).await;
    let [puts, gets, lists] = std::array::from_fn(|i| counts(&bucket)[i] - before[i]);
    // Each of the two nodes writes about every 30 s and lists about every 60 s.
    assert!((230..=250).contains(&puts), "{puts} PUTs of two nodes an hour");
    assert!((110..=130).contains(&lists), "{lists} LISTs");
    assert_eq!(gets, 0, "nobody is unknown");

    let c = fixture("c", "10.0.0.3:1", &bucket);
    let started = Instant::now();
    assert_eq!(a.next().await, address("10.0.0.3:1"));
    assert!(started.elapsed() < INTERVAL_WITH_PEERS * 2, "the other half is found");
    for fixture in [a, b, c] {
        fixture.stop().await;
    }
}

#[tokio::test(start_paused = true)]
async fn entries_of_dead_nodes_are_ignored_then_deleted() {
    let bucket = bucket();
    let dead = list(&bucket, &ring());
    let (_view, _found, context) =
        lone_context(node("dead", "10.0.0.9:1"), bbb_lifecycle::Stop::default());
    dead.write(&context, &mut None).await.unwrap();
    put_raw(&bucket, "some/members/readme.txt", b"foreign").await;
    let foreign = format!("some/members/{}/notes", ring().tag());
    put_raw(&bucket, &foreign, b"foreign").await;

    let mut a = fixture("a", "10.0.0.1:1", &bucket);
    assert_eq!(a.next().await, address("10.0.0.9:1"), "it may live");
    tokio::time::sleep(entry::STALE_AFTER + WRITE_INTERVAL * 2).await;
    // Drain the offers made so far, including the one blocked on the full channel.
    while timeout(INTERVAL_ALONE * 2, a.found.recv()).await.is_ok() {}
    a.assert_quiet(entry::EXPIRED_AFTER).await;
    tokio::time::sleep(INTERVAL_ALONE * 2).await;
    let keys = bucket.keys().await;
    assert_eq!(keys.len(), 3, "the dead one is removed, and nothing else: {keys:?}");
    assert!(keys.contains(&foreign.into()) && keys.contains(&"some/members/readme.txt".into()));
    a.stop().await;
}

#[tokio::test(start_paused = true)]
async fn ignores_entries_with_another_cluster_name_or_key() {
    let bucket = bucket();
    let keys =
        crate::SecretKey::parse_list("Rg0Nn1cWl7VbWkBPp0XKLnXkW0VJcWmT1R8vG2pXqZE=").unwrap();
    let rings = [KeyRing::for_tests("other"), KeyRing::new("meet", &keys).unwrap()];
    let outsiders: Vec<Fixture> = rings
        .iter()
        .map(|ring| Fixture::new(node("s", "10.0.0.9:1"), list(&bucket, ring)))
        .collect();
    let mut a = fixture("a", "10.0.0.1:1", &bucket);
    a.assert_quiet(Duration::from_secs(600)).await;
    for mut outsider in outsiders {
        assert!(outsider.found.try_recv().is_err());
    }
}

#[tokio::test(start_paused = true)]
async fn ignores_misplaced_or_damaged_entries() {
    let bucket = bucket();
    let list = list(&bucket, &ring());
    let of = |name: &str, gossip: &str| {
        let contact = Contact::of(&node(name, gossip), false).encode().unwrap();
        // 7 is the generation that `node` gives every node.
        (EntryName::of(name, 7).key(&list.prefix), list.sealer.seal(SystemTime::now(), &contact))
    };
    let (b, b_sealed) = of("b", "10.0.0.2:1");
    let (c, c_sealed) = of("c", "10.0.0.3:1");
    put_raw(&bucket, b.as_ref(), &c_sealed).await;
    put_raw(&bucket, c.as_ref(), &b_sealed[1..]).await;
    let mut a = fixture("a", "10.0.0.1:1", &bucket);
    a.assert_quiet(Duration::from_secs(30)).await;
    put_raw(&bucket, c.as_ref(), &c_sealed).await;
    assert_eq!(a.next().await, address("10.0.0.3:1"));
    a.stop().await;
}

#[tokio::test(start_paused = true)]
async fn recovers_after_bucket_failures() {
    let bucket = bucket();
    let other = fixture("b", "10.0.0.2:1", &bucket);
    for (outage, hangs) in [(true, false), (false, true)] {
        bucket.set(Faults { outage, hangs, ..Faults::default() });
        let mut a = fixture("a", "10.0.0.1:1", &bucket);
        let before = counts(&bucket);
        a.assert_quiet(Duration::from_secs(300)).await;
        let requests: u64 =
            counts(&bucket).iter().zip(before).map(|(now, before)| now - before).sum();
        assert!(requests < 400, "{requests} requests of two nodes in 5 minutes of faults");
        bucket.set(Faults::default());
        let recovered = Instant::now();
        assert_eq!(a.next().await, address("10.0.0.2:1"));
        assert!(
            recovered.elapsed() < WRITE_INTERVAL + REQUEST_TIMEOUT * 2,
            "{:?}",
            recovered.elapsed()
        );
        a.stop().await;
    }
    other.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_bucket_that_hangs_does_not_keep_a_node_from_leaving() {
    let bucket = bucket();
    let a = fixture("a", "10.0.0.1:1", &bucket);
    tokio::time::sleep(Duration::from_secs(1)).await;
    bucket.set(Faults { hangs: true, ..Faults::default() });
    tokio::time::sleep(WRITE_INTERVAL * 2).await;
    let stopping = Instant::now();
    a.stop().await;
    assert!(stopping.elapsed() <= DEREGISTER_TIMEOUT + Duration::from_millis(10));
}

#[tokio::test(start_paused = true)]
async fn a_new_generation_has_a_new_entry() {
    let bucket = bucket();
    let a = fixture("a", "10.0.0.1:1", &bucket);
    tokio::time::sleep(Duration::from_secs(1)).await;
    let first = bucket.keys().await;
    a.set_identity(MemberId { generation: 8, ..node("a", "10.0.0.1:1") });
    tokio::time::sleep(WRITE_INTERVAL * 2).await;
    let second = bucket.keys().await;
    assert_eq!((first.len(), second.len()), (1, 1));
    assert_ne!(first, second);
    a.stop().await;
    assert_eq!(bucket.keys().await.len(), 0);
}

#[tokio::test(start_paused = true)]
async fn a_node_without_an_address_leaves_no_entry_and_still_finds_others() {
    let bucket = bucket();
    let mut a = fixture("a", "0.0.0.0:1", &bucket);
    let b = fixture("b", "10.0.0.2:1", &bucket);
    assert_eq!(a.next().await, address("10.0.0.2:1"));
    assert_eq!(bucket.keys().await.len(), 1);
    b.stop().await;
}

#[tokio::test]
async fn works_on_a_shared_directory() {
    let folder = tempfile::tempdir().unwrap();
    let store = LocalFileSystem::new_with_prefix(folder.path()).unwrap();
    let store: Arc<dyn ObjectStore> = Arc::new(store);
    let fixture = |name: &str, gossip: &str| {
        Fixture::new(
            node(name, gossip),
            BucketDiscovery::new(Arc::clone(&store), "members", &ring()),
        )
    };
    let mut a = fixture("a", "10.0.0.1:1");
    let mut b = fixture("b", "10.0.0.2:1");
    assert_eq!((a.next().await, b.next().await), (address("10.0.0.2:1"), address("10.0.0.1:1")));
    a.stop().await;
    b.stop().await;
    assert!(store.list(None).next().await.is_none());
}

#[tokio::test(start_paused = true)]
async fn long_listings_resume_in_the_next_round() {
    let bucket = bucket();
    let prefix = format!("some/members/{}", ring().tag());
    for i in 0..MAX_LISTED + 10 {
        put_raw(&bucket, &format!("{prefix}/a-{i:05}"), b"").await;
    }
    let list = list(&bucket, &ring());
    let mut after = None;
    assert_eq!(list.list(&mut after).await.unwrap().len(), MAX_LISTED);
    assert_eq!(list.list(&mut after).await.unwrap().len(), 10);
    assert_eq!(after, None);
    let mut z = fixture("z", "10.0.0.1:1", &bucket);
    let zz = fixture("zz", "10.0.0.2:1", &bucket);
    z.next().await;
    zz.stop().await;
}
