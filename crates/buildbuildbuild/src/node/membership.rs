//! Makes a node a cluster member: starts gossip, discovery, the mTLS connections to peers and the
//! peer cache tier, and builds the cluster-wide dispatch, logs, assets and images on them.
//!
//! `node.rs` uses it on nodes that have a bucket and an address to advertise.

use std::{
    io,
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, Instant, SystemTime},
};

use anyhow::Context as _;
use bbb_bucket::{Bucket, NodeMark};
use bbb_disk::Disk;
use bbb_flags::{ClusterFlags, Settings};
use bbb_lifecycle::TaskGroup;
use bbb_logs::LocalLogs;
use bbb_membership::{
    BucketDiscovery, ClusterView, Discovery, DiscoveryContext, JoinList, KeyRing, ListedNodes,
    MemberAlerts, MemberId, MemberLoad, MemberProperties, MembershipHandle, NodeTls, OwnProperties,
    PacketCipher, RefusalLog, SealPurpose, Sealer, UdpAnnouncer,
};
use bbb_node_rpc::{
    Connections, Fitness, FitnessSources, Introductions, LocalNode, NodeServer, NodeService,
    PeerStats, PeerTier, PeerTierSettings, ReadingPeers, SharedImages, SharedLogs,
    SharedObjectsServer, SharedObjectsService,
    assets::SharedAssets,
    work::{ClusterDispatch, MakeScheduler, PeerTransport, WorkSettings},
};
use bbb_port::Health;
use bbb_registry::Registries;
use bbb_scheduler::findings::Unfitness;
use bbb_sync::{unix_ms, wall_clock};
use tokio::{net::UdpSocket, sync::watch, time::sleep};

use crate::node::{addresses, assets::AssetForwarder, cluster_key};

/// How soon a node begins to listen to pending writes after its first client.
const CHOOSE_LISTENING_EVERY: Duration = Duration::from_secs(1);

/// The cluster components of a node.
pub(crate) struct Membership {
    cluster: MembershipHandle,
    connections: Arc<Connections>,
    tier: Arc<PeerTier>,
    /// The handshake in which nodes exchange their properties and check that they share a bucket.
    introductions: Arc<Introductions>,
    tls: NodeTls,
    ring: KeyRing,
    bound: SocketAddr,
    mark: NodeMark,
    listed: ListedNodes,
    advertised: Arc<AdvertisedProperties>,
}

/// The properties that this node advertises.
struct AdvertisedProperties {
    fixed: MemberProperties,
    load: watch::Sender<MemberLoad>,
    alerts: watch::Sender<Arc<MemberAlerts>>,
    is_leaving: AtomicBool,
    /// Why the node has stepped aside.
    unfit: watch::Sender<Option<Unfitness>>,
}

impl AdvertisedProperties {
    fn new(settings: &Settings) -> Self {
        let fixed = MemberProperties {
            version: bbb_client::VERSION.to_owned(),
            slots: u32::try_from(settings.worker_slots).unwrap_or(u32::MAX),
            platform: settings.platform.iter().cloned().collect(),
            zone: settings.placement.zone.clone(),
            is_preemptible: settings.placement.is_preemptible,
            ..MemberProperties::default()
        };
        let load = watch::Sender::new(MemberLoad::default());
        let is_leaving = AtomicBool::new(false);
        Self {
            fixed,
            load,
            alerts: watch::Sender::default(),
            is_leaving,
            unfit: watch::Sender::default(),
        }
    }

    fn properties(&self) -> MemberProperties {
        let is_stopping = self.is_leaving.load(Ordering::Relaxed);
        let unfit = self.unfit.borrow().clone().filter(|_| !is_stopping).map(|it| it.cause);
        MemberProperties {
            load: *self.load.borrow(),
            alerts: Arc::clone(&self.alerts.borrow()),
            is_leaving: is_stopping || unfit.is_some(),
            unfit,
            public_addresses: addresses::of_host().unwrap_or_default(),
            ..self.fixed.clone()
        }
    }
}

/// The cluster's state, as the routes for operators show it.
#[derive(Clone)]
pub(crate) struct ClusterInfo {
    /// The cluster's name.
    pub(crate) name: String,
    pub(crate) members: MembershipHandle,
    /// Counters of peer traffic.
    pub(crate) stats: Arc<dyn Fn() -> PeerStats + Send + Sync>,
}

impl Membership {
    /// Starts gossip and the peer connections, in the task groups `gossip` and `peers`. `listening`
    /// is the node's TCP address. `hints_bytes` is the memory for hints about which node caches a
    /// blob. Discovery starts later, in [`Self::start_discovery`].
    ///
    /// The node writes a mark object to the bucket, and names it when it introduces itself to a
    /// peer. The peer thereby checks that both use the same bucket.
    ///
    /// # Errors
    /// If the gossip socket cannot be bound, or the node's mark cannot be written to the bucket.
    pub(crate) async fn start(
        flags: &ClusterFlags,
        settings: &Settings,
        listening: SocketAddr,
        bucket: &Arc<Bucket>,
        hints_bytes: u64,
        (gossip, peers): (&TaskGroup, &TaskGroup),
    ) -> anyhow::Result<Self> {
        let ring = cluster_key::ring(flags, bucket, peers).await?;
        let tls = NodeTls::new(&ring).context("cannot generate the node's certificates")?;
        let (socket, bound) = bind_gossip(flags).await?;
        let me = MemberId {
            name: settings.node_name.as_str().into(),
            generation: unix_ms(wall_clock()),
            gossip: flags.advertised_gossip(bound),
            port: flags.advertised_port(listening),
        };
        let advertised = Arc::new(AdvertisedProperties::new(settings));
        let own: OwnProperties = {
            let advertised = Arc::clone(&advertised);
            Arc::new(move || advertised.properties())
        };
        let mark = bucket
            .publish_mark(peers)
            .await
            .context("cannot write this node's mark to the bucket")?;
        let connections = Connections::new(tls.client(), NodeTls::server_name(), peers);
        let write_back_nodes = bbb_node_rpc::WriteBackNodes::new(Arc::clone(&connections), peers);
        let introductions = Introductions::new(
            Arc::clone(bucket),
            mark,
            Arc::clone(&own),
            Arc::clone(&connections),
            Arc::clone(&write_back_nodes),
        );
        let envelope = GossipEnvelope {
            sealer: Sealer::new(&ring, SealPurpose::Gossip),
            refused: RefusalLog::new("gossip packet"),
        };
        let introduce = Arc::clone(&introductions);
        let cluster = MembershipHandle::start(me, socket, envelope, introduce, own, gossip)?;
        link_introductions(&introductions, &cluster, peers);
        bucket.set_peers(Box::new(introductions.reading_peers(cluster.view())));
        connections.follow(cluster.view(), peers);
        let listed = flags.autojoin_s3.as_ref().map(|_| ListedNodes::unknown()).unwrap_or_default();
        let tier = PeerTier::new(
            &PeerTierSettings { hints_bytes, listed: listed.clone() },
            Arc::clone(bucket) as _,
            cluster.view(),
            Arc::clone(&connections),
            write_back_nodes,
            peers,
        );
        if settings.bucket.as_ref().is_some_and(|bucket| bucket.write_back) {
            start_meetings(&tier, flags, peers);
        }
        Ok(Self {
            cluster,
            connections,
            tier,
            introductions,
            tls,
            ring,
            bound,
            mark,
            listed,
            advertised,
        })
    }

    /// Starts the configured discovery methods in `tasks`.
    ///
    /// # Errors
    /// If `--join` is unusable.
    pub(crate) fn start_discovery(
        &self,
        flags: &ClusterFlags,
        bucket: &Bucket,
        tasks: &TaskGroup,
    ) -> anyhow::Result<()> {
        let mut methods: Vec<(&'static str, Box<dyn Discovery>)> = Vec::new();
        if !flags.join.is_empty() {
            let list = JoinList::new(flags.join.clone(), self.bound).context("--join")?;
            methods.push(("join", Box::new(list)));
        }
        if !flags.autojoin_udp.is_empty() {
            let udp = UdpAnnouncer::new(flags.autojoin_udp.clone(), &self.ring);
            methods.push(("autojoin udp", Box::new(udp)));
        }
        if let Some(key) = &flags.autojoin_s3 {
            let list = BucketDiscovery::new(bucket.objects(), bucket.key(key).as_ref(), &self.ring);
            methods.push(("autojoin s3", Box::new(list.counting_in(self.listed.clone()))));
        }
        for (name, discovery) in methods {
            tracing::info!("Looking for other nodes by {discovery}");
            let context =
                DiscoveryContext::new(self.cluster.view(), self.cluster.candidates(), tasks.stop());
            tasks.spawn(name, async move { discovery.run(context).await });
        }
        Ok(())
    }

    /// Starts cluster-wide dispatch in `scheduler`. Its peer streams run in `peers`.
    pub(crate) fn cluster_dispatch(
        &self,
        start: MakeScheduler,
        inventory: Arc<bbb_inventory::Keeper>,
        scheduler: &TaskGroup,
        peers: &TaskGroup,
    ) -> Arc<ClusterDispatch> {
        let transport = PeerTransport::new(Arc::clone(&self.connections), peers);
        let settings = WorkSettings {
            scheduler: start,
            inventory: Some(inventory),
            ..WorkSettings::default()
        };
        ClusterDispatch::start(settings, self.cluster.view(), transport, scheduler)
    }

    /// The part that decides when this node steps aside.
    pub(crate) fn fitness(
        &self,
        node: impl LocalNode,
        dispatch: Arc<ClusterDispatch>,
    ) -> Arc<Fitness> {
        Fitness::new(FitnessSources {
            node: Arc::new(node),
            introductions: Arc::clone(&self.introductions),
            dispatch,
            view: self.view(),
            unfit: self.advertised.unfit.clone(),
        })
    }

    /// This node's object in the bucket.
    pub(crate) const fn mark(&self) -> NodeMark {
        self.mark
    }

    /// Has the cause while this node has stepped aside.
    pub(crate) fn unfit(&self) -> watch::Receiver<Option<Unfitness>> {
        self.advertised.unfit.subscribe()
    }

    /// Forwards each asset fetch to the node that owns the asset.
    pub(crate) fn asset_forwarder(&self) -> AssetForwarder {
        AssetForwarder(SharedAssets::new(self.cluster.view(), Arc::clone(&self.connections)))
    }

    /// Forwards each image pull to the node that owns the image.
    pub(crate) fn cluster_images(&self, local: Registries) -> SharedImages {
        SharedImages::new(local, self.cluster.view(), Arc::clone(&self.connections))
    }

    pub(crate) const fn cluster(&self) -> &MembershipHandle {
        &self.cluster
    }

    /// Subscribes to the cluster view.
    pub(crate) fn view(&self) -> watch::Receiver<Arc<ClusterView>> {
        self.cluster.view()
    }

    /// The logs of all nodes, `local` being those of this one.
    pub(crate) fn cluster_logs(&self, local: &Arc<LocalLogs>) -> SharedLogs {
        SharedLogs::new(Arc::clone(local), self.cluster.view(), Arc::clone(&self.connections))
    }

    /// Where to publish the load that this node advertises.
    pub(crate) fn load(&self) -> watch::Sender<MemberLoad> {
        self.advertised.load.clone()
    }

    /// Where to publish the alerts that this node advertises.
    pub(crate) fn alerts(&self) -> watch::Sender<Arc<MemberAlerts>> {
        self.advertised.alerts.clone()
    }

    /// The cluster's keys.
    pub(crate) const fn ring(&self) -> &KeyRing {
        &self.ring
    }

    /// Where gossip listens.
    pub(crate) const fn bound(&self) -> SocketAddr {
        self.bound
    }

    /// The tier of the cache that members share.
    pub(crate) const fn tier(&self) -> &Arc<PeerTier> {
        &self.tier
    }

    /// The service for peer calls other than blobs and results.
    pub(crate) fn service(&self, disk: &Arc<Disk>) -> NodeServer<NodeService> {
        NodeService::new(
            Arc::clone(disk) as _,
            Arc::clone(&self.tier),
            Arc::clone(&self.introductions),
        )
    }

    /// The peers that read the bucket for this node while it cannot.
    pub(crate) fn reading_peers(&self) -> ReadingPeers {
        self.introductions.reading_peers(self.view())
    }

    /// The service that reads the bucket for peers that cannot.
    pub(crate) fn shared_objects_service(&self) -> SharedObjectsServer<SharedObjectsService> {
        self.introductions.shared_objects_service(&super::folders::SHARED_FOLDERS)
    }

    /// The mTLS configuration for incoming connections from peers.
    pub(crate) fn server_tls(&self) -> Arc<rustls::ServerConfig> {
        self.tls.server()
    }

    /// A callback that logs peers that fail authentication.
    pub(crate) fn refused_peer_logger(&self) -> impl Fn(SocketAddr, &io::Error) + use<> {
        let tls = self.tls.clone();
        let refused = RefusalLog::new("node");
        move |from, error| refused.warn(Instant::now(), from.ip(), &tls.explain(error))
    }

    /// The data for the page `/cluster`.
    pub(crate) fn cluster_info(&self) -> ClusterInfo {
        let tier = Arc::clone(&self.tier);
        ClusterInfo {
            name: self.ring.cluster_name().to_owned(),
            members: self.cluster.clone(),
            stats: Arc::new(move || tier.stats()),
        }
    }

    /// Announces that this node is leaving, so that peers stop routing requests to it.
    pub(crate) fn set_leaving(&self) {
        self.advertised.is_leaving.store(true, Ordering::Relaxed);
        self.cluster.set_leaving();
    }

    /// Leaves the cluster.
    pub(crate) async fn leave(&self) {
        self.cluster.leave().await;
    }
}

async fn bind_gossip(flags: &ClusterFlags) -> anyhow::Result<(UdpSocket, SocketAddr)> {
    let socket = UdpSocket::bind(flags.bind).await.with_context(|| {
        format!("cannot listen on {} for gossip (--bind_host, --bind_port); use a free port and a local address", flags.bind)
    })?;
    let bound = socket.local_addr().context("cannot get the address of the gossip socket")?;
    Ok((socket, bound))
}

/// Tells the gossip what introductions reveal, and tells the introductions who the members are.
fn link_introductions(
    introductions: &Arc<Introductions>,
    cluster: &MembershipHandle,
    peers: &TaskGroup,
) {
    let for_updates = cluster.clone();
    introductions.on_introduction(move |member, properties| {
        for_updates.update_properties(member, properties);
    });
    let for_retries = cluster.clone();
    introductions.on_repeat_needed(move |member| for_retries.introduce_again(member));
    introductions.follow(cluster.view(), peers);
}

/// Encrypts and authenticates gossip packets with the cluster's keys.
struct GossipEnvelope {
    sealer: Sealer,
    refused: RefusalLog,
}

impl PacketCipher for GossipEnvelope {
    fn seal(&mut self, packet: &[u8]) -> Vec<u8> {
        self.sealer.seal(SystemTime::now(), packet)
    }

    fn open(&mut self, from: SocketAddr, datagram: &[u8]) -> Option<Vec<u8>> {
        match self.sealer.open(SystemTime::now(), datagram) {
            Ok(opened) => Some(opened.payload),
            Err(refusal) => {
                self.refused.packet(from, refusal);
                None
            }
        }
    }
}

/// Holds the node's lookups at its start if it looks for other nodes, and after each pause.
fn start_meetings(tier: &Arc<PeerTier>, flags: &ClusterFlags, tasks: &TaskGroup) {
    if flags.autojoin_s3.is_some() || !flags.join.is_empty() || !flags.autojoin_udp.is_empty() {
        tier.hold_lookups();
    }
    tasks.spawn_until_stop("pauses", Arc::clone(tier).meet_after_pauses());
}

/// Has the node hear of each pending write only while its role needs that. Never returns.
pub(super) async fn choose_listening(tier: Arc<PeerTier>, health: Health) {
    loop {
        tier.choose_listening(health.has_had_clients());
        sleep(CHOOSE_LISTENING_EVERY).await;
    }
}
