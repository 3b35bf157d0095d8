//! Tracks each call from its request to the end of its response, and ends open-ended streams when the port closes.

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
use futures::{FutureExt as _, future::BoxFuture};
use http::{HeaderMap, Request, Response};
use http_body::{Frame, SizeHint};
use tonic::Status;

use super::{
    drain::{CallGuard, Drain},
    metrics::{CallMetrics, Measurement},
};
use crate::{
    methods::{Ends, Method},
    request_metadata, status,
};

/// How long open-ended streams continue after the port closes. Results of the last actions go out in this time, and clients
/// receive GOAWAY first, so they retry on a new connection.
const STREAM_GRACE: Duration = Duration::from_millis(100);

/// How many calls of one connection have started and ended.
#[derive(Debug, Default)]
pub(super) struct Activity {
    started: AtomicU64,
    ended: AtomicU64,
}

impl Activity {
    pub(super) fn started(&self) -> u64 {
        self.started.load(Ordering::Relaxed)
    }

    pub(super) fn ended(&self) -> u64 {
        self.ended.load(Ordering::Relaxed)
    }

    pub(super) fn open(&self) -> u64 {
        self.started().saturating_sub(self.ended())
    }
}

/// A call that is open until this is dropped.
pub(super) struct OpenCall {
    activity: Arc<Activity>,
    _guard: Option<CallGuard>,
    measurement: Option<Measurement>,
    /// Resolves when an open-ended stream must end.
    interrupt: Option<BoxFuture<'static, Status>>,
}

impl OpenCall {
    /// Starts to track a call.
    pub(super) fn start<B>(
        request: &Request<B>,
        method: Option<Method>,
        activity: &Arc<Activity>,
        drain: &Drain,
        metrics: Option<&CallMetrics>,
        stop: &Stop,
    ) -> Self {
        activity.started.fetch_add(1, Ordering::Relaxed);
        let measurement = metrics.zip(method).map(|(metrics, method)| metrics.start(method));
        let kind = method.map_or(Ends::Transfer, |method| method.ends);
        let guard = match kind {
            Ends::Operation => drain.operations.register(),
            Ends::Transfer | Ends::Lookup => drain.transfers.register(),
            Ends::Subscription => None,
        };
        let interrupt = matches!(kind, Ends::Operation | Ends::Subscription).then(|| {
            let is_bazel = kind == Ends::Operation
                && request_metadata::is_bazel(&request_metadata::of(request.headers()));
            interruption(stop.clone(), drain.clone(), is_bazel).boxed()
        });
        Self { activity: Arc::clone(activity), _guard: guard, measurement, interrupt }
    }

    /// Keeps the call open for as long as the body of `response` is being sent.
    pub(super) fn respond(mut self, response: Response<Body>) -> Response<TrackedBody> {
        self.see(response.headers());
        response.map(|body| TrackedBody { body, call: self })
    }

    fn see(&mut self, headers: &HeaderMap) {
        if let Some(measurement) = &mut self.measurement {
            measurement.see(headers);
        }
    }
}

impl Drop for OpenCall {
    fn drop(&mut self) {
        self.activity.ended.fetch_add(1, Ordering::Relaxed);
    }
}

/// Waits until an open-ended stream must end, and returns its status.
async fn interruption(stop: Stop, drain: Drain, is_bazel: bool) -> Status {
    stop.requested().await;
    tokio::time::sleep(STREAM_GRACE).await;
    // Without other nodes the operation ends with this process. After UNAVAILABLE, Bazel would spend a retry on
    // `WaitExecution` to learn that, which halves the time the node has to restart (`GrpcRemoteExecutor.executeRemotely`).
    if is_bazel && !*drain.redirects.borrow() {
        return status::not_found(
            "the node is stopping and drops the operation: call Execute again",
        );
    }
    status::unavailable("the node is stopping: retry the call")
}

/// The response body of an [`OpenCall`].
pub(super) struct TrackedBody {
    body: Body,
    call: OpenCall,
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
                self.call.see(trailers);
            }
            return Poll::Ready(frame);
        }
        // Open-ended streams are pending only between messages, so trailers may follow here.
        let Some(interrupt) = &mut self.call.interrupt else { return Poll::Pending };
        let status = ready!(interrupt.poll_unpin(context));
        self.body = Body::empty();
        let mut trailers = HeaderMap::new();
        let written = status.add_header(&mut trailers).map_err(axum::Error::new);
        self.call.see(&trailers);
        Poll::Ready(Some(written.map(|()| Frame::trailers(trailers))))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
