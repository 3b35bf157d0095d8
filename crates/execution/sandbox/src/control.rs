//! The node's socket to the init of a spawned command, by which it exchanges the command's exec root.

use std::io;
use std::os::fd::OwnedFd;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;

use crate::error::Error;
use crate::message::{ControlCall, ControlReply};
use crate::request::ExecRoot;
use crate::wire;

/// Exchanges the exec root of a command that was spawned in an overlay. For any other, calls return [`Error::Lost`].
///
/// The exec root must not be at `/`. The folders from it down to the working directory differ from those of a run:
/// - What the command creates directly in them is in memory, and is removed by [`Control::detach`].
/// - Their entries are mount points, at most [`crate::MAX_EXCHANGED_ENTRIES`], so they cannot be renamed or removed.
///
/// No call is cancel-safe. After an error or a cancelled call, kill the command.
#[derive(Debug)]
pub struct Control(UnixStream);

/// What a command has used since its start.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Sample {
    /// Processor time in user mode, in steps of 10 ms.
    pub user: Duration,
    /// Processor time in the kernel, in steps of 10 ms.
    pub system: Duration,
    /// The resident sets of its processes now.
    pub resident_bytes: u64,
    /// Whether the kernel may have killed one of its processes for lack of memory.
    pub has_lost_process: bool,
}

impl Control {
    /// Returns the node's end and the init's.
    pub(crate) fn pair() -> io::Result<(Self, OwnedFd)> {
        let (ours, theirs) = std::os::unix::net::UnixStream::pair()?;
        ours.set_nonblocking(true)?;
        Ok((Self(UnixStream::from_std(ours)?), theirs.into()))
    }

    /// Stops the command's processes, and takes its exec root away.
    ///
    /// Afterwards the command cannot create, remove, rename or open for writing anything there. It can still change the
    /// content of a file that it has mapped into memory, and read through descriptors that it keeps.
    ///
    /// # Errors
    /// [`Error::Setup`] with `EBUSY` if the command has a file there open for writing. [`Error::Lost`] if it has ended.
    pub async fn detach(&mut self) -> Result<Sample, Error> {
        self.call(&ControlCall::Detach).await
    }

    /// Gives a detached command the overlay `root`, and lets its processes continue.
    ///
    /// # Errors
    /// If the overlay cannot be mounted, or the command has ended.
    pub async fn attach(&mut self, root: &ExecRoot) -> Result<Sample, Error> {
        if matches!(root, ExecRoot::Plain(_)) {
            return Err(Error::Invalid("only overlays can be exchanged".into()));
        }
        self.call(&ControlCall::Attach(root.clone())).await
    }

    /// Measures the command.
    ///
    /// # Errors
    /// If it has ended.
    pub async fn measure(&mut self) -> Result<Sample, Error> {
        self.call(&ControlCall::Measure).await
    }

    async fn call(&mut self, call: &ControlCall) -> Result<Sample, Error> {
        let frame =
            wire::to_frame(call).map_err(|_| Error::Invalid("the paths are too long".into()))?;
        self.0.write_all(&frame).await.map_err(|_| Error::Lost)?;
        let mut received = Vec::new();
        let body = loop {
            match wire::next_body(&mut received) {
                Ok(Some(body)) => break body,
                Ok(None) if self.0.read_buf(&mut received).await.is_ok_and(|read| read > 0) => {}
                _ => return Err(Error::Lost),
            }
        };
        match wire::from_body(&body).map_err(|_| Error::Lost)? {
            ControlReply::Done(sample) => Ok(sample),
            ControlReply::Failed { what, code } => {
                Err(Error::Setup { what, source: io::Error::from_raw_os_error(code) })
            }
        }
    }
}
