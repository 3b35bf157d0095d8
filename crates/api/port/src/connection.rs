//! Serves HTTP on one identified connection, and decides when to close it.

use std::{future::ready, io, net::SocketAddr, pin::pin, sync::Arc, time::Duration};

use axum::{BoxError, body::Body, extract::Request, response::Response};
use bbb_lifecycle::Stop;
use futures::{
    FutureExt as _,
    future::{BoxFuture, Shared},
};
use hyper::{body::Incoming, service::service_fn};
use hyper_util::{
    rt::{TokioIo, TokioTimer},
    server::conn::auto,
};
use tokio::{
    io::{AsyncRead, AsyncWrite},
    sync::{Notify, watch},
    time::sleep,
};
use tonic::{Code, transport::server::TcpConnectInfo};

use crate::{
    admission::{is_diagnostic, refuse},
    application::Routes,
    call::{CallCounts, OpenCall, TrackedBody},
    client::{self, ClientCertificate},
    coalesce::{BodyChunks, coalesce},
    drain::Drain,
    executor::CallExecutor,
    flow_control::{WaitBudget, stream_window_bytes},
    metrics::CallMetrics,
    send_file::{FileSender, SendfileIo, SocketOf},
};

/// How many calls one connection may have open at once.
const MAX_CONCURRENT_STREAMS: u32 = 1_024;

/// The maximum HTTP/2 frame size.
const MAX_FRAME_BYTES: u32 = 256 << 10;

/// A connection's write buffer is its flow-control window divided by this, up to the maximum.
const WRITE_BUFFER_DIVISOR: u32 = 4;
const MAX_WRITE_BUFFER_BYTES: u32 = 256 << 10;

/// The most that a call's headers may take, in bytes.
const MAX_HEADER_BYTES: u32 = 64 << 10;

/// The interval and the timeout of HTTP/2 keep-alive pings.
const KEEP_ALIVE: Duration = Duration::from_secs(20);

/// How long the headers of an HTTP/1 request may take to come.
const HEADER_TIMEOUT: Duration = Duration::from_secs(30);

/// How long open calls may continue after the port closes. Clients cannot reconnect meanwhile, so
/// it is short.
const CLOSE_GRACE: Duration = Duration::from_millis(1500);

/// How long a connection must be without calls before it is closed in favour of a new one.
pub(crate) const MIN_IDLE: Duration = Duration::from_millis(250);

/// How long an evicted connection may take to flush its last response and acknowledge GOAWAY.
const FLUSH_GRACE: Duration = Duration::from_secs(2);

/// The version of HTTP that a connection speaks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum HttpVersion {
    Http1,
    Http2,
}

/// The parameters of one connection.
pub(crate) struct Connection<'a> {
    pub(crate) version: HttpVersion,
    pub(crate) from: SocketAddr,
    pub(crate) certificate: Option<ClientCertificate>,
    /// `None` for other nodes.
    pub(crate) metrics: Option<CallMetrics>,
    pub(crate) routes: Routes,
    pub(crate) window_bytes: u32,
    pub(crate) drain: Drain,
    /// Asks one idle connection to close. `None` if this connection is never evicted.
    pub(crate) evictions: Option<&'a Notify>,
    /// Whether the connection has a slot. `None` while it waits for one.
    pub(crate) has_slot: watch::Receiver<Option<bool>>,
    /// Closes the port.
    pub(crate) stop: &'a Stop,
}

impl Connection<'_> {
    /// Serves `io` until the connection ends. Requests carry the remote address as tonic's
    /// [`TcpConnectInfo`]. `socket_of` gives the raw socket for `sendfile(2)`, and is `None` with
    /// TLS.
    pub(crate) async fn serve<I>(self, io: I, socket_of: Option<SocketOf<I>>)
    where
        I: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    {
        let Self { version, from, window_bytes, .. } = self;
        let files = socket_of
            .filter(|_| version == HttpVersion::Http1)
            .map(|it| (FileSender::default(), it));
        let mut shutdown = Shutdown::of(&self);
        let calls = CallHandler::new(self, files.as_ref().map(|(sender, _)| sender.clone()));
        let call_counts = Arc::clone(&calls.call_counts);
        let refused = Arc::clone(&calls.refused);
        let builder = builder(version, window_bytes, calls.executor.clone());
        let buffer_bytes = (window_bytes / WRITE_BUFFER_DIVISOR).min(MAX_WRITE_BUFFER_BYTES);
        let (io, flusher) = coalesce(io, buffer_bytes as usize, calls.body_chunks.clone());
        let io = TokioIo::new(SendfileIo { io, files });
        let service = service_fn(move |request| calls.answer_or_reset(request));
        let mut connection = pin!(builder.serve_connection(io, service));
        let has_many_calls = || call_counts.open() > 1;
        let is_evicted = tokio::select! {
            ended = flusher.run(connection.as_mut(), has_many_calls) => return log_end(from, ended),
            is_evicted = shutdown.requested(&refused, &call_counts) => is_evicted,
        };
        connection.as_mut().graceful_shutdown();
        tokio::select! {
            ended = flusher.run(connection, has_many_calls) => log_end(from, ended),
            () = flushed(&call_counts), if is_evicted => {}
            () = shutdown.grace_ended(from, &call_counts) => {}
        }
    }
}

/// Decides when the node closes a connection.
struct Shutdown<'a> {
    /// See [`closing`].
    closing: Shared<BoxFuture<'static, ()>>,
    redirects: watch::Receiver<bool>,
    evictions: Option<&'a Notify>,
    has_slot: watch::Receiver<Option<bool>>,
}

impl<'a> Shutdown<'a> {
    fn of(Connection { drain, evictions, has_slot, stop, .. }: &Connection<'a>) -> Self {
        Self {
            closing: closing(Stop::clone(stop), drain.admission.next_refusal()).boxed().shared(),
            redirects: drain.redirects.subscribe(),
            evictions: *evictions,
            has_slot: has_slot.clone(),
        }
    }

    /// Resolves when the connection must take no new calls. Returns whether it was evicted.
    async fn requested(&mut self, refused: &Notify, call_counts: &CallCounts) -> bool {
        tokio::select! {
            () = self.closing.clone() => false,
            () = refused.notified() => false,
            Ok(()) = self.redirects.changed() => false,
            () = eviction(self.evictions, self.has_slot.clone(), call_counts) => true,
        }
    }

    /// Resolves when the open calls must be interrupted.
    async fn grace_ended(&mut self, from: SocketAddr, call_counts: &CallCounts) {
        (&mut self.closing).await;
        sleep(CLOSE_GRACE).await;
        let calls = call_counts.open();
        if calls > 0 {
            tracing::info!(%from, calls, "Interrupting open calls because the node stops or steps aside");
        }
    }
}

/// Starts the calls of one connection.
struct CallHandler {
    extensions: RequestExtensions,
    routes: Routes,
    executor: CallExecutor,
    call_counts: Arc<CallCounts>,
    drain: Drain,
    metrics: Option<CallMetrics>,
    has_slot: watch::Receiver<Option<bool>>,
    /// Makes the connection send GOAWAY, so that a load balancer can give the retry to another
    /// node.
    refused: Arc<Notify>,
    body_chunks: BodyChunks,
    stop: Stop,
}

impl CallHandler {
    fn new(connection: Connection<'_>, file_sender: Option<FileSender>) -> Self {
        let Connection { from, certificate, metrics, routes, drain, has_slot, .. } = connection;
        Self {
            extensions: RequestExtensions {
                connect_info: TcpConnectInfo { local_addr: None, remote_addr: Some(from) },
                wait_budget: WaitBudget::of_window(u64::from(connection.window_bytes)),
                file_sender,
                certificate,
                open: bbb_telemetry::OpenConnection::default(),
            },
            routes,
            executor: CallExecutor::default(),
            call_counts: CallCounts::new(&drain.admission),
            drain,
            metrics,
            has_slot,
            refused: Arc::default(),
            body_chunks: BodyChunks::default(),
            stop: connection.stop.clone(),
        }
    }

    fn answer_or_reset(
        &self,
        request: http::Request<Incoming>,
    ) -> impl Future<Output = io::Result<http::Response<TrackedBody>>> + use<> {
        if self.drain.admission.resets(request.uri().path(), request.headers()) {
            ready(Err(io::ErrorKind::ConnectionRefused.into())).left_future()
        } else {
            self.answer(request).map(Ok).right_future()
        }
    }

    fn answer(
        &self,
        mut request: http::Request<Incoming>,
    ) -> impl Future<Output = http::Response<TrackedBody>> + use<> {
        let Self { call_counts, drain, metrics, stop, .. } = self;
        self.extensions.add_to(&mut request);
        let kind = (self.routes.classify)(request.uri().path(), request.headers());
        self.executor.set_next_call_type(kind.map(|kind| kind.call_type));
        let response = match drain.admission.refusal(request.uri().path(), kind) {
            Some(refusal) => {
                if refusal.code() == Code::Unavailable {
                    self.refused.notify_one();
                }
                ready(refuse(request.headers(), refusal)).boxed()
            }
            None => self.route(request.map(Body::new)),
        };
        let call = OpenCall::start(kind, call_counts, drain, metrics.as_ref(), stop);
        call.respond(response, self.body_chunks.clone())
    }

    /// Passes a request to its service, once the connection has the slot that it needs.
    fn route(&self, request: Request) -> BoxFuture<'static, Response> {
        if *self.has_slot.borrow() == Some(true) || is_diagnostic(request.uri().path()) {
            return (self.routes.handler)(request);
        }
        let handler = Arc::clone(&self.routes.handler);
        let admission = Arc::clone(&self.drain.admission);
        let has_slot = self.has_slot.clone();
        Box::pin(async move {
            if gets_slot(has_slot).await {
                handler(request).await
            } else {
                refuse(request.headers(), admission.no_slot())
            }
        })
    }
}

/// Resolves when the open calls must end: the port closes, or the node has stepped aside.
async fn closing(stop: Stop, refusal: impl Future<Output = ()>) {
    stop.until_requested(refusal).await;
}

async fn gets_slot(mut has_slot: watch::Receiver<Option<bool>>) -> bool {
    has_slot.wait_for(Option::is_some).await.is_ok_and(|it| *it == Some(true))
}

/// The connection's properties, which are attached to each request.
struct RequestExtensions {
    connect_info: TcpConnectInfo,
    wait_budget: WaitBudget,
    file_sender: Option<FileSender>,
    certificate: Option<ClientCertificate>,
    open: bbb_telemetry::OpenConnection,
}

impl RequestExtensions {
    fn add_to(&self, request: &mut http::Request<Incoming>) {
        // Please sends no invocation id, so its requests are tied together by their connection.
        if client::is_go(request.headers()) {
            request.extensions_mut().insert(self.open.handle());
        }
        let extensions = request.extensions_mut();
        extensions.insert(self.wait_budget.clone());
        extensions.insert(self.connect_info.clone());
        if let Some(sender) = &self.file_sender {
            extensions.insert(sender.clone());
        }
        if let Some(name) = &self.certificate {
            extensions.insert(name.clone());
        }
    }
}

/// Resolves when a new connection needs a slot and this one is idle. A busy connection passes the
/// request to the next one.
async fn eviction(
    evictions: Option<&Notify>,
    has_slot: watch::Receiver<Option<bool>>,
    call_counts: &CallCounts,
) {
    let (Some(evictions), true) = (evictions, gets_slot(has_slot).await) else {
        return std::future::pending().await;
    };
    loop {
        let ended = call_counts.ended();
        sleep(MIN_IDLE).await;
        evictions.notified().await;
        // No call was open before the sleep, and none has started since.
        if call_counts.started() == ended {
            return;
        }
        evictions.notify_one();
    }
}

/// Resolves when an evicted connection can be dropped even though its client has not acknowledged
/// GOAWAY.
async fn flushed(call_counts: &CallCounts) {
    loop {
        let ended = call_counts.ended();
        // A connection that never had a call has no response to flush.
        sleep(if ended == 0 { MIN_IDLE } else { FLUSH_GRACE }).await;
        if call_counts.started() == ended {
            return;
        }
    }
}

fn log_end(from: SocketAddr, ended: io::Result<Result<(), BoxError>>) {
    if let Err(error) = ended.unwrap_or_else(|error| Err(error.into())) {
        tracing::debug!(%from, %error, "Connection ended with an error");
    }
}

fn builder(
    version: HttpVersion,
    window_bytes: u32,
    executor: CallExecutor,
) -> auto::Builder<CallExecutor> {
    let mut builder = auto::Builder::new(executor);
    builder
        .http2()
        .timer(TokioTimer::new())
        .initial_stream_window_size(stream_window_bytes(window_bytes))
        .initial_connection_window_size(window_bytes)
        .max_frame_size(MAX_FRAME_BYTES)
        .max_header_list_size(MAX_HEADER_BYTES)
        .max_concurrent_streams(MAX_CONCURRENT_STREAMS)
        // h2 counts data that arrives after an early answer as an error, over the whole life of the
        // connection. With a limit, it would eventually close a healthy connection.
        .max_local_error_reset_streams(None)
        // A client may cancel all of its calls at once, before the server has seen them.
        .max_pending_accept_reset_streams(MAX_CONCURRENT_STREAMS as usize)
        .keep_alive_interval(KEEP_ALIVE)
        .keep_alive_timeout(KEEP_ALIVE);
    builder.http1().timer(TokioTimer::new()).header_read_timeout(HEADER_TIMEOUT);
    // By default each connection that uploads would hold 400 KiB.
    builder.http1().max_buf_size(MAX_HEADER_BYTES as usize);
    // Otherwise hyper might copy the buffers that stand for file ranges, which `send_file`
    // recognises by their address.
    builder.http1().writev(true);
    match version {
        HttpVersion::Http1 => builder.http1_only(),
        HttpVersion::Http2 => builder.http2_only(),
    }
}
