//! Passes the gRPC calls of a command in a runner to the cluster, with the token of its call. The
//! token never enters the sandbox, so no daemon and no file can keep it.
//!
//! Only the worker knows the secrets of a call, so `masking` removes them from build events here.

mod masking;
mod saves;

use std::{net::IpAddr, ops::RangeInclusive, sync::Arc};

use axum::{
    body::{Body as WholeBody, to_bytes},
    http::{
        HeaderMap, HeaderName, HeaderValue, Request, Response, StatusCode, header::AUTHORIZATION,
    },
};
use base64::{Engine as _, engine::general_purpose::STANDARD_NO_PAD};
use bbb_access::LOCAL_RUNNER_TOKEN;
use bbb_build_events::proto::OrderedEvent;
use bbb_client::RemoteCas;
use bbb_digest::InstanceName;
use bbb_dyn_async::dyn_async;
use bbb_lifecycle::TaskGroup;
use bbb_reapi::{
    REQUEST_METADATA_HEADER, RequestMetadata, TICKET_HEADER,
    proto::bytestream::{ReadRequest, byte_stream_client::ByteStreamClient},
};
use bbb_rows::CALL_ID_HEADER;
use bbb_runners::{ClusterProxy, OnBuild, SaveEntries};
use bbb_sync::Budget;
use bbb_telemetry::HAS_SECRETS_HEADER;
use futures::{StreamExt as _, TryFutureExt as _, TryStreamExt as _, stream::BoxStream};
use hyper::{body::Incoming, server::conn::http2, service::service_fn};
use hyper_util::rt::TokioIo;
use prost::Message as _;
use tokio::{
    io::{self, DuplexStream},
    net::TcpStream,
    sync::mpsc,
};
use tonic::{
    Status,
    body::Body,
    metadata::MetadataMap,
    transport::{Channel, Endpoint},
};
use tower::ServiceExt as _;

use self::{masking::EventMasker, saves::CallerSaves};
use super::addresses;

/// The buffer of a connection within the process, in each direction.
const LOCAL_BUFFER_BYTES: usize = 256 << 10;

/// How many such connections may wait for the port.
const LOCAL_BACKLOG: usize = 64;

const BUILD_EVENT_SERVICE: &str = "/google.devtools.build.v1.PublishBuildEvent/";

/// Such an event has a few hundred bytes.
const MAX_LIFECYCLE_EVENT_BYTES: usize = 1 << 20;

/// Enough for 20,000 addresses.
const MAX_ADDRESSES_BYTES: usize = 1 << 20;

/// The flag and the length before a gRPC message.
const GRPC_PREFIX_BYTES: usize = 5;

/// The headers besides `Authorization` in which a workspace's `.bazelrc` may send a credential.
const OTHER_CREDENTIALS: [&str; 3] =
    [bbb_access::TOKEN_HEADER, "x-buildbuddy-api-key", TICKET_HEADER];

/// Opens a connection to the cluster when a call needs it.
type Connect = dyn Fn() -> anyhow::Result<Channel> + Send + Sync;

/// An HTTP/2 proxy. Each connection of a command gets a connection to the cluster.
pub(super) struct RunnerProxy {
    connect: Box<Connect>,
    /// For the questions about callers, and for stdin.
    own_channel: Channel,
    /// For the files that are being masked.
    memory: Budget,
    tasks: TaskGroup,
}

/// Gives the streams of a connection an owner.
#[derive(Clone)]
struct StreamExecutor(TaskGroup);

impl RunnerProxy {
    pub(super) fn new(
        connect: impl Fn() -> anyhow::Result<Channel> + Send + Sync + 'static,
        tasks: &TaskGroup,
    ) -> anyhow::Result<Arc<Self>> {
        let own_channel = connect()?;
        let memory = Budget::new(masking::MEMORY_BYTES);
        Ok(Arc::new(Self { connect: Box::new(connect), own_channel, memory, tasks: tasks.clone() }))
    }

    /// A proxy to this node's own port, which must serve the returned connections.
    pub(super) fn local(
        tasks: &TaskGroup,
    ) -> anyhow::Result<(Arc<Self>, mpsc::Receiver<DuplexStream>)> {
        let (port, connections) = mpsc::channel(LOCAL_BACKLOG);
        let dial = tower::service_fn(move |_| {
            let port = port.clone();
            async move {
                let (ours, theirs) = io::duplex(LOCAL_BUFFER_BYTES);
                port.send(theirs).await.map_err(|_| io::Error::other("the node is stopping"))?;
                io::Result::Ok(TokioIo::new(ours))
            }
        });
        let endpoint = Endpoint::from_static("http://localhost");
        let connect = move || Ok(endpoint.connect_with_connector_lazy(dial.clone()));
        Ok((Self::new(connect, tasks)?, connections))
    }

    async fn addresses_of_members(&self, token: &str) -> anyhow::Result<Vec<IpAddr>> {
        let mut request = Request::get(addresses::PATH).body(Body::empty())?;
        request.headers_mut().extend(bearer(token).map(|value| (AUTHORIZATION, value)));
        let response = self.own_channel.clone().oneshot(request).await?;
        anyhow::ensure!(response.status().is_success(), "its node answers {}", response.status());
        let body = to_bytes(WholeBody::new(response.into_body()), MAX_ADDRESSES_BYTES).await?;
        Ok(serde_json::from_slice(&body)?)
    }
}

#[dyn_async]
impl ClusterProxy for RunnerProxy {
    async fn serve(
        &self,
        connection: TcpStream,
        token: &str,
        call: &str,
        secrets: &[String],
        on_build: OnBuild,
    ) {
        let (Ok(channel), Some(credential)) = ((self.connect)(), bearer(token)) else { return };
        // Without it, small responses would only be late.
        let _ = connection.set_nodelay(true);
        let masker = EventMasker::new(secrets, &channel, &credential, &self.memory);
        let call = HeaderValue::from_str(call).ok();
        let forward = service_fn(move |mut request: Request<Incoming>| {
            let headers = request.headers_mut();
            for name in OTHER_CREDENTIALS {
                headers.remove(name);
            }
            headers.insert(AUTHORIZATION, credential.clone());
            headers.extend(call.clone().map(|id| (HeaderName::from_static(CALL_ID_HEADER), id)));
            if masker.is_some() {
                headers.insert(HAS_SECRETS_HEADER, HeaderValue::from_static("true"));
            }
            let method = request.uri().path().strip_prefix(BUILD_EVENT_SERVICE);
            let masker = masker.clone().filter(|_| method == Some("PublishBuildToolEventStream"));
            let (channel, on_build) = (channel.clone(), Arc::clone(&on_build));
            async move {
                let (mut request, build) = find_build(request).await?;
                if let Some(masker) = masker {
                    request = request.map(|body| masker.mask_stream(body));
                }
                build.map(&*on_build);
                let unreachable = |error| -> Response<Body> {
                    let why = bbb_sync::with_causes(&error);
                    Status::unavailable(format!("the runner cannot reach the cluster: {why}"))
                        .into_http()
                };
                Ok::<_, axum::Error>(channel.oneshot(request).await.unwrap_or_else(unreachable))
            }
        });
        let mut server = http2::Builder::new(StreamExecutor(self.tasks.clone()));
        // The node limits the calls of the connection behind this one.
        server.max_concurrent_streams(1024).max_header_list_size(64 << 10);
        if let Err(error) = server.serve_connection(TokioIo::new(connection), forward).await {
            tracing::debug!(%error, "A runner's connection to the cluster has failed");
        }
    }

    fn read_log(
        &self,
        token: &str,
        name: &str,
        offset: u64,
    ) -> BoxStream<'static, io::Result<Vec<u8>>> {
        let (resource_name, read_offset) = (name.to_owned(), offset.cast_signed());
        let mut request =
            tonic::Request::new(ReadRequest { resource_name, read_offset, read_limit: 0 });
        let credential = HeaderMap::from_iter(bearer(token).map(|value| (AUTHORIZATION, value)));
        *request.metadata_mut() = MetadataMap::from_headers(credential);
        let mut client = ByteStreamClient::new(self.own_channel.clone());
        let pieces = async move { client.read(request).await.map(tonic::Response::into_inner) };
        pieces.try_flatten_stream().map_ok(|piece| piece.data).map_err(io::Error::other).boxed()
    }

    async fn is_revoked(&self, token: &str) -> bool {
        // Only a restart withdraws the rights of a caller without a name.
        let Some(credential) = bearer(token).filter(|_| !token.is_empty()) else { return false };
        let request = Request::get(bbb_client::WHOAMI_PATH).header(AUTHORIZATION, credential);
        let Ok(request) = request.body(Body::empty()) else { return false };
        let response = self.own_channel.clone().oneshot(request).await;
        response.is_ok_and(|response| response.status() == StatusCode::UNAUTHORIZED)
    }

    async fn closed_ranges(&self, token: &str) -> Result<Vec<RangeInclusive<IpAddr>>, String> {
        let members = self.addresses_of_members(token).await;
        let members = members.map_err(|why| {
            format!("the worker cannot get the addresses of the members: {why:#}")
        })?;
        Ok(bbb_assets::closed_ranges(members.into_iter().chain(addresses::of_host()?)))
    }

    fn saves(&self, token: &str, instance: &InstanceName) -> Arc<dyn SaveEntries> {
        let headers = HeaderMap::from_iter(bearer(token).map(|value| (AUTHORIZATION, value)));
        Arc::new(CallerSaves(RemoteCas::over(self.own_channel.clone(), headers, instance.clone())))
    }
}

impl<F: Future<Output = ()> + Send + 'static> hyper::rt::Executor<F> for StreamExecutor {
    fn execute(&self, stream: F) {
        self.0.spawn_until_stop("runner's request", stream);
    }
}

fn bearer(token: &str) -> Option<HeaderValue> {
    let token = if token.is_empty() { &LOCAL_RUNNER_TOKEN } else { token };
    format!("Bearer {token}").parse().ok()
}

/// The part of a `PublishLifecycleEventRequest` that names the build.
#[derive(prost::Message)]
struct LifecycleEvent {
    #[prost(message, tag = "2")]
    event: Option<OrderedEvent>,
}

/// Finds the build that a request belongs to. A warm Bazel sends all build events with the metadata
/// of its first build, so for those only the message counts.
async fn find_build(
    request: Request<Incoming>,
) -> Result<(Request<Body>, Option<String>), axum::Error> {
    let (head, body) = request.into_parts();
    let (body, build) = match head.uri.path().strip_prefix(BUILD_EVENT_SERVICE) {
        Some("PublishLifecycleEvent") => {
            let bytes = to_bytes(WholeBody::new(body), MAX_LIFECYCLE_EVENT_BYTES).await?;
            let message = bytes.get(GRPC_PREFIX_BYTES..).unwrap_or_default();
            let stream = LifecycleEvent::decode(message).ok().and_then(|it| it.event?.stream);
            (Body::new(WholeBody::from(bytes)), stream.map(|stream| stream.invocation_id))
        }
        Some(_) => (Body::new(body), None),
        None => (Body::new(body), invocation(&head.headers)),
    };
    Ok((Request::from_parts(head, body), build.filter(|id| !id.is_empty())))
}

fn invocation(headers: &HeaderMap) -> Option<String> {
    let text = headers.get(REQUEST_METADATA_HEADER)?.to_str().ok()?;
    let bytes = STANDARD_NO_PAD.decode(text.trim_end_matches('=')).ok()?;
    Some(RequestMetadata::decode(&bytes).invocation)
}
