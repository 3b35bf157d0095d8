//! Parses the incoming bytes of one build event stream into events, reduced to the fields of
//! `proto/events.proto`.
//!
//! A stream that buffers more than [`MAX_UNRESERVED_BYTES`] is *busy*, and must reserve memory from
//! a shared budget. This applies backpressure when many clients send large events.

use std::{mem, time::Duration};

use bbb_sync::{Budget, Reservation};
use bytes::Bytes;
use futures::{TryStreamExt as _, stream::BoxStream};
use prost::Message as _;
use tokio::time::{Instant, timeout_at};

use crate::{
    filter::{Filter, Filtered, MAX_KEPT_BYTES, REQUEST},
    proto::{RequestHead, StreamId},
};

/// What every stream may buffer without a reservation.
const MAX_UNRESERVED_BYTES: usize = 128 << 10;
/// What a stream reserves to buffer more: a full chunk, the largest event, and their redacted form.
pub(super) const BUSY_STREAM_BYTES: u64 = 2 * MAX_KEPT_BYTES as u64;
/// How long a client may pause within a message while it has that reservation.
const MAX_PAUSE: Duration = Duration::from_secs(30);
/// The memory of a buffered event beside its bytes.
const EVENT_BYTES: usize = 64;

/// A part of an encoded `PublishBuildToolEventStreamRequest`.
#[derive(Clone, Debug)]
pub struct MessagePiece {
    /// The next bytes of the message.
    pub bytes: Bytes,
    /// Whether they are its last.
    pub ends_message: bool,
}

/// Why a stream ended early.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum StreamError {
    /// The client does not follow the protocol. A retry would not help.
    #[error("{0}")]
    Invalid(&'static str),
    /// The invocation id is that of another identity's build. A retry would not help.
    #[error("another identity has sent a build with this invocation id: use a new id")]
    Foreign,
    /// The client's data stopped. It should resume the stream.
    #[error("the stream was interrupted: resume it")]
    Interrupted,
    /// The client should resume the stream, on any node.
    #[error("the node is stopping: resume the stream")]
    Stopping,
}

/// One request, not yet redacted.
pub(super) struct ReceivedEvent {
    pub stream: StreamId,
    pub project_id: String,
    pub sequence: u64,
    pub ends_stream: bool,
    pub request: Filtered,
}

impl ReceivedEvent {
    fn parse(request: Filtered) -> Result<Self, StreamError> {
        let head = RequestHead::decode(&*request.bytes).unwrap_or_default();
        let ordered = head.ordered.unwrap_or_default();
        if !(1..=i64::MAX as u64).contains(&ordered.sequence) {
            return Err(StreamError::Invalid(
                "ordered_build_event.sequence_number is not positive",
            ));
        }
        Ok(Self {
            stream: ordered.stream.unwrap_or_default(),
            project_id: head.project_id,
            sequence: ordered.sequence,
            ends_stream: ordered.envelope.is_some_and(|event| event.stream_finished.is_some()),
            request,
        })
    }

    pub(super) fn memory_bytes(&self) -> usize {
        EVENT_BYTES + self.request.bytes.len()
    }
}

pub(super) struct EventReader {
    pieces: BoxStream<'static, Result<MessagePiece, StreamError>>,
    filter: Filter<'static>,
    memory: Budget,
    /// The size of the events returned since the last release.
    returned_bytes: usize,
    /// The shared memory of a busy stream, and when it was reserved.
    reserved: Option<(Reservation, Instant)>,
    /// When the wait for the next piece began.
    waiting_since: Option<Instant>,
}

impl EventReader {
    pub(super) fn new(
        pieces: BoxStream<'static, Result<MessagePiece, StreamError>>,
        memory: Budget,
    ) -> Self {
        let filter = Filter::new(&REQUEST);
        Self { pieces, filter, memory, returned_bytes: 0, reserved: None, waiting_since: None }
    }

    /// The next event, or `None` at the end. Cancel safe.
    pub(super) async fn next(&mut self) -> Result<Option<ReceivedEvent>, StreamError> {
        loop {
            // One buffer from the network can hold thousands of events.
            tokio::task::consume_budget().await;
            if self.is_busy() && self.reserved.is_none() {
                self.reserved =
                    Some((self.memory.reserve(BUSY_STREAM_BYTES).await, Instant::now()));
            }
            let piece = if self.filter.buffered_bytes() > MAX_UNRESERVED_BYTES {
                let deadline = *self.waiting_since.get_or_insert_with(Instant::now) + MAX_PAUSE;
                let piece = timeout_at(deadline, self.pieces.try_next()).await;
                piece.unwrap_or(Err(StreamError::Interrupted))
            } else {
                self.pieces.try_next().await
            };
            self.waiting_since = None;
            let Some(piece) = piece? else { return Ok(None) };
            self.filter.push(&piece.bytes);
            if piece.ends_message {
                let request = mem::replace(&mut self.filter, Filter::new(&REQUEST)).finish();
                let event = ReceivedEvent::parse(request)?;
                self.returned_bytes += event.memory_bytes();
                return Ok(Some(event));
            }
        }
    }

    /// Since when the stream has needed memory that other streams may be waiting for.
    pub(super) fn busy_since(&self) -> Option<Instant> {
        let reserved = self.reserved.as_ref().map(|(_, since)| *since);
        reserved.or_else(|| self.is_busy().then(Instant::now))
    }

    /// Notes that the returned events have left memory.
    pub(super) fn release(&mut self) {
        self.returned_bytes = 0;
        if !self.is_busy() {
            self.reserved = None;
        }
    }

    fn is_busy(&self) -> bool {
        self.returned_bytes + self.filter.buffered_bytes() > MAX_UNRESERVED_BYTES
    }
}
