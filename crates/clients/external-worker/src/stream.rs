//! Opens the gRPC stream `ExternalWorkers.Attach` to a node, and relays between it and the worker
//! loop: tasks come in, and reports, live logs and questions (requests for images, chunk lists and
//! shortcut bans) go out.

use std::{
    collections::{HashMap, HashSet},
    future,
    sync::{Arc, Mutex},
    time::Duration,
};

use bbb_client::TransportFailure;
use bbb_dyn_async::dyn_async;
use bbb_lifecycle::TaskGroup;
use bbb_scheduler::{
    DispatchError, FromWorker, HeldTask, HeldTaskState, Lease, OperationId, Outcome, Progress,
    SchedulerEnd, ToWorker, WorkerConnection, WorkerOffer,
};
use bbb_sync::lock;
use bbb_work_wire::{
    EXTERNAL_PROTOCOL, MAX_EXTERNAL_MESSAGE_BYTES, Write as _,
    proto::{self, FromExternal, ToExternal, answer::Answer, from_external, to_external},
    read,
};
use bbb_worker::Attach;
use futures::{StreamExt as _, stream};
use http::{header::AUTHORIZATION, uri::PathAndQuery};
use tokio::{
    sync::{mpsc, oneshot},
    time::{self, MissedTickBehavior},
};
use tonic::{Code, Extensions, Request, Status, Streaming, client::Grpc, metadata::MetadataMap};
use tonic_prost::ProstCodec;

use crate::{
    client::{ClusterClient, TaskState},
    logs::{POLL_EVERY, SentLogs},
};

const ATTACH: &str = "/bbb.peer.v1.ExternalWorkers/Attach";

/// Just below the worker loop's own timeout for attaching, so that this one fires first and its
/// reason is logged.
const OPEN_TIMEOUT: Duration = Duration::from_millis(4800);

/// Messages that wait for the connection.
const MAX_QUEUED: usize = 16;

/// Opens the streams of one worker.
pub(crate) struct Dialler {
    cluster: Arc<ClusterClient>,
    tasks: TaskGroup,
    history: Mutex<AttachHistory>,
}

#[derive(Default)]
struct AttachHistory {
    was_attached: bool,
    /// The reason that was logged last, since the last stream.
    logged: Option<String>,
}

/// Why a stream could not be opened.
pub(crate) struct AttachFailure {
    pub(crate) message: String,
    kind: FailureKind,
}

#[derive(PartialEq, Eq)]
enum FailureKind {
    /// Retried.
    Transient,
    /// A wrong address, certificate or version. It stops a worker that has never been attached. Any
    /// other retries, because the cause may be a captive portal or a node in an upgrade.
    Mismatch,
    /// The node rejects the worker's token or offer, which stops the worker.
    Refused,
}

#[dyn_async]
impl Attach for Dialler {
    async fn attach(
        &self,
        offer: WorkerOffer,
        held_tasks: Vec<HeldTask>,
    ) -> Result<WorkerConnection, DispatchError> {
        let opened = self.open(offer, held_tasks).await;
        let history = &mut *lock(&self.history);
        let AttachFailure { message, kind } = match opened {
            Ok((connection, proto::Welcome { name, findings, .. })) => {
                tracing::info!(name, server = self.cluster.server.url(), "Attached to the cluster");
                for (finding, cause) in findings.unwrap_or_default().causes {
                    tracing::warn!(
                        finding,
                        cause,
                        remedy = crate::findings::REMEDY,
                        "New health finding"
                    );
                }
                *history = AttachHistory { was_attached: true, logged: None };
                return Ok(connection);
            }
            Err(failure) => failure,
        };
        if kind == FailureKind::Refused || (kind == FailureKind::Mismatch && !history.was_attached)
        {
            self.cluster.refuse(message);
        } else if history.logged.as_ref() != Some(&message) {
            tracing::warn!(
                id = "attach_failed",
                reason = message,
                "Failed to attach to the cluster; retrying. If this lasts, run `buildbuildbuild doctor --server=URL` here"
            );
            history.logged = Some(message);
        }
        Err(DispatchError::Stopped)
    }
}

impl Dialler {
    pub(crate) fn new(cluster: Arc<ClusterClient>, tasks: TaskGroup) -> Self {
        Self { cluster, tasks, history: Mutex::default() }
    }

    pub(crate) async fn open(
        &self,
        offer: WorkerOffer,
        held_tasks: Vec<HeldTask>,
    ) -> Result<(WorkerConnection, proto::Welcome), AttachFailure> {
        let max_leases = offer.max_leases().saturating_add(held_tasks.len() as u32);
        let hello = proto::Hello {
            protocol: EXTERNAL_PROTOCOL,
            version: bbb_client::VERSION.to_owned(),
            offer: Some(offer.into()),
            holdings: held_tasks
                .iter()
                .filter_map(|held_task| self.proof_of_lease(held_task))
                .collect(),
        };
        let (outgoing, queued) = mpsc::channel(MAX_QUEUED);
        let opened = time::timeout(OPEN_TIMEOUT, self.call(hello, queued)).await;
        let opened = opened.unwrap_or_else(|_| {
            Err(Status::unavailable(format!(
                "no answer within {OPEN_TIMEOUT:?}; a proxy must pass {ATTACH} as gRPC"
            )))
        });
        let (welcome, incoming) = opened.map_err(|status| self.failure(&status))?;
        let (connection, end) = WorkerConnection::pair(max_leases);
        // The node lists the held tasks whose proofs it has accepted. The worker abandons the rest.
        let known: HashSet<OperationId> =
            welcome.known.iter().cloned().filter_map(|id| read(id).ok()).collect();
        for held_task in held_tasks.iter().filter(|it| !known.contains(&it.task.operation)) {
            // The channel has room for a message about each held task.
            let _ = end.to_worker.try_send(ToWorker::Abandon(held_task.task.operation));
        }
        let relay = Relay {
            cluster: Arc::clone(&self.cluster),
            leases: Mutex::default(),
            open_questions: Mutex::default(),
        };
        self.tasks.spawn_until_stop("stream", relay.run(end, outgoing, incoming));
        Ok((connection, welcome))
    }

    async fn call(
        &self,
        hello: proto::Hello,
        mut queued: mpsc::Receiver<FromExternal>,
    ) -> Result<(proto::Welcome, Streaming<ToExternal>), Status> {
        let unusable = |error: anyhow::Error| Status::failed_precondition(format!("{error:#}"));
        let headers =
            MetadataMap::from_headers(self.cluster.renew_headers().await.map_err(unusable)?);
        let mut client = Grpc::new(self.cluster.server.connect().map_err(unusable)?.into_channel())
            .max_decoding_message_size(MAX_EXTERNAL_MESSAGE_BYTES);
        client.ready().await.map_err(|error| Status::from_error(error.into()))?;
        let messages = stream::iter([envelope(from_external::Message::Hello(hello))])
            .chain(stream::poll_fn(move |context| queued.poll_recv(context)));
        let path = PathAndQuery::from_static(ATTACH);
        let request = Request::from_parts(headers, Extensions::new(), messages);
        let response = client.streaming(request, path, ProstCodec::default()).await?;
        let mut incoming: Streaming<ToExternal> = response.into_inner();
        match incoming.message().await?.and_then(|first| first.message) {
            Some(to_external::Message::Welcome(welcome)) => Ok((welcome, incoming)),
            _ => Err(Status::unavailable("the stream ended before its first message")),
        }
    }

    /// The ticket and the node's encrypted copy of a task, which prove to any node that this worker
    /// was given it. `None` if the worker has forgotten them.
    fn proof_of_lease(&self, HeldTask { task, state }: &HeldTask) -> Option<proto::SealedHolding> {
        let progress = match state {
            HeldTaskState::Held(progress) => *progress,
            HeldTaskState::Ended(_) => Progress::Uploading,
        };
        self.cluster.with_task(task.operation, |known| proto::SealedHolding {
            ticket: known.ticket.clone(),
            sealed_task: known.sealed.clone(),
            progress: proto::Progress::from(progress).into(),
        })
    }

    fn failure(&self, status: &Status) -> AttachFailure {
        if let Some(TransportFailure { message, is_tls_error }) = TransportFailure::of(status) {
            return AttachFailure {
                message,
                kind: if is_tls_error { FailureKind::Mismatch } else { FailureKind::Transient },
            };
        }
        let (url, why) = (self.cluster.server.url(), status.message());
        let (message, kind) = match status.code() {
            Code::Unauthenticated | Code::PermissionDenied | Code::InvalidArgument => {
                (format!("{url} refuses this worker: {why}"), FailureKind::Refused)
            }
            Code::FailedPrecondition => {
                (format!("cannot work for {url}: {why}"), FailureKind::Mismatch)
            }
            Code::Unimplemented => {
                (format!("{url} knows no external workers; name a node"), FailureKind::Mismatch)
            }
            _ => (format!("{url}: {why}"), FailureKind::Transient),
        };
        AttachFailure { message, kind }
    }
}

/// The state of one stream. Each direction has its own loop, so that a slow upload delays no
/// message from the scheduler.
struct Relay {
    cluster: Arc<ClusterClient>,
    leases: Mutex<HashMap<Lease, OperationId>>,
    /// The questions without an answer, by id.
    open_questions: Mutex<HashMap<u64, oneshot::Sender<Answer>>>,
}

impl Relay {
    async fn run(
        self,
        end: SchedulerEnd,
        outgoing: mpsc::Sender<FromExternal>,
        incoming: Streaming<ToExternal>,
    ) {
        let SchedulerEnd { to_worker, reports } = end;
        // After the last report, the node ends the stream.
        let sending = async {
            self.send(reports, outgoing).await;
            future::pending::<()>().await;
        };
        tokio::select! {
            ended = self.receive(incoming, &to_worker) => {
                if let Err(status) = ended {
                    let reason = TransportFailure::of(&status).map(|it| it.message);
                    let reason = reason.as_deref().unwrap_or(status.message());
                    tracing::info!(reason, "The link to the cluster has ended");
                }
            }
            () = to_worker.closed() => tracing::info!("The link to the cluster is silent; connecting again"),
            () = sending => {}
        }
    }

    async fn receive(
        &self,
        mut incoming: Streaming<ToExternal>,
        orders: &mpsc::Sender<ToWorker>,
    ) -> Result<(), Status> {
        while let Some(ToExternal { message, tickets }) = incoming.message().await? {
            self.cluster.add_tickets(tickets);
            let order = match message {
                Some(to_external::Message::Order(order)) => {
                    read(order).map_err(|malformed| Status::internal(malformed.to_string()))?
                }
                Some(to_external::Message::Answer(proto::Answer { id, answer })) => {
                    if let Some((reply, answer)) =
                        lock(&self.open_questions).remove(&id).zip(answer)
                    {
                        let _left = reply.send(answer);
                    }
                    continue;
                }
                // A message without a body is a heartbeat.
                Some(to_external::Message::Welcome(_)) | None => {
                    self.cluster.forget_old_tasks();
                    ToWorker::Alive
                }
            };
            match &order {
                ToWorker::Run(lease, task) => lock(&self.leases).insert(*lease, task.operation),
                ToWorker::Keep(lease, operation) => lock(&self.leases).insert(*lease, *operation),
                _ => None,
            };
            if orders.send(order).await.is_err() {
                break;
            }
        }
        Ok(())
    }

    /// Sends reports, questions, renewed credentials, findings and logs. Returns `None` when the
    /// worker's reports or the connection end; the `Option` only serves `?`.
    async fn send(
        &self,
        mut reports: mpsc::Receiver<FromWorker>,
        outgoing: mpsc::Sender<FromExternal>,
    ) -> Option<()> {
        let mut questions = self.cluster.take_questions();
        let mut credentials = self.cluster.headers.subscribe();
        let mut findings = self.cluster.findings.changes();
        let mut last_id = 0;
        let mut logs = SentLogs::default();
        let mut polls = time::interval(POLL_EVERY);
        polls.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                biased;
                report = reports.recv() => outgoing.send(self.message(report?, &mut logs).await).await.ok()?,
                Some((question, reply)) = questions.recv() => {
                    last_id += 1;
                    lock(&self.open_questions).insert(last_id, reply);
                    let question = proto::Question { id: last_id, question: Some(question) };
                    outgoing.send(envelope(from_external::Message::Question(question))).await.ok()?;
                }
                Ok(()) = credentials.changed() => {
                    let header = credentials.borrow().get(AUTHORIZATION).cloned();
                    let text = header.as_ref().and_then(|it| it.to_str().ok());
                    let authorization = text.unwrap_or_default().to_owned();
                    outgoing.send(FromExternal { authorization, ..Default::default() }).await.ok()?;
                }
                Ok(()) = findings.changed() => {
                    let report = FromWorker::Findings(findings.borrow().clone());
                    outgoing.send(self.message(report, &mut logs).await).await.ok()?;
                }
                // Logs wait while the connection is slow, so that reports do not.
                _ = polls.tick(), if !logs.is_empty() => {
                    for piece in logs.new_pieces(&self.cluster, outgoing.capacity() / 2).await {
                        outgoing.send(envelope(from_external::Message::Log(piece))).await.ok()?;
                    }
                }
            }
        }
    }

    /// Encodes a report, and starts or stops following its task's logs. An outcome also gets its
    /// inline outputs, and the facts by which the node caches the result.
    async fn message(&self, mut report: FromWorker, logs: &mut SentLogs) -> FromExternal {
        let mut ended = None;
        match &report {
            // The node has logs for a task from this report on.
            FromWorker::Progress(lease, Progress::Running) => {
                lock(&self.leases)
                    .get(lease)
                    .into_iter()
                    .for_each(|operation| logs.begin(*operation));
            }
            FromWorker::Done(lease, _) | FromWorker::Returned(lease) => {
                ended = lock(&self.leases).remove(lease).inspect(|operation| logs.end(*operation));
            }
            _ => {}
        }
        let mut message = FromExternal::default();
        if let FromWorker::Done(_, outcome @ Outcome::Decided(_)) = &mut report {
            let parts = |task: &mut TaskState| (task.facts.clone(), task.inline_outputs.contents());
            match ended.and_then(|operation| self.cluster.with_task(operation, parts)) {
                Some((facts, contents)) => match contents.await {
                    Ok(inline_outputs) => {
                        (message.facts, message.enclosed) = (facts, inline_outputs);
                    }
                    Err(error) => {
                        *outcome = Outcome::Failed(format!(
                            "an output has left the worker's cache: {error}"
                        ));
                    }
                },
                None => *outcome = Outcome::Failed("the worker has forgotten the lease".into()),
            }
        }
        FromExternal { message: report.write().map(from_external::Message::Report), ..message }
    }
}

fn envelope(message: from_external::Message) -> FromExternal {
    FromExternal { message: Some(message), ..Default::default() }
}
