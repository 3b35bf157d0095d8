//! The error type of all stores. It keeps misses distinct from faults.

use std::io;

use bbb_digest::Digest;

/// Storage errors, classified by how the caller should react.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The blob is not stored: upload it or report a miss. Never used for a fault.
    #[error("blob {0} is not stored here")]
    Missing(Digest),
    /// A result or request references missing blobs. Upload them first.
    #[error("{} required blobs are not stored here, first {:?}", .0.len(), .0.first())]
    Incomplete(Vec<Digest>),
    /// The data does not match its digest and was discarded. Do not retry.
    #[error("expected blob {expected}, got {found}")]
    Mismatch {
        /// The declared digest.
        expected: Digest,
        /// A description of the data read so far.
        found: String,
    },
    /// The data is malformed, such as a corrupt zstd stream, and was discarded. Do not retry.
    #[error("unreadable data for blob {digest}: {what}")]
    Unreadable {
        /// The blob in question.
        digest: Digest,
        /// What is wrong with the data.
        what: String,
    },
    /// The upload was interrupted, and its data was discarded.
    #[error("upload of {digest} was interrupted")]
    Interrupted {
        /// The blob in question.
        digest: Digest,
        /// The source stream's error.
        source: io::Error,
    },
    /// There is not enough space, even after eviction. Retry later or free some.
    #[error("no space for {size_bytes} bytes: {what}")]
    Full {
        /// The number of bytes requested.
        size_bytes: u64,
        /// The limit that was reached.
        what: String,
    },
    /// The caller lacks permission. Do not retry.
    #[error("permission denied: {0}")]
    Denied(String),
    /// The store cannot answer now: retry.
    #[error("storage is unavailable: {what}")]
    Unavailable {
        /// The operation that failed.
        what: String,
        /// Why it failed.
        source: io::Error,
    },
}

/// The result of a storage operation.
pub type Result<T, E = Error> = std::result::Result<T, E>;

impl Error {
    /// The store failed with `source` when it tried `what`.
    pub fn unavailable(what: impl Into<String>, source: io::Error) -> Self {
        Self::Unavailable { what: what.into(), source }
    }

    /// Copies the error for another waiter on the same operation.
    #[must_use]
    pub fn duplicate(&self) -> Self {
        let copy = |source: &io::Error| io::Error::new(source.kind(), source.to_string());
        match self {
            Self::Missing(digest) => Self::Missing(*digest),
            Self::Incomplete(missing) => Self::Incomplete(missing.clone()),
            Self::Mismatch { expected, found } => {
                Self::Mismatch { expected: *expected, found: found.clone() }
            }
            Self::Unreadable { digest, what } => {
                Self::Unreadable { digest: *digest, what: what.clone() }
            }
            Self::Interrupted { digest, source } => {
                Self::Interrupted { digest: *digest, source: copy(source) }
            }
            Self::Full { size_bytes, what } => {
                Self::Full { size_bytes: *size_bytes, what: what.clone() }
            }
            Self::Denied(why) => Self::Denied(why.clone()),
            Self::Unavailable { what, source } => {
                Self::Unavailable { what: what.clone(), source: copy(source) }
            }
        }
    }
}
