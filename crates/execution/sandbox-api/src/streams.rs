//! An action's stdout and stderr: pipes that the sandbox copies into the caller's files.
//!
//! The command never gets the files themselves. Opening `/dev/stdout` would truncate them, and a
//! write error that the command ignores would go unnoticed.
//!
//! A spawned command has pipes to the node as its stdin and stdout, so only its stderr is copied.

use std::fs::{File, OpenOptions};
use std::io::{self, Write};
use std::os::fd::OwnedFd;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use bbb_masking::{Extent, Masker, Secrets};
use rustix::buffer::spare_capacity;
use rustix::event::{PollFd, PollFlags};
use rustix::fs::{OFlags, Stat};
use rustix::io::Errno;

/// Bytes copied at a time: the default capacity of a pipe.
const CHUNK_BYTES: usize = 64 << 10;

/// Of the pipes of a session's earlier commands, so many stay open.
const MAX_DISCARDED: usize = 128;

/// The command's stdin, stdout and stderr.
///
/// The sandbox keeps them open, so the read ends never report a hang-up and a silent command causes
/// no extra wake-up.
pub struct Stdio {
    /// `None` means `/dev/null`, which is opened later, in the action's mount namespace.
    pub stdin: Option<OwnedFd>,
    /// The write end of a pipe.
    pub stdout: OwnedFd,
    /// The write end of a pipe, possibly the same.
    pub stderr: OwnedFd,
}

/// The file for stdout or stderr could not be opened, or no pipe to it created.
#[derive(Debug)]
pub struct OpenStreamError {
    /// The file.
    pub path: PathBuf,
    /// The OS error.
    pub source: io::Error,
}

/// Why a file does not hold everything that the command printed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Truncation {
    /// The stream exceeded [`crate::Limits::stream_bytes`].
    TooLarge,
    /// Copying failed with this error number.
    Failed(i32),
}

/// The read ends of the pipes, with the files that they are copied to.
#[derive(Default)]
pub struct Streams {
    streams: Vec<Stream>,
    /// The pipes of earlier commands, the latest first. What comes there is dropped.
    discarded: Vec<OwnedFd>,
    buffer: Vec<u8>,
    truncation: Option<Truncation>,
}

impl Streams {
    /// Stdin is `/dev/null`. Creates pipes to two existing files, each of which may grow to
    /// `limit_bytes`. Equal paths share one pipe, which preserves the order of writes.
    pub fn open(
        stdout: &Path,
        stderr: &Path,
        limit_bytes: Option<u64>,
    ) -> Result<(Self, Stdio), OpenStreamError> {
        let mut streams = Vec::new();
        let failed = |path: &Path, source| OpenStreamError { path: path.to_owned(), source };
        let mut open = |path: &Path| {
            let (stream, writer) = Stream::open(path, limit_bytes.unwrap_or(u64::MAX))
                .map_err(|error| failed(path, error))?;
            streams.push(stream);
            Ok(writer)
        };
        let is_shared = stdout == stderr;
        let stdout = open(stdout)?;
        let stderr = if is_shared {
            stdout.try_clone().map_err(|error| failed(stderr, error))
        } else {
            open(stderr)
        }?;
        let streams = Streams { streams, ..Self::default() };
        Ok((streams, Stdio { stdin: None, stdout, stderr }))
    }

    /// Like [`Streams::open`], but only stderr goes to a file.
    pub fn open_with_pipes(
        stdin: OwnedFd,
        stdout: OwnedFd,
        stderr: &Path,
        limit_bytes: Option<u64>,
    ) -> Result<(Self, Stdio), OpenStreamError> {
        let (streams, Stdio { stderr, .. }) = Self::open(stderr, stderr, limit_bytes)?;
        Ok((streams, Stdio { stdin: Some(stdin), stdout, stderr }))
    }

    /// Like [`Streams::open`], for stdout and stderr that are open for appending.
    ///
    /// # Errors
    /// If one is no regular file, or a pipe cannot be created.
    pub fn of_files(files: [File; 2], limit_bytes: Option<u64>) -> io::Result<(Self, Stdio)> {
        let [stdout, stderr] = files.map(|file| Stream::of(file, limit_bytes.unwrap_or(u64::MAX)));
        let ((first, stdout), (second, stderr)) = (stdout?, stderr?);
        let streams = Self { streams: vec![first, second], ..Self::default() };
        Ok((streams, Stdio { stdin: None, stdout, stderr }))
    }

    /// Keeps the pipes of `earlier` open and drops what comes there, so that a process which an
    /// earlier command has left behind can go on printing.
    pub fn discard(&mut self, earlier: Self) {
        let pipes = earlier.streams.into_iter().map(|stream| stream.pipe).chain(earlier.discarded);
        self.discarded = pipes.take(MAX_DISCARDED).collect();
    }

    /// Keeps `secrets` out of the files. Call it before the first copy.
    pub fn mask(&mut self, secrets: &[String]) {
        let secrets = Secrets::new(secrets, Extent::Parts);
        for stream in &mut self.streams {
            stream.masker = (!secrets.is_empty()).then(|| secrets.live_masker());
        }
    }

    /// Copies the last bytes, after all writers have exited.
    pub fn finish(&mut self) {
        self.copy();
        for stream in &mut self.streams {
            if let Some(mut masker) = stream.masker.take()
                && let Err(truncation) = stream.append(&masker.finish())
            {
                self.truncation.get_or_insert(truncation);
            }
        }
    }

    /// The events after which [`Streams::copy`] has work to do.
    pub fn events(&self) -> impl Iterator<Item = PollFd<'_>> {
        let pipes = self.streams.iter().map(|stream| &stream.pipe).chain(&self.discarded);
        pipes.map(|pipe| PollFd::new(pipe, PollFlags::IN))
    }

    /// Copies the bytes that are in the pipes now. Later ones stay, so an endless writer cannot
    /// delay a timeout.
    pub fn copy(&mut self) {
        self.discarded.retain(|pipe| {
            self.buffer.clear();
            self.buffer.reserve(CHUNK_BYTES);
            rustix::io::read(pipe, spare_capacity(&mut self.buffer)) != Ok(0)
        });
        for stream in &mut self.streams {
            if let Err(truncation) = stream.copy(&mut self.buffer) {
                self.truncation.get_or_insert(truncation);
            }
        }
    }

    /// Whether `file` is one of the pipes.
    pub fn has_pipe(&self, file: &Stat) -> bool {
        let pipes = self.streams.iter().filter_map(|stream| rustix::fs::fstat(&stream.pipe).ok());
        pipes.map(|pipe| (pipe.st_dev, pipe.st_ino)).any(|pipe| pipe == (file.st_dev, file.st_ino))
    }

    /// The first reason why output was lost, if any was.
    pub fn truncation(&self) -> Option<Truncation> {
        self.truncation
    }
}

struct Stream {
    pipe: OwnedFd,
    /// Shares its flags with the command's descriptor.
    writer: OwnedFd,
    file: File,
    /// How many more bytes the file may take.
    allowed_bytes: usize,
    masker: Option<Masker>,
}

impl Stream {
    /// Opens a regular file for appending, never through a symbolic link. Also returns the pipe's
    /// write end.
    fn open(path: &Path, limit_bytes: u64) -> io::Result<(Self, OwnedFd)> {
        let file = OpenOptions::new()
            .append(true)
            .custom_flags(
                (OFlags::NOFOLLOW | OFlags::NOCTTY | OFlags::NONBLOCK).bits().cast_signed(),
            )
            .open(path)?;
        Self::of(file, limit_bytes)
    }

    fn of(file: File, limit_bytes: u64) -> io::Result<(Self, OwnedFd)> {
        let metadata = file.metadata()?;
        if !metadata.is_file() {
            return Err(io::ErrorKind::InvalidInput.into());
        }
        let (pipe, writer) = io::pipe()?;
        // Only the read end: programs expect writes to their stdout to block.
        rustix::fs::fcntl_setfl(&pipe, OFlags::NONBLOCK)?;
        let allowed_bytes =
            usize::try_from(limit_bytes.saturating_sub(metadata.len())).unwrap_or(usize::MAX);
        let writer = OwnedFd::from(writer);
        let of_command = writer.try_clone()?;
        Ok((Stream { pipe: pipe.into(), writer, file, allowed_bytes, masker: None }, of_command))
    }

    fn copy(&mut self, buffer: &mut Vec<u8>) -> Result<(), Truncation> {
        let failed = |errno: Errno| Truncation::Failed(errno.raw_os_error());
        let mut pending = rustix::io::ioctl_fionread(&self.pipe).map_err(failed)?;
        if pending > 0 {
            // A process may have made the pipe non-blocking, and so the writes of all others fail.
            rustix::fs::fcntl_setfl(&self.writer, OFlags::empty()).map_err(failed)?;
        }
        while pending > 0 {
            buffer.clear();
            buffer.reserve(CHUNK_BYTES);
            let read = match rustix::io::read(&self.pipe, spare_capacity(buffer)) {
                // The action has read from its own pipe.
                Ok(0) | Err(Errno::AGAIN) => break,
                read => read.map_err(failed)?,
            };
            let masked = self.masker.as_mut().map(|masker| masker.push(buffer));
            self.append(masked.as_ref().unwrap_or(buffer))?;
            pending = pending.saturating_sub(read as u64);
        }
        Ok(())
    }

    fn append(&mut self, bytes: &[u8]) -> Result<(), Truncation> {
        let allowed = bytes.len().min(self.allowed_bytes);
        self.file.write_all(&bytes[..allowed]).map_err(|error| {
            Truncation::Failed(error.raw_os_error().unwrap_or(Errno::IO.raw_os_error()))
        })?;
        self.allowed_bytes -= allowed;
        if allowed < bytes.len() { Err(Truncation::TooLarge) } else { Ok(()) }
    }
}
