//! The launcher's end of the socket from the node: buffers bytes until a [`Call`] is complete, and queues the [`Pipes`]
//! that arrive with them. An *order* is the call to run one command.

use std::collections::VecDeque;
use std::io::{self, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::net::UnixStream;

use rustix::io::Errno;
use rustix::net::{RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, ReturnFlags};

use crate::fault::{Fault, Step};
use crate::message::{Call, Pipes};
use crate::wire;

/// The socket, and what has been read from it but not yet handled.
pub(super) struct Calls {
    socket: UnixStream,
    received: Vec<u8>,
    /// One entry for each order with pipes, oldest first. `None` if the kernel dropped the descriptors because the
    /// launcher had too many open files.
    pipes: VecDeque<Option<Pipes>>,
}

impl Calls {
    pub(super) fn new(socket: UnixStream) -> Self {
        Calls { socket, received: Vec::new(), pipes: VecDeque::new() }
    }

    /// Reads once, through `buffer`, without blocking. Returns false if the node has gone.
    pub(super) fn receive(&mut self, buffer: &mut [u8]) -> bool {
        // One read returns the descriptors of at most one message (unix(7)).
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(3))];
        let mut ancillary = RecvAncillaryBuffer::new(&mut space);
        let flags = RecvFlags::CMSG_CLOEXEC | RecvFlags::DONTWAIT;
        let mut slices = [IoSliceMut::new(buffer)];
        let message = match rustix::net::recvmsg(&self.socket, &mut slices, &mut ancillary, flags) {
            Ok(message) => message,
            Err(error) => return error == Errno::AGAIN,
        };
        self.received.extend_from_slice(&buffer[..message.bytes]);
        if let Some(RecvAncillaryMessage::ScmRights(mut descriptors)) = ancillary.drain().next() {
            let mut pipes = || {
                let mut next = || descriptors.next();
                Some(Pipes { stdin: next()?, stdout: next()?, control: next()? })
            };
            self.pipes.push_back(pipes());
        } else if message.flags.contains(ReturnFlags::CTRUNC) {
            self.pipes.push_back(None);
        }
        message.bytes > 0
    }

    /// Takes the next complete call.
    pub(super) fn next_call(&mut self) -> Result<Option<Call>, Fault> {
        let body = wire::next_body(&mut self.received);
        let call = body.and_then(|body| body.map(|body| wire::from_body(&body)).transpose());
        call.map_err(|error| {
            Fault::new(Step::ReadSocket, io::Error::new(io::ErrorKind::InvalidData, error))
        })
    }

    /// Takes the pipes of the order that [`Calls::next_call`] has just returned.
    pub(super) fn take_pipes(&mut self) -> Result<Pipes, Fault> {
        let pipes = self.pipes.pop_front().flatten();
        pipes.ok_or_else(|| Fault::new(Step::ReceivePipes, Errno::MFILE.into()))
    }

    /// Closes the pipes of later orders. A new init calls this, because its copies would delay their end-of-file.
    pub(super) fn close_pipes(&mut self) {
        self.pipes.clear();
    }
}

impl AsFd for Calls {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.socket.as_fd()
    }
}
