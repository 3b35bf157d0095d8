//! [`ClusterClient`]: the state of an external worker that survives reconnects: its credentials,
//! the tickets of its tasks, and the connection for blobs. It also routes requests to the current
//! stream.

use std::{
    collections::HashMap,
    fmt,
    path::PathBuf,
    sync::{Arc, Mutex},
    time::Duration,
};

use bbb_client::{Connection, RemoteCas, RenewedCredential, WorkerServer};
use bbb_digest::InstanceName;
use bbb_reapi::TICKET_HEADER;
use bbb_scheduler::OperationId;
use bbb_sync::{Backoff, lock};
use bbb_work_wire::{
    proto::{self, answer::Answer, question::Question},
    read,
};
use bytes::Bytes;
use http::{HeaderMap, HeaderValue, header::AUTHORIZATION};
use tokio::{
    sync::{mpsc, oneshot, watch},
    time::{Instant, sleep, timeout},
};

use crate::{findings::Findings, inline_outputs::InlineOutputs};

/// How long a question (a request to the node over the stream) is retried. By then the scheduler
/// has given the task to another worker.
const RETRY_FOR: Duration = Duration::from_secs(60);
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(1));

/// A task whose ticket has not been renewed for this long is forgotten, because no node would take
/// it over after a reconnect any more.
const FORGOTTEN_AFTER: Duration = Duration::from_secs(150);

/// Nodes accept an OpenID token for 30 s after its expiry, so this interval renews even the
/// shortest-lived token in time.
const RENEW_CREDENTIALS_EVERY: Duration = Duration::from_secs(15);

/// How many questions may wait for a stream.
const MAX_QUEUED_QUESTIONS: usize = 64;

/// A question, and where its answer goes.
pub(crate) type PendingQuestion = (Question, oneshot::Sender<Answer>);

pub(crate) struct ClusterClient {
    pub(crate) server: WorkerServer,
    /// The connection for blobs. A stream has its own connection, so that its heartbeats do not
    /// wait behind them.
    pub(crate) connection: Connection,
    /// The credential, as of its last renewal.
    pub(crate) headers: watch::Sender<HeaderMap>,
    pub(crate) findings: Findings,
    tasks: Mutex<HashMap<OperationId, TaskState>>,
    /// Sends questions to the current stream.
    questions: Mutex<Option<mpsc::Sender<PendingQuestion>>>,
    /// Why the cluster has refused the worker for good.
    refusal: watch::Sender<Option<String>>,
}

/// The state that an external worker keeps for a task, besides the task itself.
pub(crate) struct TaskState {
    pub(crate) ticket: String,
    /// The node's encrypted copy of the task. After a reconnect, it proves to any node that the
    /// worker was given the task.
    pub(crate) sealed: Bytes,
    /// What the node needs to know to cache the result, such as whether the execution was hermetic.
    /// `None` until the command has run.
    pub(crate) facts: Option<proto::RunFacts>,
    pub(crate) inline_outputs: InlineOutputs,
    /// The files of the command's stdout and stderr; `None` unless it is running.
    pub(crate) logs: Option<[PathBuf; 2]>,
    renewed_at: Instant,
}

/// Names the lease whose ticket a call carries.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct LeaseKey {
    pub(crate) operation: OperationId,
    pub(crate) instance: InstanceName,
    /// The credential of the caller of `run`, if that replaces the ticket.
    pub(crate) caller: Option<HeaderValue>,
}

impl ClusterClient {
    pub(crate) fn new(server: WorkerServer) -> anyhow::Result<Self> {
        Ok(Self {
            connection: server.connect()?,
            server,
            headers: watch::Sender::default(),
            findings: Findings::default(),
            tasks: Mutex::default(),
            questions: Mutex::default(),
            refusal: watch::Sender::default(),
        })
    }

    /// Reads the credential again, because tokens are renewed.
    pub(crate) async fn renew_headers(&self) -> anyhow::Result<HeaderMap> {
        let headers = self.server.headers().await?;
        self.headers.send_replace(headers.clone());
        Ok(headers)
    }

    /// Renews the credential until the future is dropped.
    pub(crate) async fn renew_credentials_periodically(self: Arc<Self>) {
        loop {
            sleep(RENEW_CREDENTIALS_EVERY).await;
            if let Err(error) = self.renew_headers().await {
                let error = format!("{error:#}");
                tracing::warn!(
                    id = "login_renewal_failed",
                    error,
                    "Failed to renew the worker's login; keeping its last token. Fix the cause before that token expires"
                );
            }
        }
    }

    /// Records that the cluster has refused the worker for good, which makes the worker exit.
    pub(crate) fn refuse(&self, why: String) {
        self.refusal.send_replace(Some(why));
    }

    /// Waits for such a refusal, and returns its reason.
    pub(crate) async fn refused(&self) -> String {
        let mut refusal = self.refusal.subscribe();
        refusal.wait_for(Option::is_some).await.ok().and_then(|why| why.clone()).unwrap_or_default()
    }

    pub(crate) fn add_tickets(&self, tickets: Vec<proto::LeaseTicket>) {
        let mut tasks = lock(&self.tasks);
        for proto::LeaseTicket { operation, ticket, sealed_task } in tickets {
            let Ok(operation) = read(operation) else { continue };
            let renewed_at = Instant::now();
            let task = tasks.entry(operation).or_insert_with(|| {
                let (ticket, sealed, facts, inline_outputs, logs) = Default::default();
                TaskState { ticket, sealed, facts, inline_outputs, logs, renewed_at }
            });
            (task.ticket, task.renewed_at) = (ticket, renewed_at);
            if !sealed_task.is_empty() {
                task.sealed = sealed_task;
            }
        }
    }

    pub(crate) fn forget_old_tasks(&self) {
        lock(&self.tasks).retain(|_, task| task.renewed_at.elapsed() < FORGOTTEN_AFTER);
    }

    /// Reads or changes what is known of a task. Returns `None` if the task is unknown or
    /// forgotten.
    pub(crate) fn with_task<T>(
        &self,
        operation: OperationId,
        access: impl FnOnce(&mut TaskState) -> T,
    ) -> Option<T> {
        lock(&self.tasks).get_mut(&operation).map(access)
    }

    /// Whether a stream is open.
    pub(crate) fn is_attached(&self) -> bool {
        lock(&self.questions).as_ref().is_some_and(|stream| !stream.is_closed())
    }

    /// Sends later questions to the returned receiver.
    pub(crate) fn take_questions(&self) -> mpsc::Receiver<PendingQuestion> {
        let (sender, receiver) = mpsc::channel(MAX_QUEUED_QUESTIONS);
        *lock(&self.questions) = Some(sender);
        receiver
    }

    /// Sends a request to the node and waits for its answer. Retries on the next stream if this one
    /// ends first.
    pub(crate) async fn request(&self, question: Question) -> Answer {
        let mut failing_since = None;
        let mut failures = 0;
        loop {
            let stream = lock(&self.questions).clone();
            let (reply, answer) = oneshot::channel();
            if let Some(stream) = stream {
                // If that fails, `reply` is dropped.
                let _ = timeout(RETRY_FOR, stream.send((question.clone(), reply))).await;
            } else {
                drop(reply);
            }
            let answer = answer
                .await
                .unwrap_or_else(|_| Answer::Failed("the link to the cluster is lost".into()));
            if !matches!(answer, Answer::Failed(_))
                || failing_since.get_or_insert_with(Instant::now).elapsed() > RETRY_FOR
            {
                return answer;
            }
            sleep(BACKOFF.jittered(failures)).await;
            failures += 1;
        }
    }

    /// A client of the cluster's CAS that sends the credential of `lease`.
    pub(crate) fn cas(self: &Arc<Self>, lease: &LeaseKey) -> RemoteCas {
        let credential = LeaseCredential { cluster: Arc::clone(self), lease: lease.clone() };
        RemoteCas::new(self.connection.clone(), Arc::new(credential), lease.instance.clone())
    }
}

/// The worker's current token, with the current ticket of one lease.
#[derive(Debug)]
struct LeaseCredential {
    cluster: Arc<ClusterClient>,
    lease: LeaseKey,
}

impl RenewedCredential for LeaseCredential {
    fn headers(&self) -> HeaderMap {
        let LeaseKey { operation, caller, .. } = &self.lease;
        if let Some(caller) = caller {
            return HeaderMap::from_iter([(AUTHORIZATION, caller.clone())]);
        }
        let mut headers = self.cluster.headers.borrow().clone();
        if let Some(Ok(ticket)) = self.cluster.with_task(*operation, |task| task.ticket.parse()) {
            headers.insert(TICKET_HEADER, ticket);
        }
        headers
    }
}

/// Leaves out the credential.
impl fmt::Debug for ClusterClient {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ClusterClient").field("server", &self.server.url()).finish_non_exhaustive()
    }
}
