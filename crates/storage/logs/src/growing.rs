//! The state of a live log on this node, shared by its writer, its readers and the journal.

use std::{path::PathBuf, sync::Arc};

use tokio::{sync::watch, time::Instant};

use super::writer::Writer;

/// Whether a log can still grow.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LogStatus {
    /// More data may be appended.
    Growing,
    /// The log is complete and has this length.
    Ended(u64),
    /// The log was interrupted at this length. Later data is lost.
    Cut(u64),
}

impl LogStatus {
    pub(super) const fn end(self) -> Option<u64> {
        match self {
            Self::Growing => None,
            Self::Ended(len) | Self::Cut(len) => Some(len),
        }
    }
}

/// A log that is being written on this node.
pub(super) struct Growing {
    pub(super) path: PathBuf,
    pub(super) began: Instant,
    pub(super) status: watch::Sender<LogStatus>,
    /// The state of a client-written log. `None` for an action's output.
    pub(super) writer: Option<Writer>,
}

impl Growing {
    pub(super) fn new(path: PathBuf, writer: Option<Writer>) -> Arc<Self> {
        let (status, _) = watch::channel(LogStatus::Growing);
        Arc::new(Self { path, began: Instant::now(), status, writer })
    }

    pub(super) fn is_growing(&self) -> bool {
        *self.status.borrow() == LogStatus::Growing
    }
}
