//! The shared state of a log whose file on this node can still grow, because an action prints to it
//! or a client appends to it.
//!
//! `LocalLogs` has one [`LiveLog`] for each. Readers (`tail.rs`) and the journal read the file
//! directly, and watch the [`LogStatus`] to learn where the log ends.

use std::{
    path::PathBuf,
    sync::{Arc, OnceLock},
};

use bbb_digest::Digest;
use tokio::{sync::watch, time::Instant};

use super::writer::ClientLogWriter;

/// Whether a log can still grow.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LogStatus {
    /// More data may be appended.
    Live,
    /// The log is complete and has this many bytes.
    Ended(u64),
    /// The log stopped after this many bytes and does not become a blob, for example because its
    /// action was cancelled. Readers get `LogError::Truncated` after the last byte.
    Interrupted(u64),
}

impl LogStatus {
    /// The length in bytes past which readers must not read; `None` while the log is live.
    pub(super) const fn final_len(self) -> Option<u64> {
        match self {
            Self::Live => None,
            Self::Ended(len) | Self::Interrupted(len) => Some(len),
        }
    }
}

/// A log that is being written on this node.
pub(super) struct LiveLog {
    /// The file with the log's bytes. Once the log is no longer live, another log may reuse it.
    pub(super) path: PathBuf,
    /// When the log was registered. The journal skips logs younger than `MIN_LOG_AGE`.
    pub(super) created_at: Instant,
    /// Wakes readers when the log ends or a client appends. An action's writes are not signalled.
    pub(super) status: watch::Sender<LogStatus>,
    /// The content of the log, once it has ended.
    pub(super) digest: OnceLock<Digest>,
    /// The write side of a client-written log. `None` for an action's output.
    pub(super) writer: Option<ClientLogWriter>,
}

impl LiveLog {
    pub(super) fn new(path: PathBuf, writer: Option<ClientLogWriter>) -> Arc<Self> {
        let (status, _) = watch::channel(LogStatus::Live);
        Arc::new(Self { path, created_at: Instant::now(), status, digest: OnceLock::new(), writer })
    }

    pub(super) fn is_live(&self) -> bool {
        *self.status.borrow() == LogStatus::Live
    }
}
