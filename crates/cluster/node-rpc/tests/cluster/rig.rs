//! Several nodes over one bucket.
//!
//! Each digest has a first and a second *owner* among the nodes. A *hint* tells an owner which
//! node, the *holder*, has a blob on its disk.
//!
//! No gossip runs: tests set each node's view of the members. Other nodes reach a node through its
//! `Link`, a proxy that tests can hang or cut.

use std::{
    sync::{
        Arc, Mutex,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use bbb_access::{AccessRules, Gate};
use bbb_bucket::{Bucket, BucketSettings, NodeMark, ObjectClients};
use bbb_digest::{Digest, Function, InstanceName};
use bbb_disk::{Disk, DiskSettings};
use bbb_dyn_async::dyn_async;
use bbb_grpc::{Budgets, Services, Settings};
use bbb_lifecycle::TaskGroup;
use bbb_membership::{
    ClusterView, Introduce as _, KeyRing, Member, MemberId, MemberProperties, NodeTls,
    SMALL_CLUSTER_PAUSE,
};
use bbb_node_rpc::{
    Connections, ImagesServer, ImagesService, Introductions, NodeServer, NodeService, PeerTier,
    PeerTierSettings, PeerTimeouts, SharedImages, WriteBackNodes,
    assets::SharedAssets,
    work::{ClusterDispatch, PeerTransport, Work, WorkServer, WorkService, WorkSettings},
};
use bbb_port::Port;
use bbb_reapi::proto::asset::fetch_server::FetchServer;
use bbb_store::{
    ActionCache, BackingStore, Cas, Instances, ReadOptions, Stores, TreeCache, Trees, conformance,
};
use bbb_sync::lock;
use bbb_test_bucket::{Op, Request, Script, TestBucket};
pub(crate) use bbb_testing::until;
use bbb_tiers::{Tiers, TiersSettings, Upstream, WriteBackQueue, WriteBackSettings};
use bytes::Bytes;
use object_store::{GetRange, memory::InMemory};
use tempfile::TempDir;
use tokio::{net::TcpListener, sync::watch};

use crate::{
    assets::Origin,
    images,
    link::{Link, State},
};

/// Longer than the timeout for reads from an owner, but short enough for tests.
const BUCKET_DEADLINE: Duration = Duration::from_secs(7);

const MAX_BLOB_BYTES: u64 = 1 << 30;

/// Nodes and what they share.
pub(crate) struct Rig {
    pub(crate) nodes: Vec<Node>,
    pub(crate) objects: Arc<InMemory>,
    /// A writer that is no member.
    elsewhere: Arc<Bucket>,
    bounds: PeerTimeouts,
    /// For nodes that are added. With `None` they serve no images to peers.
    pub(crate) images: Option<bbb_registry::Settings>,
}

pub(crate) struct Node {
    pub(crate) member: Member,
    pub(crate) tiers: Arc<Tiers>,
    pub(crate) disk: Arc<Disk>,
    pub(crate) bucket: Arc<Bucket>,
    pub(crate) faulty: Arc<TestBucket>,
    pub(crate) peers: Arc<PeerTier>,
    pub(crate) listed: bbb_membership::ListedNodes,
    pub(crate) introductions: Arc<Introductions>,
    /// Forwards fetches that other nodes own.
    pub(crate) assets: SharedAssets,
    /// Serves fetches that this node owns.
    pub(crate) origin: Arc<Origin>,
    pub(crate) images: SharedImages,
    pub(crate) link: Link,
    pub(crate) dispatch: Arc<ClusterDispatch>,
    /// The tasks of dispatch and execution.
    pub(crate) work: TaskGroup,
    view: watch::Sender<Arc<ClusterView>>,
    mark: NodeMark,
    reads: Arc<Reads>,
    dir: TempDir,
}

/// A node's reads of the bucket.
#[derive(Debug, Default)]
struct Reads {
    /// Those that begin behind the table of a pack, and so are no lookups.
    items: AtomicU64,
    marks: Mutex<Vec<NodeMark>>,
}

#[dyn_async]
impl Script for Reads {
    async fn before(&self, request: &mut Request) -> object_store::Result<()> {
        if matches!(&request.range, Some(GetRange::Bounded(range)) if range.start > 0) {
            self.items.fetch_add(1, Relaxed);
        }
        if request.op == Op::Get && request.key.as_ref().contains("/meta/nodes/") {
            lock(&self.marks).push(request.key.filename().unwrap().parse().unwrap());
        }
        Ok(())
    }
}

impl Rig {
    /// Starts a cluster with timeouts long enough for a busy machine.
    pub(crate) async fn of(names: &[&str]) -> Self {
        Self::with(names, scaled_timeouts(20)).await
    }

    /// Starts a cluster with the production timeouts.
    pub(crate) async fn bounded(names: &[&str]) -> Self {
        Self::with(names, PeerTimeouts::default()).await
    }

    /// Like `of`, but a forwarded fetch gets almost no time beyond its own timeout.
    pub(crate) async fn punctual(names: &[&str]) -> Self {
        let bounds =
            PeerTimeouts { asset_forwarding: Duration::from_millis(100), ..scaled_timeouts(20) };
        Self::with(names, bounds).await
    }

    /// Starts a cluster with these timeouts.
    pub(crate) async fn with(names: &[&str], bounds: PeerTimeouts) -> Self {
        let objects = Arc::new(InMemory::new());
        let clients = ObjectClients::basic(Arc::clone(&objects) as _);
        let group = TaskGroup::new("elsewhere");
        let elsewhere = Bucket::open_over(clients, bucket_settings(), &group).await.unwrap();
        let mut rig = Self { nodes: Vec::new(), objects, elsewhere, bounds, images: None };
        for name in names {
            rig.add(name).await;
        }
        rig.meet();
        rig
    }

    /// Starts a node that is in no other node's view yet.
    pub(crate) async fn add(&mut self, name: &str) {
        self.add_node(name, false).await;
    }

    /// Like `add`, with or without `--write_back`.
    pub(crate) async fn add_node(&mut self, name: &str, write_back: bool) {
        let brisk = WriteBackSettings {
            flush_every: Duration::from_millis(10),
            replica_poll_interval: Duration::from_millis(200),
            ..WriteBackSettings::default()
        };
        // Without write-back the queue takes no new entries.
        self.add_with(name, if write_back { brisk } else { WriteBackSettings::leftovers() }).await;
    }

    /// Like `add`, with these settings of write-back.
    pub(crate) async fn add_with(&mut self, name: &str, write_back: WriteBackSettings) {
        let node = Node::start(name, self, write_back).await;
        self.nodes.push(node);
    }

    /// Has a node introduce itself to all others, as it does when gossip reports them.
    pub(crate) async fn introduce(&self, name: &str) {
        let from = self.node(name);
        for to in self.nodes.iter().filter(|to| to.name() != name) {
            let introduce =
                || from.introductions.introduce(&from.member, &to.member.id, SMALL_CLUSTER_PAUSE);
            // After a cut link, a node waits a little before it connects again.
            ends(async {
                while introduce().await.is_err() {
                    tokio::time::sleep(Duration::from_millis(10)).await;
                }
            })
            .await;
        }
    }

    /// Puts all nodes in every view.
    pub(crate) fn meet(&self) {
        let names: Vec<&str> = self.nodes.iter().map(|node| node.name()).collect();
        names.iter().for_each(|name| self.see(name, &names));
    }

    /// Sets the view of node `of` to itself and `names`.
    pub(crate) fn see(&self, of: &str, names: &[&str]) {
        let of = self.node(of);
        let others = self
            .nodes
            .iter()
            .filter(|node| names.contains(&node.name()) && node.name() != of.name());
        let others = others.map(|node| node.member.clone());
        of.view.send_replace(Arc::new(ClusterView::new(of.member.clone(), others)));
    }

    /// Has a node believe that another owns everything.
    pub(crate) fn cede_ownership(&self, of: &str, owner: &str) {
        let of = self.node(of);
        let owner = self.node(owner);
        let mut me = of.member.clone();
        // A leaving node owns nothing.
        me.properties.is_leaving = true;
        of.view.send_replace(Arc::new(ClusterView::new(me, [owner.member.clone()])));
    }

    /// Cuts a node's link without updating any view.
    pub(crate) fn kill(&self, name: &str) {
        self.node(name).link.set(State::Cut);
    }

    pub(crate) fn node(&self, name: &str) -> &Node {
        self.nodes.iter().find(|node| node.name() == name).expect("a node of that name")
    }

    /// Generates a new blob whose owners, best first, begin with `owners` in the first node's view.
    pub(crate) fn blob_of(&self, owners: &[&str], len: usize) -> (Digest, Bytes) {
        let view = self.nodes[0].view.borrow().clone();
        loop {
            let (digest, bytes) = blob(len);
            let found = view.owners(digest.hash());
            let has_owners = owners
                .iter()
                .zip(found)
                .all(|(name, found)| found.is_some_and(|found| *found.name == **name));
            if has_owners {
                return (digest, bytes);
            }
        }
    }

    /// Creates a blob that is in the bucket but on no node's disk.
    pub(crate) async fn stored(&self, owners: &[&str], len: usize) -> (Digest, Bytes) {
        let (digest, bytes) = self.blob_of(owners, len);
        self.elsewhere.cas(&instance()).put(digest, bytes.clone().into()).await.unwrap();
        (digest, bytes)
    }

    /// The number of requests for blobs that all nodes have sent to the bucket.
    pub(crate) fn gets(&self) -> u64 {
        self.nodes.iter().map(Node::gets).sum()
    }

    /// How often nodes have looked for the mark of another in the bucket.
    pub(crate) fn looks_for_marks(&self) -> usize {
        let looks =
            |node: &Node| lock(&node.reads.marks).iter().filter(|it| **it != node.mark).count();
        self.nodes.iter().map(looks).sum()
    }
}

impl Node {
    async fn start(name: &str, rig: &Rig, write_back: WriteBackSettings) -> Self {
        let (objects, bounds, images) = (&rig.objects, rig.bounds, rig.images.clone());
        let dir = TempDir::new().unwrap();
        let group = TaskGroup::new("node");
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let link = Link::to(listener.local_addr().unwrap(), &group).await;
        let id =
            MemberId { name: name.into(), generation: 1, gossip: link.address, port: link.address };
        let member = Member { id, properties: MemberProperties::default() };
        let (view, seen) = watch::channel(Arc::new(ClusterView::new(member.clone(), [])));

        let faulty = TestBucket::new(Arc::clone(objects), 7);
        let reads = Arc::new(Reads::default());
        faulty.set_script(Arc::clone(&reads));
        let clients = ObjectClients::basic(Arc::clone(&faulty) as _);
        let bucket = Bucket::open_over(clients, bucket_settings(), &group).await.unwrap();
        let settings = DiskSettings::new(dir.path().join("disk"), 1 << 30);
        let disk = Disk::open(settings, &group).unwrap();
        let tls = node_tls();
        let connections =
            Connections::with_bounds(tls.client(), NodeTls::server_name(), bounds, &group);
        connections.follow(seen.clone(), &group);
        let work = TaskGroup::new("work");
        let reach = PeerTransport::new(Arc::clone(&connections), &work);
        let dispatch = ClusterDispatch::start(WorkSettings::default(), seen.clone(), reach, &work);
        let work_service = WorkService::new(Arc::clone(&dispatch) as Arc<dyn Work>, &work);
        let assets = SharedAssets::new(seen.clone(), Arc::clone(&connections));
        let origin = Arc::new(Origin::default());
        let writers = WriteBackNodes::new(Arc::clone(&connections), &group);
        let settings = PeerTierSettings::default();
        let peers = PeerTier::new(
            &settings,
            bucket.clone(),
            seen.clone(),
            Arc::clone(&connections),
            Arc::clone(&writers),
            &group,
        );
        let tiers = tiers(&disk, &peers, write_back, &group).await;
        // By reading its mark, other nodes prove that they see the same bucket.
        let mark = bucket.publish_mark(&group).await.unwrap();
        let own_properties = Arc::new(MemberProperties::default);
        let introductions = Introductions::new(
            Arc::clone(&bucket),
            mark,
            own_properties,
            Arc::clone(&connections),
            writers,
        );
        introductions.follow(seen.clone(), &group);

        let service =
            NodeService::new(disk.clone(), Arc::clone(&peers), Arc::clone(&introductions));
        let tiers = Arc::new(tiers);
        let fetches = FetchServer::from_arc(Arc::clone(&origin));
        let registries =
            images::registries(&tiers, &disk, &bucket, images.clone().unwrap_or_default(), &group);
        let pulls = images.map(|_| ImagesService::new(registries.clone()));
        let images = SharedImages::new(registries, seen, connections);
        let port = port(&tiers, &disk, (service, work_service, fetches), pulls, &tls);
        port.serve(listener, &group);
        Self {
            member,
            tiers,
            disk,
            bucket,
            faulty,
            peers,
            listed: settings.listed,
            introductions,
            assets,
            origin,
            images,
            link,
            dispatch,
            work,
            view,
            mark,
            reads,
            dir,
        }
    }

    /// The number of requests for blobs that it has sent to the bucket.
    pub(crate) fn gets(&self) -> u64 {
        self.reads.items.load(Relaxed)
    }

    /// Its blobs, as its clients see them.
    pub(crate) fn cas(&self) -> Arc<dyn Cas> {
        self.tiers.cas(&instance())
    }

    /// Its results, as its clients see them.
    pub(crate) fn results(&self) -> Arc<dyn ActionCache> {
        self.peers.with_pending_results(&instance(), self.tiers.action_cache(&instance()))
    }

    /// Writes a blob and waits until its hints are delivered or dropped. On a busy machine the
    /// write alone can return earlier.
    pub(crate) async fn put(&self, blob: &(Digest, Bytes)) {
        let settled = || {
            let stats = self.peers.stats();
            stats.hints_sent + stats.hints_dropped
        };
        let before = settled();
        self.cas().put(blob.0, blob.1.clone().into()).await.unwrap();
        let view = self.view.borrow().clone();
        let owners = view.owners(blob.0.hash());
        // A first owner sends no hints. Any other writer sends one to each owner but itself.
        let expected_hints = if owners[0] == Some(view.me()) {
            0
        } else {
            owners.iter().flatten().filter(|owner| **owner != view.me()).count()
        };
        until(|| settled() >= before + expected_hints as u64).await;
    }

    /// Reads a blob and checks its content.
    pub(crate) async fn read(&self, blob: &(Digest, Bytes)) {
        let read = self.cas().get(blob.0, ReadOptions::ALL).await.unwrap();
        assert!(conformance::read_all(read).await.unwrap() == blob.1, "other bytes");
    }

    /// Deletes all files of this size from the node's disk.
    pub(crate) fn lose_files(&self, len: u64) {
        let mut folders = vec![self.dir.path().to_owned()];
        while let Some(folder) = folders.pop() {
            for entry in std::fs::read_dir(folder).unwrap() {
                let entry = entry.unwrap();
                match entry.metadata().unwrap() {
                    metadata if metadata.is_dir() => folders.push(entry.path()),
                    metadata if metadata.len() == len => {
                        std::fs::remove_file(entry.path()).unwrap();
                    }
                    _ => {}
                }
            }
        }
    }

    /// Whether a blob is on the disk here.
    pub(crate) async fn has_on_disk(&self, digest: Digest) -> bool {
        self.disk.cas(&instance()).find_missing(&[digest]).await.unwrap().is_empty()
    }

    /// Waits until a blob is on disk. A read completes before the blob is cached.
    pub(crate) async fn keeps(&self, digest: Digest) {
        let keeping = async {
            while !self.has_on_disk(digest).await {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        };
        tokio::time::timeout(Duration::from_secs(30), keeping).await.expect("it is kept");
    }

    pub(crate) fn name(&self) -> &str {
        &self.member.id.name
    }
}

/// Builds a node's store: the local disk in front of the peer tier, which reads from owners or the
/// bucket.
async fn tiers(
    disk: &Arc<Disk>,
    peers: &Arc<PeerTier>,
    queue: WriteBackSettings,
    group: &TaskGroup,
) -> Tiers {
    let settings = TiersSettings { buffer_bytes: 64 << 20, ..TiersSettings::default() };
    let queue = WriteBackQueue::open(queue, disk.write_back_queue().await.unwrap()).await.unwrap();
    let upstream = Upstream::Cluster(peers.clone());
    let tiers = Tiers::start(&settings, disk.clone(), upstream, queue, group);
    if let Some(pending) = tiers.pending_entries() {
        peers.share_pending(pending, group);
    }
    tiers
}

fn port(
    tiers: &Arc<Tiers>,
    disk: &Arc<Disk>,
    (service, work, fetches): (NodeServer<NodeService>, WorkServer, FetchServer<Origin>),
    pulls: Option<ImagesServer<ImagesService>>,
    tls: &NodeTls,
) -> Port {
    let settings = Settings {
        client_results: true,
        exec_enabled: false,
        tracker: Default::default(),
        max_blob_bytes: MAX_BLOB_BYTES,
    };
    let for_clients = Arc::clone(tiers);
    let for_peers = Arc::clone(tiers);
    let disk = Arc::clone(disk);
    let clients = instances(move |name| BackingStore {
        cas: for_clients.cas(name),
        results: for_clients.action_cache(name),
    });
    let peers = instances(move |name| for_peers.for_peers(name));
    let disk = instances(move |name| BackingStore {
        cas: disk.cas(name),
        results: disk.action_cache(name),
    });
    // Separate budgets, so that nodes that wait for each other cannot deadlock.
    let [clients_budget, peers_budget, disk_budget] =
        [(); 3].map(|()| Budgets::new(64 << 20, 64 << 20));
    let disk = Services::for_nodes_local(MAX_BLOB_BYTES, &disk_budget, Gate::for_nodes(disk));
    let nodes = Services::for_nodes(MAX_BLOB_BYTES, &peers_budget, Gate::for_nodes(peers), None)
        .with_service(service)
        .with_service(work)
        .with_service(fetches)
        // Under this prefix, peers read only what is on the disk.
        .with_services_under("/near", disk);
    let nodes = pulls.into_iter().fold(nodes, Services::with_service);
    Port::new(
        256 << 20,
        Services::new(settings, &clients_budget, Gate::new(AccessRules::open(), clients)),
    )
    .with_nodes(nodes, tls.server())
}

fn instances(
    stores: impl Fn(&InstanceName) -> BackingStore + Send + Sync + 'static,
) -> Arc<Instances> {
    let cache = Arc::new(TreeCache::new(1 << 20));
    Arc::new(Instances::new(move |name| {
        let BackingStore { cas, results } = stores(name);
        let trees = Arc::new(Trees::new(name.clone(), Arc::clone(&cas), Arc::clone(&cache)));
        Stores {
            cas,
            action_cache: results,
            records: Arc::new(conformance::MemoryRecords::default()),
            trees,
        }
    }))
}

fn bucket_settings() -> BucketSettings {
    let settings = BucketSettings::new("s3://builds/prefix".parse().unwrap());
    BucketSettings { deadline: BUCKET_DEADLINE, ..settings }
}

/// Fails if the call hangs: the deadline is far above all timeouts between nodes.
pub(crate) async fn ends<T>(call: impl Future<Output = T>) -> T {
    tokio::time::timeout(Duration::from_secs(120), call).await.expect("the call ends")
}

/// The instance of all tests that do not say otherwise.
pub(crate) fn instance() -> InstanceName {
    "main/ci".parse().unwrap()
}

/// Generates a new blob.
pub(crate) fn blob(len: usize) -> (Digest, Bytes) {
    let bytes = Bytes::from(conformance::data(len));
    (Digest::of(Function::Sha256, &bytes), bytes)
}

impl Drop for Rig {
    fn drop(&mut self) {
        for node in &self.nodes {
            node.link.set(State::Cut);
        }
    }
}

/// The default timeouts times `factor`, so that a busy machine trips none.
pub(crate) fn scaled_timeouts(factor: u32) -> PeerTimeouts {
    let usual = PeerTimeouts::default();
    PeerTimeouts {
        connect: usual.connect * factor,
        handshake: usual.handshake * factor,
        ping_after: usual.ping_after * factor,
        ping: usual.ping * factor,
        owner_first_byte: usual.owner_first_byte * factor,
        peer_disk_first_byte: usual.peer_disk_first_byte * factor,
        disk_batch: usual.disk_batch * factor,
        idle: usual.idle * factor,
        locate: usual.locate * factor,
        pending: usual.pending * factor,
        last_holder: usual.last_holder * factor,
        through_bucket: usual.through_bucket * factor,
        replication: usual.replication * factor,
        hint_batch: usual.hint_batch * factor,
        hint_wait: usual.hint_wait * factor,
        asset_forwarding: usual.asset_forwarding * factor,
        image_resolved: usual.image_resolved * factor,
        image_progress: usual.image_progress * factor,
    }
}

/// The certificates of a cluster that all tests share.
pub(crate) fn node_tls() -> NodeTls {
    let key = "Rg0Nn1cWl7VbWkBPp0XKLnXkW0VJcWmT1R8vG2pXqZE=".parse().unwrap();
    NodeTls::new(&KeyRing::new("test", &[key]).unwrap()).unwrap()
}
