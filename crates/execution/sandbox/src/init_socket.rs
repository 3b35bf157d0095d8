//! A socket on which a sandbox's init process sends the node descriptors that must be opened inside
//! the sandbox: the `/dev/fuse` of its FUSE input layer, the namespaces for its bridge network, or
//! the listener on its loopback port.

use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;

use tokio::io::Interest;

use crate::descriptors;

/// The node's end.
pub(crate) struct InitSocket(tokio::net::UnixStream);

impl InitSocket {
    /// Creates a socket pair, and adds the init's end to `passed`, the descriptors that accompany
    /// the launch request.
    pub(crate) fn open(passed: &mut Vec<OwnedFd>) -> io::Result<Self> {
        let (ours, theirs) = UnixStream::pair()?;
        ours.set_nonblocking(true)?;
        passed.push(theirs.into());
        tokio::net::UnixStream::from_std(ours).map(Self)
    }

    /// Waits for the descriptors. `None` if the init exits first; its report then has the reason.
    pub(crate) async fn receive<const COUNT: usize>(&self) -> io::Result<Option<[OwnedFd; COUNT]>> {
        let receive = || Ok(descriptors::receive(&self.0, &mut [0])?);
        let (_, received) = self.0.async_io(Interest::READABLE, receive).await?;
        Ok(received.map(TryInto::try_into).transpose().map_err(|_| rustix::io::Errno::MFILE)?)
    }

    pub(crate) fn into_fd(self) -> io::Result<OwnedFd> {
        self.0.into_std().map(OwnedFd::from)
    }
}
