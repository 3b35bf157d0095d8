//! Tracks each call from its request to the end of its response, for metrics, idle detection and
//! the drain.
//!
//! When the port closes or the node steps aside, this module also ends the open-ended streams
//! (operations and subscriptions) with a status that makes the client retry.

use std::{
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    task::{Context, Poll, ready},
    time::Duration,
};

use axum::body::Body;
use bbb_lifecycle::Stop;
use bytes::Bytes;
use futures::{
    FutureExt as _,
    future::{BoxFuture, Either, select},
};
use http::{HeaderMap, Response};
use http_body::{Frame, SizeHint};
use tonic::Status;

use crate::{
    admission::{self, Admission},
    application::{CallKind, CallType},
    coalesce::BodyChunks,
    drain::{CallGuard, Drain},
    metrics::{CallMetrics, CallTimer},
    status,
};

/// How long open-ended streams continue after the port closes. Results of the last actions go out
/// in this time, and clients receive GOAWAY first, so they retry on a new connection.
const STREAM_GRACE: Duration = Duration::from_millis(100);

/// How many calls of one connection have started and ended.
#[derive(Debug)]
pub(crate) struct CallCounts {
    started: AtomicU64,
    ended: AtomicU64,
    open: AtomicU64,
    admission: Arc<Admission>,
}

impl CallCounts {
    pub(crate) fn new(admission: &Arc<Admission>) -> Arc<Self> {
        let [started, ended, open] = Default::default();
        Arc::new(Self { started, ended, open, admission: Arc::clone(admission) })
    }

    fn start(&self, call_type: CallType) {
        self.started.fetch_add(1, Ordering::Relaxed);
        if self.open.fetch_add(1, Ordering::Relaxed) == 0 {
            self.admission.busy_connections.take();
        }
        if call_type == CallType::Operation {
            self.admission.operations.take();
        }
    }

    fn end(&self, call_type: CallType) {
        self.ended.fetch_add(1, Ordering::Relaxed);
        if self.open.fetch_sub(1, Ordering::Relaxed) == 1 {
            self.admission.busy_connections.release();
        }
        if call_type == CallType::Operation {
            self.admission.operations.release();
        }
    }

    pub(crate) fn started(&self) -> u64 {
        self.started.load(Ordering::Relaxed)
    }

    pub(crate) fn ended(&self) -> u64 {
        self.ended.load(Ordering::Relaxed)
    }

    pub(crate) fn open(&self) -> u64 {
        self.open.load(Ordering::Relaxed)
    }
}

/// A call that is open until this is dropped.
pub(crate) struct OpenCall {
    call_counts: Arc<CallCounts>,
    call_type: CallType,
    _guard: Option<CallGuard>,
    timer: Option<CallTimer>,
    /// Resolves when an open-ended stream must end.
    interrupt: Option<BoxFuture<'static, Status>>,
}

impl OpenCall {
    /// Starts to track a call.
    pub(crate) fn start(
        kind: Option<CallKind>,
        call_counts: &Arc<CallCounts>,
        drain: &Drain,
        metrics: Option<&CallMetrics>,
        stop: &Stop,
    ) -> Self {
        let timer = metrics.zip(kind).map(|(metrics, kind)| metrics.start(kind));
        let call_type = kind.map_or(CallType::Transfer, |kind| kind.call_type);
        call_counts.start(call_type);
        let guard = match call_type {
            CallType::Operation => drain.operations.register(),
            CallType::Transfer | CallType::Lookup => drain.transfers.register(),
            CallType::Subscription => None,
        };
        let interrupt =
            matches!(call_type, CallType::Operation | CallType::Subscription).then(|| {
                let status_if_lost = kind.and_then(|kind| kind.status_if_lost);
                interruption(stop.clone(), drain.clone(), status_if_lost).boxed()
            });
        Self { call_counts: Arc::clone(call_counts), call_type, _guard: guard, timer, interrupt }
    }

    /// Keeps the call open until `response` has come and its body is sent.
    pub(crate) async fn respond(
        mut self,
        response: BoxFuture<'static, Response<Body>>,
        chunks: BodyChunks,
    ) -> Response<TrackedBody> {
        let response = match self.interrupt.take() {
            None => response.await,
            Some(interrupt) => match select(response, interrupt).await {
                Either::Left((response, interrupt)) => {
                    self.interrupt = Some(interrupt);
                    response
                }
                Either::Right((status, _)) => status.into_http(),
            },
        };
        self.record_status(response.headers());
        response.map(|body| TrackedBody { body, call: self, chunks })
    }

    fn record_status(&mut self, headers: &HeaderMap) {
        if let Some(timer) = &mut self.timer {
            timer.record_status(headers);
        }
    }
}

impl Drop for OpenCall {
    fn drop(&mut self) {
        self.call_counts.end(self.call_type);
    }
}

/// Waits until an open-ended stream must end, and returns its status.
async fn interruption(stop: Stop, drain: Drain, status_if_lost: Option<fn() -> Status>) -> Status {
    tokio::select! {
        () = stop.requested() => {}
        () = drain.admission.next_refusal() => return admission::unfit(),
    }
    tokio::time::sleep(STREAM_GRACE).await;
    match status_if_lost {
        // Clients were not redirected, so no other node continues the work and the operation is
        // lost.
        Some(status) if !*drain.redirects.borrow() => status(),
        _ => status::unavailable("the node is stopping: retry the call"),
    }
}

/// The response body of an [`OpenCall`].
pub(crate) struct TrackedBody {
    body: Body,
    call: OpenCall,
    /// Spares the connection's write buffer a copy of the data.
    chunks: BodyChunks,
}

impl http_body::Body for TrackedBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Self::Error>>> {
        if let Poll::Ready(frame) = Pin::new(&mut self.body).poll_frame(context) {
            if let Some(trailers) = frame.iter().flatten().find_map(Frame::trailers_ref) {
                self.call.record_status(trailers);
            }
            let register = |data| self.chunks.register(data);
            return Poll::Ready(frame).map_ok(|frame| frame.map_data(register));
        }
        // Open-ended streams are pending only between messages, so trailers may follow here.
        let Some(interrupt) = &mut self.call.interrupt else { return Poll::Pending };
        let status = ready!(interrupt.poll_unpin(context));
        self.body = Body::empty();
        let mut trailers = HeaderMap::new();
        let written = status.add_header(&mut trailers).map_err(axum::Error::new);
        self.call.record_status(&trailers);
        Poll::Ready(Some(written.map(|()| Frame::trailers(trailers))))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
