//! The node's end of the control socket of a spawned command, such as a persistent worker.
//! Implements [`Control`] by asking the sandbox's init process to suspend, resume or measure the
//! command. `launcher::control` is the other end.

use std::io;
use std::os::fd::OwnedFd;

use bbb_dyn_async::dyn_async;
use serde::de::DeserializeOwned;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;

use crate::message::ControlCall;
use crate::wire;
use crate::{Control, Error, OpenFolders, UsageSample};

/// Controls a command that was spawned with namespaces. Without namespaces the init closes the
/// socket, and calls return [`Error::Lost`].
#[derive(Debug)]
pub(crate) struct ControlSocket(UnixStream);

impl ControlSocket {
    /// Returns the node's end and the init's.
    pub(crate) fn pair() -> io::Result<(Self, OwnedFd)> {
        let (ours, theirs) = std::os::unix::net::UnixStream::pair()?;
        ours.set_nonblocking(true)?;
        Ok((Self(UnixStream::from_std(ours)?), theirs.into()))
    }

    async fn call<T: DeserializeOwned>(&mut self, call: &ControlCall) -> Result<T, Error> {
        let frame = wire::to_frame(call).map_err(|_| Error::Lost)?;
        self.0.write_all(&frame).await.map_err(|_| Error::Lost)?;
        let mut received = Vec::new();
        let body = loop {
            match wire::next_body(&mut received) {
                Ok(Some(body)) => break body,
                Ok(None) if self.0.read_buf(&mut received).await.is_ok_and(|read| read > 0) => {}
                _ => return Err(Error::Lost),
            }
        };
        wire::from_body(&body).map_err(|_| Error::Lost)
    }
}

#[dyn_async]
impl Control for ControlSocket {
    async fn suspend(&mut self) -> Result<OpenFolders, Error> {
        self.call(&ControlCall::Suspend).await
    }

    async fn resume(&mut self) -> Result<(), Error> {
        self.call(&ControlCall::Resume).await
    }

    async fn idle_context_switches(&mut self) -> Result<Option<u64>, Error> {
        self.call(&ControlCall::IdleContextSwitches).await
    }

    async fn measure(&mut self) -> Result<UsageSample, Error> {
        self.call(&ControlCall::Measure).await
    }
}
