//! The gRPC client for [`Work`]: submits this node's operations and attaches its worker to the
//! scheduler on the leader, and looks up or cancels operations on other nodes. `dispatch.rs` and
//! `accepting.rs` use it through [`Transport`].

use std::sync::Arc;

use bbb_dyn_async::dyn_async;
use bbb_lifecycle::TaskGroup;
use bbb_membership::MemberId;
use bbb_scheduler::{FromWorker, HeldTask, HeldTaskState, OperationId, ToWorker, WorkerOffer};
use bbb_work_wire::{Malformed, Read, id, outcome_bytes, proto, read};
use futures::{StreamExt as _, stream};
use prost::Message;
use tokio::sync::mpsc;
use tonic::Code;

use super::{
    FromScheduler, StreamEnds, ToScheduler, Transport, Work, WorkError, WorkRequest, WorkResponse,
    batches::{
        MAX_BYTES, MAX_MESSAGE_BYTES, StreamItem, decode_batches, encode_batches, submission_bytes,
    },
    transport::{OPEN_TIMEOUT, REQUEST_TIMEOUT, STREAM_CAPACITY},
};
use crate::{CallError, Connections, Peer};

/// Implements [`Transport`] over the peer connections.
pub struct PeerTransport {
    connections: Arc<Connections>,
    tasks: TaskGroup,
}

impl PeerTransport {
    /// Creates the client factory. Tasks in `group` decode the incoming streams.
    pub fn new(connections: Arc<Connections>, group: &TaskGroup) -> Arc<Self> {
        Arc::new(Self { connections, tasks: group.clone() })
    }
}

impl Transport for PeerTransport {
    fn to(&self, member: &MemberId) -> Arc<dyn Work> {
        Arc::new(WorkClient { peer: self.connections.to(member), tasks: self.tasks.clone() })
    }
}

/// The client for one node. Its calls ignore open circuit breakers (`force_permits`), because no
/// other node could serve them.
#[derive(Debug)]
struct WorkClient {
    peer: Arc<Peer>,
    tasks: TaskGroup,
}

impl WorkClient {
    /// Opens a stream that sends `first`, and then the items of the returned sender.
    async fn open<Sent, Received>(
        &self,
        path: &'static str,
        first: Vec<Sent::Message>,
    ) -> Result<StreamEnds<Sent, Received>, WorkError>
    where
        Sent: StreamItem<Message: Message>,
        Received: StreamItem<Message: Message>,
    {
        let (to, outgoing) = mpsc::channel(STREAM_CAPACITY);
        let messages = stream::iter(first).chain(encode_batches::<Sent>(outgoing));
        let permits = self.peer.force_permits();
        let opening =
            self.peer.bidi_streaming(permits, path, messages, MAX_MESSAGE_BYTES, OPEN_TIMEOUT);
        let messages = opening.await.map_err(work_error)?;
        let (items, from) = mpsc::channel::<Received>(STREAM_CAPACITY);
        self.tasks.spawn("node message reader", decode_batches(messages, items, self.tasks.stop()));
        Ok(StreamEnds { to, from })
    }

    async fn call<T, Q, A>(&self, path: &'static str, message: Q) -> Result<T, WorkError>
    where
        T: Read<A>,
        Q: Message + 'static,
        A: Message + Default + 'static,
    {
        let permits = self.peer.force_permits();
        let answer: A =
            self.peer.call(permits, path, message, REQUEST_TIMEOUT).await.map_err(work_error)?;
        read(answer).map_err(malformed)
    }

    /// Makes a cancel or forget call. The answer says whether the node knew the operation.
    async fn call_with_id(
        &self,
        path: &'static str,
        operation: OperationId,
    ) -> Result<WorkResponse, WorkError> {
        self.call(path, proto::OperationRequest { id: id(operation) }).await.map(WorkResponse::Done)
    }
}

#[dyn_async]
impl Work for WorkClient {
    async fn operations(&self) -> Result<StreamEnds<ToScheduler, FromScheduler>, WorkError> {
        self.open("/bbb.peer.v1.Work/Operations", Vec::new()).await
    }

    async fn worker(
        &self,
        offer: WorkerOffer,
        held_tasks: Vec<HeldTask>,
    ) -> Result<StreamEnds<FromWorker, ToWorker>, WorkError> {
        self.open("/bbb.peer.v1.Work/Worker", attach_messages(offer, held_tasks)).await
    }

    async fn unary(&self, work_request: WorkRequest) -> Result<WorkResponse, WorkError> {
        match work_request {
            WorkRequest::Find(operation) => {
                let request = proto::OperationRequest { id: id(operation) };
                let path = "/bbb.peer.v1.Work/Find";
                self.call::<_, _, proto::FindResponse>(path, request).await.map(WorkResponse::Found)
            }
            WorkRequest::Cancel(operation) => {
                self.call_with_id("/bbb.peer.v1.Work/Cancel", operation).await
            }
            WorkRequest::Forget(operation) => {
                self.call_with_id("/bbb.peer.v1.Work/Forget", operation).await
            }
            WorkRequest::List(filter, page) => {
                let request = proto::ListRequest {
                    all_instances: filter.instance.is_none(),
                    instance_name: filter.instance.unwrap_or_default().to_string(),
                    stage: proto::StageKind::from(filter.stage).into(),
                    after: page.after.map(id).unwrap_or_default(),
                    size: u32::try_from(page.size).unwrap_or(u32::MAX),
                };
                let path = "/bbb.peer.v1.Work/List";
                self.call::<_, _, proto::ListResponse>(path, request)
                    .await
                    .map(WorkResponse::Listing)
            }
            WorkRequest::Snapshot(scaled_pool) => {
                let path = "/bbb.peer.v1.Work/Snapshot";
                let request = proto::SnapshotRequest { scaled_pool };
                let answer = self.call::<_, _, proto::SnapshotResponse>(path, request).await;
                answer.map(WorkResponse::Snapshot)
            }
            WorkRequest::Tools(report) => {
                let path = "/bbb.peer.v1.Work/ReportTools";
                let request =
                    proto::ToolReport { encoded: report.encode_to_vec().into(), offer: None };
                let answer =
                    self.peer.call(self.peer.force_permits(), path, request, REQUEST_TIMEOUT);
                let proto::ToolAnswer { encoded } = answer.await.map_err(work_error)?;
                let answer =
                    Message::decode(encoded).map_err(|_| malformed(Malformed("answer")))?;
                Ok(WorkResponse::Tools(answer))
            }
        }
    }
}

/// The first messages of a worker's stream, each of bounded size: its slots and platform, and the
/// tasks that it still has from an earlier scheduler.
fn attach_messages(offer: WorkerOffer, held_tasks: Vec<HeldTask>) -> Vec<proto::WorkerSays> {
    let mut parts = vec![proto::Attach { offer: Some(offer.into()), ..proto::Attach::default() }];
    let mut bytes = 0;
    for held_task in held_tasks {
        let mut task_bytes = submission_bytes(&held_task.task.submission);
        if let HeldTaskState::Ended(outcome) = &held_task.state {
            task_bytes += outcome_bytes(outcome);
        }
        bytes += task_bytes;
        if bytes > MAX_BYTES {
            bytes = task_bytes;
            parts.push(proto::Attach::default());
        }
        if let Some(part) = parts.last_mut() {
            part.holdings.push(held_task.into());
        }
    }
    if let Some(last) = parts.last_mut() {
        // Tells the server that no further held tasks follow.
        last.is_whole = true;
    }
    let to_message = |attach| proto::WorkerSays { attach: Some(attach), reports: Vec::new() };
    parts.into_iter().map(to_message).collect()
}

fn work_error(error: CallError) -> WorkError {
    match error {
        CallError::Refused(status) if status.code() == Code::FailedPrecondition => {
            WorkError::NotScheduler
        }
        CallError::Refused(status) if status.code() == Code::ResourceExhausted => {
            WorkError::Full(status.message().to_owned())
        }
        error => WorkError::Unreachable(error.into()),
    }
}

fn malformed(malformed: Malformed) -> WorkError {
    WorkError::Unreachable(malformed.into())
}
