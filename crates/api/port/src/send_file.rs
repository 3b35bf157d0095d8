//! Sends file ranges with `sendfile(2)` on plaintext HTTP/1 connections, at a third of the CPU time
//! of reading and writing them.
//!
//! hyper sends only bytes from memory. So the response body yields a placeholder: a slice of one
//! constant buffer, as long as the range. hyper passes the slice on without a copy, and
//! [`SendfileIo`] recognises its address and sends the file range instead.

use std::{
    collections::VecDeque,
    fs::File,
    io::{self, IoSlice},
    ops::Range,
    pin::Pin,
    sync::{Arc, LazyLock, Mutex},
    task::{Context, Poll, ready},
};

use bbb_sync::lock;
use bytes::Bytes;
use tokio::{
    io::{AsyncRead, AsyncWrite, Interest, ReadBuf},
    net::TcpStream,
};

use crate::coalesce::Coalescing;

/// Never read, so it takes no memory.
static PLACEHOLDERS: LazyLock<Bytes> =
    LazyLock::new(|| vec![0; FileSender::MAX_PART_BYTES as usize].into());

/// An extension of the requests whose responses can have file ranges.
#[derive(Clone, Debug, Default)]
pub struct FileSender {
    /// The ranges whose placeholders hyper holds, in order. hyper takes no more while it has a
    /// buffer's worth.
    ranges: Arc<Mutex<VecDeque<FileRange>>>,
}

#[derive(Debug)]
struct FileRange {
    file: Arc<File>,
    unsent: Range<u64>,
}

impl FileSender {
    /// The longest range for one placeholder.
    pub const MAX_PART_BYTES: u64 = 1 << 20;

    /// Returns the placeholder for the start of `range`, up to [`Self::MAX_PART_BYTES`]. It must be
    /// the next frame of the response's body, unchanged. Nothing may write to the file any more.
    pub fn placeholder(&self, file: &Arc<File>, range: Range<u64>) -> Bytes {
        let len = (range.end - range.start).min(Self::MAX_PART_BYTES);
        if len > 0 {
            let unsent = range.start..range.start + len;
            lock(&self.ranges).push_back(FileRange { file: Arc::clone(file), unsent });
        }
        PLACEHOLDERS.slice(..len as usize)
    }

    fn poll_send(&self, socket: &TcpStream, context: &mut Context<'_>) -> Poll<io::Result<usize>> {
        let mut ranges = lock(&self.ranges);
        let Some(FileRange { file, unsent }) = ranges.front_mut() else {
            return Poll::Ready(Err(io::Error::other("a placeholder stands for no file")));
        };
        let len = (unsent.end - unsent.start) as usize;
        let sent = loop {
            ready!(socket.poll_write_ready(context))?;
            let send = || Ok(rustix::fs::sendfile(socket, &**file, Some(&mut unsent.start), len)?);
            match socket.try_io(Interest::WRITABLE, send) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                Ok(0) => return Poll::Ready(Err(io::ErrorKind::UnexpectedEof.into())),
                sent => break sent?,
            }
        };
        ranges.pop_front_if(|range| range.unsent.is_empty());
        Poll::Ready(Ok(sent))
    }
}

/// Returns the TCP socket below a plaintext connection.
pub(crate) type SocketOf<I> = fn(&I) -> &TcpStream;

/// A connection that sends the file ranges in the place of their placeholders.
pub(crate) struct SendfileIo<I> {
    pub(crate) io: Coalescing<I>,
    /// `None` if the connection cannot send files.
    pub(crate) files: Option<(FileSender, SocketOf<I>)>,
}

impl<I: AsyncWrite + Unpin> AsyncWrite for SendfileIo<I> {
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(context, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        mut slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        if let Some((sender, socket_of)) = &self.files
            && let Some(at) =
                slices.iter().position(|it| PLACEHOLDERS.as_ptr_range().contains(&it.as_ptr()))
        {
            slices = &slices[..at];
            if slices.iter().all(|slice| slice.is_empty()) {
                return self.io.poll_past_buffer(context, |io, context| {
                    sender.poll_send(socket_of(io), context)
                });
            }
        }
        Pin::new(&mut self.io).poll_write_vectored(context, slices)
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_shutdown(context)
    }
}

impl<I: AsyncRead + Unpin> AsyncRead for SendfileIo<I> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_read(context, buffer)
    }
}

#[cfg(test)]
mod tests;
