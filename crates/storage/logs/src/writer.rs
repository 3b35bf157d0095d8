//! The write side of a log that a client creates through the LogStream API: its file, its write
//! token, and the quota that all such logs share.

use std::{
    fs::{self, File, OpenOptions},
    io, mem,
    os::unix::fs::FileExt as _,
    path::PathBuf,
    sync::{Arc, Mutex, MutexGuard},
    time::Duration,
};

use bbb_disk::ExternalPin;
use bbb_store::{Error, HashedFile};
use bbb_sync::lock;
use tokio::{runtime::Handle, time::Instant};

use super::{LogError, LogPiece};

/// The maximum number of open client-written logs.
const MAX_OPEN_LOGS: usize = 1024;

/// A log is ended after this long without a write.
const IDLE_AFTER: Duration = Duration::from_secs(3600);

/// The size limit for all open client-written logs together.
const MAX_WRITTEN_BYTES: u64 = 4 << 30;

/// The number and total size of open client-written logs.
#[derive(Debug, Default)]
pub(super) struct Quota(Mutex<Counts>);

#[derive(Debug, Default)]
struct Counts {
    logs: usize,
    bytes: u64,
}

/// A share of the quota, released on drop.
pub(super) struct QuotaShare {
    quota: Arc<Quota>,
    logs: usize,
    bytes: u64,
}

/// The write side of a client-written log.
pub(super) struct ClientLogWriter {
    /// The secret that a client must present to append.
    pub(super) token: u128,
    state: Mutex<WriterState>,
    /// Held while the log is being stored in the CAS.
    pub(super) finishing: tokio::sync::Mutex<()>,
}

pub(super) struct WriterState {
    file: LogFile,
    pub(super) len: u64,
    /// Disk cache reservations of equal size.
    pub(super) reservations: Vec<ExternalPin>,
    /// This log's share of the quota.
    share: QuotaShare,
    /// When the log was created or last appended to.
    touched: Instant,
    pub(super) has_ended: bool,
    /// The hashed file, cached for retries.
    pub(super) hashed: Option<HashedFile>,
}

impl ClientLogWriter {
    pub(super) fn new(file: LogFile, share: QuotaShare) -> Self {
        let touched = Instant::now();
        let reservations = Vec::new();
        let state = WriterState {
            file,
            len: 0,
            reservations,
            share,
            touched,
            has_ended: false,
            hashed: None,
        };
        let token = uuid::Uuid::new_v4().as_u128();
        Self { token, state: Mutex::new(state), finishing: tokio::sync::Mutex::default() }
    }

    /// Whether the log has ended and no task is storing it. Ends the log if it has been idle too
    /// long.
    pub(super) fn is_abandoned(&self) -> bool {
        // A held lock means that the log is in use.
        let (Ok(_guard), Ok(mut state)) = (self.finishing.try_lock(), self.state.try_lock()) else {
            return false;
        };
        state.has_ended |= state.touched.elapsed() > IDLE_AFTER;
        state.has_ended
    }

    /// Appends a chunk and adds `share` to the log's quota usage. Blocks.
    pub(super) fn append(&self, piece: &LogPiece, share: QuotaShare) -> Result<u64, LogError> {
        let mut state = self.state();
        if state.has_ended {
            return Err(LogError::Ended);
        }
        if piece.offset != state.len {
            return Err(LogError::WrongOffset { committed: state.len });
        }
        if let Err(error) = state.file.file.write_all_at(&piece.data, state.len) {
            // Roll back a partial write, because the client may never resend the chunk.
            let _ = state.file.file.set_len(state.len);
            return Err(Error::unavailable("appending to a log", error).into());
        }
        state.len += piece.data.len() as u64;
        state.share.absorb(share);
        state.touched = Instant::now();
        state.has_ended = piece.is_last;
        Ok(state.len)
    }

    pub(super) fn state(&self) -> MutexGuard<'_, WriterState> {
        lock(&self.state)
    }
}

impl Quota {
    pub(super) fn take_log(self: &Arc<Self>) -> Result<QuotaShare, LogError> {
        let mut counts = lock(&self.0);
        if counts.logs >= MAX_OPEN_LOGS {
            return Err(LogError::Full(format!(
                "the limit of {MAX_OPEN_LOGS} open logs is reached"
            )));
        }
        counts.logs += 1;
        Ok(QuotaShare { quota: Arc::clone(self), logs: 1, bytes: 0 })
    }

    pub(super) fn take_bytes(self: &Arc<Self>, bytes: u64) -> Result<QuotaShare, LogError> {
        let mut counts = lock(&self.0);
        if counts.bytes + bytes > MAX_WRITTEN_BYTES {
            return Err(LogError::Full(format!(
                "open logs have reached their total limit of {MAX_WRITTEN_BYTES} bytes"
            )));
        }
        counts.bytes += bytes;
        Ok(QuotaShare { quota: Arc::clone(self), logs: 0, bytes })
    }

    /// How many logs there are, and how many bytes they have.
    #[cfg(test)]
    pub(super) fn taken(&self) -> (usize, u64) {
        let counts = lock(&self.0);
        (counts.logs, counts.bytes)
    }
}

impl QuotaShare {
    fn absorb(&mut self, mut other: Self) {
        self.logs += mem::take(&mut other.logs);
        self.bytes += mem::take(&mut other.bytes);
    }
}

impl Drop for QuotaShare {
    fn drop(&mut self) {
        let mut counts = lock(&self.quota.0);
        counts.logs -= self.logs;
        counts.bytes -= self.bytes;
    }
}

/// The file of a client-written log. Deleted on drop, unless the CAS has already moved it.
pub(super) struct LogFile {
    file: File,
    path: PathBuf,
}

impl LogFile {
    pub(super) fn make(path: PathBuf) -> io::Result<Self> {
        let file = OpenOptions::new().write(true).create_new(true).open(&path)?;
        Ok(Self { file, path })
    }
}

impl Drop for LogFile {
    fn drop(&mut self) {
        remove_in_background(mem::take(&mut self.path));
    }
}

/// On a disk that hangs, a removal would stop a thread of the runtime, and a few would stop the
/// node. A file that stays goes at the next start, with the whole folder.
pub(super) fn remove_in_background(path: PathBuf) {
    let remove = move || drop(fs::remove_file(path));
    match Handle::try_current() {
        Ok(_) => drop(bbb_sync::spawn_blocking(remove)),
        Err(_) => remove(),
    }
}
