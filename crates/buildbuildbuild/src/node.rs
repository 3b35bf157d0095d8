//! The one place where a node is put together.
//!
//! Components know each other only by their traits. This module picks the implementations and the
//! owner of each task, in the order `data`, `components`, `worker`, port; `shutdown.rs` stops them.

mod addresses;
mod assets;
pub(crate) mod bucket_folder;
pub(crate) mod build_events;
pub(crate) mod cluster_key;
mod components;
mod coordinator;
pub(crate) mod data;
mod estimates;
mod external;
mod fingerprint_key;
mod fitness;
pub(crate) mod folders;
pub(crate) mod insight;
pub(crate) mod listener;
mod live_logs;
mod load;
pub(crate) mod membership;
mod memory;
pub(crate) mod pool_loads;
mod runner_proxy;
mod sampling;
mod sandbox_findings;
pub(crate) mod services;
mod shutdown;
mod spares;
pub(crate) mod summary;
mod task_groups;
mod token_support;
pub(crate) mod web_ui;
mod worker;

use std::{
    io,
    net::SocketAddr,
    sync::{Arc, OnceLock},
};

use anyhow::Context as _;
use bbb_bucket::Bucket;
use bbb_flags::Settings;
use bbb_health::{NodeHealth, PeerSources};
use bbb_lifecycle::Signals;
use bbb_node_rpc::work::SchedulerHandle;

pub(crate) use self::external::check_external;
pub use self::external::run_external;
use self::{
    components::Components,
    data::{NodeStores, open_bucket},
    listener::BoundPort,
    load::LoadSources,
    membership::Membership,
    memory::MemorySplit,
    runner_proxy::RunnerProxy,
    shutdown::{RunningCalls, Shutdown},
    summary::{BoundAddresses, Summary, WorkerCapabilities, summary},
    task_groups::TaskGroups,
};
use crate::process::{self, log_writer::LossyWriter, open_files, systemd};

/// Runs a node until a signal ends it.
///
/// # Errors
/// If it cannot be started, or a part of it has failed.
pub async fn run(settings: Settings) -> anyhow::Result<()> {
    let groups = TaskGroups::new();
    let outcome = start_and_serve(settings, &groups).await;
    if outcome.is_err() {
        // Ends this node's series of packs, which each lookup of the other nodes would poll.
        groups.bucket.shut_down(shutdown::STOP_GRACE).await;
    }
    outcome
}

async fn start_and_serve(settings: Settings, groups: &TaskGroups) -> anyhow::Result<()> {
    let client_tls = settings.tls.as_ref().map(services::client_tls).transpose()?;
    let mut signals = Signals::listen()?;
    let socket = BoundPort::bind(settings.listen)?;
    let bound = socket.address;
    let memory = memory_split(&settings);
    // Open the bucket first, so that its errors are reported before anything is created on disk.
    let bucket = open_bucket_until_signal(&settings, memory, groups, &mut signals).await?;
    let stores = NodeStores::open(&settings, bound, bucket, memory, groups).await?;
    settings.remember_node_name();
    bucket_folder::remember(&settings);
    let components = Components::start(&settings, &stores, groups)?;
    let (proxy, runner_connections) = RunnerProxy::local(&groups.cleaning)?;
    let mut worker = None;
    if settings.worker_slots > 0 {
        worker = Some(worker::start(&settings, &stores, &components, proxy, groups).await?);
    }
    let (capabilities, on_worker) = worker.unzip();
    let calls = RunningCalls { on_worker, ..RunningCalls::default() };
    // Raise the limit only after the sandbox has started, so that actions keep the usual one.
    open_files::raise_limit();
    let health = start_health(&settings, &stores, &components, groups)?;
    if let Some(capabilities) = &capabilities {
        capabilities.report_to(&health, &groups.services);
    }
    health.watch_expiry(client_tls.clone(), &groups.services);
    let fitness = fitness::start(&stores, &components.scheduler, &health, &groups.services);
    let dependencies = components.dependencies(&settings, &stores, &health, fitness.as_ref());
    let gate = dependencies.gate();
    let NodeStores { membership, disk, tiers, .. } = &stores;
    let scheduler = &components.scheduler;
    let load = membership.as_ref().map(Membership::load).unwrap_or_default();
    let web_ui_router = web_ui::start(
        &dependencies,
        &gate,
        bound,
        load.subscribe(),
        client_tls.clone(),
        &groups.services,
    )
    .await?;
    load_sources(&stores, scheduler, &health).spawn_sampler(load, &groups.gossip);
    let port = dependencies.port(gate, bound, web_ui_router, client_tls, &calls, groups);
    // `_backlog` keeps the socket open until the exit, so late clients queue and are not refused.
    let (listener, _backlog) = socket.listen()?;
    let loopback = settings.adds_loopback.then(|| listener::listen_on_loopback(bound.port()));
    let port = port.with_local_clients(runner_connections).with_second_listener(loopback.flatten());
    let shutdown = Shutdown {
        groups,
        membership: membership.as_ref(),
        tiers: tiers.as_ref(),
        scheduler,
        health: port.health(),
        port: port.serve(listener, &groups.services),
        calls,
        drain_timeout: settings.drain_timeout,
        has_external_workers: OnceLock::new(),
    };
    let admission = Arc::clone(&shutdown.port.admission);
    health.watch_limits(admission, stores.memory.max_scheduled(), &groups.services);
    announce(&settings, &stores, bound, capabilities.as_ref(), groups)?;
    process::spawn_memory_release(&groups.services);
    systemd::notify_ready(Some(scheduler.clone()), &groups.services);
    let outcome = shutdown.run(signals).await;
    disk.close().await.context("cannot close the store")?;
    outcome
}

/// `None` for a node without a bucket.
async fn open_bucket_until_signal(
    settings: &Settings,
    memory: MemorySplit,
    groups: &TaskGroups,
    signals: &mut Signals,
) -> anyhow::Result<Option<Arc<Bucket>>> {
    let Some(flags) = &settings.bucket else { return Ok(None) };
    bucket_folder::check(settings)?;
    tokio::select! {
        opened = open_bucket(flags, settings, memory, &groups.bucket) => opened.map(Some),
        // Each request has a deadline, but the upgrade of a bucket lists all of its objects.
        never = systemd::extend_start() => match never {},
        signal = signals.next() => anyhow::bail!("received {signal} while probing the bucket"),
    }
}

/// Prints the summary, and begins to look for other nodes. Call it once the node can serve peers.
fn announce(
    settings: &Settings,
    stores: &NodeStores,
    port: SocketAddr,
    capabilities: Option<&WorkerCapabilities>,
    groups: &TaskGroups,
) -> anyhow::Result<()> {
    let gossip = stores.membership.as_ref().map(Membership::bound);
    print_summary(&summary(settings, BoundAddresses { port, gossip }, capabilities));
    if let Some(membership) = &stores.membership
        && let Some(flags) = &settings.cluster
        && let Some(bucket) = &stores.bucket
    {
        membership.start_discovery(flags, bucket, &groups.discovery)?;
    }
    Ok(())
}

/// Divides `--memory` among the node's components.
fn memory_split(settings: &Settings) -> MemorySplit {
    match settings.bucket {
        Some(_) => MemorySplit::with_bucket(settings.memory_bytes),
        None => MemorySplit::without_bucket(settings.memory_bytes),
    }
}

/// Starts to watch the disk, the bucket, the peers and the workers.
fn start_health(
    settings: &Settings,
    stores: &NodeStores,
    components: &Components,
    groups: &TaskGroups,
) -> anyhow::Result<NodeHealth> {
    let peers =
        stores.membership.as_ref().zip(settings.cluster.as_ref()).map(|(membership, flags)| {
            PeerSources {
                view: membership.view(),
                unfit: membership.unfit(),
                alerts: membership.alerts(),
                mark: membership.mark(),
                ring: membership.ring().clone(),
                has_join_list: !flags.join.is_empty(),
            }
        });
    let sources = bbb_health::HealthSources {
        disk: Arc::clone(&stores.disk),
        bucket: stores.bucket.clone(),
        peers,
        telemetry: Arc::clone(&components.telemetry),
        scheduler: components.scheduler.clone(),
        distrust: Arc::clone(&stores.distrust),
        rows: stores.insight.compacted_archive(),
        identities: Arc::clone(&stores.identities),
    };
    let health = NodeHealth::start(settings, sources, &groups.services)?;
    let tier = stores.membership.as_ref().map(|membership| Arc::clone(membership.tier()));
    if let Some(tier) = tier.clone() {
        let listening = membership::choose_listening(tier, health.healthz.clone());
        groups.services.spawn_until_stop("listening", listening);
    }
    if let Some(tier) = tier.filter(|tier| tier.is_meeting()) {
        let has_list = settings.cluster.as_ref().is_some_and(|flags| flags.autojoin_s3.is_some());
        health.report_start(async move { tier.meet_others(has_list).await }, &groups.services);
    }
    Ok(health)
}

fn load_sources(
    NodeStores { disk, bucket, insight, .. }: &NodeStores,
    scheduler: &SchedulerHandle,
    health: &NodeHealth,
) -> LoadSources {
    LoadSources {
        disk: Arc::clone(disk),
        health: health.clone(),
        bucket: bucket.clone(),
        scheduler: scheduler.clone(),
        recorder: insight.recorder.clone(),
    }
}

/// Prints the startup summary to stdout and logs its warnings.
fn print_summary(summary: &Summary) {
    let mut out = LossyWriter::new(io::stdout());
    for line in &summary.lines {
        let _ = io::Write::write_all(&mut out, format!("{line}\n").as_bytes());
    }
    for warning in &summary.warnings {
        tracing::warn!(id = warning.id, "{}", warning.text);
    }
}
