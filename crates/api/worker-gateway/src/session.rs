//! The gRPC stream of one external worker: checks and relays messages between it and the scheduler,
//! renews its tickets, and answers its requests for images, chunk lists and shortcut bans.
//!
//! Leases end with the stream. The worker then attaches again, to any node, and presents the tasks
//! that it still has, as copies that a node has sealed (encrypted) against forgery.

use std::{collections::HashMap, sync::Arc, time::Duration};

use bbb_access::BlobKey;
use bbb_platform::WRONG_DEFAULT_IMAGE;
use bbb_scheduler::{
    DispatchError, FromWorker, HEARTBEAT_EVERY, HeldTaskState, Lease, MAX_SLOTS, OperationId,
    Outcome, ProbeResult, Progress, Task, ToWorker, WorkerConnection, WorkerOffer,
};
use bbb_work_wire::{
    EXTERNAL_PROTOCOL, MAX_LIVE_LOG_BYTES, Malformed, Write as _,
    proto::{self, FromExternal, ToExternal, answer, from_external, question, to_external},
    read, read_digest, required,
};
use bbb_worker::{Coordinator as _, ResultWriter};
use bytes::Bytes;
use futures::{FutureExt as _, StreamExt as _, future::BoxFuture, stream::FuturesUnordered};
use tokio::{sync::mpsc, time};
use tonic::{Code, Status, Streaming};

use crate::{
    Gateway,
    admission::{AuthenticatedWorker, check_release},
    findings::RelayedFindings,
    leases::{LeasedTask, RENEW_TICKETS_EVERY},
    results::{ReportedOutcome, truncated},
};

/// A worker that is silent for this many heartbeats is lost. On a slow connection, one large
/// message may take several heartbeats.
const LOST_AFTER_BEATS: u32 = 5;

/// Replaces [`LOST_AFTER_BEATS`] while a result, which may have megabytes, is on its way.
const LOST_AFTER_BEATS_OF_UPLOAD: u32 = 30;

const MAX_HELD_TASKS: usize = 4 * MAX_SLOTS as usize;

/// Messages to the worker for each lease: its orders and answers. A worker that lets more pile up
/// is lost.
const MESSAGES_PER_LEASE: usize = 6;
const SPARE_MESSAGES: usize = 64;

/// How long the results of a worker that has left may take to be cached.
const LAST_RESULTS_TIMEOUT: Duration = Duration::from_secs(30);

type Outgoing = Result<ToExternal, Status>;

pub(crate) struct Session {
    gateway: Arc<Gateway>,
    worker: Arc<AuthenticatedWorker>,
    offer: WorkerOffer,
    scheduler: WorkerConnection,
    outgoing: mpsc::Sender<Outgoing>,
    leases: HashMap<Lease, LeasedTask>,
    /// The tasks from an earlier connection for which the scheduler has sent neither `Keep` nor
    /// `Abandon` yet.
    awaiting_adoption: HashMap<OperationId, LeasedTask>,
    /// Results that are being cached, and questions (the worker's requests) that are being
    /// answered.
    pending: FuturesUnordered<BoxFuture<'static, Completion>>,
    /// How many of those are questions.
    open_questions: usize,
    /// Heartbeats since the worker's last message.
    silent_heartbeats: u32,
    tickets_renewed_at: time::Instant,
    findings: RelayedFindings,
    /// Renewed credentials that the next heartbeat verifies.
    authorization: Option<String>,
}

enum Completion {
    Result(Lease, Outcome),
    /// A question's id, its lease if it is about an image, and its answer.
    Question(u64, Option<Lease>, answer::Answer),
}

impl Session {
    /// Attaches to the scheduler in the worker's place. Also returns the messages for the worker.
    pub(crate) async fn attach(
        gateway: Arc<Gateway>,
        worker: AuthenticatedWorker,
        hello: proto::Hello,
    ) -> Result<(Self, mpsc::Receiver<Outgoing>), Status> {
        if hello.protocol != EXTERNAL_PROTOCOL {
            return Err(Status::failed_precondition(format!(
                "the worker speaks version {} of the protocol, and the node version {EXTERNAL_PROTOCOL}: run the same release on both",
                hello.protocol
            )));
        }
        if hello.holdings.len() > MAX_HELD_TASKS {
            return Err(Status::invalid_argument("the worker reports more tasks than the limit"));
        }
        let requested = required("offer", hello.offer).map_err(malformed)?;
        check_release(&hello.version)?;
        let mut offer = worker.offer(WorkerOffer { version: hello.version, ..requested })?;
        // `WRONG_DEFAULT_IMAGE` keeps away the actions that need the default image. A command that
        // has started already has its image, so it is checked without that mark.
        let platform_for_started = offer.platform.clone();
        if gateway.refuses_default_image(&offer) {
            offer.platform = offer.platform.with([WRONG_DEFAULT_IMAGE]);
        }
        let (awaiting_adoption, holdings): (HashMap<_, _>, Vec<_>) = (hello.holdings.iter())
            .filter_map(|holding| LeasedTask::from_sealed(&worker, holding))
            .filter(|(leased, holding)| match holding.state {
                HeldTaskState::Held(Progress::Fetching) => {
                    worker.may_run(&offer.platform, &leased.task)
                }
                _ => worker.may_run(&platform_for_started, &leased.task),
            })
            .map(|(leased, holding)| ((leased.task.operation, leased), holding))
            .unzip();
        let max_leases = offer.max_leases() as usize + holdings.len();
        let (outgoing, receiver) = mpsc::channel(MESSAGES_PER_LEASE * max_leases + SPARE_MESSAGES);
        let scheduler = gateway.dispatch.attach(offer.clone(), holdings).await;
        let welcome = proto::Welcome {
            name: offer.name.clone(),
            known: awaiting_adoption.keys().copied().map(bbb_work_wire::id).collect(),
            findings: Some(gateway.findings(&worker, &offer).into()),
        };
        let session = Self {
            scheduler: scheduler.map_err(|error| match error {
                DispatchError::Full(why) => Status::unavailable(why),
                DispatchError::Stopped => Status::unavailable(error.to_string()),
            })?,
            gateway,
            worker: Arc::new(worker),
            offer,
            outgoing,
            leases: HashMap::new(),
            awaiting_adoption,
            pending: FuturesUnordered::new(),
            open_questions: 0,
            silent_heartbeats: 0,
            tickets_renewed_at: time::Instant::now(),
            findings: RelayedFindings::default(),
            authorization: None,
        };
        session.send(Some(to_external::Message::Welcome(welcome)), Vec::new())?;
        Ok((session, receiver))
    }

    /// Serves the worker until either side ends the stream.
    pub(crate) async fn run(mut self, mut incoming: Streaming<FromExternal>) {
        let worker = self.offer.name.clone();
        tracing::info!(worker, client = %self.worker.client, "An external worker has attached");
        let ended = self.relay(&mut incoming).await;
        let reason = ended.as_ref().err().map_or("it has left", Status::message);
        tracing::info!(worker, reason, "An external worker has detached");
        if let Err(status) = ended {
            if matches!(status.code(), Code::Unauthenticated | Code::PermissionDenied) {
                self.return_all_leases();
            }
            let _ = self.outgoing.try_send(Err(status));
        }
        let last_results = async {
            while self.pending.len() > self.open_questions
                && let Some(finished) = self.pending.next().await
            {
                let _ = self.finish(finished);
            }
        };
        let _ = time::timeout(LAST_RESULTS_TIMEOUT, last_results).await;
        self.scheduler.close().await;
    }

    async fn relay(&mut self, incoming: &mut Streaming<FromExternal>) -> Result<(), Status> {
        let mut beats = time::interval(HEARTBEAT_EVERY);
        beats.set_missed_tick_behavior(time::MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                order = self.scheduler.recv() => {
                    self.forward_to_worker(order.ok_or_else(|| Status::unavailable("the scheduler has changed"))?)?;
                }
                message = incoming.message() => {
                    // Always UNAVAILABLE: `run` would take some other codes for a revoked
                    // credential.
                    let message = message.map_err(|error| Status::unavailable(error.message()))?;
                    let Some(message) = message else { return Ok(()) };
                    self.silent_heartbeats = 0;
                    self.receive(message).await?;
                }
                Some(finished) = self.pending.next() => self.finish(finished)?,
                _ = beats.tick() => self.on_heartbeat().await?,
            }
        }
    }

    async fn on_heartbeat(&mut self) -> Result<(), Status> {
        self.silent_heartbeats += 1;
        let is_uploading = self.leases.values().any(|leased| leased.is_uploading);
        if self.silent_heartbeats
            > if is_uploading { LOST_AFTER_BEATS_OF_UPLOAD } else { LOST_AFTER_BEATS }
        {
            return Err(Status::unavailable("the worker's heartbeats have stopped"));
        }
        // A slow bucket or issuer must not stop the heartbeats.
        let gate = &self.gateway.gate;
        if let Some(authorization) = self.authorization.take()
            && let Ok(Some(renewed)) =
                time::timeout(HEARTBEAT_EVERY, self.worker.renewed(gate, &authorization)).await
        {
            self.worker = Arc::new(renewed);
        }
        time::timeout(HEARTBEAT_EVERY, self.worker.reauthenticate(gate)).await.unwrap_or(Ok(()))?;
        if let Some(all) = self.findings.changed(self.gateway.findings(&self.worker, &self.offer)) {
            self.report(FromWorker::Findings(all))?;
        }
        let mut tickets = Vec::new();
        if self.tickets_renewed_at.elapsed() >= RENEW_TICKETS_EVERY {
            self.tickets_renewed_at = time::Instant::now();
            let valid = self.leases.values().filter(|leased| !leased.is_revoked);
            tickets.extend(valid.filter_map(|leased| leased.ticket(&self.worker)));
        }
        // A message without a body is the heartbeat.
        self.send(None, tickets)
    }

    /// Ends the work of a worker that has lost its permission, so that its actions need not wait
    /// for it.
    fn return_all_leases(&mut self) {
        self.scheduler.report(FromWorker::Draining);
        for lease in std::mem::take(&mut self.leases).into_keys() {
            self.scheduler.report(FromWorker::Returned(lease));
            let _ = self
                .send(ToWorker::Revoke(lease).write().map(to_external::Message::Order), Vec::new());
        }
    }

    fn forward_to_worker(&mut self, order: ToWorker) -> Result<(), Status> {
        let (order, ticket) = match order {
            ToWorker::Run(lease, task) => match self.grant(lease, *task) {
                Ok((task, ticket)) => (ToWorker::Run(lease, task), Some(ticket)),
                Err(why) => {
                    return self.report(FromWorker::Done(lease, Outcome::Failed(why.into())));
                }
            },
            ToWorker::Probe(lease, task) => match self.grant(lease, *task) {
                Ok((task, ticket)) => (ToWorker::Probe(lease, task), Some(ticket)),
                Err(_) => return self.report(FromWorker::Probed(lease, ProbeResult::NotRun)),
            },
            ToWorker::Keep(lease, operation) => {
                let Some(leased) = self.awaiting_adoption.remove(&operation) else {
                    return self.report(FromWorker::Returned(lease));
                };
                let ticket = leased.ticket(&self.worker);
                self.leases.insert(lease, leased);
                (order, ticket)
            }
            ToWorker::Abandon(operation) => {
                self.awaiting_adoption.remove(&operation);
                (order, None)
            }
            ToWorker::Revoke(lease) => {
                self.leases.entry(lease).and_modify(|leased| leased.is_revoked = true);
                (order, None)
            }
            ToWorker::Recall(_) => (order, None),
            ToWorker::Alive | ToWorker::Warm(_) => return Ok(()),
        };
        self.send(order.write().map(to_external::Message::Order), Vec::from_iter(ticket))
    }

    /// Records a lease if the worker may run the task. Returns the task without registry
    /// credentials, and its first ticket.
    fn grant(
        &mut self,
        lease: Lease,
        task: Task,
    ) -> Result<(Box<Task>, proto::LeaseTicket), &'static str> {
        if !self.worker.may_run(&self.offer.platform, &task) {
            return Err(
                "the worker's rule or --default_image does not admit the action; all nodes need the same release and policy",
            );
        }
        let leased = LeasedTask::new(task);
        let ticket = leased.first_ticket(&self.worker).ok_or("the cluster's secret is missing")?;
        let redacted_task = leased.redacted_task();
        self.leases.insert(lease, leased);
        Ok((redacted_task, ticket))
    }

    async fn receive(&mut self, message: FromExternal) -> Result<(), Status> {
        if !message.authorization.is_empty() {
            self.authorization = Some(message.authorization);
        }
        match message.message {
            None => Ok(()),
            Some(from_external::Message::Hello(_)) => Err(malformed(Malformed("second hello"))),
            Some(from_external::Message::Report(report)) => {
                let report = read(report).map_err(malformed)?;
                self.receive_report(report, message.facts.unwrap_or_default(), message.enclosed)
                    .await
            }
            Some(from_external::Message::Log(piece)) => {
                let operation = read(piece.operation).map_err(malformed)?;
                if piece.offset.saturating_add(piece.data.len() as u64) <= MAX_LIVE_LOG_BYTES
                    && let Some(logs) =
                        self.lease_of(operation).and_then(|(_, it)| it.logs.as_mut())
                    && let Err(error) = logs.append(piece.is_stderr, piece.offset, piece.data).await
                {
                    tracing::debug!(%error, "Failed to store a piece of a live log");
                }
                Ok(())
            }
            Some(from_external::Message::Question(question)) => self.handle_question(question),
        }
    }

    /// Passes on a report. One about a lease that the worker does not have is dropped.
    async fn receive_report(
        &mut self,
        report: FromWorker,
        facts: proto::RunFacts,
        inline_outputs: Vec<Bytes>,
    ) -> Result<(), Status> {
        let lease = match report {
            FromWorker::Alive => return Ok(()),
            FromWorker::Findings(reported) => {
                self.findings.receive(&reported);
                return Ok(());
            }
            FromWorker::Draining
            | FromWorker::CannotStore
            | FromWorker::RefusesCalls(_)
            | FromWorker::Slots(_)
            | FromWorker::Runners(_) => {
                return self.report(report);
            }
            FromWorker::Progress(lease, _)
            | FromWorker::Activity(lease, _)
            | FromWorker::AwaitsImage(lease, _)
            | FromWorker::Staged(lease, _)
            | FromWorker::Ran(lease, _)
            | FromWorker::Done(lease, _)
            | FromWorker::Returned(lease)
            | FromWorker::Probed(lease, _) => lease,
        };
        let Some(mut leased) = self.leases.remove(&lease) else { return Ok(()) };
        let report = match report {
            FromWorker::Done(_, _) if leased.is_revoked => {
                return self.report(FromWorker::Returned(lease));
            }
            FromWorker::Done(_, outcome) => {
                let reported =
                    ReportedOutcome { outcome, facts, inline_outputs, logs: leased.logs };
                self.accept(lease, leased.task, reported);
                return Ok(());
            }
            FromWorker::Returned(_) | FromWorker::Probed(..) => return self.report(report),
            FromWorker::Activity(_, text) => FromWorker::Activity(lease, truncated(&text).into()),
            report => report,
        };
        leased.is_uploading |=
            matches!(report, FromWorker::Ran(..) | FromWorker::Progress(_, Progress::Uploading));
        if matches!(report, FromWorker::Progress(_, Progress::Running))
            && leased.task.submission.is_call_of_job()
        {
            leased.running_call = self.gateway.running_calls.register();
        }
        // Clients may read the logs as soon as they learn that the command runs.
        if matches!(report, FromWorker::Progress(_, Progress::Running | Progress::Uploading))
            && let (None, Some(logs)) = (&leased.logs, &self.gateway.coordinator.logs)
        {
            let Task { submission, attempt_id, .. } = &*leased.task;
            leased.logs = logs
                .begin_relayed(&self.offer.name, &submission.key.instance, attempt_id.0)
                .await
                .ok();
        }
        self.leases.insert(lease, leased);
        self.report(report)
    }

    /// Starts to validate and cache an outcome. [`Self::finish`] then reports it to the scheduler.
    fn accept(&self, lease: Lease, task: Arc<Task>, reported: ReportedOutcome) {
        let coordinator = Arc::clone(&self.gateway.coordinator);
        let worker = Arc::clone(&self.worker);
        let name = self.offer.name.clone();
        let accepting = async move {
            let writer = ResultWriter {
                name: &name,
                identity: worker.identity.name(),
                may_share: worker.rule.shares,
            };
            Completion::Result(lease, reported.accept(&coordinator, writer, &task).await)
        };
        self.pending.push(accepting.boxed());
    }

    fn handle_question(
        &mut self,
        proto::Question { id, question }: proto::Question,
    ) -> Result<(), Status> {
        if self.open_questions >= self.outgoing.max_capacity() {
            return Err(Status::resource_exhausted("the worker has too many open questions"));
        }
        let gateway = Arc::clone(&self.gateway);
        let answering = match question.ok_or_else(|| malformed(Malformed("question")))? {
            // Whether the tool is banned as a persistent worker.
            question::Question::IsCold(proto::ToolQuestion { tool, scope }) => async move {
                let is_banned = gateway.coordinator.is_tool_banned(&tool, &scope).await;
                Completion::Question(id, None, answer::Answer::IsCold(is_banned))
            }
            .boxed(),
            question::Question::Image(question) => {
                let leased = self.task_of(question.operation.clone())?;
                async move {
                    let Some((lease, task)) = leased else { return ended(id) };
                    Completion::Question(id, Some(lease), gateway.image(&task, question).await)
                }
                .boxed()
            }
            question::Question::Chunks(proto::ChunksQuestion { operation, blob }) => {
                let leased = self.task_of(operation)?;
                async move {
                    let Some((_, task)) = leased else { return ended(id) };
                    let chunks = gateway.chunks(&task, blob).await.unwrap_or_default();
                    Completion::Question(id, None, answer::Answer::Chunks(chunks))
                }
                .boxed()
            }
        };
        self.open_questions += 1;
        self.pending.push(answering);
        Ok(())
    }

    /// Sends a cached outcome to the scheduler, or an answer to the worker. An image comes with a
    /// new ticket that covers its layers.
    fn finish(&mut self, finished: Completion) -> Result<(), Status> {
        let (id, lease, answer) = match finished {
            Completion::Result(lease, outcome) => {
                return self.report(FromWorker::Done(lease, outcome));
            }
            Completion::Question(id, lease, answer) => (id, lease, answer),
        };
        self.open_questions -= 1;
        let mut tickets = Vec::new();
        if let (answer::Answer::Image(image), Some(leased)) =
            (&answer, lease.and_then(|it| self.leases.get_mut(&it)))
            && !leased.is_revoked
        {
            leased
                .allow_image_layers(image.layers.iter().filter_map(read_digest).map(BlobKey::from));
            tickets.extend(leased.ticket(&self.worker));
        }
        self.send(
            Some(to_external::Message::Answer(proto::Answer { id, answer: Some(answer) })),
            tickets,
        )
    }

    fn task_of(&mut self, operation: Bytes) -> Result<Option<(Lease, Arc<Task>)>, Status> {
        let leased = self.lease_of(read(operation).map_err(malformed)?);
        Ok(leased.map(|(lease, it)| (lease, Arc::clone(&it.task))))
    }

    fn lease_of(&mut self, operation: OperationId) -> Option<(Lease, &mut LeasedTask)> {
        let found =
            self.leases.iter_mut().find(|(_, it)| it.task.operation == operation && !it.is_revoked);
        found.map(|(lease, leased)| (*lease, leased))
    }

    fn report(&self, report: FromWorker) -> Result<(), Status> {
        self.scheduler
            .report(report)
            .then_some(())
            .ok_or_else(|| Status::unavailable("the scheduler has changed"))
    }

    fn send(
        &self,
        message: Option<to_external::Message>,
        tickets: Vec<proto::LeaseTicket>,
    ) -> Result<(), Status> {
        let sent = self.outgoing.try_send(Ok(ToExternal { message, tickets }));
        sent.map_err(|_| Status::unavailable("the worker does not read its orders"))
    }
}

/// The answer to a question about a task that the worker does not have.
fn ended(id: u64) -> Completion {
    Completion::Question(id, None, answer::Answer::Failed("the lease has ended".into()))
}

fn malformed(malformed: Malformed) -> Status {
    Status::invalid_argument(malformed.to_string())
}
