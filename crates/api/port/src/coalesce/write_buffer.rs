//! The bytes that a connection has yet to send: copies of small writes, such as frame headers,
//! between shared slices of response bodies. One `writev` sends both kinds.

use std::{
    collections::VecDeque,
    io::{self, IoSlice},
    pin::Pin,
    task::{Context, Poll, ready},
};

use bytes::{Buf as _, Bytes, BytesMut};
use tokio::io::AsyncWrite;

use super::BodyChunks;

/// The most slices in one write. A full buffer of 16 KiB frames with their headers has half as
/// many.
const MAX_SLICES: usize = 64;

/// The least room that is reserved for copies, so that many frame headers share one allocation.
const MIN_RESERVED_BYTES: usize = 4 << 10;

pub(super) struct WriteBuffer {
    body_chunks: BodyChunks,
    /// Everything up to the last shared slice, in order.
    parts: VecDeque<Bytes>,
    /// What was copied after `parts`.
    tail: BytesMut,
    len: usize,
}

impl WriteBuffer {
    pub(super) fn new(body_chunks: BodyChunks) -> Self {
        Self { body_chunks, parts: VecDeque::new(), tail: BytesMut::new(), len: 0 }
    }

    pub(super) const fn len(&self) -> usize {
        self.len
    }

    pub(super) fn push(&mut self, slice: &[u8]) {
        self.len += slice.len();
        let Some(shared) = self.body_chunks.share(slice) else {
            return self.copy(slice);
        };
        if !self.tail.is_empty() {
            self.parts.push_back(self.tail.split().freeze());
        }
        self.parts.push_back(shared);
    }

    fn copy(&mut self, slice: &[u8]) {
        if self.tail.capacity() - self.tail.len() < slice.len() {
            self.tail.reserve(slice.len().max(MIN_RESERVED_BYTES));
        }
        self.tail.extend_from_slice(slice);
    }

    /// Writes to `io` until the buffer is empty.
    pub(super) fn poll_drain(
        &mut self,
        mut io: Pin<&mut impl AsyncWrite>,
        context: &mut Context<'_>,
    ) -> Poll<io::Result<()>> {
        while self.len > 0 {
            match ready!(self.poll_write(io.as_mut(), context))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                sent => self.advance(sent),
            }
        }
        Poll::Ready(Ok(()))
    }

    fn poll_write(
        &self,
        io: Pin<&mut impl AsyncWrite>,
        context: &mut Context<'_>,
    ) -> Poll<io::Result<usize>> {
        if self.parts.is_empty() {
            return io.poll_write(context, &self.tail);
        }
        let mut slices = [IoSlice::new(&[]); MAX_SLICES];
        let unsent = self.parts.iter().map(|part| &part[..]).chain([&self.tail[..]]);
        for (slice, bytes) in slices.iter_mut().zip(unsent) {
            *slice = IoSlice::new(bytes);
        }
        io.poll_write_vectored(context, &slices[..MAX_SLICES.min(self.parts.len() + 1)])
    }

    fn advance(&mut self, mut sent: usize) {
        self.len -= sent;
        while let Some(part) = self.parts.pop_front_if(|part| part.len() <= sent) {
            sent -= part.len();
        }
        match self.parts.front_mut() {
            Some(part) => part.advance(sent),
            None => self.tail.advance(sent),
        }
    }
}
