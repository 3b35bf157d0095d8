//! `bbb worker`: an external worker for machines without the Linux sandbox, such as Macs. It
//! connects to a node, and runs its actions as plain processes.

mod flags;
mod machine;
mod name;
mod self_test;

use std::{
    fs,
    io::{self, IsTerminal as _},
    sync::Arc,
    time::Duration,
};

use anyhow::{Context as _, bail};
use bbb_client::WorkerServer;
use bbb_disk::{Disk, DiskSettings};
use bbb_external_worker::ExternalWorker;
use bbb_lifecycle::TaskGroup;
use bbb_process_sandbox::ProcessSandbox;
use bbb_sandbox_api::Sandbox;
use bbb_scheduler::{Demand, WorkerOffer};
use bbb_worker::{LocalExecutor, Settings, default_prefetch, stop_inheritance, tool_reporter};
use tracing_subscriber::{EnvFilter, filter::filter_fn, prelude::*};

pub(crate) use flags::Args;

/// How long background tasks may take to stop.
const TASK_GRACE: Duration = Duration::from_secs(10);

/// The memory for parsed input trees.
const TREES_BYTES: u64 = 64 << 20;

/// Runs the worker until it has drained, or else its self-test.
pub(crate) async fn run(args: Args) -> anyhow::Result<()> {
    machine::set_open_file_limit();
    if args.self_test {
        return self_test::run(&args).await;
    }
    if args.sandbox.is_none() {
        bail!(
            "this worker has no sandbox, so actions can do whatever its user can; add --sandbox=none to take work anyway"
        );
    }
    let platform = args.offered()?;
    let external = ExternalWorker::new(WorkerServer::new(args.server.clone())?)?;
    tracing_subscriber::fmt()
        .with_env_filter(EnvFilter::try_new(&args.loglevel).context("--loglevel")?)
        .with_writer(io::stderr)
        // Internal errors are reported with `eprintln!`, which panics when the log cannot be
        // written.
        .log_internal_errors(false)
        .with_ansi(io::stderr().is_terminal())
        .finish()
        .with(filter_fn(|metadata| metadata.is_event()))
        .init();
    let cache_dir = args.cache_dir.clone().or_else(machine::cache_dir);
    let cache_dir = cache_dir.context("HOME is not set; give --cache_dir")?;
    let tasks = TaskGroup::new("disk");
    let disk = Disk::open(DiskSettings::new(cache_dir, args.cache_size), &tasks)
        .context("cannot use --cache_dir")?;
    let name = args.node_name.clone().unwrap_or_else(|| name::default_name(disk.dir()));
    let slots = args.worker_slots.unwrap_or_else(machine::cores);
    let capacity = Demand {
        millicpus: 1000 * u64::from(machine::cores()),
        // An eighth stays reserved, like a node's default `--memory`.
        memory_bytes: machine::memory_bytes()? / 8 * 7,
    };
    let offer = WorkerOffer {
        platform,
        capacity,
        prefetch: default_prefetch(slots),
        ..WorkerOffer::of(name.as_str(), slots)
    };
    let offer = offer.with_named_capacity().context("--platform")?;
    let mut settings = settings(&name, &disk)?;
    settings.offered = offer.platform.clone();
    settings.memory_bytes = offer.capacity.memory_bytes;
    let xcodes = args.xcodes();
    for xcode in xcodes.list() {
        tracing::info!(version = xcode.version, path = %xcode.developer_dir.display(), "Found Xcode");
    }
    let sandbox = Arc::new(ProcessSandbox::new(xcodes));
    let served = serve(external, offer, Arc::clone(&disk), settings, sandbox, &args).await;
    tasks.shut_down(TASK_GRACE).await;
    served.and(disk.close().await.context("cannot close --cache_dir"))
}

/// Connects to the cluster and runs its actions.
async fn serve(
    external: ExternalWorker,
    offer: WorkerOffer,
    disk: Arc<Disk>,
    mut settings: Settings,
    sandbox: Arc<dyn Sandbox>,
    args: &Args,
) -> anyhow::Result<()> {
    let [slots, cleaning] = ["worker", "cleaning"].map(TaskGroup::new);
    let leader = external.leader(offer.clone());
    let reporter = tool_reporter(&offer, Arc::clone(&sandbox), vec!["/usr".into()], leader);
    settings.tools = Some(Arc::clone(&reporter.recorder));
    reporter.spawn(&cleaning);
    let coordinator = external.coordinator(&mut settings, Arc::clone(&disk), TREES_BYTES);
    let mut local = LocalExecutor::new(settings, coordinator, sandbox, &cleaning)
        .context("cannot set up the worker")?
        .with_disk_accounting(disk.external_entries(), &cleaning);
    if args.hard_link_tools {
        local
            .link_tools(disk.external_entries())
            .context("cannot create a folder for tools (--cache_dir)")?;
    }
    let served = tokio::select! {
        served = external.serve(offer, local, args.drain_timeout, &slots) => served,
        failure = cleaning.failed() => Err(anyhow::anyhow!("a background task of the worker failed: {failure}")),
    };
    cleaning.shut_down(TASK_GRACE).await;
    served
}

/// Creates the folder for actions, and returns the default settings of a worker that runs them
/// there.
fn settings(name: &str, disk: &Arc<Disk>) -> anyhow::Result<Settings> {
    let folder = disk.dir().join("actions");
    fs::create_dir_all(&folder).context(
        "cannot create the worker's folder (--cache_dir); check its permissions and free space",
    )?;
    if let Err(error) = stop_inheritance(&folder) {
        tracing::warn!(
            id = "folder_group_kept", path = %folder.display(), %error,
            "Failed to reset the group and default ACL of the worker's folder; they may show in outputs. Make the worker's user its owner, or use another file system"
        );
    }
    // Has the disk store recreate the folder if another program deletes it.
    disk.keep_folder(&folder, stop_inheritance)
        .context("the worker's folder was deleted during the start (--cache_dir)")?;
    machine::check_not_noexec(&folder).context(
        "actions could not execute their inputs; use a --cache_dir that is not mounted with noexec",
    )?;
    Ok(Settings::new(name, folder))
}
