//! The Build Event Service (`PublishBuildEvent`, Bazel's `--bes_backend`). Removes the gRPC
//! framing, passes the event bytes to [`Ingest`], and streams the acknowledgements back.

use axum::{Router, body::Body, body::BodyDataStream, routing::post};
use bbb_access::{Caller, Rights};
use bbb_build_events::{Acks, Ingest, MessagePiece, Sender, StreamError};
use bbb_reapi::Invalid;
use bbb_rows::CALL_ID_HEADER;
use bytes::{Buf as _, Bytes};
use futures::{Stream, StreamExt as _, TryStreamExt as _, stream};
use tonic::Status;

use crate::{
    status::{self, IntoStatus as _},
    wire::{self, Message, Request, Response},
};

/// The full name of the service, as in the paths of its methods.
pub const NAME: &str = "google.devtools.build.v1.PublishBuildEvent";

/// The most bytes that are parsed without yielding.
const MAX_PIECE_BYTES: usize = 64 << 10;
/// How many acknowledgements share a buffer.
const ACKS_PER_BUFFER: usize = 128;

/// The routes of the service.
pub fn routes(ingest: Ingest) -> Router {
    let publish = async move |request: Request| publish_stream(&ingest, request);
    Router::new()
        .route(&format!("/{NAME}/PublishBuildToolEventStream"), post(publish))
        .route(&format!("/{NAME}/PublishLifecycleEvent"), post(publish_lifecycle_event))
}

/// Lifecycle events add nothing to the stream, and are discarded.
async fn publish_lifecycle_event(request: Request) -> Response {
    match event_pieces(request.into_body()).try_for_each(async |_| Ok(())).await {
        Ok(()) => wire::unary(Message::encoded(Bytes::new())),
        Err(error) => wire::refuse(stream_status(error)),
    }
}

fn publish_stream(ingest: &Ingest, request: Request) -> Response {
    let sender = request.extensions().get().and_then(|caller| sender(caller, Rights::EVENTS));
    let call = request.headers().get(CALL_ID_HEADER).and_then(|id| id.to_str().ok());
    let call = call.map(str::to_owned);
    let acks = ingest.receive_in_call(sender, call, event_pieces(request.into_body()).boxed());
    wire::streaming(acks.map_err(stream_status).map_ok(responses).try_flatten(), None)
}

/// The identity under which a build of the caller is stored, and where it has the `right` to such
/// builds. `None` for a caller without a name.
pub(crate) fn sender(caller: &Caller, right: Rights) -> Option<Sender> {
    let identity = caller.identity().filter(|identity| !identity.name().is_empty())?;
    Some(Sender {
        identity: identity.name().to_string(),
        scope: identity.scope_with(right).map(|it| it.name.to_string()).unwrap_or_default(),
        instances: identity.instances_with(right),
        is_admin: identity.rights_everywhere().allows_any(Rights::ADMIN),
    })
}

fn responses(acks: Acks) -> impl Stream<Item = Result<Message, Status>> {
    stream::iter(acks.responses()).chunks(ACKS_PER_BUFFER).map(|acks| Ok(Message::series(&acks)))
}

/// Bazel retries after every status but INVALID_ARGUMENT and FAILED_PRECONDITION, so those two are
/// for errors that a retry cannot cure: bad events, and an invocation id of another identity.
fn stream_status(error: StreamError) -> Status {
    match error {
        StreamError::Invalid(what) => Invalid::new("request", what).into_status(),
        StreamError::Foreign => status::failed_precondition(error.to_string()),
        StreamError::Interrupted | StreamError::Stopping => status::unavailable(error.to_string()),
    }
}

/// The messages in the body of a request, without their gRPC framing.
pub fn event_pieces(body: Body) -> impl Stream<Item = Result<MessagePiece, StreamError>> {
    let body = body.into_data_stream();
    let pieces = PieceReader { body, unread: Bytes::new(), message_left: 0 };
    stream::try_unfold(pieces, |mut pieces| async {
        Ok(pieces.next().await?.map(|piece| (piece, pieces)))
    })
}

/// Splits a body at the ends of its messages. Unlike [`wire::Frames`] it never holds a whole
/// message, so it needs no limit on their size.
struct PieceReader {
    body: BodyDataStream,
    unread: Bytes,
    message_left: usize,
}

impl PieceReader {
    async fn next(&mut self) -> Result<Option<MessagePiece>, StreamError> {
        if self.message_left == 0 {
            if !self.fill().await? {
                return Ok(None);
            }
            // A message starts with its compression flag and its length. The router has already
            // inflated gzip.
            if self.unread.get_u8() != 0 {
                return Err(StreamError::Invalid("the only supported compression is gzip"));
            }
            for _ in 0..size_of::<u32>() {
                self.message_left = self.message_left << 8 | usize::from(self.take(1).await?[0]);
            }
        }
        let bytes = self.take(self.message_left.min(MAX_PIECE_BYTES)).await?;
        self.message_left -= bytes.len();
        Ok(Some(MessagePiece { bytes, ends_message: self.message_left == 0 }))
    }

    /// Up to `max_bytes` bytes, and none only if `max_bytes` is 0.
    async fn take(&mut self, max_bytes: usize) -> Result<Bytes, StreamError> {
        if max_bytes > 0 && !self.fill().await? {
            return Err(StreamError::Interrupted);
        }
        Ok(self.unread.split_to(max_bytes.min(self.unread.len())))
    }

    /// Waits for unread bytes. Returns `false` at the end of the body.
    async fn fill(&mut self) -> Result<bool, StreamError> {
        while self.unread.is_empty() {
            let Some(data) = self.body.next().await else { return Ok(false) };
            self.unread = data.map_err(|_| StreamError::Interrupted)?;
        }
        Ok(true)
    }
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use super::*;

    /// The messages of `body`, each followed by a semicolon.
    async fn split(body: &'static [u8], frame_bytes: usize) -> Result<Vec<u8>, StreamError> {
        let frames = stream::iter(body.chunks(frame_bytes)).map(Ok::<_, Infallible>);
        let text =
            |piece: MessagePiece| piece.bytes.into_iter().chain(piece.ends_message.then_some(b';'));
        let pieces = event_pieces(Body::from_stream(frames));
        pieces.map_ok(|piece| text(piece).collect::<Vec<_>>()).try_concat().await
    }

    #[tokio::test]
    async fn messages_do_not_depend_on_how_the_body_is_cut() {
        let body = b"\0\0\0\0\x03abc\0\0\0\0\x02de\0\0\0\0\0";
        for frame_bytes in 1..=body.len() {
            assert_eq!(split(body, frame_bytes).await.unwrap(), b"abc;de;;");
            assert_eq!(split(&body[..7], frame_bytes).await, Err(StreamError::Interrupted));
            assert_eq!(split(&body[..10], frame_bytes).await, Err(StreamError::Interrupted));
        }
    }
}
