//! Writes the node's log. When the log cannot be written, lines are lost and nothing else is
//! affected.

use std::{io, os::fd::AsFd};

use rustix::{
    event::{PollFd, PollFlags, Timespec, poll},
    io::retry_on_intr,
    pipe::PIPE_BUF,
};

/// How long a line waits for a slow reader. After that, lines are dropped without waiting until the
/// reader continues.
const MAX_WAIT: Timespec = Timespec { tv_sec: 1, tv_nsec: 0 };

/// A writer that never fails and does not block on a stalled pipe or socket.
#[derive(Debug)]
pub struct LossyWriter<F> {
    output: F,
    is_dropping: bool,
}

impl<F: AsFd> LossyWriter<F> {
    /// Writes to `output`, unbuffered.
    pub const fn new(output: F) -> Self {
        Self { output, is_dropping: false }
    }

    fn try_write(&self, mut bytes: &[u8]) -> io::Result<()> {
        let wait = if self.is_dropping { Timespec::default() } else { MAX_WAIT };
        while !bytes.is_empty() {
            // `O_NONBLOCK` would also affect other processes that share the descriptor.
            let mut output = [PollFd::new(&self.output, PollFlags::OUT)];
            if retry_on_intr(|| poll(&mut output, Some(&wait)))? == 0 {
                return Err(io::ErrorKind::TimedOut.into());
            }
            // A writable pipe takes this much without blocking.
            let chunk = &bytes[..bytes.len().min(PIPE_BUF)];
            match retry_on_intr(|| rustix::io::write(&self.output, chunk))? {
                0 => return Err(io::ErrorKind::WriteZero.into()),
                written => bytes = &bytes[written..],
            }
        }
        Ok(())
    }
}

impl<F: AsFd> io::Write for LossyWriter<F> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.is_dropping = self.try_write(bytes).is_err();
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::io::{Read as _, Write as _};

    use super::*;

    #[test]
    fn drops_lines_while_the_reader_stalls_and_resumes_afterwards() {
        let (mut reader, pipe) = io::pipe().unwrap();
        let mut log = LossyWriter::new(pipe);
        for _ in 0..1000 {
            log.write_all(&[b'x'; PIPE_BUF]).unwrap();
        }
        assert!(reader.read(&mut vec![0; 1000 * PIPE_BUF]).unwrap() < 1000 * PIPE_BUF);
        log.write_all(b"resumed\n").unwrap();
        drop(log);
        assert_eq!(io::read_to_string(reader).unwrap(), "resumed\n");
    }
}
