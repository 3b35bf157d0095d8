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
    /// Where to send the listener on the loopback port.
    pub(super) port_socket: Option<OwnedFd>,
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
        let has_bridge = order.network == Network::Bridge;
        let has_port = order.loopback_port.is_some();
        if !(order.has_pipes || order.has_top_layer || has_bridge || has_port) {
            return Ok(Passed::default());
        }
        let mut received = self.descriptors.pop_front().unwrap_or_default().into_iter();
        let mut next = || {
            received.next().ok_or_else(|| Fault::new(Step::ReceiveDescriptors, Errno::MFILE.into()))
        };
        if order.has_pipes {
            let pipes = Pipes { stdin: next()?, stdout: next()?, control: next()? };
            return Ok(Passed { pipes: Some(pipes), ..Passed::default() });
        }
        Ok(Passed {
            pipes: None,
            layer_socket: order.has_top_layer.then(&mut next).transpose()?,
            bridge_socket: has_bridge.then(&mut next).transpose()?,
            port_socket: has_port.then(&mut next).transpose()?,
        })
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
