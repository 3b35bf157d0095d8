//! The load generator's gRPC framing: request bodies, and the splitting of response bodies.
//!
//! Messages are length-prefixed, as in the protocol of gRPC over HTTP/2. The only service that this
//! module knows is ByteStream, whose messages it declares with `Bytes` as their data.

use std::collections::VecDeque;
use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::{Buf, BufMut, Bytes, BytesMut};
use http_body::{Body, Frame, SizeHint};
use prost::Message;

use crate::failure::Failure;

/// Bytes before each message: a flag (1 when compressed) and the length as big-endian `u32`.
const PREFIX_BYTES: usize = 5;

/// The largest accepted response message.
const MAX_MESSAGE_BYTES: usize = 1 << 30;

/// `google.bytestream.ReadResponse`, or the data of a `WriteRequest`. Decoding does not copy.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Data {
    #[prost(bytes = "bytes", tag = "10")]
    pub(crate) data: Bytes,
}

/// `google.bytestream.WriteRequest` that shares its data with the blob.
#[derive(Clone, PartialEq, Message)]
struct SharedWriteRequest {
    #[prost(string, tag = "1")]
    resource_name: String,
    #[prost(int64, tag = "2")]
    write_offset: i64,
    #[prost(bool, tag = "3")]
    finish_write: bool,
    #[prost(bytes = "bytes", tag = "10")]
    data: Bytes,
}

/// The body of a request.
#[derive(Debug, Default)]
pub(crate) struct RequestBody {
    /// Pieces that are sent as they are.
    encoded: VecDeque<Bytes>,
    /// Each is encoded only when it is sent, so that a large blob is never in memory twice.
    writes: VecDeque<SharedWriteRequest>,
}

impl RequestBody {
    /// One message.
    pub(crate) fn message(message: &impl Message) -> Result<Self, Failure> {
        Ok(Self { encoded: VecDeque::from([framed(message)?]), ..Self::default() })
    }

    /// One message that is encoded already.
    pub(crate) fn encoded(message: &Bytes) -> Result<Self, Failure> {
        let prefix = prefixed(message.len())?.freeze();
        Ok(Self { encoded: VecDeque::from([prefix, message.clone()]), ..Self::default() })
    }

    /// The `WriteRequest`s that carry `parts`, one after another, to `resource_name`, in messages
    /// of at most `message_bytes` of data.
    pub(crate) fn write(
        mut resource_name: String,
        parts: &[Bytes],
        message_bytes: usize,
    ) -> Result<Self, Failure> {
        let total: usize = parts.iter().map(Bytes::len).sum();
        let mut parts: VecDeque<Bytes> = parts.to_vec().into();
        let mut writes = VecDeque::new();
        let mut sent = 0;
        loop {
            let size = message_bytes.min(total - sent);
            let data = match take(&mut parts, size).as_slice() {
                [whole] => whole.clone(),
                pieces => pieces.concat().into(),
            };
            let request = SharedWriteRequest {
                resource_name: std::mem::take(&mut resource_name),
                write_offset: sent as i64,
                finish_write: sent + size == total,
                data,
            };
            announced_length(request.encoded_len())?;
            writes.push_back(request);
            sent += size;
            if sent == total {
                return Ok(Self { writes, ..Self::default() });
            }
        }
    }

    fn next_piece(&mut self) -> Option<Result<Bytes, Failure>> {
        self.encoded.pop_front().map(Ok).or_else(|| Some(framed(&self.writes.pop_front()?)))
    }
}

/// A message with its prefix.
fn framed(message: &impl Message) -> Result<Bytes, Failure> {
    let mut piece = prefixed(message.encoded_len())?;
    message.encode(&mut piece).map_err(|error| Failure::wrong(error.to_string()))?;
    Ok(piece.freeze())
}

/// A buffer that starts with the prefix of a message of `length` bytes and has space for it.
fn prefixed(length: usize) -> Result<BytesMut, Failure> {
    let announced = announced_length(length)?;
    let mut piece = BytesMut::with_capacity(PREFIX_BYTES + length);
    piece.put_u8(0);
    piece.put_u32(announced);
    Ok(piece)
}

/// A message's length as the prefix holds it. Fails if it does not fit.
fn announced_length(length: usize) -> Result<u32, Failure> {
    u32::try_from(length)
        .map_err(|_| Failure::wrong(format!("a message of {length} bytes cannot be sent")))
}

/// The next `size` bytes of `parts`, without copying.
fn take(parts: &mut VecDeque<Bytes>, mut size: usize) -> Vec<Bytes> {
    let mut taken = Vec::new();
    while size > 0 {
        let Some(front) = parts.front_mut() else { break };
        let piece = front.split_to(size.min(front.len()));
        size -= piece.len();
        if front.is_empty() {
            parts.pop_front();
        }
        taken.push(piece);
    }
    taken
}

impl Body for RequestBody {
    type Data = Bytes;
    type Error = Failure;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Failure>>> {
        Poll::Ready(self.next_piece().map(|piece| piece.map(Frame::data)))
    }

    fn is_end_stream(&self) -> bool {
        self.encoded.is_empty() && self.writes.is_empty()
    }

    fn size_hint(&self) -> SizeHint {
        let writes = self.writes.iter().map(|write| PREFIX_BYTES + write.encoded_len());
        SizeHint::with_exact(self.encoded.iter().map(Bytes::len).chain(writes).sum::<usize>() as u64)
    }
}

/// Splits a response body into messages.
#[derive(Debug, Default)]
pub(crate) struct MessageBuffer(BytesMut);

impl MessageBuffer {
    pub(crate) fn push(&mut self, piece: &[u8]) {
        self.0.extend_from_slice(piece);
    }

    /// The next whole message, if it is there.
    pub(crate) fn pop(&mut self) -> Result<Option<Bytes>, Failure> {
        let Some(prefix) = self.0.first_chunk::<PREFIX_BYTES>() else { return Ok(None) };
        let length = message_length(*prefix)?;
        if self.0.len() < PREFIX_BYTES + length {
            self.0.reserve(PREFIX_BYTES + length - self.0.len());
            return Ok(None);
        }
        self.0.advance(PREFIX_BYTES);
        Ok(Some(self.0.split_to(length).freeze()))
    }

    /// Whether nothing of an unfinished message is left.
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

/// The length that a prefix announces.
fn message_length(prefix: [u8; PREFIX_BYTES]) -> Result<usize, Failure> {
    let [flag, length @ ..] = prefix;
    let length = u32::from_be_bytes(length) as usize;
    if flag != 0 {
        return Err(Failure::wrong("unexpected compressed gRPC message"));
    }
    if length > MAX_MESSAGE_BYTES {
        return Err(Failure::wrong(format!("a message of {length} bytes is too large")));
    }
    Ok(length)
}

/// Extracts the data from a body of `ReadResponse`s as it arrives.
#[derive(Debug, Default)]
pub(crate) struct DataScanner(MessageBuffer);

impl DataScanner {
    /// Takes the next piece of the body, and passes the data of each message that it completes to
    /// `sink`.
    pub(crate) fn push(
        &mut self,
        piece: &[u8],
        mut sink: impl FnMut(&[u8]) -> Result<(), Failure>,
    ) -> Result<(), Failure> {
        self.0.push(piece);
        while let Some(message) = self.0.pop()? {
            let response =
                Data::decode(message).map_err(|error| Failure::wrong(error.to_string()))?;
            sink(&response.data)?;
        }
        Ok(())
    }

    /// Whether the body ended where a message ends.
    pub(crate) fn is_whole(&self) -> bool {
        self.0.is_empty()
    }
}

#[cfg(test)]
mod tests;
