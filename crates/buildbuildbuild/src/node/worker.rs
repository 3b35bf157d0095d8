//! Starts a node's sandbox and worker, for `node.rs`.

use std::sync::Arc;

use anyhow::Context as _;
use bbb_scheduler::steering::INPUT_ROOT;
use bbb_worker::{Keep, Local, Slots};

use super::{data::NodeData, parts::Parts};
use crate::{
    flags::{KeepExecRoot, Settings},
    groups::Groups,
    summary::WorkerCapabilities,
    terminated::RetryTerminated,
};

/// Without a bucket, outputs are only moved. The disk store does that in batches, which this keeps full.
const MIN_LOCAL_UPLOAD_CONCURRENCY: usize = 64;

/// Starts the sandbox and the worker, which attaches to the scheduler. Returns the probed
/// capabilities.
pub(super) async fn start(
    settings: &Settings,
    NodeData { disk, memory, storage, .. }: &NodeData,
    Parts { instances, logs, work, offer, .. }: &Parts,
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
    worker.upload_concurrency = match storage.tiered() {
        Some(_) => settings.download_concurrency,
        None => settings.download_concurrency.max(MIN_LOCAL_UPLOAD_CONCURRENCY),
    };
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
    let storage = storage.clone();
    let local = Local::new(worker, Arc::clone(instances), Arc::new(sandbox), &groups.cleaning)
        .context("cannot set up the worker")?
        .with_disk_accounting(disk.external_entries(), &groups.cleaning)
        .with_linked_inputs(move |instance| storage.local_files(instance))
        .with_tree_cache(disk.external_entries(), &groups.cleaning)
        .context("cannot create a folder for staged trees (--cache_dir); check its permissions and free space")?
        .with_live_logs(Arc::clone(&logs.local));
    let staging_choice = local.staging_choice().clone();
    let executor = RetryTerminated { executor: local, stop: groups.worker.stop() };
    Slots::new(offer.clone(), work.dispatch(), Arc::new(executor))
        .with_drain_timeout(settings.drain_timeout)
        .start(&groups.worker);
    Ok(WorkerCapabilities { probe, staging_choice, folder })
}
