//! The launcher's end of the socket from the node: buffers bytes until a [`Call`] is complete, and
//! queues the descriptors that arrive with them.

use std::collections::VecDeque;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::net::UnixStream;

use rustix::io::Errno;

use crate::message::{Call, LaunchRequest, Pipes};
use crate::setup_error::{SetupError, SetupStep};
use crate::{descriptors, wire};

/// The descriptors that have come with one request.
#[derive(Default)]
pub(crate) struct PassedDescriptors {
    /// The stdin and stdout of a spawned command.
    pub(super) pipes: Option<Pipes>,
    /// The control socket of a session.
    pub(super) session_socket: Option<OwnedFd>,
    /// The socket on which the init sends the node the `/dev/fuse` of the action's input layer.
    pub(super) layer_socket: Option<OwnedFd>,
    /// The socket on which the init sends the namespaces that `slirp4netns` is to connect.
    pub(super) bridge_socket: Option<OwnedFd>,
    /// The socket on which the init sends a TCP listener inside the action's network, for the node
    /// to serve.
    pub(super) port_socket: Option<OwnedFd>,
}

/// The socket, and what has been read from it but not yet handled.
pub(super) struct CallReader {
    socket: UnixStream,
    received: Vec<u8>,
    /// One entry for each request with descriptors, oldest first. Some are missing if the launcher
    /// had too many open files.
    descriptors: VecDeque<Vec<OwnedFd>>,
}

impl CallReader {
    pub(super) fn new(socket: UnixStream) -> Self {
        CallReader { socket, received: Vec::new(), descriptors: VecDeque::new() }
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
    pub(super) fn next_call(&mut self) -> Result<Option<Call>, SetupError> {
        let body = wire::next_body(&mut self.received);
        let call = body.and_then(|body| body.map(|body| wire::from_body(&body)).transpose());
        call.map_err(|error| {
            SetupError::new(
                SetupStep::ReadSocket,
                io::Error::new(io::ErrorKind::InvalidData, error),
            )
        })
    }

    /// Takes the descriptors of the request that [`CallReader::next_call`] has just returned.
    pub(super) fn take_descriptors(
        &mut self,
        launch: &LaunchRequest,
    ) -> Result<PassedDescriptors, SetupError> {
        let has_bridge = launch.network.is_bridged();
        let has_port = launch.loopback_port.is_some();
        if !(launch.has_pipes
            || launch.is_session
            || launch.has_top_layer
            || has_bridge
            || has_port)
        {
            return Ok(PassedDescriptors::default());
        }
        let mut received = self.descriptors.pop_front().unwrap_or_default().into_iter();
        let mut next = || {
            received
                .next()
                .ok_or_else(|| SetupError::new(SetupStep::ReceiveDescriptors, Errno::MFILE.into()))
        };
        if launch.has_pipes {
            let pipes = Pipes { stdin: next()?, stdout: next()?, control: next()? };
            return Ok(PassedDescriptors { pipes: Some(pipes), ..PassedDescriptors::default() });
        }
        Ok(PassedDescriptors {
            pipes: None,
            session_socket: launch.is_session.then(&mut next).transpose()?,
            layer_socket: launch.has_top_layer.then(&mut next).transpose()?,
            bridge_socket: has_bridge.then(&mut next).transpose()?,
            port_socket: has_port.then(&mut next).transpose()?,
        })
    }

    /// Closes the descriptors of later requests. A new init calls this, because its copies would
    /// delay their end-of-file.
    pub(super) fn close_descriptors(&mut self) {
        self.descriptors.clear();
    }
}

impl AsFd for CallReader {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.socket.as_fd()
    }
}
