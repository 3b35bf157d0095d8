//! Why the stored events of a build cannot be read or changed.

/// A failure of the object store or of this node. Trying again later can help with each.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The object store failed.
    #[error("cannot reach the stored build events")]
    Store(#[from] object_store::Error),
    /// The object store did not answer.
    #[error("the store of build events did not answer in time")]
    Timeout(#[from] tokio::time::error::Elapsed),
    /// The blob store failed.
    #[error("cannot renew the blobs of a build")]
    Renewal(#[source] std::io::Error),
    /// Work on a blocking thread did not finish.
    #[error("the task that reads stored build events panicked or was cancelled")]
    Interrupted(#[from] tokio::task::JoinError),
}

impl Error {
    pub(crate) fn is_not_found(&self) -> bool {
        matches!(self, Self::Store(object_store::Error::NotFound { .. }))
    }
}
