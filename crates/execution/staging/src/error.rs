//! The errors of staging, classified by whether the client, another worker or a retry can help.

use std::error;

use bbb_digest::Digest;

/// Why inputs could not be staged.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The client must upload this blob, and perhaps others.
    #[error("the input {0} is missing")]
    Missing(Digest),
    /// Only another worker may be able to stage the tree.
    #[error("{0}")]
    Unsuitable(String),
    /// A retry may succeed.
    #[error("cannot {what}")]
    Fault {
        /// The step that failed, worded to follow "cannot".
        what: String,
        /// The error of the store or the OS.
        source: Box<dyn error::Error + Send + Sync>,
    },
}

impl Error {
    pub(crate) fn fault(
        what: impl Into<String>,
        source: impl Into<Box<dyn error::Error + Send + Sync>>,
    ) -> Self {
        Self::Fault { what: what.into(), source: source.into() }
    }

    pub(crate) fn of_root(error: std::io::Error) -> Self {
        Self::fault("create the exec root", error)
    }

    pub(crate) fn of_fetch(digest: Digest, error: bbb_store::Error) -> Self {
        match error {
            bbb_store::Error::Missing(digest) => Self::Missing(digest),
            error => Self::fault(format!("fetch the input {digest}"), error),
        }
    }
}

/// Runs `work` on a blocking thread. Dropping the future does not stop it, so it must keep the
/// folders that it uses alive.
pub(crate) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, Error> + Send + 'static,
) -> Result<T, Error> {
    bbb_sync::spawn_blocking(work).await.map_err(|error| Error::fault("stage the inputs", error))?
}
