//! Counts the large replies of tonic's generated services against the reply budget until they are
//! sent.

use std::{
    pin::Pin,
    task::{Context, Poll, ready},
};

use axum::body::Body;
use bytes::Bytes;
use futures::future::BoxFuture;
use http_body::Frame;
use tonic::Status;

use super::{Response, body::trailers, spooled};
use crate::{Budget, limits::SMALL_REPLY_BYTES};

/// Makes each large message of `response` wait for memory. If the wait times out, the call ends
/// with RESOURCE_EXHAUSTED. tonic never splits a message over frames, so no partial message is
/// sent.
pub(crate) fn counted(response: Response, budget: &Budget) -> Response {
    spooled(
        response.map(|body| CountedBody { body, budget: budget.clone(), waiting: None }),
        budget,
    )
}

struct CountedBody {
    body: Body,
    budget: Budget,
    waiting: Option<BoxFuture<'static, Result<Bytes, Status>>>,
}

impl http_body::Body for CountedBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Self::Error>>> {
        loop {
            if let Some(waiting) = &mut self.waiting {
                let reserved = ready!(waiting.as_mut().poll(context));
                self.waiting = None;
                return Poll::Ready(Some(Ok(reserved.map(Frame::data).unwrap_or_else(|status| {
                    self.body = Body::empty();
                    Frame::trailers(trailers(Some(&status)))
                }))));
            }
            let frame = ready!(Pin::new(&mut self.body).poll_frame(context)?);
            let data = frame.as_ref().and_then(Frame::data_ref);
            let Some(data) = data.filter(|data| data.len() as u64 > SMALL_REPLY_BYTES).cloned()
            else {
                return Poll::Ready(frame.map(Ok));
            };
            let budget = self.budget.clone();
            self.waiting = Some(Box::pin(async move {
                Ok(budget.reserve_reply(data.len() as u64).await?.holding(data))
            }));
        }
    }

    // A response that has only a status must end with its headers.
    fn is_end_stream(&self) -> bool {
        self.waiting.is_none() && self.body.is_end_stream()
    }
}
