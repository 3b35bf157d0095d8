//! Assembles a worker, for a node or for the subcommand `worker`: starts the sandbox, and wraps the
//! executor with container images, the FUSE input layer and Docker.

use std::{
    collections::BTreeSet,
    path::{Path, PathBuf},
    sync::Arc,
};

use anyhow::Context as _;
use bbb_disk::Disk;
use bbb_docker::{Docker, WithDocker};
use bbb_flags::Settings;
use bbb_images::{ImageStager, Images, SourceOf, UnpackedImages};
use bbb_input_layer::{LayerSettings, LayerStager};
use bbb_inventory::Leader;
use bbb_platform::names::{ANY_IMAGE, IMAGE, INPUT_ROOT, USE_ENTRYPOINT};
use bbb_runners::{ClusterProxy, Runners};
use bbb_sandbox::{LinuxSandbox, Mode, Sandbox, SandboxFeatures, UNIQUE_MOUNT_POINT};
use bbb_scheduler::WorkerOffer;
use bbb_sync::with_causes;
use bbb_worker::{
    CallDrain, Coordinator, Executor, LocalExecutor, RetryTerminated, Slots, tool_reporter,
};
use rustix::process::{DumpableBehavior, set_dumpable_behavior};

use super::{components::Components, data::NodeStores};
use crate::{
    node::{
        memory::MemorySplit,
        summary::{FUSE_REMEDY, OOM_GROUP_REMEDY, WorkerCapabilities, sandbox_remedy},
        task_groups::TaskGroups,
    },
    operator::WorkerSources,
    sandbox::{containers, namespaces::NamespaceRefusal},
};

/// Without a bucket, an upload only moves the output into the disk store. The store does that in
/// batches, and this many concurrent uploads keep the batches full.
const MIN_LOCAL_UPLOAD_CONCURRENCY: usize = 64;

/// How a worker reaches its cluster: directly within a node, or over an external worker's
/// connection.
pub(super) struct ClusterAccess<'a> {
    /// Returns the worker's coordinator, and adapts the worker's settings to it.
    pub(super) coordinator: &'a (dyn Fn(&mut bbb_worker::Settings) -> Arc<dyn Coordinator> + Sync),
    /// Returns the way by which the worker with this offer reports its tools.
    pub(super) leader: &'a (dyn Fn(&WorkerOffer) -> Arc<dyn Leader> + Sync),
    pub(super) image_source: Arc<SourceOf>,
    /// For the commands in runners.
    pub(super) proxy: Arc<dyn ClusterProxy>,
}

/// A worker that can run tasks, but has not attached to a scheduler.
pub(super) struct StartedWorker<E> {
    pub(super) executor: E,
    pub(super) offer: WorkerOffer,
    pub(super) capabilities: WorkerCapabilities,
    metrics: WorkerSources,
}

/// Starts the worker of a node, which attaches to the scheduler. Returns the probed capabilities,
/// and the handle that closes the worker to calls.
pub(super) async fn start(
    settings: &Settings,
    NodeStores { disk, tiers, memory, membership, .. }: &NodeStores,
    Components { coordinator, scheduler, inventory, offer, images, .. }: &Components,
    proxy: Arc<dyn ClusterProxy>,
    groups: &TaskGroups,
) -> anyhow::Result<(WorkerCapabilities, CallDrain)> {
    let make_coordinator = |worker: &mut bbb_worker::Settings| {
        // Despite its name, `--download_concurrency` bounds the transfers to a bucket in both
        // directions.
        worker.upload_concurrency = match tiers {
            Some(_) => settings.download_concurrency,
            None => settings.download_concurrency.max(MIN_LOCAL_UPLOAD_CONCURRENCY),
        };
        worker.can_refetch = tiers.is_some();
        Arc::clone(coordinator) as Arc<dyn Coordinator>
    };
    let source = Arc::clone(&images.shared);
    let cluster = ClusterAccess {
        coordinator: &make_coordinator,
        leader: &|_| Arc::clone(inventory),
        image_source: Arc::new(move |_| Arc::clone(&source)),
        proxy,
    };
    let worker = start_executor(settings, disk, *memory, offer, cluster, groups).await?;
    images.metrics.set_worker(worker.metrics);
    let mut slots = Slots::new(worker.offer, scheduler.dispatch(), Arc::new(worker.executor));
    if let Some(membership) = membership {
        slots = slots.stepping_aside_while(membership.unfit());
    }
    let call_drain = super::shutdown::call_drain(settings);
    slots = slots.with_call_drain(call_drain.clone());
    slots.with_drain_timeout(settings.drain_timeout).start(&groups.worker);
    Ok((worker.capabilities, call_drain))
}

/// Starts the sandbox and all stages of a task.
pub(super) async fn start_executor(
    settings: &Settings,
    disk: &Arc<Disk>,
    memory: MemorySplit,
    offer: &WorkerOffer,
    cluster: ClusterAccess<'_>,
    groups: &TaskGroups,
) -> anyhow::Result<StartedWorker<impl Executor + use<>>> {
    let folder = disk.dir().join("actions");
    let images_folder = disk.dir().join("images");
    let sandbox = start_sandbox(settings, &folder, &images_folder).await?;
    // If another program deletes these folders, the disk store recreates them without an inherited
    // group or ACL.
    for folder in [&folder, &images_folder] {
        disk.keep_folder(folder, bbb_worker::stop_inheritance)
            .context("the worker's folder was deleted during the start (--cache_dir)")?;
    }
    let docker = start_docker(settings, &folder, &images_folder, &cluster.image_source).await?;
    let features = sandbox.features().clone();
    let namespace_refusal = sandbox.namespace_error().map(NamespaceRefusal::diagnose);
    let bridge_trials = sandbox.bridge_trials();
    let images =
        start_images(settings, &features, cluster.image_source, images_folder, disk, groups)?;
    let (input_layer, layer_refused) = layer_settings(settings, disk, &sandbox).await;
    let mut worker = worker_settings(settings, &folder, offer, memory);
    let coordinator = (cluster.coordinator)(&mut worker);
    let is_isolated = features.mode == Mode::Namespaces && !settings.sandbox_network;
    let sandbox_flags = sandbox_flags(settings, features.mode);
    let mut offer =
        WorkerOffer { is_isolated, sandbox_flags, ..offer_with_images(offer, images.as_ref()) };
    let sandbox: Arc<dyn Sandbox> = Arc::new(sandbox);
    let tool_folders = bbb_sandbox::TOOL_FOLDERS.map(PathBuf::from).into();
    let mut reporter =
        tool_reporter(&offer, Arc::clone(&sandbox), tool_folders, (cluster.leader)(&offer));
    reporter.check_every = bbb_flags::test_timers::TIMEOUTS.shorten(reporter.check_every);
    worker.tools = Some(Arc::clone(&reporter.recorder));
    reporter.spawn(&groups.cleaning);
    let mut local = LocalExecutor::new(worker, coordinator, sandbox, &groups.cleaning)
        .context("cannot set up the worker")?
        .with_disk_accounting(disk.external_entries(), &groups.cleaning)
        .with_tree_cache(disk.external_entries(), &groups.cleaning)
        .context("cannot create a folder for staged trees (--cache_dir); check its permissions and free space")?;
    if features.mode == Mode::Namespaces {
        let (store, proxy) = (disk.external_entries(), cluster.proxy);
        local = local.with_runners(|parts| Runners::start(parts, store, proxy, &groups.cleaning));
        offer.platform = offer.platform.with([bbb_platform::run::RUNNERS, bbb_platform::run::JOBS]);
    }
    let staging_choice = local.staging_choice().clone();
    let metrics = WorkerSources {
        images: images.as_ref().map(|images| Arc::clone(&images.unpacked)),
        persistent: local.persistent_workers(),
        input_layer: Arc::clone(&input_layer.counts),
    };
    let with_images = |stager| ImageStager::new(LayerStager::new(stager, input_layer), images);
    let local = local.wrap(
        |stager| WithDocker::new(with_images(stager), docker.clone()),
        |runner| WithDocker::new(runner, docker.clone()),
    );
    let executor = RetryTerminated { executor: local, stop: groups.worker.stop() };
    let capabilities = WorkerCapabilities {
        sandbox_features: features,
        namespace_refusal,
        bridge_trials,
        staging_choice,
        layer_refused,
        folder,
    };
    Ok(StartedWorker { executor, offer, capabilities, metrics })
}

/// Starts the cache of unpacked images. Returns `None` if the sandbox lacks the overlays that
/// images need.
fn start_images(
    settings: &Settings,
    features: &SandboxFeatures,
    image_source: Arc<SourceOf>,
    folder: PathBuf,
    disk: &Arc<Disk>,
    groups: &TaskGroups,
) -> anyhow::Result<Option<Images>> {
    Ok(match (&features.overlay_refused, &settings.images.default) {
        (Some(why), Some(_)) => {
            anyhow::bail!("--default_image needs namespaces and overlays: {why}")
        }
        (Some(_), None) => None,
        (None, default) => Some(Images {
            source_of: image_source,
            unpacked: UnpackedImages::start(folder, disk.external_entries(), &groups.cleaning)
                .context("cannot use the folder for images (--cache_dir)")?,
            default: default.clone(),
        }),
    })
}

/// With `--sandbox_containers`, starts the sandbox for actions that need a Docker daemon.
async fn start_docker(
    settings: &Settings,
    folder: &Path,
    images: &Path,
    image_source: &Arc<SourceOf>,
) -> anyhow::Result<Option<Arc<Docker>>> {
    if !settings.actions.containers {
        return Ok(None);
    }
    let mut config = settings.sandbox_config(folder);
    config.folders.push(images.to_owned());
    let sandbox = containers::start_sandbox(config).await.map_err(|why| {
        anyhow::anyhow!(
            "cannot start the sandbox (--sandbox_containers): {why}. {}",
            containers::REMEDY
        )
    })?;
    let docker = Docker::new(Arc::new(sandbox), Arc::clone(image_source), settings.sandbox_network);
    Ok(Some(Arc::new(docker.context("cannot generate the key for Docker's proxy")?)))
}

/// The settings of the FUSE input layer. If FUSE does not work, they turn the layer off, and the
/// second value is the reason.
async fn layer_settings(
    settings: &Settings,
    disk: &Arc<Disk>,
    sandbox: &LinuxSandbox,
) -> (LayerSettings, Option<String>) {
    // What a command reads from a `--sandbox_cache` is not recorded, and the layer gives all inputs
    // the same time.
    let flags = settings.actions.fuse_layer_flags().filter(|_| settings.folders.caches.is_empty());
    let Some(flags) = flags else { return Default::default() };
    if let Err(reason) = bbb_input_layer::trial(sandbox).await {
        tracing::warn!(
            id = "no_fuse",
            flags,
            reason,
            remedy = FUSE_REMEDY,
            "FUSE does not work here; actions run, but their reads are not recorded and all inputs are fetched. Apply the remedy and restart the node"
        );
        return (LayerSettings::default(), Some(reason));
    }
    // Without a bucket, all inputs are on this machine, so lazy fetching would gain nothing.
    let is_lazy = settings.actions.lazy_inputs && settings.bucket.is_some();
    let lazy = is_lazy.then(|| Arc::clone(disk) as _);
    let records = settings.actions.reuse.is_some();
    (LayerSettings { records, lazy, counts: Arc::default() }, None)
}

fn worker_settings(
    settings: &Settings,
    folder: &Path,
    offer: &WorkerOffer,
    memory: MemorySplit,
) -> bbb_worker::Settings {
    let mut worker = bbb_worker::Settings::new(&settings.node_name, folder);
    worker.download_concurrency = settings.download_concurrency;
    worker.staging_metadata_bytes = memory.staging_metadata_bytes;
    worker.offered = offer.platform.clone();
    worker.default_image.clone_from(&settings.images.default);
    worker.persistent_workers = settings.actions.persistent_workers;
    worker.memory_bytes = offer.capacity.memory_bytes;
    worker.job_hold = bbb_flags::test_timers::TIMEOUTS.shorten(worker.job_hold);
    worker.save_renewal = bbb_flags::test_timers::SAVES.shorten(worker.save_renewal);
    worker.hard_link_inputs = settings.hard_link_inputs;
    worker.network = settings.sandbox_network;
    worker.is_bridged = settings.is_bridged;
    worker.input_root = (settings.platform.iter())
        .find(|(name, _)| name == INPUT_ROOT)
        .map(|(_, path)| path.into());
    worker.cache_points.clone_from(&settings.folders.caches);
    worker.keep = settings.keep_exec_root;
    worker
}

/// See [`WorkerOffer::sandbox_flags`]. Workers of different releases are compared by this text, so
/// its spelling must not change.
fn sandbox_flags(settings: &Settings, mode: Mode) -> String {
    if mode == Mode::None {
        return "--sandbox=none".to_owned();
    }
    let folders = &settings.folders;
    let mut flags = BTreeSet::from(["--sandbox=namespaces".to_owned()]);
    for path in &folders.shown {
        let flag = if folders.in_images.contains(path) { "image_folder" } else { "sandbox_folder" };
        flags.insert(format!("--{flag}={}", path.display()));
    }
    flags.extend(folders.caches.iter().map(|path| format!("--sandbox_cache={}", path.display())));
    let input_roots = settings
        .platform
        .iter()
        .filter(|(name, path)| name == INPUT_ROOT && path != UNIQUE_MOUNT_POINT);
    flags.extend(input_roots.map(|(name, path)| format!("--platform={name}={path}")));
    let network =
        if settings.is_bridged { "--sandbox_network=bridge" } else { "--sandbox_network" };
    flags.extend(settings.sandbox_network.then(|| network.to_owned()));
    flags.extend(
        settings.actions.nested_namespaces.then(|| "--sandbox_nested_namespaces".to_owned()),
    );
    Vec::from_iter(flags).join(" ")
}

/// Adds container images to the offer, if the sandbox supports them.
fn offer_with_images(offer: &WorkerOffer, images: Option<&Images>) -> WorkerOffer {
    let Some(images) = images else { return offer.clone() };
    let platform = offer.platform.iter().chain([(IMAGE, ANY_IMAGE), (USE_ENTRYPOINT, "true")]);
    WorkerOffer {
        platform: platform.map(|(name, value)| (name.to_owned(), value.to_owned())).collect(),
        tools: images.default.clone().unwrap_or_default(),
        ..offer.clone()
    }
}

/// Prepares the worker's `folder` and that for `images`, and starts a sandbox whose actions work
/// there.
async fn start_sandbox(
    settings: &Settings,
    folder: &Path,
    images: &Path,
) -> anyhow::Result<LinuxSandbox> {
    // The sandbox opens its folders once, at its start, so they must exist before.
    for folder in [folder, images] {
        std::fs::create_dir_all(folder).context(
            "cannot create the worker's folder (--cache_dir); check its permissions and free space",
        )?;
        if let Err(error) = bbb_worker::stop_inheritance(folder) {
            tracing::warn!(
                id = "folder_group_kept", path = %folder.display(), %error,
                "Failed to reset the group and default ACL of the worker's folder; they may show in outputs. Make the node's user its owner, or use another file system"
            );
        }
    }
    let mut config = settings.sandbox_config(folder);
    config.folders.push(images.to_owned());
    config.watches_tools = true;
    let sandbox = bbb_sandbox::start(config).await.map_err(|error| {
        let (flag, remedy) = sandbox_remedy(&error, settings);
        anyhow::anyhow!("cannot start the sandbox ({flag}): {}. {remedy}", with_causes(&error))
    })?;
    if sandbox.features().mode == Mode::None {
        // Actions have the node's user, so they could otherwise read its memory.
        set_dumpable_behavior(DumpableBehavior::NotDumpable)
            .context("cannot protect the node's memory from actions")?;
    }
    if let Some(file) = bbb_sandbox::oom_group_file() {
        tracing::warn!(
            id = "oom_group", file = %file.display(), remedy = OOM_GROUP_REMEDY,
            "memory.oom.group is set; if actions exhaust the memory, the kernel kills the node and all its actions"
        );
    }
    Ok(sandbox)
}
