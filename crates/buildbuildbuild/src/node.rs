//! The one place where a node is put together.
//!
//! Components know each other only by their traits. This module picks the implementations and the owner of each task,
//! in the order `data`, `parts`, `worker`, port; `shutdown.rs` stops them.

mod data;
mod external;
mod member;
mod parts;
mod worker;

use std::{
    io,
    sync::{Arc, OnceLock},
};

use anyhow::Context as _;
use bbb_bucket::Bucket;
use bbb_lifecycle::Signals;

pub(crate) use self::external::check_external;
pub use self::external::run_external;
use self::{
    data::{NodeData, open_bucket},
    parts::Parts,
};
use crate::{
    flags::Settings,
    groups::Groups,
    health::{self, NodeHealth, PeerSources},
    listener::BoundPort,
    load::LoadSources,
    log_writer::LossyWriter,
    membership::Membership,
    memory::MemorySplit,
    open_files, pages, process, service_manager, services,
    shutdown::Shutdown,
    summary::{Bound, Summary, summary},
};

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
    let bucket = open_bucket_until_signal(&settings, memory, &groups, &mut signals).await?;
    let data = NodeData::open(&settings, bound, bucket, memory, &groups).await?;
    settings.remember_node_name();
    let parts = Parts::start(&settings, &data, &groups)?;
    let capabilities = match settings.worker_slots {
        0 => None,
        _ => Some(worker::start(&settings, &data, &parts, &groups).await?),
    };
    // Raise the limit only after the sandbox has started, so that actions keep the usual one.
    open_files::raise_limit();
    let health = start_health(&settings, &data, &parts, &groups);
    if let Some(capabilities) = &capabilities {
        health.watch_sandbox(capabilities, &groups.services);
    }
    let dependencies = parts.dependencies(&settings, &data, &health);
    let gate = dependencies.gate()?;
    let NodeData { bucket, membership, disk, insight, storage, .. } = &data;
    let work = &parts.work;
    let load = membership.as_ref().map(Membership::load).unwrap_or_default();
    let site = pages::start(
        &dependencies,
        &gate,
        bound,
        load.subscribe(),
        client_tls.clone(),
        &groups.services,
    )
    .await?;
    LoadSources {
        disk: Arc::clone(disk),
        health: health.clone(),
        bucket: bucket.clone(),
        work: work.clone(),
        recorder: insight.recorder.clone(),
    }
    .spawn_sampler(load, &groups.gossip);
    let port = dependencies.port(gate, site, client_tls, &groups);
    let (listener, _backlog) = socket.listen()?;
    let shutdown = Shutdown {
        groups: &groups,
        membership: membership.as_ref(),
        tiers: storage.tiers(),
        work,
        health: port.health(),
        port: port.serve(listener, &groups.services),
        drain_timeout: settings.drain_timeout,
        has_external_workers: OnceLock::new(),
    };
    let gossip = membership.as_ref().map(Membership::bound);
    print_summary(&summary(&settings, Bound { port: bound, gossip }, capabilities.as_ref()));
    // Start discovery only now that the node can serve peers.
    if let (Some(membership), Some(flags), Some(bucket)) = (membership, &settings.cluster, bucket) {
        membership.meet(flags, bucket, &groups.discovery)?;
    }
    process::spawn_memory_release(&groups.services);
    service_manager::ready(Some(work.clone()), &groups.services);
    let outcome = shutdown.run(signals).await;
    disk.close().await.context("cannot close the store")?;
    outcome
}

/// `None` for a node without a bucket.
async fn open_bucket_until_signal(
    settings: &Settings,
    memory: MemorySplit,
    groups: &Groups,
    signals: &mut Signals,
) -> anyhow::Result<Option<Arc<Bucket>>> {
    let Some(flags) = &settings.bucket else { return Ok(None) };
    tokio::select! {
        opened = open_bucket(flags, settings, memory, &groups.bucket) => opened.map(Some),
        signal = signals.next() => anyhow::bail!("received {signal} while probing the bucket"),
    }
}

/// What each part of the node may take of `--memory`.
fn memory_split(settings: &Settings) -> MemorySplit {
    match settings.bucket {
        Some(_) => MemorySplit::with_bucket(settings.memory_bytes),
        None => MemorySplit::embedded(settings.memory_bytes),
    }
}

/// Starts to watch the disk, the bucket, the peers and the workers.
fn start_health(
    settings: &Settings,
    data: &NodeData,
    parts: &Parts,
    groups: &Groups,
) -> NodeHealth {
    let peers =
        data.membership.as_ref().zip(settings.cluster.as_ref()).map(|(membership, flags)| {
            PeerSources {
                view: membership.view(),
                ring: membership.ring().clone(),
                has_join_list: !flags.join.is_empty(),
            }
        });
    let sources = health::Sources {
        disk: Arc::clone(&data.disk),
        bucket: data.bucket.clone(),
        peers,
        telemetry: Arc::clone(&parts.telemetry),
        work: parts.work.clone(),
        cutoff: Arc::clone(&data.cutoff),
        identities: data.identities.clone(),
    };
    NodeHealth::start(settings, sources, &groups.services)
}

/// Prints the startup summary to stdout and logs its warnings.
fn print_summary(summary: &Summary) {
    let mut out = LossyWriter::new(io::stdout());
    for line in &summary.lines {
        let _ = io::Write::write_all(&mut out, format!("{line}\n").as_bytes());
    }
    for warning in &summary.warnings {
        tracing::warn!("{warning}");
    }
}
