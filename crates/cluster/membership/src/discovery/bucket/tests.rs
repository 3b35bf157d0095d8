//! Tests of discovery through the bucket's member list, against an in-memory bucket with fault
//! injection, on tokio's paused clock.
//!
//! A `Fixture` runs discovery for one node. `next` waits for the next address that it offers to
//! gossip, and `assert_quiet` checks that it offers none.

use std::{
    collections::{BTreeSet, HashMap},
    net::SocketAddr,
    sync::{
        Mutex,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    },
};

use futures::stream::BoxStream;
use object_store::{
    CopyOptions, Error, GetResult, ListResult, MultipartUpload, PutMultipartOptions, PutOptions,
    PutResult, Result, local::LocalFileSystem, memory::InMemory,
};

use super::{
    super::tests::{Fixture, lone_context, node},
    *,
};
use crate::MemberId;

#[derive(Debug)]
struct FaultyBucket {
    objects: InMemory,
    started: Instant,
    /// The bucket's Unix time at `started`, far from the nodes' clocks.
    clock: Duration,
    written: Arc<Mutex<HashMap<Path, Instant>>>,
    fails: AtomicBool,
    hangs: AtomicBool,
    puts: AtomicU64,
    gets: AtomicU64,
    lists: AtomicU64,
}

impl FaultyBucket {
    fn new() -> Arc<Self> {
        Arc::new(Self {
            objects: InMemory::new(),
            started: Instant::now(),
            clock: Duration::from_secs(2_000_000_000),
            written: Arc::default(),
            fails: false.into(),
            hangs: false.into(),
            puts: 0.into(),
            gets: 0.into(),
            lists: 0.into(),
        })
    }

    async fn count_and_inject(&self, count: &AtomicU64) -> Result<()> {
        count.fetch_add(1, Relaxed);
        if self.hangs.load(Relaxed) {
            future::pending::<()>().await;
        }
        if self.fails.load(Relaxed) {
            return Err(Error::Generic { store: "bucket", source: "SlowDown".into() });
        }
        Ok(())
    }

    async fn keys(&self) -> BTreeSet<String> {
        self.objects.list(None).map(|meta| meta.unwrap().location.to_string()).collect().await
    }

    async fn put_raw(&self, key: &str, bytes: &[u8]) {
        self.put(&Path::from(key), bytes.to_vec().into()).await.unwrap();
    }

    /// The numbers of PUT, GET and LIST requests.
    fn counts(&self) -> [u64; 3] {
        [&self.puts, &self.gets, &self.lists].map(|count| count.load(Relaxed))
    }
}

impl fmt::Display for FaultyBucket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a bucket in memory")
    }
}

#[async_trait]
impl ObjectStore for FaultyBucket {
    async fn put_opts(
        &self,
        key: &Path,
        payload: PutPayload,
        options: PutOptions,
    ) -> Result<PutResult> {
        self.count_and_inject(&self.puts).await?;
        self.written.lock().unwrap().insert(key.clone(), Instant::now());
        self.objects.put_opts(key, payload, options).await
    }

    async fn put_multipart_opts(
        &self,
        _: &Path,
        _: PutMultipartOptions,
    ) -> Result<Box<dyn MultipartUpload>> {
        Err(Error::NotSupported { source: "no entry is so large".into() })
    }

    async fn get_opts(&self, key: &Path, options: GetOptions) -> Result<GetResult> {
        self.count_and_inject(&self.gets).await?;
        self.objects.get_opts(key, options).await
    }

    fn delete_stream(
        &self,
        keys: BoxStream<'static, Result<Path>>,
    ) -> BoxStream<'static, Result<Path>> {
        if self.hangs.load(Relaxed) {
            return stream::pending().boxed();
        }
        self.objects.delete_stream(keys)
    }

    fn list(&self, prefix: Option<&Path>) -> BoxStream<'static, Result<ObjectMeta>> {
        self.lists.fetch_add(1, Relaxed);
        if self.hangs.load(Relaxed) {
            return stream::pending().boxed();
        }
        if self.fails.load(Relaxed) {
            return stream::iter([Err(Error::Generic {
                store: "bucket",
                source: "SlowDown".into(),
            })])
            .boxed();
        }
        let written = Arc::clone(&self.written);
        let started = self.started;
        let clock = self.clock;
        let with_mtime = move |mut meta: ObjectMeta| {
            let at = written.lock().unwrap()[&meta.location];
            meta.last_modified =
                (SystemTime::UNIX_EPOCH + clock + at.duration_since(started)).into();
            meta
        };
        self.objects.list(prefix).map_ok(with_mtime).boxed()
    }

    async fn list_with_delimiter(&self, prefix: Option<&Path>) -> Result<ListResult> {
        self.objects.list_with_delimiter(prefix).await
    }

    async fn copy_opts(&self, from: &Path, to: &Path, options: CopyOptions) -> Result<()> {
        self.objects.copy_opts(from, to, options).await
    }
}

fn list(bucket: &Arc<FaultyBucket>, ring: &KeyRing) -> BucketList {
    BucketList::new(Arc::clone(bucket) as Arc<dyn ObjectStore>, "some/members", ring)
}

fn ring() -> KeyRing {
    KeyRing::open("meet")
}

fn fixture(name: &str, gossip: &str, bucket: &Arc<FaultyBucket>) -> Fixture {
    Fixture::new(node(name, gossip), list(bucket, &ring()))
}

fn address(text: &str) -> SocketAddr {
    text.parse().unwrap()
}

#[tokio::test(start_paused = true)]
async fn ten_nodes_starting_together_find_each_other_quickly() {
    let bucket = FaultyBucket::new();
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
    let bucket = FaultyBucket::new();
    let mut a = fixture("a", "10.0.0.1:1", &bucket);
    let b = fixture("b", "10.0.0.2:1", &bucket);
    a.next().await;
    for (fixture, other) in [(&a, node("b", "10.0.0.2:1")), (&b, node("a", "10.0.0.1:1"))] {
        fixture.set_peers([other]);
    }
    tokio::time::sleep(STARTUP_PHASE).await;
    while a.found.try_recv().is_ok() {}
    let before = bucket.counts();
    a.assert_quiet(Duration::from_secs(3600)).await;
    let [puts, gets, lists] = std::array::from_fn(|i| bucket.counts()[i] - before[i]);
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
    let bucket = FaultyBucket::new();
    let dead = list(&bucket, &ring());
    let (_view, _found, context) =
        lone_context(node("dead", "10.0.0.9:1"), bbb_lifecycle::Stop::default());
    dead.write(&context, &mut None).await.unwrap();
    bucket.put_raw("some/members/readme.txt", b"foreign").await;
    let foreign = format!("some/members/{}/notes", ring().tag());
    bucket.put_raw(&foreign, b"foreign").await;

    let mut a = fixture("a", "10.0.0.1:1", &bucket);
    assert_eq!(a.next().await, address("10.0.0.9:1"), "it may live");
    tokio::time::sleep(entry::STALE_AFTER + WRITE_INTERVAL * 2).await;
    // Drain the offers made so far, including the one blocked on the full channel.
    while timeout(INTERVAL_ALONE * 2, a.found.recv()).await.is_ok() {}
    a.assert_quiet(entry::EXPIRED_AFTER).await;
    tokio::time::sleep(INTERVAL_ALONE * 2).await;
    let keys = bucket.keys().await;
    assert_eq!(keys.len(), 3, "the dead one is removed, and nothing else: {keys:?}");
    assert!(keys.contains(&foreign) && keys.contains("some/members/readme.txt"));
    a.stop().await;
}

#[tokio::test(start_paused = true)]
async fn ignores_entries_with_another_cluster_name_or_key() {
    let bucket = FaultyBucket::new();
    let keys =
        crate::SecretKey::parse_list("Rg0Nn1cWl7VbWkBPp0XKLnXkW0VJcWmT1R8vG2pXqZE=").unwrap();
    let rings = [KeyRing::open("other"), KeyRing::new("meet", &keys).unwrap()];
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
    let bucket = FaultyBucket::new();
    let list = list(&bucket, &ring());
    let of = |name: &str, gossip: &str| {
        let contact = Contact::of(&node(name, gossip), false).encode().unwrap();
        // 7 is the generation that `node` gives every node.
        (EntryName::of(name, 7).key(&list.prefix), list.sealer.seal(SystemTime::now(), &contact))
    };
    let (b, b_sealed) = of("b", "10.0.0.2:1");
    let (c, c_sealed) = of("c", "10.0.0.3:1");
    bucket.put_raw(b.as_ref(), &c_sealed).await;
    bucket.put_raw(c.as_ref(), &b_sealed[1..]).await;
    let mut a = fixture("a", "10.0.0.1:1", &bucket);
    a.assert_quiet(Duration::from_secs(30)).await;
    bucket.put_raw(c.as_ref(), &c_sealed).await;
    assert_eq!(a.next().await, address("10.0.0.3:1"));
    a.stop().await;
}

#[tokio::test(start_paused = true)]
async fn recovers_after_bucket_failures() {
    let bucket = FaultyBucket::new();
    let other = fixture("b", "10.0.0.2:1", &bucket);
    for fault in [&bucket.fails, &bucket.hangs] {
        fault.store(true, Relaxed);
        let mut a = fixture("a", "10.0.0.1:1", &bucket);
        let before = bucket.counts();
        a.assert_quiet(Duration::from_secs(300)).await;
        let requests: u64 =
            bucket.counts().iter().zip(before).map(|(now, before)| now - before).sum();
        assert!(requests < 400, "{requests} requests of two nodes in 5 minutes of faults");
        fault.store(false, Relaxed);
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
    let bucket = FaultyBucket::new();
    let a = fixture("a", "10.0.0.1:1", &bucket);
    tokio::time::sleep(Duration::from_secs(1)).await;
    bucket.hangs.store(true, Relaxed);
    tokio::time::sleep(WRITE_INTERVAL * 2).await;
    let stopping = Instant::now();
    a.stop().await;
    assert!(stopping.elapsed() <= DEREGISTER_TIMEOUT + Duration::from_millis(10));
}

#[tokio::test(start_paused = true)]
async fn a_new_generation_has_a_new_entry() {
    let bucket = FaultyBucket::new();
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
    let bucket = FaultyBucket::new();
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
        Fixture::new(node(name, gossip), BucketList::new(Arc::clone(&store), "members", &ring()))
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
    let bucket = FaultyBucket::new();
    let prefix = format!("some/members/{}", ring().tag());
    for i in 0..MAX_LISTED + 10 {
        bucket.put_raw(&format!("{prefix}/a-{i:05}"), b"").await;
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
