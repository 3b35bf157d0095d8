//! An external worker's side of its connection to the cluster
//! (docs/adr/0096-external-workers-show-tickets.md).
//!
//! The worker is that of `bbb-worker`. This crate gives it another way to connect: an
//! [`Attach`](bbb_worker::Attach) whose stream goes to any node's client port (`stream`), and a
//! [`Coordinator`] that fills the local cache through that port (`blobs`). It listens nowhere,
//! knows neither the bucket nor the policy, and compiles for macOS too.

mod blobs;
mod client;
mod coordinator;
mod findings;
mod inline_outputs;
mod logs;
mod stream;
mod tool_reports;
mod transfers;

use std::{fmt, sync::Arc, time::Duration};

use bbb_client::WorkerServer;
use bbb_disk::Disk;
use bbb_dyn_async::dyn_async;
use bbb_lifecycle::{Signals, TaskGroup};
use bbb_scheduler::{
    Outcome, RunnerState, Task, WorkerOffer,
    findings::{DEFAULT_IMAGE_DIFFERS, Unfitness},
};
use bbb_work_wire::proto::{ImageQuestion, answer::Answer, question::Question};
use bbb_worker::{CallDrain, Coordinator, Executor, MAX_CALL_WAIT, Settings, Slots, TaskReporter};
use tokio::sync::watch;

use crate::{
    client::ClusterClient, coordinator::RemoteCoordinator, stream::Dialler,
    tool_reports::RemoteLeader,
};

/// Small blobs share calls, so this many are asked for at once. `transfers` bounds the large ones.
const CONCURRENT_BLOBS: usize = 1024;

/// Outputs up to this total size are uploaded without `FindMissingBlobs`, whose round trip would
/// take about as long as sending them.
const UNASKED_UPLOAD_BYTES: u64 = 256 << 10;

/// How long killed actions, and the last reports, may take.
const STOP_GRACE: Duration = Duration::from_secs(10);

/// One external worker's connection to the cluster. Cheap to clone.
#[derive(Clone, Debug)]
pub struct ExternalWorker {
    cluster: Arc<ClusterClient>,
    /// Streams and batched calls.
    tasks: TaskGroup,
    /// Why the worker takes no actions for now.
    unfit: watch::Sender<Option<Unfitness>>,
    call_drain: CallDrain,
}

impl ExternalWorker {
    /// Prepares the connection, without dialling yet.
    ///
    /// # Errors
    /// If a certificate or a proxy's variable cannot be used.
    pub fn new(server: WorkerServer) -> anyhow::Result<Self> {
        Ok(Self {
            cluster: Arc::new(ClusterClient::new(server)?),
            tasks: TaskGroup::new("link"),
            unfit: watch::Sender::default(),
            call_drain: CallDrain::default(),
        })
    }

    /// The coordinator for a worker with `settings`, whose transfers it adapts to a remote cluster.
    /// `disk` is the local cache, and `trees_bytes` the memory for parsed trees.
    pub fn coordinator(
        &self,
        settings: &mut Settings,
        disk: Arc<Disk>,
        trees_bytes: u64,
    ) -> Arc<dyn Coordinator> {
        // The configured concurrency now limits only the large blobs, which are streamed.
        let streams = std::mem::replace(&mut settings.download_concurrency, CONCURRENT_BLOBS);
        settings.upload_concurrency = streams;
        settings.batches_uploads = true;
        settings.unasked_upload_bytes = UNASKED_UPLOAD_BYTES;
        settings.can_refetch = true;
        let watching = self.cluster.findings.clone().watch_disk(Arc::clone(&disk));
        self.tasks.spawn_until_stop("disk health", watching);
        let findings = self.cluster.findings.clone();
        let probing = findings.watch_for_hangs(Arc::clone(&disk), self.unfit.clone());
        self.tasks.spawn_until_stop("disk probe", probing);
        Arc::new(RemoteCoordinator::new(
            Arc::clone(&self.cluster),
            disk,
            trees_bytes,
            streams,
            &self.tasks,
        ))
    }

    /// The way by which the worker with `offer` reports its tools.
    pub fn leader(&self, offer: WorkerOffer) -> Arc<dyn bbb_inventory::Leader> {
        Arc::new(RemoteLeader { cluster: Arc::clone(&self.cluster), offer })
    }

    /// Sets the health finding with the id `kind`, or clears it. Findings about the disk are
    /// reported automatically.
    pub fn report(&self, kind: &str, cause: Option<&String>) {
        self.cluster.findings.report(kind, cause);
    }

    /// Asks the coordinator to resolve or pull a task's image.
    pub async fn image(&self, question: ImageQuestion) -> Answer {
        self.cluster.request(Question::Image(question)).await
    }

    /// Tests the connection for `doctor`: attaches once without slots, and leaves. Returns the name
    /// that the node gives the worker.
    ///
    /// # Errors
    /// One line that says why the worker could not attach, or would get no actions.
    pub async fn check(&self, offer: WorkerOffer) -> anyhow::Result<String> {
        const SUFFIX: &str = ".doctor";
        // Attaching under the worker's own name would displace a running worker.
        let name = format!("{}{SUFFIX}", offer.name);
        let offer = WorkerOffer { name, slots: 0, max_slots: 0, is_draining: true, ..offer };
        let (connection, welcome) = self
            .dialler()
            .open(offer, Vec::new())
            .await
            .map_err(|it| anyhow::anyhow!(it.message))?;
        connection.close().await;
        if let Some(cause) = welcome.findings.unwrap_or_default().causes.get(DEFAULT_IMAGE_DIFFERS)
        {
            anyhow::bail!("{cause}");
        }
        Ok(welcome.name.replacen(&format!("{SUFFIX}@"), "@", 1))
    }

    /// Sets how the worker waits for calls of `run` before it stops.
    #[must_use]
    pub fn with_call_drain(self, call_drain: CallDrain) -> Self {
        Self { call_drain, ..self }
    }

    /// Takes actions in `tasks` until a signal comes. Then it waits for its jobs of `run`, and
    /// lets its actions finish for up to `drain`.
    ///
    /// # Errors
    /// One line, if the cluster refuses the worker or a task of `tasks` fails. Running actions are
    /// killed first.
    pub async fn serve(
        self,
        offer: WorkerOffer,
        executor: impl Executor,
        drain: Duration,
        tasks: &TaskGroup,
    ) -> anyhow::Result<()> {
        let mut signals = Signals::listen()?;
        let offer = WorkerOffer { process_id: Some(rand::random()), ..offer };
        self.tasks
            .spawn_until_stop("login", Arc::clone(&self.cluster).renew_credentials_periodically());
        // This group has no tasks. Its stop signal kills the running actions.
        let kill_switch = TaskGroup::new("killed");
        let executor = Killable { executor, stop: kill_switch.stop() };
        Slots::through(offer, Arc::new(self.dialler()), Arc::new(executor))
            .with_drain_timeout(drain)
            .with_call_drain(self.call_drain.clone())
            .stepping_aside_while(self.unfit.subscribe())
            .start(tasks);
        let stopping = async {
            let signal = signals.next().await;
            tracing::info!(signal, timeout = ?drain, "Draining; a second signal stops the worker at once");
            let draining = async {
                let _ = tokio::time::timeout(MAX_CALL_WAIT, self.call_drain.finish()).await;
                tasks.shut_down(drain + STOP_GRACE).await
            };
            tokio::select! {
                _ = draining => {}
                signal = signals.next() => tracing::warn!(
                    id = "stopping_at_once", signal,
                    "Stopping at once; running actions are killed. To let them finish, send no signal during the drain"
                ),
            }
        };
        let outcome = tokio::select! {
            () = stopping => Ok(()),
            refusal = self.cluster.refused() => Err(anyhow::anyhow!(refusal)),
            failure = tasks.failed() => Err(anyhow::anyhow!("a background task of the worker failed: {failure}")),
            failure = self.tasks.failed() => Err(anyhow::anyhow!("a background task of the worker failed: {failure}")),
        };
        kill_switch.shut_down(Duration::ZERO).await;
        // Wait only until the actions have ended. The one task that remains is the worker loop,
        // which waits for a scheduler to take its last outcomes, and there may be no scheduler now.
        let actions_ended = async {
            while tasks.len() > 1 {
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        };
        tokio::select! {
            _ = tasks.shut_down(STOP_GRACE) => {}
            () = actions_ended => {}
        }
        self.tasks.shut_down(STOP_GRACE).await;
        outcome
    }

    fn dialler(&self) -> Dialler {
        Dialler::new(Arc::clone(&self.cluster), self.tasks.clone())
    }
}

/// An executor that cancels all its actions at `stop`. Without a sandbox, their processes would
/// otherwise outlive the worker's.
#[derive(Debug)]
struct Killable<E> {
    executor: E,
    stop: bbb_lifecycle::Stop,
}

#[dyn_async]
impl<E: Executor> Executor for Killable<E> {
    async fn execute(&self, task: Task, report: TaskReporter) -> Outcome {
        let outcome = self.stop.until_requested(self.executor.execute(task, report)).await;
        outcome.unwrap_or_else(|| Outcome::Failed("the worker was stopped".into()))
    }

    fn runners(&self) -> Vec<RunnerState> {
        self.executor.runners()
    }

    fn unfinished_saves(&self) -> usize {
        self.executor.unfinished_saves()
    }
}

impl<E: Executor> fmt::Display for Killable<E> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.executor, f)
    }
}
