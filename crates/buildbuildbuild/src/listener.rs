//! The node's TCP port: bound first, so that a port in use fails the start at once, and opened only when the node is ready.

use std::{
    io,
    net::SocketAddr,
    os::fd::{AsFd as _, OwnedFd},
};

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
        bind().map_err(|error| failure(address, error))
    }

    /// Opens the port. Keep the returned descriptor until the node exits: clients that reconnect during the last steps of
    /// the shutdown then wait in the backlog, instead of using up their retries on refused connections.
    pub(crate) fn listen(self) -> anyhow::Result<(TcpListener, OwnedFd)> {
        let failed = |error| failure(self.address, error);
        let listener = self.socket.listen(BACKLOG).map_err(failed)?;
        let backlog = listener.as_fd().try_clone_to_owned().map_err(failed)?;
        Ok((listener, backlog))
    }
}

fn failure(address: SocketAddr, error: io::Error) -> anyhow::Error {
    let advice = if error.kind() == io::ErrorKind::AddrInUse {
        "use a free port. A second node on one machine needs its own --port, --bind_port and --cache_dir"
    } else {
        "use a free port and a local address"
    };
    anyhow::Error::new(error)
        .context(format!("cannot listen on {address} (--listen, --port); {advice}"))
}
