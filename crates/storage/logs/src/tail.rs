//! Follows a live log's file like `tail -f`, for `LocalLogs`. Never reads past the log's end.

use std::{fs::File, io, os::unix::fs::FileExt as _, path::Path, sync::Arc, time::Duration};

use bbb_lifecycle::Stop;
use bbb_store::{Cas, ReadOptions, blocking_io};
use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use tokio::{sync::watch, time};

use super::{
    LogBytes, LogError,
    live_log::{LiveLog, LogStatus},
};

/// The read size, which also bounds each reader's memory.
const PIECE_BYTES: usize = 256 << 10;

/// How often a reader polls the file for new data.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// A reader that follows a file.
struct Tail {
    file: Arc<File>,
    offset: u64,
    status: watch::Receiver<LogStatus>,
    /// The shutdown signal, for logs that get no more data once shutdown starts.
    stop: Option<Stop>,
}

/// Opens a live log's file without following a symlink.
pub(super) async fn open(path: &Path) -> Result<Arc<File>, LogError> {
    let path = path.to_owned();
    Ok(Arc::new(blocking_io("opening a log", move || open_blocking(&path)).await?))
}

/// The blocking version of [`open`].
pub(super) fn open_blocking(path: &Path) -> io::Result<File> {
    use rustix::fs::{Mode, OFlags};
    let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
    let file = File::from(rustix::fs::open(path, flags, Mode::empty())?);
    if file.metadata()?.is_file() { Ok(file) } else { Err(io::ErrorKind::InvalidData.into()) }
}

/// Streams a file from `offset` until the log ends or `stop` is requested.
pub(super) fn follow(
    file: Arc<File>,
    offset: u64,
    status: watch::Receiver<LogStatus>,
    stop: Option<Stop>,
) -> LogBytes {
    let tail = Tail { file, offset, status, stop };
    stream::try_unfold(
        tail,
        |mut tail| async move { Ok(tail.next().await?.map(|piece| (piece, tail))) },
    )
    .boxed()
}

impl Tail {
    async fn next(&mut self) -> Result<Option<Bytes>, LogError> {
        loop {
            let was_live = self.status.borrow().final_len().is_none();
            let mut piece = read(&self.file, self.offset).await?;
            // Check after reading: once a log has ended, its file may be reused by another log.
            let status = *self.status.borrow_and_update();
            let end = status.final_len();
            if let Some(end) = end {
                let left = usize::try_from(end.saturating_sub(self.offset)).unwrap_or(usize::MAX);
                piece.truncate(left);
            }
            if !piece.is_empty() {
                self.offset += piece.len() as u64;
                return Ok(Some(piece));
            }
            if was_live && end.is_some() {
                // The last bytes may have been written after the read.
                continue;
            }
            match status {
                LogStatus::Ended(len) if self.offset == len => return Ok(None),
                LogStatus::Ended(len) if self.offset > len => {
                    return Err(LogError::OutOfRange { offset: self.offset, len });
                }
                LogStatus::Ended(_) | LogStatus::Interrupted(_) => return Err(LogError::Truncated),
                LogStatus::Live if self.stop.as_ref().is_some_and(Stop::is_requested) => {
                    return Err(LogError::ShuttingDown);
                }
                LogStatus::Live => {
                    // Actions append without notifying, so poll. A closed channel means that the
                    // log's owner is gone.
                    if let Ok(Err(_)) = time::timeout(POLL_INTERVAL, self.status.changed()).await {
                        return Err(LogError::Truncated);
                    }
                }
            }
        }
    }
}

async fn read(file: &Arc<File>, offset: u64) -> Result<Bytes, LogError> {
    let file = Arc::clone(file);
    let read = blocking_io("reading a log", move || {
        let mut piece = vec![0; PIECE_BYTES];
        let count = file.read_at(&mut piece, offset)?;
        piece.truncate(count);
        piece.shrink_to_fit();
        Ok(Bytes::from(piece))
    });
    Ok(read.await?)
}

/// Follows `tail`, which starts at `offset`. If the file is shorter than the finished log, goes on
/// with the blob.
pub(super) fn with_stored_rest(
    tail: LogBytes,
    offset: u64,
    live: Arc<LiveLog>,
    cas: Arc<dyn Cas>,
) -> LogBytes {
    stream::try_unfold((tail, offset, live, cas), async |(mut pieces, offset, live, cas)| {
        let piece = match (pieces.try_next().await, live.digest.get()) {
            (Err(LogError::Truncated), Some(digest)) => {
                let rest = cas.get(*digest, ReadOptions::part(offset, None)).await?;
                pieces = rest.into_stream().map_err(LogError::from).boxed();
                pieces.try_next().await?
            }
            (piece, _) => piece?,
        };
        Ok(piece.map(|piece| {
            let end = offset + piece.len() as u64;
            (piece, (pieces, end, live, cas))
        }))
    })
    .boxed()
}
