//! Why unpacking fails, and how those errors pass through readers.

use std::io;

/// Why an archive cannot be unpacked.
#[derive(Debug, thiserror::Error)]
pub enum UnpackError {
    /// The format is unknown or unsupported.
    #[error("is not a supported archive: {0}")]
    Format(&'static str),
    /// The archive is corrupt or truncated.
    #[error("the archive is damaged: {0}")]
    Damaged(String),
    /// An entry is unsafe or unsupported.
    #[error("the entry {entry:?} {what}")]
    Entry {
        /// Its name.
        entry: String,
        /// What is wrong.
        what: String,
    },
    /// The archive exceeds a limit.
    #[error("the archive has more than {0}")]
    TooMuch(String),
    /// Reading failed. The archive itself may be valid.
    #[error("cannot read the archive")]
    Unreadable(#[source] io::Error),
    /// The sink failed. The archive itself may be valid.
    #[error("cannot store the archive's content")]
    Sink(#[source] io::Error),
}

impl UnpackError {
    pub(super) fn damaged(what: impl Into<String>) -> Self {
        Self::Damaged(what.into())
    }

    /// Wraps the error so that it can pass through `Read`.
    pub(super) fn into_io(self) -> io::Error {
        io::Error::other(self)
    }

    /// Reverses [`into_io`](Self::into_io). Any other read error means that the archive is damaged.
    pub(super) fn of_reader(error: io::Error) -> Self {
        error.downcast().unwrap_or_else(|error| match error.kind() {
            io::ErrorKind::UnexpectedEof => Self::damaged("it is truncated"),
            _ => Self::Damaged(error.to_string()),
        })
    }
}
