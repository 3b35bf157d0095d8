//! The node's TCP port: bound first, so that a port in use fails the start at once, and opened only when the node is ready.

use std::{
    io,
    net::SocketAddr,
    os::fd::{AsFd as _, OwnedFd},
};

use anyhow::Context as _;
use tokio::net::{TcpListener, TcpSocket};

/// How many connections the kernel queues for `accept`. It caps this at `net.core.somaxconn`.
const BACKLOG: u32 = 16_384;

/// A port that is bound but still refuses connections.
pub(crate) struct BoundPort {
    socket: TcpSocket,
    pub(crate) address: SocketAddr,
}

impl BoundPort {
    pub(crate) fn bind(address: SocketAddr) -> anyhow::Result<Self> {
        let bind = || -> io::Result<Self> {
            let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
            socket.set_reuseaddr(true)?;
            socket.bind(address)?;
            Ok(Self { address: socket.local_addr()?, socket })
        };
        bind().with_context(|| failure(address))
    }

    /// Opens the port. Keep the returned descriptor until the node exits: clients that reconnect during the last steps of
    /// the shutdown then wait in the backlog, instead of using up their retries on refused connections.
    pub(crate) fn listen(self) -> anyhow::Result<(TcpListener, OwnedFd)> {
        let listener = self.socket.listen(BACKLOG).with_context(|| failure(self.address))?;
        let backlog =
            listener.as_fd().try_clone_to_owned().with_context(|| failure(self.address))?;
        Ok((listener, backlog))
    }
}

fn failure(address: SocketAddr) -> String {
    format!("cannot listen on {address} (--listen, --port); use a free port and a local address")
}
