//! `build.bazel.remote.logstream.v1.LogStreamService`: lets clients create logs, which they then
//! read and write through `ByteStream`.

use std::sync::Arc;

use bbb_access::{Gate, Rights};
use bbb_logs::Logs;
use bbb_reapi::{
    Invalid,
    proto::logstream::{
        CreateLogStreamRequest, LogStream,
        log_stream_service_server::{self, LogStreamServiceServer},
    },
};
use tonic::{Request, Response, Status};

use crate::{caller, status::IntoStatus as _};

/// Creates logs. Each has a name for readers, and a name with a token for its writer.
#[derive(Clone)]
pub struct LogStreams {
    gate: Gate,
    logs: Arc<dyn Logs>,
}

impl LogStreams {
    /// A tonic server that creates logs in `logs`.
    pub fn new(gate: Gate, logs: Arc<dyn Logs>) -> LogStreamServiceServer<Self> {
        LogStreamServiceServer::new(Self { gate, logs })
    }
}

#[tonic::async_trait]
impl log_stream_service_server::LogStreamService for LogStreams {
    async fn create_log_stream(
        &self,
        request: Request<CreateLogStreamRequest>,
    ) -> Result<Response<LogStream>, Status> {
        let caller = caller::of(request.extensions());
        // The parent of a log is an instance.
        let parent = request.into_inner().parent;
        let instance = parent.parse();
        let instance = instance.map_err(|error: bbb_digest::InstanceNameError| {
            Invalid::new("parent", error).into_status()
        })?;
        self.gate
            .authorize(&caller, &instance, Rights::STORE_BLOBS)
            .map_err(|error| error.into_status())?;
        let created = self.logs.create(&instance).await.map_err(|error| error.into_status())?;
        Ok(Response::new(LogStream {
            name: created.log.to_string(),
            write_resource_name: created.to_string(),
        }))
    }
}
