//! Passes piped input on as it comes, through a log that the worker follows.
//!
//! Nobody here knows whether the command will read it. So, where the system allows that, the input
//! is copied and not consumed: a loop or a script that shares this stdin keeps its next lines.

use std::{
    fs::File,
    io::{self, Read as _, Seek as _},
    os::{
        fd::AsFd as _,
        unix::fs::{FileExt as _, FileTypeExt as _},
    },
    thread,
    time::Duration,
};

use anyhow::Context as _;
use bbb_platform::run::MAX_STDIN_BYTES;
use bbb_reapi::proto::{
    bytestream::{
        QueryWriteStatusRequest, QueryWriteStatusResponse, WriteRequest,
        byte_stream_client::ByteStreamClient,
    },
    logstream::{CreateLogStreamRequest, log_stream_service_client::LogStreamServiceClient},
};
use tokio::{sync::mpsc, time::timeout};

use crate::{connection::Connection, remote_cas::RemoteCas, retry::error_from_status};

const PIECE_BYTES: usize = 1 << 20;

/// A node ends a log that has had no write for an hour.
const KEEP_OPEN_EVERY: Duration = Duration::from_secs(600);

/// How long the end of a call waits for the end of a log that is still open.
const CLOSE_WAIT: Duration = Duration::from_secs(2);

const NOT_SENT: &str = "cannot pass stdin on";

/// The pieces of stdin, which a thread reads.
pub(super) struct PipedInput(mpsc::Receiver<io::Result<Vec<u8>>>);

/// The log to which stdin goes.
pub(super) struct InputLog {
    /// For the worker.
    pub(super) name: String,
    write_name: String,
    connection: Connection,
    input: PipedInput,
    sent_bytes: u64,
    has_ended: bool,
}

impl PipedInput {
    /// Begins to read. `None` for a terminal or a device such as `/dev/null`.
    pub(super) fn start() -> Option<Self> {
        let stdin = File::from(io::stdin().as_fd().try_clone_to_owned().ok()?);
        let kind = stdin.metadata().ok()?.file_type();
        let (sender, pieces) = mpsc::channel(1);
        (!kind.is_char_device()).then_some(())?;
        thread::spawn(move || {
            let send = |piece| sender.blocking_send(Ok(piece)).map_err(io::Error::other);
            let read = if kind.is_file() { read_file(stdin, send) } else { read_pipe(stdin, send) };
            read.or_else(|error| sender.blocking_send(Err(error)))
        });
        Some(Self(pieces))
    }

    /// `None` if the input has ended without a byte.
    pub(super) async fn open_log(self, cas: &RemoteCas) -> anyhow::Result<Option<InputLog>> {
        if self.0.is_closed() && self.0.is_empty() {
            return Ok(None);
        }
        let connection = cas.connection.clone();
        let create = || async {
            let request = CreateLogStreamRequest { parent: cas.instance.to_string() };
            let mut client = LogStreamServiceClient::new(connection.channel.clone());
            client.create_log_stream(connection.request(request)).await.map_err(error_from_status)
        };
        let log = connection.retrying(create).await.context(NOT_SENT)?.into_inner();
        let name = log.name;
        let write_name = log.write_resource_name;
        Ok(Some(InputLog {
            name,
            write_name,
            connection,
            input: self,
            sent_bytes: 0,
            has_ended: false,
        }))
    }
}

impl InputLog {
    /// Sends the input to its end, or until the worker can see that it is above the limit.
    pub(super) async fn forward(&mut self) -> anyhow::Result<()> {
        while self.sent_bytes <= MAX_STDIN_BYTES {
            match timeout(KEEP_OPEN_EVERY, self.input.0.recv()).await {
                Ok(Some(piece)) => self.write(piece.context("cannot read stdin")?, false).await?,
                Ok(None) => break,
                // A lost log matters only if input follows.
                Err(_) => drop(self.write(Vec::new(), /* is_last */ false).await),
            }
        }
        self.write(Vec::new(), /* is_last */ true).await
    }

    /// Frees the log's place on its node.
    pub(super) async fn close(mut self) {
        if self.has_ended {
            return;
        }
        let closing = async {
            // The call may have ended in the middle of a write.
            self.sent_bytes = self.status().await?.committed_size.cast_unsigned();
            self.write(Vec::new(), /* is_last */ true).await
        };
        let _ = timeout(CLOSE_WAIT, closing).await;
    }

    async fn status(&self) -> tonic::Result<QueryWriteStatusResponse> {
        let query = QueryWriteStatusRequest { resource_name: self.write_name.clone() };
        let mut client = ByteStreamClient::new(self.connection.channel.clone());
        Ok(client.query_write_status(self.connection.request(query)).await?.into_inner())
    }

    async fn write(&mut self, data: Vec<u8>, is_last: bool) -> anyhow::Result<()> {
        let Self { connection, write_name, sent_bytes, .. } = &*self;
        let end = sent_bytes + data.len() as u64;
        let message = WriteRequest {
            resource_name: write_name.clone(),
            write_offset: sent_bytes.cast_signed(),
            finish_write: is_last,
            data,
        };
        let attempt = || async {
            let mut client = ByteStreamClient::new(connection.channel.clone());
            let request = connection.request(futures::stream::iter([message.clone()]));
            let Err(refusal) = client.write(request).await else { return Ok(()) };
            // The answer to an earlier attempt may have been lost.
            let status = self.status().await;
            let wanted = (end.cast_signed(), is_last);
            let has_arrived =
                status.is_ok_and(|status| (status.committed_size, status.complete) == wanted);
            if has_arrived { Ok(()) } else { Err(error_from_status(refusal)) }
        };
        connection.retrying(attempt).await.context(NOT_SENT)?;
        (self.sent_bytes, self.has_ended) = (end, is_last);
        Ok(())
    }
}

/// Leaves the file's position where it is.
fn read_file(mut file: File, send: impl Fn(Vec<u8>) -> io::Result<()>) -> io::Result<()> {
    let mut offset = file.stream_position()?;
    let mut buffer = vec![0; PIECE_BYTES];
    while let count @ 1.. = file.read_at(&mut buffer, offset)? {
        offset += count as u64;
        send(buffer[..count].to_vec())?;
    }
    Ok(())
}

fn read_pipe(mut pipe: File, send: impl Fn(Vec<u8>) -> io::Result<()>) -> io::Result<()> {
    #[cfg(target_os = "linux")]
    if pipe.metadata()?.file_type().is_fifo() {
        let Some(sent_bytes) = peek::until_full(&pipe, &send)? else { return Ok(()) };
        io::copy(&mut (&pipe).take(sent_bytes), &mut io::sink())?;
    }
    let mut buffer = vec![0; PIECE_BYTES];
    loop {
        // The read comes first, because `poll` on macOS does not report the end of a named pipe.
        match pipe.read(&mut buffer) {
            Ok(0) => return Ok(()),
            // Another process may have made the descriptor non-blocking.
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                wait_for_input(&pipe)?;
            }
            count => send(buffer[..count?].to_vec())?,
        }
    }
}

/// Returns whether all writers have left.
fn wait_for_input(pipe: &File) -> io::Result<bool> {
    use rustix::event::{PollFd, PollFlags, poll};
    let mut events = [PollFd::new(pipe, PollFlags::IN)];
    rustix::io::retry_on_intr(|| poll(&mut events, None))?;
    Ok(events[0].revents().contains(PollFlags::HUP))
}

#[cfg(target_os = "linux")]
mod peek {
    use std::{
        fs::File,
        io::{self, Read as _},
        thread,
        time::Duration,
    };

    use rustix::{
        event::{PollFd, PollFlags, Timespec, poll},
        io::ioctl_fionread,
        pipe::{SpliceFlags, fcntl_getpipe_size, fcntl_setpipe_size, tee},
    };

    use super::{PIECE_BYTES, wait_for_input};

    /// No event says that a pipe with unread bytes has got more.
    const LOOK_EVERY: Duration = Duration::from_millis(10);

    /// Sends what comes into `pipe`, and leaves it there. Returns `None` at the end of the input,
    /// or the number of sent bytes once the writer needs their room.
    pub(super) fn until_full(
        pipe: &File,
        send: impl Fn(Vec<u8>) -> io::Result<()>,
    ) -> io::Result<Option<u64>> {
        // A pipe that cannot grow is consumed earlier.
        let _ = fcntl_setpipe_size(pipe, PIECE_BYTES);
        let (mut copy, copy_writer) = io::pipe()?;
        let mut sent_bytes = 0;
        if fcntl_setpipe_size(&copy, fcntl_getpipe_size(pipe)?).is_err() {
            return Ok(Some(0));
        }
        loop {
            let has_ended = wait_for_input(pipe)?;
            if ioctl_fionread(pipe)? > sent_bytes as u64 {
                let mut bytes =
                    vec![0; tee(pipe, &copy_writer, usize::MAX >> 1, SpliceFlags::NONBLOCK)?];
                // The copy takes as many pages as the original.
                let mut room = [PollFd::new(&copy_writer, PollFlags::OUT)];
                let is_full = poll(&mut room, Some(&Timespec::default()))? == 0;
                copy.read_exact(&mut bytes)?;
                if is_full && !has_ended {
                    return Ok(Some(sent_bytes as u64));
                }
                let new = bytes.get(sent_bytes..).unwrap_or_default();
                new.chunks(PIECE_BYTES).try_for_each(|piece| send(piece.to_vec()))?;
                sent_bytes += new.len();
            }
            if has_ended {
                return Ok(None);
            }
            thread::sleep(LOOK_EVERY);
        }
    }
}
