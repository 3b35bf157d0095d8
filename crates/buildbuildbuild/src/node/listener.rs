//! The node's TCP port: bound first, so that a port in use fails the start at once, and opened only
//! when the node is ready.

use std::{
    io,
    net::{Ipv4Addr, SocketAddr},
    os::fd::{AsFd as _, OwnedFd},
};

use rustix::io::Errno;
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
            let socket = bind_socket(address)?;
            Ok(Self { address: socket.local_addr()?, socket })
        };
        bind().map_err(|error| failure(address, error))
    }

    /// Opens the port. Keep the returned descriptor until the node exits: clients that reconnect
    /// during the last steps of the shutdown then wait in the backlog, instead of using up their
    /// retries on refused connections.
    pub(crate) fn listen(self) -> anyhow::Result<(TcpListener, OwnedFd)> {
        let failed = |error| failure(self.address, error);
        let listener = self.socket.listen(BACKLOG).map_err(failed)?;
        let backlog = listener.as_fd().try_clone_to_owned().map_err(failed)?;
        Ok((listener, backlog))
    }
}

/// Listens on 127.0.0.1 at the `port` of the node. If another program has that port, the node's own
/// address is enough.
pub(crate) fn listen_on_loopback(port: u16) -> Option<TcpListener> {
    let address = (Ipv4Addr::LOCALHOST, port).into();
    let listener = bind_socket(address).and_then(|socket| socket.listen(BACKLOG));
    let warn = |error: &io::Error| {
        tracing::warn!(
            id = "loopback_in_use", %error,
            "Cannot listen on {address} too; commands on this machine need --server"
        );
    };
    listener.inspect_err(warn).ok()
}

/// `::` stands for all addresses, so it becomes `0.0.0.0` on a kernel without IPv6.
pub(crate) fn bind_socket(address: SocketAddr) -> io::Result<TcpSocket> {
    let lacks_ipv6 = |error| Errno::from_io_error(error) == Some(Errno::AFNOSUPPORT);
    let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() };
    if address.is_ipv6() && address.ip().is_unspecified() && socket.as_ref().is_err_and(lacks_ipv6)
    {
        return bind_socket((Ipv4Addr::UNSPECIFIED, address.port()).into());
    }
    let socket = socket?;
    socket.set_reuseaddr(true)?;
    socket.bind(address)?;
    Ok(socket)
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
