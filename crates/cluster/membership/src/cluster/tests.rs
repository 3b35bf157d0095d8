//! Tests of [`ClusterStatusSource`] with real loopback sockets and clocks. Introductions (the
//! handshake between nodes) are direct calls.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::Ipv4Addr,
    sync::{
        Mutex,
        atomic::{AtomicU64, Ordering},
    },
    time::SystemTime,
};

use bbb_dyn_async::dyn_async;

use super::*;
use crate::{IntroduceError, KeyRing, SealPurpose};

/// A timeout that is long enough for a busy machine.
const TIMEOUT: Duration = Duration::from_secs(30);

/// An envelope that counts the packets (`counts[0]`) and bytes (`counts[1]`) that it seals.
struct CountingEnvelope {
    sealer: Sealer,
    counts: Arc<[AtomicU64; 2]>,
}

impl PacketCipher for CountingEnvelope {
    fn seal(&mut self, packet: &[u8]) -> Vec<u8> {
        let sealed = self.sealer.seal(SystemTime::now(), packet);
        self.counts[0].fetch_add(1, Ordering::Relaxed);
        self.counts[1].fetch_add(sealed.len() as u64, Ordering::Relaxed);
        sealed
    }

    fn open(&mut self, _: SocketAddr, datagram: &[u8]) -> Option<Vec<u8>> {
        self.sealer.open(SystemTime::now(), datagram).ok().map(|opened| opened.payload)
    }
}

fn sealer(cluster: &str) -> Sealer {
    Sealer::new(&KeyRing::for_tests(cluster), SealPurpose::Gossip)
}

/// The connections between the nodes of a test.
#[derive(Default)]
struct TestNetwork {
    clusters: Mutex<BTreeMap<Arc<str>, MembershipHandle>>,
    refused: Mutex<BTreeSet<Arc<str>>>,
}

#[dyn_async]
impl Introduce for TestNetwork {
    fn revision(&self) -> u64 {
        0
    }

    async fn introduce(
        &self,
        me: &Member,
        to: &MemberId,
        _: Duration,
    ) -> Result<MemberProperties, IntroduceError> {
        if self.refused.lock().unwrap().contains(&to.name) {
            return Err(IntroduceError::Refused("it has another bucket".to_owned()));
        }
        let Some(other) = self.clusters.lock().unwrap().get(&to.name).cloned() else {
            return Err(IntroduceError::Unreachable("nobody is there".into()));
        };
        other.update_properties(&me.id, me.properties.clone());
        Ok(other.me().properties)
    }
}

struct TestNode {
    cluster: MembershipHandle,
    id: MemberId,
    tasks: TaskGroup,
    counts: Arc<[AtomicU64; 2]>,
}

impl TestNetwork {
    async fn start(self: &Arc<Self>, name: &str, generation: u64) -> TestNode {
        let socket = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
        let gossip = socket.local_addr().unwrap();
        let id = MemberId { name: name.into(), generation, gossip, port: gossip };
        let tasks = TaskGroup::new("test");
        let own = || MemberProperties { version: "1".to_owned(), ..MemberProperties::default() };
        let counts = Arc::<[AtomicU64; 2]>::default();
        let envelope = CountingEnvelope { sealer: sealer("test"), counts: Arc::clone(&counts) };
        let introduce: Arc<dyn Introduce> = Arc::clone(self) as _;
        let cluster =
            MembershipHandle::start(id.clone(), socket, envelope, introduce, Arc::new(own), &tasks)
                .unwrap();
        self.clusters.lock().unwrap().insert(Arc::clone(&id.name), cluster.clone());
        TestNode { cluster, id, tasks, counts }
    }
}

impl TestNode {
    async fn wait_for_view(&self, condition: impl FnMut(&Arc<ClusterView>) -> bool) {
        let seen = time::timeout(TIMEOUT, async {
            self.cluster.view().wait_for(condition).await.map(drop)
        });
        seen.await.expect("it is seen in time").unwrap();
    }

    async fn discover(&self, other: &Self) {
        self.cluster.candidates().send(other.id.gossip).await.unwrap();
    }
}

fn names(view: &ClusterView) -> Vec<&str> {
    view.members().iter().map(|member| &*member.id.name).collect()
}

#[tokio::test(start_paused = true)]
async fn three_nodes_join_and_one_leaves() {
    let test_network = Arc::new(TestNetwork::default());
    let a = test_network.start("a", 1).await;
    let b = test_network.start("b", 1).await;
    let c = test_network.start("c", 1).await;
    b.discover(&a).await;
    c.discover(&b).await;
    for node in [&a, &b, &c] {
        node.wait_for_view(|view| names(view) == ["a", "b", "c"]).await;
    }
    c.cluster.set_leaving();
    c.wait_for_view(|view| view.own().properties.is_leaving).await;
    for node in [&a, &b] {
        node.wait_for_view(|view| view.members()[2].properties.is_leaving).await;
        // `a` and `b` remain as the two owners of any key.
        assert_eq!(node.cluster.view().borrow().owners(b"12345678").iter().flatten().count(), 2);
    }
    let before = Instant::now();
    c.cluster.leave().await;
    for node in [&a, &b] {
        node.wait_for_view(|view| names(view) == ["a", "b"]).await;
    }
    assert!(
        before.elapsed() < Duration::from_millis(2_500),
        "sooner than silence would be noticed"
    );
    for node in [a, b, c] {
        assert_eq!(node.tasks.shut_down(TIMEOUT).await, 0);
    }
}

#[tokio::test]
async fn refused_node_is_not_a_member() {
    let test_network = Arc::new(TestNetwork::default());
    test_network.refused.lock().unwrap().insert("foreign".into());
    let a = test_network.start("a", 1).await;
    let b = test_network.start("b", 1).await;
    let foreign = test_network.start("foreign", 1).await;
    foreign.discover(&a).await;
    b.discover(&foreign).await;
    for node in [&a, &b] {
        node.wait_for_view(|view| names(view) == ["a", "b"]).await;
    }
    foreign.wait_for_view(|view| names(view) == ["a", "b", "foreign"]).await;
    // Gossip knows the refused node, but the others' views exclude it.
    assert_eq!(names(&a.cluster.view().borrow()), ["a", "b"]);
    assert_eq!(names(&b.cluster.view().borrow()), ["a", "b"]);
}

#[tokio::test]
async fn node_restarted_at_another_address_replaces_its_old_identity() {
    let test_network = Arc::new(TestNetwork::default());
    let a = test_network.start("a", 1).await;
    let old = test_network.start("b", 1).await;
    a.discover(&old).await;
    a.wait_for_view(|view| names(view) == ["a", "b"]).await;
    let new = test_network.start("b", 2).await;
    new.discover(&a).await;
    a.wait_for_view(|view| view.members().iter().any(|member| member.id == new.id)).await;
    assert_eq!(names(&a.cluster.view().borrow()), ["a", "b"]);
}

#[tokio::test]
async fn older_node_of_one_name_is_alone_until_the_newer_leaves() {
    let test_network = Arc::new(TestNetwork::default());
    let a = test_network.start("a", 1).await;
    let old = test_network.start("b", 1).await;
    a.discover(&old).await;
    old.wait_for_view(|view| names(view) == ["a", "b"]).await;
    let new = test_network.start("b", 1_000_000).await;
    new.discover(&a).await;
    old.wait_for_view(|view| view.is_alone()).await;
    new.wait_for_view(|view| names(view) == ["a", "b"]).await;
    new.cluster.leave().await;
    old.wait_for_view(|view| names(view) == ["a", "b"]).await;
}

#[tokio::test]
async fn garbage_changes_nothing() {
    let test_network = Arc::new(TestNetwork::default());
    let a = test_network.start("a", 1).await;
    let b = test_network.start("b", 1).await;
    a.discover(&b).await;
    a.wait_for_view(|view| names(view) == ["a", "b"]).await;
    let before = a.cluster.view().borrow().clone();
    let socket = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
    for length in (0..2_000).step_by(7) {
        let garbage: Vec<u8> = (0..length).map(|_| rand::random()).collect();
        socket.send_to(&garbage, a.id.gossip).await.unwrap();
        // Also send garbage with a valid seal, and with another cluster's seal.
        socket
            .send_to(&sealer("test").seal(SystemTime::now(), &garbage), a.id.gossip)
            .await
            .unwrap();
        socket
            .send_to(&sealer("other").seal(SystemTime::now(), &garbage), a.id.gossip)
            .await
            .unwrap();
    }
    let c = test_network.start("c", 1).await;
    c.discover(&a).await;
    a.wait_for_view(|view| names(view) == ["a", "b", "c"]).await;
    assert_eq!(before.members(), &a.cluster.view().borrow().members()[..2]);
}

#[tokio::test]
async fn node_with_an_unspecified_address_cannot_start() {
    let socket = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
    let gossip = SocketAddr::from((Ipv4Addr::UNSPECIFIED, 7946));
    let id = MemberId { name: "a".into(), generation: 1, gossip, port: gossip };
    let tasks = TaskGroup::new("test");
    let test_network = Arc::new(TestNetwork::default());
    let own: OwnProperties = Arc::new(MemberProperties::default);
    let envelope = CountingEnvelope { sealer: sealer("test"), counts: Arc::default() };
    assert!(MembershipHandle::start(id, socket, envelope, test_network, own, &tasks).is_err());
    assert!(tasks.is_empty());
}

/// Joins `nodes` nodes through the first one and waits until all views are complete.
async fn start_cluster(nodes: usize) -> Vec<TestNode> {
    let test_network = Arc::new(TestNetwork::default());
    let mut cluster = Vec::new();
    for number in 0..nodes {
        cluster.push(test_network.start(&format!("node-{number}"), 1).await);
    }
    for node in &cluster[1..] {
        node.discover(&cluster[0]).await;
    }
    for node in &cluster {
        node.wait_for_view(|view| view.members().len() == nodes).await;
    }
    cluster
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn fifty_nodes_form_a_cluster() {
    start_cluster(50).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "a measurement of ten seconds: run it with --run-ignored=only --no-capture"]
async fn measure_idle_gossip_traffic() {
    let nodes = start_cluster(50).await;
    // Let the join traffic settle before measuring.
    time::sleep(Duration::from_secs(5)).await;
    let sent = |at: usize| {
        nodes.iter().map(|node| node.counts[at].load(Ordering::Relaxed)).sum::<u64>() as f64
    };
    let packets = sent(0);
    let bytes = sent(1);
    let quiet = std::time::Instant::now();
    time::sleep(Duration::from_secs(5)).await;
    let rate = |more: f64| more / quiet.elapsed().as_secs_f64() / nodes.len() as f64;
    let packets = rate(sent(0) - packets);
    let bytes = rate(sent(1) - bytes);
    println!(
        "idle, each of {} nodes sends {packets:.1} packets/s, {bytes:.0} bytes/s with seals",
        nodes.len()
    );
    assert!(packets < 30.0 && bytes < 20_000.0);
}
