//! Moves large replies to a spool (a scratch file) while the reply budget is short, so that slow
//! readers cannot use it up.
//!
//! A response body cannot tell whether its client is slow, so the choice is made once per frame,
//! before it is sent.

use std::{
    io,
    pin::Pin,
    task::{Context, Poll, ready},
};

use axum::body::Body;
use bytes::Bytes;
use futures::{FutureExt as _, Stream, StreamExt as _, stream, stream::BoxStream};
use http_body::Frame;

use super::{Response, frames::PREFIX_BYTES};
use crate::{
    Budget,
    limits::{MAX_ACCEPTED_BATCH_BYTES, SMALL_REPLY_BYTES},
    spool::Spool,
};

/// Replies in memory leave half of the budget free, and at least enough to assemble the largest
/// batch.
const MIN_FREE_BYTES: u64 = 2 * MAX_ACCEPTED_BATCH_BYTES + (1 << 20);

/// Wraps a response whose large frames hold memory of `budget` until they are dropped.
pub(crate) fn spooled<B>(response: http::Response<B>, budget: &Budget) -> Response
where
    B: http_body::Body<Data = Bytes, Error = axum::Error> + Unpin + Send + 'static,
{
    response.map(|body| {
        Body::new(SpooledBody { body, budget: budget.clone(), prefix: None, pieces: None })
    })
}

struct SpooledBody<B> {
    body: B,
    budget: Budget,
    /// The prefix of a message whose payload is the next frame. It is held back, because a
    /// connection that cannot send the prefix would not ask for the payload.
    prefix: Option<Bytes>,
    /// The rest of the frame that is being sent from a spool.
    pieces: Option<BoxStream<'static, io::Result<Bytes>>>,
}

impl<B> SpooledBody<B> {
    fn should_spool(&self, data: &Bytes) -> bool {
        data.len() as u64 > SMALL_REPLY_BYTES
            && self.budget.free_bytes() < MIN_FREE_BYTES.max(self.budget.total_bytes() / 2)
    }
}

impl<B> http_body::Body for SpooledBody<B>
where
    B: http_body::Body<Data = Bytes, Error = axum::Error> + Unpin,
{
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Self::Error>>> {
        loop {
            if let Some(pieces) = &mut self.pieces {
                match ready!(pieces.poll_next_unpin(context)) {
                    Some(piece) => {
                        return Poll::Ready(Some(piece.map(Frame::data).map_err(axum::Error::new)));
                    }
                    None => self.pieces = None,
                }
            }
            let frame = ready!(Pin::new(&mut self.body).poll_frame(context)?);
            let Some(data) = frame.as_ref().and_then(Frame::data_ref) else {
                debug_assert!(self.prefix.is_none());
                return Poll::Ready(frame.map(Ok));
            };
            let prefix = self.prefix.take();
            // A prefix alone, with a length above 0: its payload is the next frame.
            if prefix.is_none() && data.len() == PREFIX_BYTES && data[1..] != [0; 4] {
                self.prefix = Some(data.clone());
            } else if self.should_spool(data) {
                let pieces = through_spool(self.budget.spools().spool(), prefix, data.clone());
                self.pieces = Some(pieces.flatten_stream().boxed());
            } else if let Some(prefix) = prefix {
                self.pieces = Some(stream::iter([Ok(prefix), Ok(data.clone())]).boxed());
            } else {
                return Poll::Ready(frame.map(Ok));
            }
        }
    }

    fn is_end_stream(&self) -> bool {
        self.prefix.is_none() && self.pieces.is_none() && self.body.is_end_stream()
    }
}

/// Moves `data` to `spool`, and streams it after `prefix`. The data stays in memory if the spool
/// fails.
async fn through_spool(
    mut spool: Spool,
    prefix: Option<Bytes>,
    data: Bytes,
) -> impl Stream<Item = io::Result<Bytes>> {
    let pieces = match spool.append(vec![data.clone()]).await {
        Ok(()) => spool.stream(SMALL_REPLY_BYTES),
        Err(_) => stream::iter([Ok(data)]).boxed(),
    };
    stream::iter(prefix.map(Ok)).chain(pieces)
}
