//! The body of an HTTP/2 request. Reading it gives the client its window back.

use std::{
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
};

use axum::BoxError;
use bytes::Bytes;
use h2::{Reason, RecvStream};
use http::{HeaderMap, header::CONTENT_LENGTH};
use http_body::{Body, Frame, SizeHint};
use tonic::Status;

use crate::inflow::Inflow;

/// No service reads the trailers of a request, so they are left out.
pub(super) struct RequestBody {
    stream: RecvStream,
    inflow: Arc<Inflow>,
    /// `None` without a `Content-Length`, which h2 enforces.
    remaining_bytes: Option<u64>,
}

impl RequestBody {
    pub(super) fn new(headers: &HeaderMap, mut stream: RecvStream, inflow: &Arc<Inflow>) -> Self {
        inflow.add_stream(stream.flow_control().clone());
        let length = headers.get(CONTENT_LENGTH).and_then(|it| it.to_str().ok()?.parse().ok());
        Self { stream, inflow: Arc::clone(inflow), remaining_bytes: length }
    }
}

impl Body for RequestBody {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        let Some(data) = ready!(self.stream.poll_data(context)) else { return Poll::Ready(None) };
        let data = data.map_err(interruption)?;
        self.stream.flow_control().release_capacity(data.len())?;
        self.inflow.record_read(data.len());
        self.remaining_bytes = self.remaining_bytes.map(|it| it.saturating_sub(data.len() as u64));
        Poll::Ready(Some(Ok(Frame::data(data))))
    }

    fn is_end_stream(&self) -> bool {
        self.stream.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.remaining_bytes.map(SizeHint::with_exact).unwrap_or_default()
    }
}

impl Drop for RequestBody {
    fn drop(&mut self) {
        self.inflow.remove_stream(self.stream.stream_id());
    }
}

/// tonic tells a cancelled call from a lost connection by this status.
fn interruption(error: h2::Error) -> BoxError {
    match error.reason() {
        Some(Reason::CANCEL) => Status::cancelled("the client has cancelled the call").into(),
        _ => error.into(),
    }
}
