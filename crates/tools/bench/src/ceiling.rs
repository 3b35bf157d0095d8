//! `--ceiling`: a minimal tonic server in a child process, which measures the cost of the gRPC
//! stack and kernel alone. It is a baseline, which a server with its own framing can beat.
//!
//! It answers GetCapabilities with a message of typical size, discards ByteStream writes and serves
//! reads as zeros. For every action it runs `/bin/true` without a sandbox.

use std::convert::Infallible;
use std::io::{BufRead, BufReader, Read, Write};
use std::process::{Child, ChildStdin, Command, Stdio};
use std::task::{Context, Poll};

use anyhow::{Context as _, bail};
use bbb_reapi::proto::bytestream::{ReadRequest, WriteResponse};
use bbb_reapi::proto::longrunning::{Operation, operation};
use bbb_reapi::proto::protobuf::Any;
use bbb_reapi::proto::reapi;
use bbb_reapi::proto::semver::SemVer;
use bytes::Bytes;
use tokio_stream::wrappers::TcpListenerStream;
use tokio_stream::{Stream, StreamExt};
use tonic::body::Body;
use tonic::codegen::{BoxFuture, Service};
use tonic::server::{Grpc, NamedService};
use tonic::{Request, Response, Status, Streaming};
use tonic_prost::ProstCodec;
use tower::service_fn;

use crate::args::Address;

/// Data per message of a read.
const MESSAGE_BYTES: usize = 1 << 20;
/// HTTP/2 windows tuned for large blobs.
const STREAM_WINDOW_BYTES: u32 = 4 << 20;
const CONNECTION_WINDOW_BYTES: u32 = 16 << 20;
/// The largest accepted HTTP/2 frame.
const FRAME_BYTES: u32 = 256 << 10;
const EXECUTE_RESPONSE: &str =
    "type.googleapis.com/build.bazel.remote.execution.v2.ExecuteResponse";
/// Prefix of the line in which the child prints its address.
const READY_PREFIX: &str = "ceiling listens on ";

/// The server's child process, killed on drop.
pub(crate) struct CeilingServer {
    child: Child,
    /// The child exits when this pipe closes, so it cannot outlive a killed parent.
    _stdin: ChildStdin,
    pub(crate) address: Address,
}

impl CeilingServer {
    /// Starts this program again with the same arguments and `--serve_ceiling`.
    ///
    /// # Errors
    /// When the program cannot be started, or does not say where it listens.
    pub(crate) fn start() -> anyhow::Result<Self> {
        let mut child = Command::new(std::env::current_exe()?)
            .args(std::env::args_os().skip(1))
            .arg("--serve_ceiling")
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .context("cannot start the bare server")?;
        let (Some(stdin), Some(stdout)) = (child.stdin.take(), child.stdout.take()) else {
            bail!("the bare server has no pipes");
        };
        let mut line = String::new();
        BufReader::new(stdout).read_line(&mut line)?;
        match line.trim_end().strip_prefix(READY_PREFIX).and_then(|address| address.parse().ok()) {
            Some(address) => Ok(Self { child, _stdin: stdin, address }),
            None => {
                child.kill()?;
                child.wait()?;
                bail!("the bare server said {line:?} instead of its address")
            }
        }
    }

    pub(crate) fn pid(&self) -> u32 {
        self.child.id()
    }
}

impl Drop for CeilingServer {
    fn drop(&mut self) {
        // The child may have exited already.
        drop(self.child.kill());
        drop(self.child.wait());
    }
}

/// Runs the server until stdin closes.
///
/// # Errors
/// If binding or serving fails.
pub(crate) async fn serve() -> anyhow::Result<()> {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await?;
    {
        let mut stdout = std::io::stdout().lock();
        writeln!(stdout, "{READY_PREFIX}{}", listener.local_addr()?)?;
        stdout.flush()?;
    }
    let incoming = TcpListenerStream::new(listener).map(|stream| {
        let stream = stream?;
        stream.set_nodelay(true)?;
        Ok::<_, std::io::Error>(stream)
    });
    // Reading standard input blocks: it has a thread of its own, which ends with the process.
    let (closed, wait) = tokio::sync::oneshot::channel();
    std::thread::spawn(move || {
        let mut nothing = Vec::new();
        drop(std::io::stdin().read_to_end(&mut nothing));
        // The receiver is gone if serving failed.
        let _ = closed.send(());
    });
    let server = tonic::transport::Server::builder()
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .max_frame_size(FRAME_BYTES)
        .add_service(TowerAdapter(Capabilities))
        .add_service(TowerAdapter(Execution))
        .add_service(TowerAdapter(ByteStream { zeros: Bytes::from(vec![0; MESSAGE_BYTES]) }))
        .serve_with_incoming(incoming);
    tokio::select! {
        served = server => served.context("the bare server failed"),
        _ = wait => Ok(()),
    }
}

/// `google.bytestream.ReadResponse` and the data of `WriteRequest`, without copies.
#[derive(Clone, PartialEq, prost::Message)]
struct Data {
    #[prost(bytes = "bytes", tag = "10")]
    data: Bytes,
}

type Reply<T> = Result<Response<T>, Status>;

/// Capabilities of typical encoded size.
async fn get_capabilities(
    _: Request<reapi::GetCapabilitiesRequest>,
) -> Reply<reapi::ServerCapabilities> {
    let version = |minor| Some(SemVer { major: 2, minor, ..SemVer::default() });
    // The digest functions are SHA-256, SHA-1, SHA-384, SHA-512 and BLAKE3. The compressor is zstd.
    Ok(Response::new(reapi::ServerCapabilities {
        cache_capabilities: Some(reapi::CacheCapabilities {
            digest_functions: vec![1, 2, 5, 6, 9],
            supported_compressors: vec![1],
            max_batch_total_size_bytes: 4 << 20,
            ..reapi::CacheCapabilities::default()
        }),
        execution_capabilities: Some(reapi::ExecutionCapabilities {
            digest_function: 1,
            digest_functions: vec![1, 2, 5, 6, 9],
            exec_enabled: true,
            ..reapi::ExecutionCapabilities::default()
        }),
        low_api_version: version(0),
        high_api_version: version(11),
        ..reapi::ServerCapabilities::default()
    }))
}

async fn write(request: Request<Streaming<Data>>) -> Reply<WriteResponse> {
    let mut messages = request.into_inner();
    let mut committed_size = 0;
    while let Some(message) = messages.message().await? {
        committed_size += message.data.len() as i64;
    }
    Ok(Response::new(WriteResponse { committed_size }))
}

async fn read(
    zeros: Bytes,
    request: Request<ReadRequest>,
) -> Reply<impl Stream<Item = Result<Data, Status>> + Send> {
    let name = request.into_inner().resource_name;
    let size: Option<usize> = name.rsplit('/').next().and_then(|size| size.parse().ok());
    let size = size.ok_or_else(|| Status::invalid_argument("no size"))?;
    let messages = (0..size)
        .step_by(MESSAGE_BYTES)
        .map(move |offset| Ok(Data { data: zeros.slice(..MESSAGE_BYTES.min(size - offset)) }));
    Ok(Response::new(tokio_stream::iter(messages)))
}

/// Runs `/bin/true` for every action.
async fn execute(
    _: Request<reapi::ExecuteRequest>,
) -> Reply<tokio_stream::Once<Result<Operation, Status>>> {
    let spawned = || Command::new("/bin/true").status();
    let status = bbb_sync::spawn_blocking(spawned).await;
    let status = status.map_err(|error| Status::internal(error.to_string()))??;
    let result = reapi::ActionResult {
        exit_code: status.code().unwrap_or(-1),
        ..reapi::ActionResult::default()
    };
    let response =
        reapi::ExecuteResponse { result: Some(result), ..reapi::ExecuteResponse::default() };
    let response = Any {
        type_url: EXECUTE_RESPONSE.to_owned(),
        value: prost::Message::encode_to_vec(&response),
    };
    let operation = Operation {
        done: true,
        result: Some(operation::Result::Response(response)),
        ..Operation::default()
    };
    Ok(Response::new(tokio_stream::once(Ok(operation))))
}

type HttpFuture = BoxFuture<http::Response<Body>, Infallible>;

/// Routes HTTP requests to the methods of a gRPC service.
trait Methods: Clone + Send + 'static {
    const NAME: &'static str;

    /// Returns `None` for an unknown method.
    fn call(&self, request: http::Request<Body>) -> Option<HttpFuture>;
}

/// Adapts [`Methods`] to a tower service.
#[derive(Clone)]
struct TowerAdapter<S>(S);

impl<S: Methods> NamedService for TowerAdapter<S> {
    const NAME: &'static str = S::NAME;
}

impl<S: Methods> Service<http::Request<Body>> for TowerAdapter<S> {
    type Response = http::Response<Body>;
    type Error = Infallible;
    type Future = HttpFuture;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<Body>) -> HttpFuture {
        self.0.call(request).unwrap_or_else(unimplemented)
    }
}

#[derive(Clone)]
struct Capabilities;

impl Methods for Capabilities {
    const NAME: &'static str = "build.bazel.remote.execution.v2.Capabilities";

    fn call(&self, request: http::Request<Body>) -> Option<HttpFuture> {
        match method(&request) {
            "GetCapabilities" => Some(Box::pin(async move {
                Ok(Grpc::new(ProstCodec::default())
                    .unary(service_fn(get_capabilities), request)
                    .await)
            })),
            _ => None,
        }
    }
}

#[derive(Clone)]
struct Execution;

impl Methods for Execution {
    const NAME: &'static str = "build.bazel.remote.execution.v2.Execution";

    fn call(&self, request: http::Request<Body>) -> Option<HttpFuture> {
        match method(&request) {
            "Execute" => Some(Box::pin(async move {
                Ok(Grpc::new(ProstCodec::default())
                    .server_streaming(service_fn(execute), request)
                    .await)
            })),
            _ => None,
        }
    }
}

#[derive(Clone)]
struct ByteStream {
    zeros: Bytes,
}

impl Methods for ByteStream {
    const NAME: &'static str = "google.bytestream.ByteStream";

    fn call(&self, request: http::Request<Body>) -> Option<HttpFuture> {
        let zeros = self.zeros.clone();
        match method(&request) {
            "Read" => Some(Box::pin(async move {
                let mut grpc = Grpc::new(ProstCodec::<Data, ReadRequest>::default());
                let service = service_fn(move |request| read(zeros.clone(), request));
                Ok(grpc.server_streaming(service, request).await)
            })),
            "Write" => Some(Box::pin(async move {
                let mut grpc = Grpc::new(ProstCodec::<WriteResponse, Data>::default())
                    .max_decoding_message_size(usize::MAX);
                Ok(grpc.client_streaming(service_fn(write), request).await)
            })),
            _ => None,
        }
    }
}

fn method(request: &http::Request<Body>) -> &str {
    request.uri().path().rsplit('/').next().unwrap_or_default()
}

fn unimplemented() -> HttpFuture {
    let mut response = http::Response::new(Body::empty());
    let headers = response.headers_mut();
    headers.insert("grpc-status", http::HeaderValue::from_static("12"));
    headers.insert("content-type", http::HeaderValue::from_static("application/grpc"));
    Box::pin(std::future::ready(Ok(response)))
}
