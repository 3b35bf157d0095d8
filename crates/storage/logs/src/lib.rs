//! Log streams that can be read while they are written.
//!
//! The gRPC services use the [`Logs`] trait. [`LocalLogs`] implements it for this node's logs. A
//! finished log is a CAS blob. Small index objects called *pages*, written every second and keyed
//! by the logs' start time, map log IDs to digests. A live log's data reaches the node's *journal*
//! within a second, and is read from there if the node is lost.
//!
//! Readers wait for data until the log ends, and never get bytes past its end. Each reader buffers
//! one chunk, and a slow reader blocks neither the writer nor other readers. Instances are isolated
//! from each other.
//!
//! This crate knows nothing about clients or other nodes.

mod client_logs;
mod journal;
mod live_log;
mod local;
mod pages;
mod relayed;
mod tail;
mod writer;

use bbb_digest::InstanceName;
use bbb_dyn_async::dyn_async;
use bbb_reapi::{LogResource, LogWriteResource};
use bbb_store::Error;
use bytes::Bytes;
use futures::stream::BoxStream;

pub use journal::JournalFolder;
pub use local::{ActionLogs, LocalLogs, LogStores};
pub use relayed::RelayedLogs;

/// Log errors, classified by how the caller should react.
#[derive(Debug, thiserror::Error)]
pub enum LogError {
    /// There is no such log here.
    #[error("log not found")]
    Unknown,
    /// The offset is past the end of a finished log.
    #[error("offset {offset} is not within the {len} bytes of the log")]
    OutOfRange {
        /// The requested offset.
        offset: u64,
        /// The length of the log.
        len: u64,
    },
    /// The write does not start at the end of the log. Resume from `committed`.
    #[error("the log has {committed} bytes; continue at that offset")]
    WrongOffset {
        /// The current length of the log.
        committed: u64,
    },
    /// The log has ended: nothing can be appended any more.
    #[error("the log has ended")]
    Ended,
    /// A limit was reached. Retry later.
    #[error("no space for a log: {0}")]
    Full(String),
    /// The log was interrupted, and the rest of its data is lost.
    #[error("the log is incomplete: its command did not finish, or its node was lost")]
    Truncated,
    /// This node is shutting down. Resume from the same offset through another node.
    #[error("this node is stopping: continue on another node")]
    ShuttingDown,
    /// The store or the hosting node failed.
    #[error("the log cannot be read or written now")]
    Storage(#[from] Error),
}

/// A stream of log data that ends when the log does.
pub type LogBytes = BoxStream<'static, Result<Bytes, LogError>>;

/// The write status of a log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LogWriteStatus {
    /// The number of bytes written.
    pub committed: u64,
    /// Whether the log has ended.
    pub has_ended: bool,
}

/// A chunk to append to a log.
#[derive(Clone, Debug)]
pub struct LogPiece {
    /// The chunk's offset in the log.
    pub offset: u64,
    /// The uncompressed bytes to append.
    pub data: Bytes,
    /// Whether this chunk ends the log.
    pub is_last: bool,
}

/// Reads and writes logs, whichever node hosts them.
#[dyn_async]
pub trait Logs: Send + Sync + 'static {
    /// Reads a log from an offset on, and waits for more until it ends.
    ///
    /// # Errors
    /// [`LogError::Unknown`], [`LogError::OutOfRange`], or [`LogError::Storage`] on any fault.
    async fn read(&self, log: &LogResource, offset: u64) -> Result<LogBytes, LogError>;

    /// Creates a log to be written with [`Logs::append`].
    ///
    /// # Errors
    /// [`LogError::Full`] if too many logs are open.
    async fn create(&self, instance: &InstanceName) -> Result<LogWriteResource, LogError>;

    /// Appends to a log.
    ///
    /// # Errors
    /// Any [`LogError`]. The chunk was not appended, except that the outcome is unknown after
    /// [`LogError::Storage`].
    async fn append(
        &self,
        log: &LogWriteResource,
        piece: LogPiece,
    ) -> Result<LogWriteStatus, LogError>;

    /// Returns the write status of a log.
    ///
    /// # Errors
    /// [`LogError::Unknown`], or [`LogError::Storage`] on any fault.
    async fn write_status(&self, log: &LogWriteResource) -> Result<LogWriteStatus, LogError>;
}

#[cfg(test)]
mod tests;
