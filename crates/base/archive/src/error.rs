//! Why unpacking an archive fails. The errors travel through decompressors inside `io::Error`.

use std::io;

/// Names in error messages are truncated to this length.
pub(super) const MAX_SHOWN_BYTES: usize = 200;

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
        /// The entry's path in the archive, truncated.
        entry: String,
        /// The predicate of the message, such as "is a device".
        what: String,
    },
    /// The archive exceeds a limit.
    #[error("the archive has more than {0}")]
    LimitExceeded(String),
    /// Reading failed. The archive itself may be valid.
    #[error("cannot read the archive")]
    Unreadable(#[source] io::Error),
    /// The sink failed. The archive itself may be valid.
    #[error("cannot store the archive's content")]
    Sink(#[source] io::Error),
}

impl UnpackError {
    /// The error for a rejected entry. `what` is the predicate of the message, such as "is a
    /// device".
    pub fn entry(path: &[u8], what: impl Into<String>) -> Self {
        bad_entry(path, what)
    }

    pub(super) fn damaged(what: impl Into<String>) -> Self {
        Self::Damaged(what.into())
    }

    /// Wraps the error so that it can pass through `Read`.
    pub fn into_io(self) -> io::Error {
        io::Error::other(self)
    }

    /// Reverses [`into_io`](Self::into_io). Any other read error means that the archive is damaged.
    pub(super) fn from_reader(error: io::Error) -> Self {
        error.downcast().unwrap_or_else(|error| match error.kind() {
            io::ErrorKind::UnexpectedEof => Self::damaged("it is truncated"),
            _ => Self::Damaged(error.to_string()),
        })
    }
}

/// The error for a rejected entry.
pub(super) fn bad_entry(name: &[u8], what: impl Into<String>) -> UnpackError {
    let mut entry = String::from_utf8_lossy(&name[..name.len().min(MAX_SHOWN_BYTES)]).into_owned();
    if name.len() > MAX_SHOWN_BYTES {
        entry.push('…');
    }
    UnpackError::Entry { entry, what: what.into() }
}
