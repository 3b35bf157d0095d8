//! The launcher's end of the socket from the node: buffers bytes until a [`Call`] is complete, and queues the descriptors
//! that arrive with them. An *order* is the call to run one command.

use std::collections::VecDeque;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::net::UnixStream;

use rustix::io::Errno;

use crate::fault::{Fault, Step};
use crate::message::{Call, Order, Pipes};
use crate::{Network, descriptors, wire};

/// The descriptors that have come with one order.
#[derive(Default)]
pub(crate) struct Passed {
    /// The stdin and stdout of a spawned command.
    pub(super) pipes: Option<Pipes>,
    /// Where to send the device of the top layer.
    pub(super) layer_socket: Option<OwnedFd>,
    /// Where to send the namespaces for a bridge.
    pub(super) bridge_socket: Option<OwnedFd>,
}

/// The socket, and what has been read from it but not yet handled.
pub(super) struct Calls {
    socket: UnixStream,
    received: Vec<u8>,
    /// One entry for each order with descriptors, oldest first. Some are missing if the launcher had too many open files.
    descriptors: VecDeque<Vec<OwnedFd>>,
}

impl Calls {
    pub(super) fn new(socket: UnixStream) -> Self {
        Calls { socket, received: Vec::new(), descriptors: VecDeque::new() }
    }

    /// Reads once, through `buffer`, without blocking. Returns false if the node has gone.
    pub(super) fn receive(&mut self, buffer: &mut [u8]) -> bool {
        let (bytes, descriptors) = match descriptors::receive(&self.socket, buffer) {
            Ok(received) => received,
            Err(error) => return error == Errno::AGAIN,
        };
        self.received.extend_from_slice(&buffer[..bytes]);
        self.descriptors.extend(descriptors);
        bytes > 0
    }

    /// Takes the next complete call.
    pub(super) fn next_call(&mut self) -> Result<Option<Call>, Fault> {
        let body = wire::next_body(&mut self.received);
        let call = body.and_then(|body| body.map(|body| wire::from_body(&body)).transpose());
        call.map_err(|error| {
            Fault::new(Step::ReadSocket, io::Error::new(io::ErrorKind::InvalidData, error))
        })
    }

    /// Takes the descriptors of the order that [`Calls::next_call`] has just returned.
    pub(super) fn take_descriptors(&mut self, order: &Order) -> Result<Passed, Fault> {
        let mut passed = Passed::default();
        match (order.has_top_layer, order.network == Network::Bridge) {
            _ if order.has_pipes => {
                let [stdin, stdout, control] = self.take()?;
                passed.pipes = Some(Pipes { stdin, stdout, control });
            }
            (true, true) => [passed.layer_socket, passed.bridge_socket] = self.take()?.map(Some),
            (true, false) => [passed.layer_socket] = self.take()?.map(Some),
            (false, true) => [passed.bridge_socket] = self.take()?.map(Some),
            (false, false) => {}
        }
        Ok(passed)
    }

    fn take<const COUNT: usize>(&mut self) -> Result<[OwnedFd; COUNT], Fault> {
        let taken = self.descriptors.pop_front().and_then(|all| all.try_into().ok());
        taken.ok_or_else(|| Fault::new(Step::ReceiveDescriptors, Errno::MFILE.into()))
    }

    /// Closes the descriptors of later orders. A new init calls this, because its copies would delay their end-of-file.
    pub(super) fn close_descriptors(&mut self) {
        self.descriptors.clear();
    }
}

impl AsFd for Calls {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.socket.as_fd()
    }
}
