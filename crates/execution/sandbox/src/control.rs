//! The node's end of the control socket of a spawned command, such as a persistent worker.
//! Implements [`Control`] by asking the sandbox's init process to suspend, resume or measure the
//! command. `launcher::control` is the other end.

use std::io;
use std::os::fd::OwnedFd;

use bbb_dyn_async::dyn_async;
use serde::de::DeserializeOwned;
use tokio::io::{AsyncReadExt, AsyncWriteExt, Interest};
use tokio::net::UnixStream;

use crate::message::ControlCall;
use crate::{Control, Error, OpenFolders, UsageSample};
use crate::{descriptors, wire};

/// Controls a command that was spawned with namespaces. Without namespaces the init closes the
/// socket, and calls return [`Error::Lost`].
#[derive(Debug)]
pub(crate) struct ControlSocket {
    socket: UnixStream,
    /// The start of the next answer.
    received: Vec<u8>,
}

impl ControlSocket {
    /// Returns the node's end and the init's.
    pub(crate) fn pair() -> io::Result<(Self, OwnedFd)> {
        let (ours, theirs) = std::os::unix::net::UnixStream::pair()?;
        ours.set_nonblocking(true)?;
        Ok((Self { socket: UnixStream::from_std(ours)?, received: Vec::new() }, theirs.into()))
    }

    pub(crate) async fn call<T: DeserializeOwned>(
        &mut self,
        call: &ControlCall,
    ) -> Result<T, Error> {
        self.send(call).await?;
        self.receive().await
    }

    pub(crate) async fn send(&mut self, call: &ControlCall) -> Result<(), Error> {
        let too_long = |_| Error::Invalid("arguments and environment are too long".into());
        let frame = wire::to_frame(call).map_err(too_long)?;
        self.socket.write_all(&frame).await.map_err(|_| Error::Lost)
    }

    pub(crate) async fn send_descriptors(&self, passed: &[OwnedFd]) -> Result<(), Error> {
        let send = || Ok(descriptors::send(&self.socket, b"!", passed)?);
        self.socket.async_io(Interest::WRITABLE, send).await.map(drop).map_err(|_| Error::Lost)
    }

    /// Cancel-safe.
    pub(crate) async fn receive<T: DeserializeOwned>(&mut self) -> Result<T, Error> {
        let Self { socket, received } = self;
        let body = loop {
            match wire::next_body(received) {
                Ok(Some(body)) => break body,
                Ok(None) if socket.read_buf(received).await.is_ok_and(|read| read > 0) => {}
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
