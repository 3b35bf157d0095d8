//! The gRPC server for [`Work`]. Peers call it to submit operations and attach workers while this
//! node is the leader, and to look up or cancel the operations that this node accepted.

use std::{sync::Arc, time::Duration};

use bbb_lifecycle::TaskGroup;
use bbb_scheduler::{
    HeldTask, Listing, MAX_SLOTS, OperationFilter, OperationId, Page, WorkerOffer,
};
use bbb_work_wire::{
    Malformed,
    proto::{self, work_server},
    read,
};
use futures::{StreamExt as _, stream::BoxStream};
use prost::Message;
use tokio::time;
use tonic::{Request, Response, Status, Streaming};

use super::{
    Work, WorkError, WorkRequest, WorkResponse,
    batches::{MAX_BYTES, MAX_MESSAGE_BYTES, decode_batches, encode_batches, state_bytes},
};

/// How long a worker may take to send its offer and the tasks that it still has.
const ATTACH_TIMEOUT: Duration = Duration::from_secs(10);

/// The most tasks that an attaching worker may bring from an earlier scheduler.
const MAX_HELD_TASKS: usize = 4 * MAX_SLOTS as usize;

/// Implements `bbb.peer.v1.Work`.
pub struct WorkService {
    work: Arc<dyn Work>,
    tasks: TaskGroup,
}

/// The tonic server for [`WorkService`].
pub type WorkServer = work_server::WorkServer<WorkService>;

type Messages<M> = BoxStream<'static, Result<M, Status>>;

impl WorkService {
    /// Creates a server for `work`. Tasks in `group` decode the incoming streams.
    pub fn new(work: Arc<dyn Work>, group: &TaskGroup) -> WorkServer {
        WorkServer::new(Self { work, tasks: group.clone() })
            .max_decoding_message_size(MAX_MESSAGE_BYTES)
    }

    async fn cancel_or_forget(
        &self,
        request: Request<proto::OperationRequest>,
        of_id: fn(OperationId) -> WorkRequest,
    ) -> Result<Response<proto::DoneResponse>, Status> {
        let work_request = of_id(read(request.into_inner().id).map_err(malformed)?);
        match self.work.unary(work_request).await.map_err(to_status)? {
            WorkResponse::Done(is_known) => Ok(Response::new(proto::DoneResponse { is_known })),
            _ => Err(mismatched_response()),
        }
    }
}

#[tonic::async_trait]
impl work_server::Work for WorkService {
    type OperationsStream = Messages<proto::SchedulerSays>;
    type WorkerStream = Messages<proto::Orders>;

    async fn operations(
        &self,
        request: Request<Streaming<proto::NodeSays>>,
    ) -> Result<Response<Self::OperationsStream>, Status> {
        let ends = self.work.operations().await.map_err(to_status)?;
        let reader = decode_batches(request.into_inner(), ends.to, self.tasks.stop());
        self.tasks.spawn("node message reader", reader);
        Ok(Response::new(encode_batches(ends.from).map(Ok).boxed()))
    }

    async fn worker(
        &self,
        request: Request<Streaming<proto::WorkerSays>>,
    ) -> Result<Response<Self::WorkerStream>, Status> {
        let mut messages = request.into_inner();
        let attached = time::timeout(ATTACH_TIMEOUT, read_attachment(&mut messages)).await;
        let (offer, held_tasks) = attached.map_err(|_| {
            Status::deadline_exceeded("the worker's stream did not start with its offer")
        })??;
        let ends = self.work.worker(offer, held_tasks).await.map_err(to_status)?;
        let reader = decode_batches(messages, ends.to, self.tasks.stop());
        self.tasks.spawn("worker message reader", reader);
        Ok(Response::new(encode_batches(ends.from).map(Ok).boxed()))
    }

    async fn find(
        &self,
        request: Request<proto::OperationRequest>,
    ) -> Result<Response<proto::FindResponse>, Status> {
        let work_request = WorkRequest::Find(read(request.into_inner().id).map_err(malformed)?);
        match self.work.unary(work_request).await.map_err(to_status)? {
            WorkResponse::Found(found) => Ok(Response::new(found.into())),
            _ => Err(mismatched_response()),
        }
    }

    async fn cancel(
        &self,
        request: Request<proto::OperationRequest>,
    ) -> Result<Response<proto::DoneResponse>, Status> {
        self.cancel_or_forget(request, WorkRequest::Cancel).await
    }

    async fn forget(
        &self,
        request: Request<proto::OperationRequest>,
    ) -> Result<Response<proto::DoneResponse>, Status> {
        self.cancel_or_forget(request, WorkRequest::Forget).await
    }

    async fn list(
        &self,
        request: Request<proto::ListRequest>,
    ) -> Result<Response<proto::ListResponse>, Status> {
        let request = request.into_inner();
        let instance = request.instance_name.parse();
        let instance = instance.map_err(|_| malformed(Malformed("instance")))?;
        let instance = (!request.all_instances).then_some(instance);
        let filter = OperationFilter { instance, stage: read(request.stage).map_err(malformed)? };
        let after = read(request.after).map_err(malformed)?;
        let page = Page { after, size: request.size as usize };
        match self.work.unary(WorkRequest::List(filter, page)).await.map_err(to_status)? {
            WorkResponse::Listing(listing) => Ok(Response::new(truncate_to_fit(listing).into())),
            _ => Err(mismatched_response()),
        }
    }

    async fn snapshot(
        &self,
        request: Request<proto::SnapshotRequest>,
    ) -> Result<Response<proto::SnapshotResponse>, Status> {
        let work_request = WorkRequest::Snapshot(request.into_inner().scaled_pool);
        match self.work.unary(work_request).await.map_err(to_status)? {
            WorkResponse::Snapshot(snapshot) => Ok(Response::new(snapshot.into())),
            _ => Err(mismatched_response()),
        }
    }

    async fn report_tools(
        &self,
        request: Request<proto::ToolReport>,
    ) -> Result<Response<proto::ToolAnswer>, Status> {
        let report = Message::decode(request.into_inner().encoded);
        let report = report.map_err(|_| malformed(Malformed("report")))?;
        match self.work.unary(WorkRequest::Tools(report)).await.map_err(to_status)? {
            WorkResponse::Tools(answer) => {
                Ok(Response::new(proto::ToolAnswer { encoded: answer.encode_to_vec().into() }))
            }
            _ => Err(mismatched_response()),
        }
    }
}

/// Reads the start of a worker's stream: its slots and platform, and the tasks that it still has
/// from an earlier scheduler.
async fn read_attachment(
    messages: &mut Streaming<proto::WorkerSays>,
) -> Result<(WorkerOffer, Vec<HeldTask>), Status> {
    let mut offer = None;
    let mut held_tasks = Vec::new();
    loop {
        let message = messages.message().await?;
        let attach = message.and_then(|message| message.attach);
        let attach = attach.ok_or_else(|| malformed(Malformed("attachment")))?;
        if let Some(offered) = attach.offer {
            offer = Some(read(offered).map_err(malformed)?);
        }
        for held_task in attach.holdings {
            held_tasks.push(read(held_task).map_err(malformed)?);
        }
        if held_tasks.len() > MAX_HELD_TASKS {
            return Err(Status::invalid_argument("the worker reports more tasks than the limit"));
        }
        if attach.is_whole {
            let offer = offer.ok_or_else(|| malformed(Malformed("offer")))?;
            return Ok((offer, held_tasks));
        }
    }
}

/// Truncates a page to fit one message, and adjusts its cursor.
fn truncate_to_fit(mut listing: Listing) -> Listing {
    let mut bytes = 0;
    let fits = |state: &&Arc<_>| {
        bytes += state_bytes(state);
        bytes <= MAX_BYTES
    };
    let fitting = listing.operations.iter().take_while(fits).count().max(1);
    if fitting < listing.operations.len() {
        listing.operations.truncate(fitting);
        listing.next = listing.operations.last().map(|state| state.id);
    }
    listing
}

fn to_status(error: WorkError) -> Status {
    match error {
        WorkError::NotScheduler => Status::failed_precondition("this node is not the scheduler"),
        WorkError::Full(what) => Status::resource_exhausted(what),
        WorkError::Unreachable(error) => Status::unavailable(error.to_string()),
    }
}

fn malformed(malformed: Malformed) -> Status {
    Status::invalid_argument(malformed.to_string())
}

fn mismatched_response() -> Status {
    Status::internal("the reply does not match the request")
}
