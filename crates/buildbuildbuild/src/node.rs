//! The one place where a node is put together.
//!
//! Components know each other only by their traits. This file picks the implementations and the owner of each task;
//! `shutdown.rs` stops them.

use std::{io, net::SocketAddr, sync::Arc};

use anyhow::Context as _;
use bbb_cas::{TrustCutoff, Trusted};
use bbb_digest::InstanceName;
use bbb_lifecycle::{Signals, TaskGroup};
use bbb_peer::PeerTier;
use bbb_record::Tracker;
use bbb_scheduler::{Demand, Dispatch, Scheduler, WorkerOffer, core::Limits, steering::INPUT_ROOT};
use bbb_storage::{
    ActionCache, BackingStore, Bucket, BucketSettings, Cas, Complete, Disk, DiskSettings,
    Instances, LocalFiles, Stores, Synced, Tiered, TieredSettings, TreeCache, Trees,
    WriteBackSettings,
};
use bbb_telemetry::{Telemetry, TraceExporter};
use bbb_worker::{Keep, Local, Slots, default_prefetch};

use crate::{
    assets::assets,
    build_events::BuildEvents,
    distrust::{Cutoff, CutoffStore},
    flags::{BucketFlags, KeepExecRoot, Settings, remember_default_cache_size},
    groups::Groups,
    health::{NodeHealth, PeerSources},
    insight::Insight,
    listener::BoundPort,
    load::LoadSources,
    log_writer::LossyWriter,
    logs::NodeLogs,
    membership::Membership,
    memory::MemorySplit,
    open_files, pages, process,
    sampling::Sampler,
    service_manager,
    services::{self, Dependencies},
    shutdown::Shutdown,
    summary::{Bound, WorkerCapabilities, summary},
    terminated::RetryTerminated,
    work::Work,
};

/// The implementation behind the storage traits.
#[derive(Clone)]
enum Storage {
    /// The disk of this machine alone.
    Embedded(Arc<Disk>),
    /// The disk in front of a bucket.
    Tiered(Arc<Tiered>),
}

/// Runs a node until a signal ends it.
///
/// # Errors
/// If it cannot be started, or a part of it has failed.
pub async fn run(settings: Settings) -> anyhow::Result<()> {
    let client_tls = settings.tls.as_ref().map(services::client_tls).transpose()?;
    let mut signals = Signals::listen()?;
    let socket = BoundPort::bind(settings.listen)?;
    let bound = socket.address;
    let groups = Groups::new();
    let memory = memory_split(&settings);
    // Open the bucket first, so that its errors are reported before anything is created on disk.
    let bucket = match &settings.bucket {
        Some(flags) => tokio::select! {
            opened = open_bucket(flags, &settings, memory, &groups.bucket) => Some(opened?),
            signal = signals.next() => anyhow::bail!("received {signal} while probing the bucket"),
        },
        None => None,
    };
    let membership = join_cluster(&settings, bound, bucket.as_ref(), memory, &groups).await?;
    let disk = open_disk(&settings, memory, &groups.disk).await?;
    let insight =
        Insight::start(&settings, bucket.as_ref(), &disk, memory.insight_bytes, &groups.insight)?;
    let storage = match &bucket {
        Some(bucket) => {
            let tier = membership.as_ref().map(|membership| Arc::clone(membership.tier()));
            let bucket = Arc::clone(bucket);
            Storage::Tiered(tiers(&disk, bucket, tier, &settings, memory, &groups.tiers).await?)
        }
        None => Storage::Embedded(Arc::clone(&disk)),
    };
    let stored = CutoffStore::new(bucket.as_ref(), &settings.cache_dir);
    let cutoff = Cutoff::start(settings.distrust_results_before, stored, &groups.bucket).await?;
    let synced = must_sync(&settings).then_some(&disk);
    let limits = Limits { worker_wait: settings.worker_wait, ..Limits::default() };
    let work = match &membership {
        Some(membership) => {
            Work::Shared(membership.share_work(limits, &groups.scheduler, &groups.peers))
        }
        None => Work::Alone(Scheduler::start(&groups.scheduler, limits)),
    };
    let dispatch = work.dispatch();
    let recorder = insight.recorder.clone();
    let telemetry = telemetry(&settings, &groups.insight)?;
    let history_bytes = memory.history_bytes() as usize;
    let tracker =
        Tracker::new(recorder.clone(), Arc::clone(&telemetry), work.dispatch(), history_bytes);
    let instances = instances(&storage, synced, memory, Arc::clone(&cutoff) as _, tracker.clone());
    tracker.spawn(Arc::clone(&instances), &groups.recording);
    let offer = offer(&settings)?;
    let sampler = Sampler {
        recorder,
        work: work.clone(),
        disk: Arc::clone(&disk),
        bucket: bucket.clone(),
        offer: offer.clone(),
    };
    sampler.spawn(&groups.recording);
    let logs = NodeLogs::start(
        &settings.node_name,
        &disk,
        bucket.as_ref(),
        membership.as_ref(),
        &instances,
        &groups.tiers,
        groups.log_readers.stop(),
    )
    .context("cannot create the log folder (--cache_dir); check its permissions and free space")?;
    let build_events = BuildEvents::start(
        &settings,
        &insight,
        &instances,
        membership.as_ref().map(Membership::view),
        memory.events_bytes,
        &groups,
    )?;
    let assets = assets(
        &settings.fetch,
        &disk,
        bucket.as_ref(),
        membership.as_ref().map(Membership::view),
        &instances,
        services::max_blob_bytes(&settings),
        &groups.assets,
    );
    let mut capabilities = None;
    if settings.worker_slots > 0 {
        let storage = storage.clone();
        let worker = Worker { disk: &disk, memory, storage, logs: &logs };
        capabilities = Some(start_worker(&settings, worker, &instances, &dispatch, &groups).await?);
    }
    // Raise the limit only after the sandbox has started, so that actions keep the usual one.
    open_files::raise_limit();
    let health = start_health(&settings, &disk, bucket.as_ref(), membership.as_ref(), &groups);
    let dependencies = Dependencies {
        settings: &settings,
        memory,
        disk: &disk,
        bucket: bucket.as_ref(),
        tiered: storage.tiered(),
        instances: &instances,
        work: &work,
        offer: &offer,
        health: &health,
        tracker: &tracker,
        telemetry: &telemetry,
        logs: &logs,
        assets: &assets,
        build_events: &build_events,
        cutoff: &cutoff,
        insight: &insight,
        cluster: membership.as_ref().zip(storage.tiered()),
    };
    let load = membership.as_ref().map(Membership::load).unwrap_or_default();
    let site =
        pages::start(&dependencies, bound, load.subscribe(), client_tls.clone(), &groups.services)
            .await?;
    LoadSources {
        disk: Arc::clone(&disk),
        bucket: bucket.clone(),
        work: work.clone(),
        recorder: insight.recorder.clone(),
    }
    .spawn_sampler(load, &groups.gossip);
    let port = dependencies.port(site, client_tls, &groups.scheduler)?;
    let (listener, _backlog) = socket.listen()?;
    let shutdown = Shutdown {
        groups: &groups,
        membership: membership.as_ref(),
        tiered: storage.tiered(),
        work: &work,
        health: port.health(),
        port: port.serve(listener, &groups.services),
        drain_timeout: settings.drain_timeout,
    };
    let gossip = membership.as_ref().map(Membership::bound);
    print_summary(&settings, Bound { port: bound, gossip }, capabilities.as_ref());
    // Start discovery only now that the node can serve peers.
    if let (Some(membership), Some(flags), Some(bucket)) = (&membership, &settings.cluster, &bucket)
    {
        membership.meet(flags, bucket, &groups.meeting)?;
    }
    process::spawn_memory_release(&groups.services);
    service_manager::ready(work.clone(), &groups.services);
    let outcome = shutdown.run(signals).await;
    disk.close().await.context("cannot close the store")?;
    outcome
}

/// What each part of the node may take of `--memory`.
fn memory_split(settings: &Settings) -> MemorySplit {
    match settings.bucket {
        Some(_) => MemorySplit::with_bucket(settings.memory_bytes),
        None => MemorySplit::embedded(settings.memory_bytes),
    }
}

/// Starts the export of traces, if configured.
fn telemetry(settings: &Settings, tasks: &TaskGroup) -> anyhow::Result<Arc<Telemetry>> {
    let start = |traces| TraceExporter::start(traces, &settings.node_name, tasks);
    let traces = settings.traces.clone().map(start).transpose();
    let traces = traces.context("cannot set up the client for --otlp_endpoint")?;
    Ok(Arc::new(Telemetry { traces, ..Telemetry::default() }))
}

/// Starts to watch the disk, the bucket and the peers.
fn start_health(
    settings: &Settings,
    disk: &Arc<Disk>,
    bucket: Option<&Arc<Bucket>>,
    membership: Option<&Membership>,
    groups: &Groups,
) -> NodeHealth {
    let peers = membership.zip(settings.cluster.as_ref()).map(|(membership, flags)| PeerSources {
        view: membership.view(),
        ring: membership.ring().clone(),
        has_join_list: !flags.join.is_empty(),
    });
    let health = NodeHealth::default();
    health.spawn(Arc::clone(disk), bucket.cloned(), peers, &groups.services);
    health
}

/// Starts cluster membership, if configured. Discovery starts later.
async fn join_cluster(
    settings: &Settings,
    bound: SocketAddr,
    bucket: Option<&Arc<Bucket>>,
    memory: MemorySplit,
    groups: &Groups,
) -> anyhow::Result<Option<Membership>> {
    let (Some(flags), Some(bucket)) = (&settings.cluster, bucket) else { return Ok(None) };
    let groups = (&groups.gossip, &groups.peers);
    let hints_bytes = memory.hints_bytes;
    Membership::start(flags, settings, bound, bucket, hints_bytes, groups).await.map(Some)
}

/// Connects to the bucket and checks access.
async fn open_bucket(
    flags: &BucketFlags,
    settings: &Settings,
    memory: MemorySplit,
    tasks: &TaskGroup,
) -> anyhow::Result<Arc<Bucket>> {
    let bucket = BucketSettings {
        concurrency: settings.download_concurrency,
        buffer_bytes: memory.bucket_bytes,
        ..flags.settings()
    };
    Ok(Bucket::open(bucket, tasks).await?)
}

/// Puts the local cache in front of the bucket. In a cluster, remote-owned blobs are read through
/// their owners.
async fn tiers(
    disk: &Arc<Disk>,
    bucket: Arc<Bucket>,
    peers: Option<Arc<PeerTier>>,
    settings: &Settings,
    memory: MemorySplit,
    tasks: &TaskGroup,
) -> anyhow::Result<Arc<Tiered>> {
    let write_back = settings.bucket.as_ref().is_some_and(|flags| flags.write_back);
    let tiered = TieredSettings {
        buffer_bytes: memory.fetches_bytes,
        results_bytes: memory.results_bytes,
        ..TieredSettings::default()
    };
    let tiered = match peers {
        Some(peers) => {
            let is_own = Arc::clone(&peers);
            let own = Arc::clone(&peers);
            let others = peers;
            Tiered::new(&tiered, disk, move |name| own.own(name), tasks).with_remote_owned(
                memory.peers_bytes,
                move |digest| is_own.is_own(digest),
                move |name, own| others.others(name, own),
                tasks,
            )
        }
        None => {
            let backing = move |name: &InstanceName| BackingStore {
                cas: bucket.cas(name),
                results: bucket.action_cache(name),
            };
            Tiered::new(&tiered, disk, backing, tasks)
        }
    };
    let write_back = if write_back {
        WriteBackSettings { drain: settings.drain_timeout, ..WriteBackSettings::default() }
    } else {
        // An earlier run may have had the flag.
        WriteBackSettings::leftovers()
    };
    let tiered = tiered.with_write_back(write_back, tasks).await;
    let tiered = tiered.context("cannot resume pending write-backs (--cache_dir)")?;
    Ok(Arc::new(tiered))
}

impl Storage {
    fn tiered(&self) -> Option<&Arc<Tiered>> {
        match self {
            Self::Embedded(_) => None,
            Self::Tiered(tiered) => Some(tiered),
        }
    }

    fn cas(&self, instance: &InstanceName) -> Arc<dyn Cas> {
        match self {
            Self::Embedded(disk) => disk.cas(instance),
            Self::Tiered(tiered) => tiered.cas(instance),
        }
    }

    fn action_cache(&self, instance: &InstanceName) -> Arc<dyn ActionCache> {
        match self {
            Self::Embedded(disk) => disk.action_cache(instance),
            Self::Tiered(tiered) => tiered.action_cache(instance),
        }
    }

    fn local_files(&self, instance: &InstanceName) -> Arc<dyn LocalFiles> {
        match self {
            Self::Embedded(disk) => disk.local_files(instance),
            Self::Tiered(tiered) => tiered.local_files(instance),
        }
    }
}

/// Opens the disk tier.
async fn open_disk(
    settings: &Settings,
    memory: MemorySplit,
    tasks: &TaskGroup,
) -> anyhow::Result<Arc<Disk>> {
    let disk_settings = DiskSettings {
        memory_bytes: memory.blobs_bytes - memory.history_bytes(),
        ..DiskSettings::new(&settings.cache_dir, settings.cache_size_bytes)
    };
    let tasks = tasks.clone();
    // Opening blocks on disk I/O, but does not wait for the index to load.
    let disk = tokio::task::spawn_blocking(move || Disk::open(disk_settings, &tasks)).await?;
    let disk = disk.context("cannot open the store (--cache_dir)")?;
    remember_default_cache_size(&settings.cache_dir).context(
        "cannot write to the store's folder (--cache_dir); check its permissions and free space",
    )?;
    Ok(disk)
}

/// Whether `--sync_writes` applies: the disk acknowledges writes, not a bucket.
fn must_sync(settings: &Settings) -> bool {
    settings.sync_writes && settings.bucket.as_ref().is_none_or(|flags| flags.write_back)
}

/// The stores of each instance. A result is served only if it is trusted and all its blobs exist.
/// Writes wait for a sync of `synced`.
fn instances(
    storage: &Storage,
    synced: Option<&Arc<Disk>>,
    memory: MemorySplit,
    cutoff: Arc<dyn TrustCutoff>,
    tracker: Tracker,
) -> Arc<Instances> {
    let storage = storage.clone();
    let synced = synced.cloned();
    let cache = Arc::new(TreeCache::new(memory.trees_bytes));
    Arc::new(Instances::new(move |name| {
        let mut cas = storage.cas(name);
        let mut results = storage.action_cache(name);
        if let Some(disk) = &synced {
            cas = Arc::new(Synced::new(cas, disk, name));
            results = Arc::new(Synced::new(results, disk, name));
        }
        let trees = Arc::new(Trees::new(name.clone(), Arc::clone(&cas), Arc::clone(&cache)));
        let results = Arc::new(Trusted::new(results, Arc::clone(&cutoff)));
        let tracker = tracker.clone();
        let name = name.clone();
        let complete = Complete::new(results, Arc::clone(&cas), Arc::clone(&trees))
            .on_incomplete(move |action| tracker.found_incomplete(name.clone(), action));
        Stores { cas, action_cache: Arc::new(complete), trees }
    }))
}

/// The worker's dependencies.
struct Worker<'a> {
    memory: MemorySplit,
    disk: &'a Arc<Disk>,
    storage: Storage,
    logs: &'a NodeLogs,
}

/// Starts the sandbox and the worker, which attaches to the scheduler. Returns the probed
/// capabilities.
async fn start_worker(
    settings: &Settings,
    Worker { disk, memory, storage, logs }: Worker<'_>,
    instances: &Arc<Instances>,
    dispatch: &Arc<dyn Dispatch>,
    groups: &Groups,
) -> anyhow::Result<WorkerCapabilities> {
    let folder = disk.dir().join("actions");
    // The sandbox opens its folders once, at its start.
    std::fs::create_dir_all(&folder).context(
        "cannot create the worker's folder (--cache_dir); check its permissions and free space",
    )?;
    let config = settings.sandbox_config(&folder);
    let sandbox =
        bbb_sandbox::start(config).await.context("cannot start the sandbox (--sandbox)")?;
    let probe = bbb_sandbox::Sandbox::probe(&sandbox).clone();
    let mut worker = bbb_worker::Settings::new(&settings.node_name, &folder);
    worker.download_concurrency = settings.download_concurrency;
    worker.staged_bytes = memory.staged_bytes;
    worker.hard_link_inputs = settings.hard_link_inputs;
    worker.network = settings.sandbox_network;
    worker.input_root = (settings.platform.iter())
        .find(|(name, _)| name == INPUT_ROOT)
        .map(|(_, path)| path.into());
    worker.keep = match settings.keep_exec_root {
        KeepExecRoot::Never => Keep::None,
        KeepExecRoot::Failed => Keep::Failed,
        KeepExecRoot::All => Keep::All,
    };
    let local = Local::new(worker, Arc::clone(instances), Arc::new(sandbox), &groups.cleaning)
        .context("cannot set up the worker")?
        .with_disk_accounting(disk.external_entries(), &groups.cleaning)
        .with_linked_inputs(move |instance| storage.local_files(instance))
        .with_tree_cache(disk.external_entries(), &groups.cleaning)
        .context("cannot create a folder for staged trees (--cache_dir); check its permissions and free space")?
        .with_live_logs(Arc::clone(&logs.local));
    let staging_choice = local.staging_choice().clone();
    let executor = RetryTerminated { executor: local, stop: groups.worker.stop() };
    Slots::new(offer(settings)?, Arc::clone(dispatch), Arc::new(executor))
        .with_drain_timeout(settings.drain_timeout)
        .start(&groups.worker);
    Ok(WorkerCapabilities { probe, staging_choice, folder })
}

/// The worker's offer to the scheduler: all cores, and the machine's memory minus `--memory`.
fn offer(settings: &Settings) -> anyhow::Result<WorkerOffer> {
    let slots = u32::try_from(settings.worker_slots)?;
    Ok(WorkerOffer {
        platform: settings.platform.iter().cloned().collect(),
        prefetch: default_prefetch(slots),
        capacity: Demand {
            millicpus: 1000 * settings.cores as u64,
            memory_bytes: settings.machine_memory_bytes.saturating_sub(settings.memory_bytes),
        },
        ..WorkerOffer::of(settings.node_name.clone(), slots)
    })
}

/// Prints the startup summary to stdout and logs its warnings.
fn print_summary(settings: &Settings, bound: Bound, capabilities: Option<&WorkerCapabilities>) {
    let summary = summary(settings, bound, capabilities);
    let mut out = LossyWriter::new(io::stdout());
    for line in &summary.lines {
        let _ = io::Write::write_all(&mut out, format!("{line}\n").as_bytes());
    }
    for warning in &summary.warnings {
        tracing::warn!("{warning}");
    }
}
