//! Builds the routers of the node's port: gRPC services and HTTP routes for clients, and gRPC
//! services for peers.

mod tool_caches;

use std::{net::SocketAddr, sync::Arc};

use axum::{Extension, Router};
use bbb_access::{Audit, Gate, Identities, OutageGuard};
use bbb_assets::Assets;
use bbb_bucket::Bucket;
use bbb_digest::InstanceName;
use bbb_disk::Disk;
use bbb_distrust::Distrust;
use bbb_flags::Settings;
use bbb_grpc::{
    Budgets, Services,
    asset::AssetService,
    execution::{Execution, ExecutionSettings, Reuse},
    operations::Operations,
};
use bbb_health::{NodeHealth, WatchedBucket};
use bbb_node_rpc::{
    Fitness, ImagesService,
    work::{SchedulerHandle, WorkService},
};
use bbb_port::{CallMetrics, ClientTls, IsOwnMachine, Port, TlsFiles};
use bbb_rechecks::Rechecks;
use bbb_scheduler::WorkerOffer;
use bbb_store::{BackingStore, Instances, Stores, TreeCache, Trees};
use bbb_telemetry::Telemetry;
use bbb_tiers::Tiers;
use bbb_tool_caches::ToolCaches;
use bbb_tracker::Tracker;
use bbb_worker::NodeCoordinator;
use bbb_worker_gateway::Gateway;

use crate::{
    node::{
        addresses, build_events::BuildEvents, insight::Insight, live_logs::NodeLogs,
        membership::Membership, memory::MemorySplit, shutdown::RunningCalls,
        task_groups::TaskGroups,
    },
    operator::{
        NodeState, confirmation::Propagation, distrust, forget, identities, images::NodeImages,
        route_rules,
    },
};

/// The blob size limit with a bucket. It fits into S3's 10,000 parts at the default part size.
const MAX_BUCKET_BLOB_BYTES: u64 = 64 << 30;

/// The running components from which the services and the web UI are built.
#[derive(Clone, Copy)]
pub(crate) struct ServiceDependencies<'a> {
    pub(crate) settings: &'a Settings,
    pub(crate) memory: MemorySplit,
    pub(crate) disk: &'a Arc<Disk>,
    pub(crate) bucket: Option<&'a Arc<Bucket>>,
    pub(crate) tiers: Option<&'a Arc<Tiers>>,
    pub(crate) instances: &'a Arc<Instances>,
    pub(crate) coordinator: &'a Arc<NodeCoordinator>,
    pub(crate) scheduler: &'a SchedulerHandle,
    pub(crate) offer: &'a WorkerOffer,
    pub(crate) health: &'a NodeHealth,
    /// `None` outside a cluster.
    pub(crate) fitness: Option<&'a Arc<Fitness>>,
    pub(crate) tracker: &'a Tracker,
    pub(crate) rechecks: &'a Arc<Rechecks>,
    pub(crate) telemetry: &'a Arc<Telemetry>,
    pub(crate) logs: &'a NodeLogs,
    pub(crate) assets: &'a Assets,
    pub(crate) saves: &'a Arc<dyn bbb_tool_caches::SaveList>,
    pub(crate) images: &'a NodeImages,
    pub(crate) build_events: &'a BuildEvents,
    pub(crate) explainer: &'a bbb_misses::Explainer,
    pub(crate) inventory: &'a Arc<dyn bbb_inventory::Leader>,
    pub(crate) distrust: &'a Arc<Distrust>,
    pub(crate) audit: &'a Audit,
    pub(crate) identities: &'a Arc<Identities>,
    pub(crate) insight: &'a Insight,
    /// The membership and the store that serves peers.
    pub(crate) cluster: Option<(&'a Membership, &'a Arc<Tiers>)>,
}

impl ServiceDependencies<'_> {
    /// Builds the [`Gate`], which checks the permissions of clients and of the web UI before they
    /// get a store.
    pub(crate) fn gate(&self) -> Gate {
        let (identities, instances) = (Arc::clone(self.identities), Arc::clone(self.instances));
        Gate::for_clients(&self.settings.node_name, identities, self.audit.clone(), instances)
    }

    /// Decides which connections from this machine are its users'. `None` if the policy does not
    /// ask.
    pub(crate) fn own_machine(&self) -> Option<Arc<IsOwnMachine>> {
        let identities = Arc::clone(self.identities);
        let check = move |client, server| {
            identities.trusts_all_actions() || bbb_sandbox::is_outside_sandboxes(client, server)
        };
        self.settings.access.is_default().then(|| Arc::new(check) as _)
    }

    /// Builds the port with all its services. `bound` is its address.
    pub(crate) fn port(
        &self,
        gate: Gate,
        bound: SocketAddr,
        web_ui: Option<Router>,
        client_tls: Option<Arc<ClientTls>>,
        running_calls: &RunningCalls,
        groups: &TaskGroups,
    ) -> Port {
        let memory = self.memory;
        let budgets = Budgets::new(memory.requests_bytes, memory.uploads_bytes)
            .with_spools(Arc::clone(self.disk))
            .with_compressed_blobs(memory.compressed_bytes());
        let calls = CallMetrics::default();
        let outage = self.bucket.cloned().map(|bucket| {
            OutageGuard::new(Arc::new(WatchedBucket { bucket, health: self.health.clone() }))
        });
        let tool_caches = tool_caches::start(
            self,
            gate.clone(),
            outage.clone().unwrap_or_default(),
            &budgets,
            &groups.recording,
        );
        let routes =
            self.operator_routes(gate.clone(), bound, calls.clone(), Arc::clone(&tool_caches));
        let clients = self
            .client_services(&budgets, gate.clone(), running_calls)
            .with_outage_guard(outage, gate.clone())
            .with_service(self.gateway(gate, running_calls, groups).into_server())
            .with_operator_routes(routes, route_rules::RULES)
            .with_other_protocol(Arc::new(tool_caches::ToolCacheProtocol(tool_caches)))
            .with_web_ui(web_ui);
        let mut port = Port::new(memory.windows_bytes, clients)
            .with_metrics(calls)
            .with_own_machine(self.own_machine())
            .with_max_operations(memory.max_operations())
            .with_open_files(crate::process::open_files::limit());
        if let Some(tls) = client_tls {
            port = port.with_client_tls(tls);
        }
        if let Some((membership, tiers)) = self.cluster {
            // Other nodes upload nothing, so their upload budget is 0.
            let budgets = Budgets::new(memory.node_requests_bytes, 0);
            let mut services = self.peer_services(&budgets, membership, tiers);
            if let SchedulerHandle::Cluster(dispatch) = self.scheduler {
                let scheduler = Arc::clone(dispatch) as Arc<dyn bbb_node_rpc::work::Work>;
                services = services.with_service(WorkService::new(scheduler, &groups.scheduler));
            }
            if let Some(fitness) = self.fitness {
                services = services.with_service(fitness.service());
            }
            port = port
                .with_nodes(services, membership.server_tls())
                .on_refused_node(membership.refused_peer_logger());
        }
        port
    }

    /// All services for clients.
    fn client_services(&self, budgets: &Budgets, gate: Gate, calls: &RunningCalls) -> Services {
        let Self { settings, scheduler, logs, .. } = *self;
        let dispatch = scheduler.dispatch();
        let execution = execution_settings(settings, scheduler);
        let for_clients = bbb_grpc::Settings {
            client_results: settings.client_results,
            exec_enabled: execution.enabled,
            max_blob_bytes: max_blob_bytes(settings),
            tracker: self.tracker.clone(),
        };
        let reuse = settings.actions.reuse.map(|mode| {
            let bans = Arc::clone(&self.distrust.shortcut_bans);
            Reuse::new(mode, Arc::clone(self.instances), bans)
        });
        let all = Arc::clone(&logs.all);
        Services::with_logs(for_clients, budgets, gate.clone(), all)
            .with_health(self.health.healthz.clone())
            .with_service(
                Execution::new(gate.clone(), Arc::clone(&dispatch), execution)
                    .with_tracker(self.tracker.clone())
                    .with_builds(self.build_events.ingest.clone())
                    .with_reuse(reuse)
                    .with_running_calls(calls.of_clients.clone())
                    .with_cache_state(Arc::clone(self.distrust) as _)
                    .into_server(),
            )
            .with_service(
                Operations::new(gate.clone(), dispatch)
                    .with_tracker(self.tracker.clone())
                    .into_server(),
            )
            .with_build_events(self.build_events.ingest.clone())
            .with_assets(self.asset(gate))
    }

    /// The service for external workers.
    fn gateway(&self, gate: Gate, calls: &RunningCalls, groups: &TaskGroups) -> Gateway {
        Gateway {
            gate,
            dispatch: self.scheduler.dispatch(),
            inventory: Arc::clone(self.inventory),
            coordinator: Arc::clone(self.coordinator),
            images: Arc::clone(&self.images.shared),
            default_image: self.settings.images.default.clone(),
            running_calls: calls.on_external_workers.clone(),
            tasks: groups.scheduler.clone(),
        }
    }

    /// The Remote Asset API. Assets are fetched by whichever node owns them.
    fn asset(&self, gate: Gate) -> AssetService {
        let asset = AssetService::new(gate, self.assets.clone(), self.settings.client_results);
        match self.cluster {
            Some((membership, _)) => asset.with_forwarder(Arc::new(membership.asset_forwarder())),
            None => asset,
        }
    }

    /// All services for peers, including the check that they share the bucket and, under `/near`,
    /// reads from the local cache only.
    fn peer_services(
        &self,
        budgets: &Budgets,
        membership: &Membership,
        tiers: &Arc<Tiers>,
    ) -> Services {
        let Self { settings, disk, logs, .. } = *self;
        let max_blob_bytes = max_blob_bytes(settings);
        let instances = |store_of: Box<dyn Fn(&InstanceName) -> BackingStore + Send + Sync>| {
            let disk = Arc::clone(disk);
            Instances::new(move |name| {
                let BackingStore { cas, results } = store_of(name);
                let trees = Arc::new(TreeCache::new(0));
                let trees = Arc::new(Trees::new(name.clone(), Arc::clone(&cas), trees));
                // `records` only fills the field: no service for peers reads it.
                Stores { cas, action_cache: results, records: disk.records(name), trees }
            })
        };
        let tiers = Arc::clone(tiers);
        let shared = instances(Box::new(move |name| tiers.for_peers(name)));
        let local = Arc::clone(disk);
        let local_cache = instances(Box::new(move |name| BackingStore {
            cas: local.cas(name),
            results: local.action_cache(name),
        }));
        let shared = Gate::for_nodes(Arc::new(shared));
        let local_cache = Gate::for_nodes(Arc::new(local_cache));
        // `/near` needs a budget of its own. A peer's batch read holds reply memory here while this
        // node reads from another node's `/near`, so with one budget two nodes could deadlock. This
        // costs no extra memory: `/near` uses only its share for replies, which equals the share of
        // `budgets` for gzip, and nodes never send gzip.
        let local_budgets = Budgets::new(self.memory.node_requests_bytes / 2, 0);
        let accepts_pushes = false;
        Services::for_nodes(
            max_blob_bytes,
            budgets,
            shared.clone(),
            Some(Arc::clone(&logs.local) as _),
        )
        .with_service(
            AssetService::new(shared, self.assets.clone(), accepts_pushes).into_fetch_server(),
        )
        .with_service(membership.service(disk))
        .with_service(membership.shared_objects_service())
        .with_service(ImagesService::new(self.images.local.clone()))
        .with_services_under(
            "/near",
            Services::for_nodes_local(max_blob_bytes, &local_budgets, local_cache),
        )
    }

    /// The HTTP routes for operators and for the subcommands.
    fn operator_routes(
        &self,
        gate: Gate,
        bound: SocketAddr,
        calls: CallMetrics,
        tool_caches: Arc<ToolCaches>,
    ) -> Router {
        let settings = self.settings;
        let state = NodeState {
            offer: self.offer.clone(),
            health: self.health.clone(),
            disk: Arc::clone(self.disk),
            bucket: self.bucket.cloned(),
            tiers: self.tiers.cloned(),
            cluster: self.cluster.map(|(membership, _)| membership.cluster_info()),
            scheduler: self.scheduler.clone(),
            worker_metrics: self.images.metrics.clone(),
            calls,
            tool_caches,
            tracker: self.tracker.clone(),
            rechecks: Arc::clone(self.rechecks),
            telemetry: Arc::clone(self.telemetry),
            insight: self.insight.clone(),
            events: self.build_events.clone(),
        };
        state
            .routes()
            .merge(self.health.routes())
            .merge(addresses::routes(self.cluster.map(|(membership, _)| membership.view())))
            .merge(self.images.routes(gate.clone(), Arc::clone(self.distrust)))
            .merge(identities::routes(gate.clone(), settings, bound, self.scheduler.clone()))
            .merge(distrust::cutoff_routes(
                Arc::clone(self.distrust),
                self.audit.clone(),
                settings.client_results,
            ))
            .merge(distrust::writer_routes(gate, self.insight.index.clone()))
            .merge(forget::routes(
                self.insight.index.clone(),
                self.build_events.builds.clone(),
                self.audit.clone(),
                settings.client_results,
            ))
            .layer(Extension(Propagation {
                fitness: self.fitness.cloned(),
                has_bucket: self.bucket.is_some(),
            }))
    }
}

/// How the node admits actions.
pub(crate) fn execution_settings(
    settings: &Settings,
    scheduler: &SchedulerHandle,
) -> ExecutionSettings {
    ExecutionSettings {
        action_timeout: settings.action_timeout,
        max_action_timeout: settings.max_action_timeout,
        // A node without slots still accepts actions if other members can run them.
        enabled: settings.worker_slots > 0 || matches!(scheduler, SchedulerHandle::Cluster(_)),
    }
}

/// The blob size limit. With a bucket, a blob need not fit into the local cache.
pub(crate) fn max_blob_bytes(settings: &Settings) -> u64 {
    match settings.bucket {
        Some(_) => MAX_BUCKET_BLOB_BYTES,
        None => settings.cache_size_bytes / 2,
    }
}

/// Reads the certificates for clients.
pub(crate) fn client_tls(files: &TlsFiles) -> anyhow::Result<Arc<ClientTls>> {
    let mut tls = ClientTls::open(files.clone())?;
    tls.check_every = bbb_flags::test_timers::TIMEOUTS.shorten(tls.check_every);
    Ok(Arc::new(tls))
}
