//! Serves HTTP on one identified connection, and decides when to close it.

use std::{future::ready, io, net::SocketAddr, pin::pin, sync::Arc, time::Duration};

use axum::{BoxError, body::Body, extract::Request, response::Response};
use bbb_lifecycle::Stop;
use futures::{
    FutureExt as _, TryFutureExt as _,
    future::{BoxFuture, Shared},
};
use hyper::{body::Incoming, server::conn::http1, service::service_fn};
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::{
    io::{AsyncRead, AsyncWrite},
    sync::{Notify, watch},
    time::sleep,
};
use tonic::Code;

use crate::{
    admission::{is_diagnostic, refuse},
    application::Routes,
    call::{CallCounts, OpenCall, TrackedBody},
    client::{self, ClientCertificate, Remote},
    coalesce::{BodyChunks, coalesce},
    drain::Drain,
    http2::{self, Answer, MAX_HEADER_BYTES},
    metrics::CallMetrics,
    send_file::{FileSender, SendfileIo, SocketOf},
    window::{SpareMemory, Window},
};

/// The size of a connection's write buffer if the port can spare the memory, and otherwise.
const LARGE_WRITE_BUFFER_BYTES: u64 = 256 << 10;
const SMALL_WRITE_BUFFER_BYTES: u64 = 16 << 10;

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
    pub(crate) is_own_machine: bool,
    /// `None` for other nodes.
    pub(crate) metrics: Option<CallMetrics>,
    pub(crate) routes: Routes,
    pub(crate) spare: &'a Arc<SpareMemory>,
    pub(crate) drain: Drain,
    /// Asks one idle connection to close. `None` if this connection is never evicted.
    pub(crate) evictions: Option<&'a Notify>,
    /// Whether the connection has a slot. `None` while it waits for one.
    pub(crate) has_slot: watch::Receiver<Option<bool>>,
    /// Closes the port.
    pub(crate) stop: &'a Stop,
}

impl Connection<'_> {
    /// Serves `io` until the connection ends. Requests carry the remote address for
    /// [`client::of`]. `socket_of` gives the raw socket for `sendfile(2)`, and is `None` with
    /// TLS.
    pub(crate) async fn serve<I>(self, io: I, socket_of: Option<SocketOf<I>>)
    where
        I: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    {
        let Self { version, from, spare, .. } = self;
        let files = socket_of
            .filter(|_| version == HttpVersion::Http1)
            .map(|it| (FileSender::default(), it));
        let mut shutdown = Shutdown::of(&self);
        let calls = CallHandler::new(self, files.as_ref().map(|(sender, _)| sender.clone()));
        let call_counts = Arc::clone(&calls.call_counts);
        let refused = Arc::clone(&calls.refused);
        let buffer_memory = spare.budget.try_reserve_spare(LARGE_WRITE_BUFFER_BYTES);
        let buffer_bytes =
            buffer_memory.as_ref().map_or(SMALL_WRITE_BUFFER_BYTES, |_| LARGE_WRITE_BUFFER_BYTES);
        let (io, flusher) = coalesce(io, buffer_bytes as usize, calls.body_chunks.clone());
        let close = Notify::new();
        let answer = |request| calls.answer(request);
        let connection = match version {
            HttpVersion::Http1 => {
                serve_http1(SendfileIo { io, files }, close.notified(), answer).boxed()
            }
            HttpVersion::Http2 => {
                http2::serve(io, Window::new(spare), close.notified(), answer).err_into().boxed()
            }
        };
        let mut serving = pin!(flusher.run(connection, || call_counts.open() > 1));
        let is_evicted = tokio::select! {
            ended = &mut serving => return log_end(from, ended),
            is_evicted = shutdown.requested(&refused, &call_counts) => is_evicted,
        };
        close.notify_one();
        tokio::select! {
            ended = serving => log_end(from, ended),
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
        let remote = Remote { address: connection.from, is_own_machine: connection.is_own_machine };
        let Connection { certificate, metrics, routes, drain, has_slot, .. } = connection;
        Self {
            extensions: RequestExtensions {
                remote,
                file_sender,
                certificate,
                open: bbb_telemetry::OpenConnection::default(),
            },
            routes,
            call_counts: CallCounts::new(&drain.admission),
            drain,
            metrics,
            has_slot,
            refused: Arc::default(),
            body_chunks: BodyChunks::default(),
            stop: connection.stop.clone(),
        }
    }

    fn answer(
        &self,
        mut request: Request,
    ) -> Answer<impl Future<Output = http::Response<TrackedBody>> + use<>> {
        let Self { call_counts, drain, metrics, stop, .. } = self;
        if drain.admission.resets(request.uri().path(), request.headers()) {
            return Answer::Reset;
        }
        self.extensions.add_to(&mut request);
        let kind = (self.routes.classify)(request.uri().path(), request.headers());
        let response = match drain.admission.refusal(request.uri().path(), kind) {
            Some(refusal) => {
                if refusal.code() == Code::Unavailable {
                    self.refused.notify_one();
                }
                ready(refuse(request.headers(), refusal)).boxed()
            }
            None => self.route(request),
        };
        let call = OpenCall::start(kind, call_counts, drain, metrics.as_ref(), stop);
        let response = call.respond(response, self.body_chunks.clone());
        Answer::Respond(kind.map(|kind| kind.call_type), response)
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
    remote: Remote,
    file_sender: Option<FileSender>,
    certificate: Option<ClientCertificate>,
    open: bbb_telemetry::OpenConnection,
}

impl RequestExtensions {
    fn add_to(&self, request: &mut Request) {
        // Please sends no invocation id, so its requests are tied together by their connection.
        if client::is_go(request.headers()) {
            request.extensions_mut().insert(self.open.handle());
        }
        let extensions = request.extensions_mut();
        extensions.insert(self.remote);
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

/// Serves `io` until the connection ends. It takes no new request once `closing` has resolved.
async fn serve_http1<F: Future<Output = http::Response<TrackedBody>>>(
    io: impl AsyncRead + AsyncWrite + Unpin,
    closing: impl Future<Output = ()>,
    answer: impl Fn(Request) -> Answer<F>,
) -> Result<(), BoxError> {
    let service =
        service_fn(move |request: http::Request<Incoming>| match answer(request.map(Body::new)) {
            Answer::Respond(_, response) => response.map(Ok).left_future(),
            Answer::Reset => {
                ready(Err(io::Error::from(io::ErrorKind::ConnectionRefused))).right_future()
            }
        });
    let connection = http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(HEADER_TIMEOUT)
        // By default each connection that uploads would hold 400 KiB.
        .max_buf_size(MAX_HEADER_BYTES as usize)
        // Otherwise hyper might copy the buffers that stand for file ranges, which `send_file`
        // recognises by their address.
        .writev(true)
        .serve_connection(TokioIo::new(io), service);
    let mut connection = pin!(connection);
    tokio::select! {
        ended = &mut connection => return Ok(ended?),
        () = closing => connection.as_mut().graceful_shutdown(),
    }
    Ok(connection.await?)
}
