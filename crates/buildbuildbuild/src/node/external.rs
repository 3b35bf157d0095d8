//! Runs the subcommand `worker`, an external worker. It has a node's disk cache, sandbox and
//! executor, but no port, bucket or cluster key: it connects to a node with a token.

use std::sync::Arc;

use anyhow::Context as _;
use bbb_client::WorkerServer;
use bbb_dyn_async::dyn_async;
use bbb_external_worker::ExternalWorker;
use bbb_flags::Settings;
use bbb_health::kinds::FindingKind;
use bbb_registry::{Image, ImageRequest, ImageSource, PullError, PullProgress};
use bbb_scheduler::{OperationId, Task};
use bbb_work_wire::proto::{ImageQuestion, answer::Answer};
use tokio::sync::watch;

use super::{
    components::offer,
    data::open_disk,
    print_summary,
    runner_proxy::RunnerProxy,
    shutdown::{RunningCalls, call_drain},
    worker::{ClusterAccess, start_executor},
};
use crate::{
    node::{memory::MemorySplit, summary, task_groups::TaskGroups},
    process::{self, open_files, systemd},
};

/// Runs an external worker until a signal ends it.
///
/// # Errors
/// If it cannot be started, the cluster refuses it, or a part of it has failed.
pub async fn run_external(settings: Settings, server: WorkerServer) -> anyhow::Result<()> {
    let url = server.url();
    let external = ExternalWorker::new(server.clone())?;
    let groups = TaskGroups::new();
    let memory = MemorySplit::without_bucket(settings.memory_bytes);
    let disk = open_disk(&settings, memory, &groups.disk).await?;
    settings.remember_node_name();
    let for_images = external.clone();
    let cluster = ClusterAccess {
        coordinator: &|worker| external.coordinator(worker, Arc::clone(&disk), memory.trees_bytes),
        leader: &|offer| external.leader(offer.clone()),
        image_source: Arc::new(move |task: &Task| {
            Arc::new(LeasedImages { worker: for_images.clone(), operation: task.operation })
        }),
        proxy: RunnerProxy::new(move || Ok(server.connect()?.into_channel()), &groups.cleaning)?,
    };
    let worker =
        start_executor(&settings, &disk, memory, &offer(&settings)?, cluster, &groups).await?;
    // Raise the limit only after the sandbox has started, so that actions keep the usual one.
    open_files::raise_limit();
    print_summary(&summary::of_external_worker(&settings, &url, &worker.capabilities));
    let for_findings = external.clone();
    let report = move |kind: &FindingKind, cause: Option<String>| {
        for_findings.report(kind.id, cause.as_ref());
    };
    worker.capabilities.watch(&groups.services, report);
    process::spawn_memory_release(&groups.services);
    systemd::notify_ready(None, &groups.services);
    let call_drain = call_drain(&settings);
    let external = external.clone().with_call_drain(call_drain.clone());
    let calls = RunningCalls { on_worker: Some(call_drain), ..RunningCalls::default() };
    let awaited = || calls.describe();
    let outcome = tokio::select! {
        never = systemd::announce_wait_for_calls(settings.drain_timeout, awaited) => match never {},
        outcome = external.serve(worker.offer, worker.executor, settings.drain_timeout, &groups.worker) => outcome,
        failure = groups.failed() => Err(anyhow::anyhow!("a background task of the worker failed: {failure}")),
    };
    for group in [&groups.services, &groups.cleaning, &groups.disk] {
        group.shut_down(crate::node::shutdown::STOP_GRACE).await;
    }
    disk.close().await.context("cannot close the store")?;
    outcome
}

/// Checks that an external worker with `settings` can attach. Returns its name in the cluster.
pub(crate) async fn check_external(
    settings: &Settings,
    server: WorkerServer,
) -> anyhow::Result<String> {
    let mut offer = offer(settings)?;
    offer.tools = settings.images.default.clone().unwrap_or_default();
    ExternalWorker::new(server)?.check(offer).await
}

/// Gets the container image of one task from its coordinator, because an external worker has no
/// registry credentials.
struct LeasedImages {
    worker: ExternalWorker,
    operation: OperationId,
}

impl LeasedImages {
    async fn request_image(
        &self,
        pull: &ImageRequest,
        needs_layers: bool,
    ) -> Result<Image, PullError> {
        let question = ImageQuestion {
            operation: bbb_work_wire::id(self.operation),
            reference: pull.reference.clone(),
            architecture: pull.architecture.clone(),
            needs_layers,
        };
        let why = match self.worker.image(question).await {
            Answer::Image(image) => match bbb_node_rpc::read_image(Some(image)) {
                Ok(image) => return Ok(image),
                Err(status) => status.message().to_owned(),
            },
            Answer::Invalid(why) => return Err(PullError::Invalid(why)),
            Answer::Absent(why) => return Err(PullError::Absent(why)),
            Answer::Refused(why) => return Err(PullError::Refused(why)),
            Answer::Failed(why) => why,
            Answer::IsCold(_) | Answer::Chunks(_) => "the answer is to another question".to_owned(),
        };
        Err(unavailable(why))
    }
}

fn unavailable(why: String) -> PullError {
    PullError::Storage(bbb_store::Error::unavailable(
        "asking the cluster for an image",
        std::io::Error::other(why),
    ))
}

#[dyn_async]
impl ImageSource for LeasedImages {
    async fn resolve(&self, pull: &ImageRequest) -> Result<Arc<Image>, PullError> {
        self.request_image(pull, /* needs_layers */ false).await.map(Arc::new)
    }

    async fn fetch_layers(
        &self,
        pull: &ImageRequest,
        image: &Image,
        _: &watch::Sender<PullProgress>,
    ) -> Result<(), PullError> {
        if self.request_image(pull, /* needs_layers */ true).await?.manifest != image.manifest {
            return Err(unavailable(format!(
                "{} has moved to another image meanwhile",
                pull.reference
            )));
        }
        Ok(())
    }
}
