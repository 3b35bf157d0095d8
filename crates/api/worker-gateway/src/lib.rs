//! A node's side of external workers: the service `ExternalWorkers`
//! (docs/adr/0096-external-workers-show-tickets.md).
//!
//! A worker is not trusted. This node attaches to the scheduler in its place, and so is its
//! coordinator:
//! - It gives the worker's offer the name and the pools that the policy allows (`admission`).
//! - It passes on only the tasks that the worker's rule admits, without registry credentials, and
//!   issues their tickets (`leases`).
//! - It takes a result only for a lease that is in force, and decides where it is cached
//!   (`results`).
//!
//! Blobs do not pass through this crate. The CAS services serve them on any node, to a worker with
//! a ticket. The crate does not know how actions run.

mod admission;
mod chunks;
mod findings;
mod images;
mod leases;
mod results;
mod session;
mod tools;

use std::{sync::Arc, time::Duration};

use bbb_access::Gate;
use bbb_lifecycle::TaskGroup;
use bbb_registry::ImageSource;
use bbb_scheduler::Dispatch;
use bbb_work_wire::{
    MAX_EXTERNAL_MESSAGE_BYTES,
    proto::{
        FromExternal, ToExternal, ToolAnswer, ToolReport,
        external_workers_server::{ExternalWorkers, ExternalWorkersServer},
        from_external::Message,
    },
};
use bbb_worker::NodeCoordinator;
use futures::{StreamExt as _, stream, stream::BoxStream};
use tokio::time::timeout;
use tonic::{Request, Response, Status, Streaming};

use crate::{admission::AuthenticatedWorker, session::Session};

/// How long a worker may take to send its offer and held tasks.
const HELLO_TIMEOUT: Duration = Duration::from_secs(10);

/// The service's dependencies.
pub struct Gateway {
    /// Knows the workers' credentials and rules.
    pub gate: Gate,
    /// The scheduler.
    pub dispatch: Arc<dyn Dispatch>,
    /// Takes the workers' reports about their tools.
    pub inventory: Arc<dyn bbb_inventory::Leader>,
    /// Caches results and serves logs.
    pub coordinator: Arc<NodeCoordinator>,
    /// Pulls images, with the registry credentials that workers never see.
    pub images: Arc<dyn ImageSource>,
    /// The image that any worker may ask for.
    pub default_image: Option<String>,
    /// Counts the calls of `run` on the attached workers, whose commands use this node.
    pub running_calls: bbb_port::OpenCalls,
    /// Has one task for each attached worker.
    pub tasks: TaskGroup,
}

/// Implements `bbb.peer.v1.ExternalWorkers`.
pub struct GatewayService(Arc<Gateway>);

impl Gateway {
    /// Converts into a tonic server.
    pub fn into_server(self) -> ExternalWorkersServer<GatewayService> {
        ExternalWorkersServer::new(GatewayService(Arc::new(self)))
            .max_decoding_message_size(MAX_EXTERNAL_MESSAGE_BYTES)
    }
}

#[tonic::async_trait]
impl ExternalWorkers for GatewayService {
    type AttachStream = BoxStream<'static, Result<ToExternal, Status>>;

    async fn attach(
        &self,
        request: Request<Streaming<FromExternal>>,
    ) -> Result<Response<Self::AttachStream>, Status> {
        let gateway = &self.0;
        let (headers, extensions, mut incoming) = request.into_parts();
        let worker =
            AuthenticatedWorker::authenticate(&gateway.gate, headers.into_headers(), &extensions)
                .await?;
        let first = timeout(HELLO_TIMEOUT, incoming.message()).await;
        let first = first.map_err(|_| {
            Status::deadline_exceeded(
                "the worker's offer did not arrive; a proxy may be buffering the stream",
            )
        })??;
        let Some(Message::Hello(hello)) = first.and_then(|it| it.message) else {
            return Err(Status::invalid_argument("the stream must begin with hello"));
        };
        let (session, mut outgoing) = Session::attach(Arc::clone(gateway), worker, hello).await?;
        gateway.tasks.spawn_until_stop("external worker", session.run(incoming));
        Ok(Response::new(stream::poll_fn(move |context| outgoing.poll_recv(context)).boxed()))
    }

    async fn report_tools(
        &self,
        request: Request<Streaming<ToolReport>>,
    ) -> Result<Response<ToolAnswer>, Status> {
        let (headers, extensions, mut incoming) = request.into_parts();
        let worker =
            AuthenticatedWorker::authenticate(&self.0.gate, headers.into_headers(), &extensions)
                .await?;
        let report = incoming.message().await?;
        let report = report.ok_or_else(|| Status::invalid_argument("the report is missing"))?;
        self.0.report_tools(&worker, report).await.map(Response::new)
    }
}
