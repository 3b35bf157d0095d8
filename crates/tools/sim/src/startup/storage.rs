//! Assembles a node's storage from the real tiers, bucket client and cluster cache, as
//! `node/data.rs` of the binary does.

use std::{
    sync::{Arc, Mutex, OnceLock},
    time::Duration,
};

use bbb_access::Gate;
use bbb_bucket::Bucket;
use bbb_digest::InstanceName;
use bbb_grpc::{Budgets, Services};
use bbb_lifecycle::TaskGroup;
use bbb_membership::{
    ClusterView, Introduce as _, MemberId, MemberProperties, SMALL_CLUSTER_PAUSE,
};
use bbb_node_rpc::{
    Connections, Fitness, FitnessSources, Introductions, NodeService, PeerTier, PeerTierSettings,
    PeerTimeouts, WriteBackNodes, work::ClusterDispatch,
};
use bbb_store::{BackingStore, Complete, Instances, Stores, TreeCache, Trees};
use bbb_sync::lock;
use bbb_tiers::{Tiers, TiersSettings, Upstream, WriteBackQueue, WriteBackSettings};
use futures::{FutureExt as _, future::join_all};
use tokio::{
    sync::{Notify, watch},
    time,
};

use crate::{
    Sabotage,
    dialer::SimulatedDialer,
    disk::Disk,
    node::{Cluster, Machine},
    storage::NodeStorage,
    vitals::Vitals,
    write_back,
};

/// Each memory limit of a node. The blobs of a simulation have a few bytes.
const MEMORY_BYTES: u64 = 1 << 20;
/// How often a node introduces itself to each member, as real nodes do.
const INTRODUCE_EVERY: Duration = Duration::from_secs(5);

/// What the services for peers are made of.
struct CacheParts {
    disk: Arc<Disk>,
    bucket: Arc<Bucket>,
    connections: Arc<Connections>,
    writers: Arc<WriteBackNodes>,
    peers: Arc<PeerTier>,
    tiers: Tiers,
    vitals: Arc<Vitals>,
    dispatch: Arc<ClusterDispatch>,
    may_step_aside: bool,
}

impl NodeStorage {
    pub(crate) fn start(
        cluster: &Arc<Cluster>,
        machine: &Machine,
        view: watch::Receiver<Arc<ClusterView>>,
        dispatch: Arc<ClusterDispatch>,
        tasks: &TaskGroup,
    ) -> (Arc<Self>, Arc<Vitals>) {
        let disk = Arc::clone(&machine.disk);
        let bucket = cluster.object_server.connect(machine.host, tasks);
        let vitals = Vitals::start(Arc::clone(&disk), bucket.objects(), tasks);
        let dialer = SimulatedDialer { cluster: Arc::clone(cluster), from: machine.host };
        let connections = Connections::over(Box::new(dialer), PeerTimeouts::default());
        connections.follow(view.clone(), tasks);
        let writers = WriteBackNodes::new(Arc::clone(&connections), tasks);
        let peers = PeerTier::new(
            &PeerTierSettings { hints_bytes: MEMORY_BYTES, ..PeerTierSettings::default() },
            Arc::clone(&bucket) as _,
            view.clone(),
            Arc::clone(&connections),
            Arc::clone(&writers),
            tasks,
        );
        let tiers = Tiers::start(
            &TiersSettings::default(),
            Arc::clone(&disk) as _,
            Upstream::Cluster(Arc::clone(&peers) as _),
            write_back_queue(cluster, machine),
            tasks,
        );
        if let Some(pending) = tiers.pending_entries()
            && cluster.sabotage != Some(Sabotage::HidePendingWriteBacks)
        {
            peers.share_pending(pending, tasks);
        }
        let seed = cluster.world.seed();
        let needs_meeting = seed & write_back::WRITE_BACK != 0 && machine.has_write_back
            || seed & crate::MAINTENANCE != 0;
        if needs_meeting && cluster.sabotage != Some(Sabotage::ServeBeforeMeeting) {
            meet_before_serving(&peers, tasks);
        }
        let instance = InstanceName::default();
        let results = peers.with_pending_results(&instance, tiers.action_cache(&instance));
        let mut stores =
            stores(&bucket, &instance, BackingStore { cas: tiers.cas(&instance), results });
        let Stores { cas, action_cache, trees, .. } = stores.clone();
        stores.action_cache = Arc::new(Complete::new(action_cache, cas, trees));
        let storage = Arc::new(Self {
            stores,
            pending: tiers.pending_entries(),
            view,
            services: OnceLock::new(),
            introduced: Mutex::default(),
        });
        let parts = CacheParts {
            disk,
            bucket,
            connections,
            writers,
            peers,
            tiers,
            vitals: Arc::clone(&vitals),
            dispatch,
            may_step_aside: cluster.sabotage != Some(Sabotage::NeverStepAside),
        };
        tasks.spawn("introductions", Arc::clone(&storage).join_cluster(parts, tasks.clone()));
        (storage, vitals)
    }

    /// Starts to serve peers, then introduces this node to every member, forever.
    ///
    /// The *mark* is an object that the node writes to the bucket. An introduction names it, so
    /// that the peer can check that both use the same bucket.
    async fn join_cluster(self: Arc<Self>, parts: CacheParts, tasks: TaskGroup) {
        let mark = loop {
            if let Ok(mark) = parts.bucket.publish_mark(&tasks).await {
                break mark;
            }
        };
        let introductions = Introductions::new(
            Arc::clone(&parts.bucket),
            mark,
            Arc::new(MemberProperties::default),
            Arc::clone(&parts.connections),
            Arc::clone(&parts.writers),
        );
        introductions.follow(self.view.clone(), &tasks);
        let fitness = Fitness::new(FitnessSources {
            node: Arc::clone(&parts.vitals) as _,
            introductions: Arc::clone(&introductions),
            dispatch: Arc::clone(&parts.dispatch),
            view: self.view.clone(),
            unfit: parts.vitals.unfit.clone(),
        });
        parts.vitals.fitness.get_or_init(|| Arc::downgrade(&fitness));
        if parts.may_step_aside {
            tasks.spawn("fitness", Arc::clone(&fitness).run());
        }
        let services = parts.services(&introductions).with_service(fitness.service());
        self.services.get_or_init(|| services.into_router(tasks.stop()));
        let repeat_needed = Arc::new(Notify::new());
        let needed = Arc::clone(&repeat_needed);
        introductions.on_repeat_needed(move |_| needed.notify_one());
        let mut view = self.view.clone();
        loop {
            let members = Arc::clone(&view.borrow_and_update());
            let introduce = async |id: &MemberId| {
                if introductions.introduce(members.own(), id, SMALL_CLUSTER_PAUSE).await.is_ok() {
                    lock(&self.introduced).insert(id.clone());
                }
            };
            let round: Vec<_> = members.others().map(|member| introduce(&member.id)).collect();
            join_all(round).await;
            tokio::select! {
                biased;
                _ = view.changed() => {}
                () = repeat_needed.notified() => {}
                () = time::sleep(INTRODUCE_EVERY) => {}
            }
        }
    }
}

impl CacheParts {
    fn services(self, introductions: &Arc<Introductions>) -> Services {
        let Self { disk, bucket, peers, tiers, .. } = self;
        let instance = InstanceName::default();
        let all_tiers = tiers.for_peers(&instance);
        let disk_only = BackingStore { cas: Arc::clone(&disk) as _, ..all_tiers.clone() };
        let gate = |backing_store| {
            let stores = stores(&bucket, &instance, backing_store);
            Gate::for_nodes(Arc::new(Instances::new(move |_| stores.clone())))
        };
        let budgets = Budgets::new(64 * MEMORY_BYTES, 0);
        let disk_only = Services::for_nodes_local(MEMORY_BYTES, &budgets, gate(disk_only));
        Services::for_nodes(MEMORY_BYTES, &budgets, gate(all_tiers), None)
            .with_service(NodeService::new(disk, peers, Arc::clone(introductions)))
            .with_services_under("/near", disk_only)
    }
}

fn meet_before_serving(peers: &Arc<PeerTier>, tasks: &TaskGroup) {
    peers.hold_lookups();
    let peers = Arc::clone(peers);
    tasks.spawn("meetings", async move {
        peers.meet_others(/* has_list */ false).await;
        peers.meet_after_pauses().await;
    });
}

fn write_back_queue(cluster: &Cluster, machine: &Machine) -> Option<Arc<WriteBackQueue>> {
    let mut settings = if machine.has_write_back {
        WriteBackSettings::default()
    } else {
        WriteBackSettings::leftovers()
    };
    if cluster.world.seed() & write_back::WRITE_BACK != 0 {
        settings.flush_every = write_back::FLUSH_EVERY;
    }
    // The simulated disk resumes at once and without fail.
    WriteBackQueue::open(settings, Arc::clone(&machine.disk) as _).now_or_never()?.ok()?
}

fn stores(bucket: &Arc<Bucket>, instance: &InstanceName, store: BackingStore) -> Stores {
    let BackingStore { cas, results } = store;
    let cache = Arc::new(TreeCache::new(MEMORY_BYTES));
    let trees = Arc::new(Trees::new(instance.clone(), Arc::clone(&cas), cache));
    Stores { cas, action_cache: results, records: bucket.records(instance), trees }
}
