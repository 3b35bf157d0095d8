//! The `google.bytestream.ByteStream` service: streams blobs and logs in both directions.
//!
//! Follows the ByteStream specification and that of REAPI's `ContentAddressableStorage`. Payloads
//! are not copied, and the service holds at most one message of a blob per direction, except for
//! the first mebibyte of an upload.

use std::sync::Arc;

use axum::{Router, routing::any};
use bbb_access::{Caller, Rights};
use bbb_logs::Logs;
use bbb_reapi::{
    Invalid, LogWriteResource, Resource, UploadResource,
    proto::bytestream::{QueryWriteStatusRequest, QueryWriteStatusResponse, WriteResponse},
};
use bytes::Bytes;
use prost::Message as _;
use tonic::Status;

use crate::{
    ServiceContext, caller,
    context::undecodable,
    request_metadata,
    status::{IntoStatus as _, not_found},
    wire::{Message, Request, Response, unary},
};

mod compressed;
mod decoder;
mod logs;
mod memory;
mod message;
mod read;
mod throughput;
mod upload;
mod uploads;
mod write;

pub(crate) use compressed::CompressedBlobs;
pub(crate) use memory::UploadMemory;
pub use uploads::Uploads;

/// The full name of the service, as in the paths of its methods.
pub const NAME: &str = "google.bytestream.ByteStream";

/// The routes of the service.
pub(crate) fn routes(
    context: ServiceContext,
    uploads: Arc<Uploads>,
    compressed: CompressedBlobs,
    logs: Option<Arc<dyn Logs>>,
) -> Router {
    let service = Arc::new(ByteStream { context, uploads, compressed, logs });
    let reader = Arc::clone(&service);
    let writer = Arc::clone(&service);
    Router::new()
        .route(&format!("/{NAME}/Read"), any(move |request| reader.read(request)))
        .route(&format!("/{NAME}/Write"), any(move |request| writer.write(request)))
        .route(&format!("/{NAME}/QueryWriteStatus"), any(move |request| service.query(request)))
}

struct ByteStream {
    context: ServiceContext,
    uploads: Arc<Uploads>,
    compressed: CompressedBlobs,
    /// `None` if logs are not served.
    logs: Option<Arc<dyn Logs>>,
}

impl ByteStream {
    async fn read(self: Arc<Self>, request: Request) -> Response {
        let caller = caller::of(request.extensions());
        let meter = self.context.meter(&request);
        self.context
            .wire
            .one_message(request, async |message, deadline| {
                read::read(&self, &caller, &meter, message, deadline).await
            })
            .await
    }

    async fn write(self: Arc<Self>, request: Request) -> Response {
        let caller = caller::of(request.extensions());
        let meter = self.context.meter(&request);
        self.context
            .wire
            .stream(request, async |requests, _| {
                let committed_size = write::write(&self, &caller, &meter, requests).await?;
                let response = WriteResponse { committed_size };
                Ok(unary(Message::encoded(response.encode_to_vec())))
            })
            .await
    }

    async fn query(self: Arc<Self>, request: Request) -> Response {
        let caller = caller::of(request.extensions());
        let is_bazel = request_metadata::is_bazel(&request_metadata::of(request.headers()));
        self.context
            .wire
            .unary(request, async |message| {
                let response = self.write_status(&caller, message, is_bazel).await?;
                Ok(Message::encoded(response.encode_to_vec()))
            })
            .await
    }

    async fn write_status(
        &self,
        caller: &Caller,
        message: Bytes,
        is_bazel: bool,
    ) -> Result<QueryWriteStatusResponse, Status> {
        let request = QueryWriteStatusRequest::decode(message).map_err(undecodable)?;
        let upload = match write_resource(&request.resource_name)? {
            WriteTarget::Blob(upload) => upload,
            WriteTarget::Log(log) => {
                self.context.authorize(caller, &log.log.instance, Rights::READ)?;
                let logs = self.logs.as_deref().ok_or_else(no_logs)?;
                return logs::write_status(logs, &log).await;
            }
        };
        let stores = self.context.stores(caller, &upload.blob.instance)?;
        let missing = stores.cas.find_missing(&[upload.blob.digest]).await;
        if missing.map_err(|error| error.into_status())?.is_empty() {
            let committed_size = write::committed_size_if_present(&upload);
            return Ok(QueryWriteStatusResponse { committed_size, complete: true });
        }
        let offset = match self.uploads.offer(&upload).await {
            // This is the second query with no Write in between. Bazel asks once before each Write,
            // so a load balancer has sent that Write to another node. That can repeat until its
            // retries are used up, whereas every node accepts offset 0.
            Some(offer) if offer.is_repeated && is_bazel => 0,
            Some(offer) => offer.offset,
            // ByteStream specifies NOT_FOUND, but Bazel takes that as final and fails the action.
            None => 0,
        };
        Ok(QueryWriteStatusResponse { committed_size: offset.cast_signed(), complete: false })
    }
}

/// The resource that a `Write` targets.
enum WriteTarget {
    Blob(UploadResource),
    Log(LogWriteResource),
}

fn no_logs() -> Status {
    not_found("this node does not serve logs")
}

/// Parses the resource name of a `Write` or `QueryWriteStatus`.
fn write_resource(name: &str) -> Result<WriteTarget, Status> {
    match Resource::parse(name).map_err(|invalid| invalid.into_status())? {
        Resource::Upload(upload) => Ok(WriteTarget::Blob(upload)),
        Resource::LogWrite(log) => Ok(WriteTarget::Log(log)),
        Resource::Log(_) => {
            let what = "is a log's read name; use its write_resource_name";
            Err(Invalid::new("resource_name", what).into_status())
        }
        Resource::Blob(_) => {
            let what = "is a download name; an upload name has uploads/{uuid}/ before the blob";
            Err(Invalid::new("resource_name", what).into_status())
        }
    }
}
