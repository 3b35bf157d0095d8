//! The second step of a node's startup: starts the components between the stores and the port. They
//! are the scheduler, the recording of actions, live logs, build events, remote assets and image
//! pulls.

use std::sync::Arc;

use anyhow::Context as _;
use bbb_assets::Assets;
use bbb_flags::{Settings, test_timers};
use bbb_grpc::execution::Reruns;
use bbb_health::NodeHealth;
use bbb_inventory::{Keeper, Leader};
use bbb_lifecycle::TaskGroup;
use bbb_misses::{Explainer, Sources};
use bbb_node_rpc::{Fitness, work::SchedulerHandle};
use bbb_platform::{CONTAINERS, implied_offers, names::DEVICE};
use bbb_rechecks::Rechecks;
use bbb_registry::Registries;
use bbb_scheduler::{Demand, MAX_SLOTS, Platform, WorkerOffer, core::Limits};
use bbb_store::Instances;
use bbb_telemetry::{Telemetry, TraceExporter};
use bbb_tracker::Tracker;
use bbb_worker::{MAX_SLOTS_PER_CORE, NodeCoordinator, default_prefetch};

use super::{
    coordinator::coordinator,
    data::{NodeStores, instances},
    folders::{inventory_folder, object_folder},
};
use crate::{
    node::{
        assets::origins,
        build_events::BuildEvents,
        estimates,
        live_logs::NodeLogs,
        membership::Membership,
        sampling::Sampler,
        services::{self, ServiceDependencies},
        spares,
        task_groups::TaskGroups,
    },
    operator::images::NodeImages,
};

/// The running components that the worker and the services use.
pub(super) struct Components {
    pub(super) scheduler: SchedulerHandle,
    /// The way to the leader's inventory of tools.
    pub(super) inventory: Arc<dyn Leader>,
    pub(super) instances: Arc<Instances>,
    /// Stores the results and logs of this node's worker and of external workers.
    pub(super) coordinator: Arc<NodeCoordinator>,
    pub(super) offer: WorkerOffer,
    pub(super) logs: NodeLogs,
    pub(super) images: NodeImages,
    pub(super) telemetry: Arc<Telemetry>,
    pub(super) tracker: Tracker,
    rechecks: Arc<Rechecks>,
    build_events: BuildEvents,
    /// Finds the causes of cache misses.
    explainer: Explainer,
    assets: Assets,
    /// Takes the calls of `run` whose saves get spare runners.
    saves: Arc<dyn bbb_tool_caches::SaveList>,
}

impl Components {
    pub(super) fn start(
        settings: &Settings,
        stores: &NodeStores,
        groups: &TaskGroups,
    ) -> anyhow::Result<Self> {
        let NodeStores { memory, disk, .. } = stores;
        let bucket = stores.bucket.as_ref();
        let membership = stores.membership.as_ref();
        let (scheduler, inventory) = start_scheduling(settings, stores, groups)?;
        stores.distrust.inventory.follow(Arc::clone(&inventory), &groups.scheduler);
        let telemetry = telemetry(settings, &groups.insight)?;
        let (tracker, rechecks, instances) =
            start_tracking(settings, stores, &scheduler, &telemetry, groups);
        let offer = offer(settings)?;
        start_sampling(stores, &scheduler, &offer, groups);
        let name = &settings.node_name;
        let stop = groups.log_readers.stop();
        let logs = NodeLogs::start(name, disk, bucket, membership, &instances, &groups.tiers, stop)
            .context(
                "cannot create the log folder (--cache_dir); check its permissions and free space",
            )?;
        let view = membership.map(Membership::view);
        let build_events =
            BuildEvents::start(settings, stores, &instances, view, memory.events_bytes, groups)?;
        let explainer = explainer(settings, stores, &instances, &build_events, &tracker, groups);
        let (assets, images) = start_downloads(settings, stores, &instances, groups)?;
        stores.distrust.tags.resolve_with(&images.shared);
        let store = object_folder(bucket, disk, spares::FOLDER)
            .context("cannot use the folder for the list of saves (--cache_dir)")?;
        let reruns = reruns(settings, stores, &scheduler, &instances);
        Ok(Self {
            saves: spares::start(store, scheduler.clone(), reruns, &groups.recording),
            coordinator: Arc::new(coordinator(
                name,
                stores,
                &instances,
                &logs,
                &rechecks,
                &groups.recording,
            )),
            scheduler,
            inventory,
            instances,
            offer,
            logs,
            images,
            telemetry,
            tracker,
            rechecks,
            build_events,
            explainer,
            assets,
        })
    }

    /// Borrows the components for the gRPC services and the web UI.
    pub(super) fn dependencies<'a>(
        &'a self,
        settings: &'a Settings,
        stores: &'a NodeStores,
        health: &'a NodeHealth,
        fitness: Option<&'a Arc<Fitness>>,
    ) -> ServiceDependencies<'a> {
        ServiceDependencies {
            settings,
            memory: stores.memory,
            disk: &stores.disk,
            bucket: stores.bucket.as_ref(),
            tiers: stores.tiers.as_ref(),
            instances: &self.instances,
            coordinator: &self.coordinator,
            scheduler: &self.scheduler,
            inventory: &self.inventory,
            offer: &self.offer,
            health,
            fitness,
            tracker: &self.tracker,
            rechecks: &self.rechecks,
            telemetry: &self.telemetry,
            logs: &self.logs,
            assets: &self.assets,
            saves: &self.saves,
            images: &self.images,
            build_events: &self.build_events,
            explainer: &self.explainer,
            distrust: &stores.distrust,
            audit: &stores.audit,
            identities: &stores.identities,
            insight: &stores.insight,
            cluster: stores.membership.as_ref().zip(stores.tiers.as_ref()),
        }
    }
}

/// Starts the tracker and the rechecks, and opens the instances, which report to the tracker.
fn start_tracking(
    settings: &Settings,
    stores: &NodeStores,
    scheduler: &SchedulerHandle,
    telemetry: &Arc<Telemetry>,
    groups: &TaskGroups,
) -> (Tracker, Arc<Rechecks>, Arc<Instances>) {
    let history_bytes = stores.memory.history_bytes() as usize;
    let rechecks = Arc::new(Rechecks::default());
    let tracker = Tracker::new(
        stores.insight.recorder.clone(),
        Arc::clone(telemetry),
        scheduler.dispatch(),
        Arc::clone(&stores.redaction),
        history_bytes,
        Arc::clone(&rechecks) as _,
    );
    let instances = instances(settings, stores, tracker.clone());
    tracker.spawn(Arc::clone(&instances), &groups.recording);
    let shortcut_bans = Arc::clone(&stores.distrust.shortcut_bans);
    let on_wrong_result = move |writer: &_, row: &_| shortcut_bans.ban_shortcut_of(writer, row);
    rechecks.spawn(
        settings.access.recheck_every,
        reruns(settings, stores, scheduler, &instances),
        scheduler.dispatch(),
        stores.insight.recorder.clone(),
        on_wrong_result,
        &groups.recording,
    );
    (tracker, rechecks, instances)
}

fn reruns(
    settings: &Settings,
    stores: &NodeStores,
    scheduler: &SchedulerHandle,
    instances: &Arc<Instances>,
) -> Reruns {
    Reruns::new(
        Arc::clone(instances),
        services::execution_settings(settings, scheduler),
        Arc::clone(&stores.distrust) as _,
        Arc::clone(&stores.identities),
    )
}

/// Starts to record the load of this node and of the worker pools at intervals.
fn start_sampling(
    stores: &NodeStores,
    scheduler: &SchedulerHandle,
    offer: &WorkerOffer,
    groups: &TaskGroups,
) {
    let sampler = Sampler {
        recorder: stores.insight.recorder.clone(),
        scheduler: scheduler.clone(),
        disk: Arc::clone(&stores.disk),
        bucket: stores.bucket.clone(),
        peers: stores.membership.as_ref().map(|membership| Arc::clone(membership.tier())),
        offer: offer.clone(),
    };
    sampler.spawn(&groups.recording);
}

/// Starts the two parts that download from other servers: remote assets and container images.
fn start_downloads(
    settings: &Settings,
    stores: &NodeStores,
    instances: &Arc<Instances>,
    groups: &TaskGroups,
) -> anyhow::Result<(Assets, NodeImages)> {
    let membership = stores.membership.as_ref();
    let max_bytes = services::max_blob_bytes(settings);
    let origins = || origins(&settings.fetch, membership.map(Membership::view));
    let assets = Assets::new(
        Arc::clone(instances),
        Arc::clone(&stores.disk),
        origins(),
        Some(Arc::clone(&stores.distrust) as _),
        max_bytes,
        &groups.assets,
    );
    let registries = Registries::new(
        Arc::clone(instances),
        Arc::clone(&stores.disk),
        origins(),
        &groups.assets,
        registry_settings(settings, max_bytes)?,
    );
    Ok((assets, NodeImages::new(registries, membership)))
}

/// A packed image may have at most `max_bytes`, the size of the largest blob.
fn registry_settings(
    settings: &Settings,
    max_bytes: u64,
) -> anyhow::Result<bbb_registry::Settings> {
    let mut registry = settings.images.registry_settings()?;
    registry.max_packed_bytes = registry.max_packed_bytes.min(max_bytes);
    registry.tag_fresh_for = test_timers::TAGS.shorten(registry.tag_fresh_for);
    Ok(registry)
}

/// Starts this node's own scheduler, or its share of the cluster's. The leader also keeps the
/// inventory of tools.
fn start_scheduling(
    settings: &Settings,
    stores: &NodeStores,
    groups: &TaskGroups,
) -> anyhow::Result<(SchedulerHandle, Arc<dyn Leader>)> {
    let limits = Limits {
        unfinished: stores.memory.max_scheduled(),
        worker_wait: settings.worker_wait,
        slot_wait: settings.slot_wait,
        ..Limits::default()
    };
    let store = object_folder(stores.bucket.as_ref(), &stores.disk, estimates::FOLDER)
        .context("cannot use the folder for estimates (--cache_dir)")?;
    let start = estimates::scheduler_factory(limits, store);
    let keeper = Keeper::new(inventory_folder(stores.bucket.as_ref(), &stores.disk)?);
    let Some(membership) = &stores.membership else {
        keeper.lead(&groups.scheduler);
        return Ok((SchedulerHandle::Standalone(start(&groups.scheduler)), keeper));
    };
    let dispatch = membership.cluster_dispatch(start, keeper, &groups.scheduler, &groups.peers);
    Ok((SchedulerHandle::Cluster(Arc::clone(&dispatch)), dispatch))
}

/// Starts the analysis of cache misses, which also stores its results if rows are recorded.
fn explainer(
    settings: &Settings,
    NodeStores { insight, redaction, .. }: &NodeStores,
    instances: &Arc<Instances>,
    events: &BuildEvents,
    tracker: &Tracker,
    groups: &TaskGroups,
) -> Explainer {
    let sources = Sources {
        index: insight.index.clone(),
        builds: events.builds.clone(),
        instances: Arc::clone(instances),
        redaction: Arc::clone(redaction),
    };
    let explainer = Explainer::start(sources, &groups.event_maintenance);
    if insight.recorder.is_on() {
        let tracker = tracker.clone();
        let active = move || tracker.take_active_invocations();
        let node = settings.node_name.clone();
        explainer.spawn_recording(
            node,
            insight.row_writer.clone(),
            active,
            &groups.event_maintenance,
        );
    }
    explainer
}

/// Starts the export of traces, if configured.
fn telemetry(settings: &Settings, tasks: &TaskGroup) -> anyhow::Result<Arc<Telemetry>> {
    let start = |traces| TraceExporter::start(traces, &settings.node_name, tasks);
    let traces = settings.traces.clone().map(start).transpose();
    let traces = traces.context("cannot set up the client for --otlp_endpoint")?;
    Ok(Arc::new(Telemetry { traces, ..Telemetry::default() }))
}

/// The worker's offer to the scheduler: all cores, and the machine's memory minus `--memory`.
pub(super) fn offer(settings: &Settings) -> anyhow::Result<WorkerOffer> {
    let slots = u32::try_from(settings.worker_slots)?;
    let devices =
        settings.actions.devices.iter().map(|path| (DEVICE.to_owned(), path.display().to_string()));
    let given: Platform = settings.platform.iter().cloned().chain(devices).collect();
    let offer = WorkerOffer {
        platform: given.with(
            implied_offers(given.iter(), &settings.placement.pools)
                .chain(settings.actions.containers.then_some(CONTAINERS)),
        ),
        prefetch: default_prefetch(slots),
        // 0 means that the number of slots is fixed.
        max_slots: if settings.has_auto_slots {
            (slots * MAX_SLOTS_PER_CORE).min(MAX_SLOTS)
        } else {
            0
        },
        is_preemptible: settings.placement.is_preemptible,
        can_warm: true,
        gives_network: settings.sandbox_network,
        capacity: Demand {
            millicpus: 1000 * settings.cores as u64,
            memory_bytes: settings.machine_memory_bytes.saturating_sub(settings.memory_bytes),
        },
        ..WorkerOffer::of(settings.node_name.clone(), slots)
    };
    offer.with_named_capacity().context("--platform")
}
