//! The errors of the row archive, and [`blocking`], which turns the panic of a decoder into one of
//! them.

use std::fmt::Display;

/// The result of an operation on the row archive.
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// Why an operation on the row archive failed.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The object store failed or did not answer. Try again later.
    #[error("the store of recorded rows (build history) is unavailable: {0}")]
    Unavailable(String),
    /// An object was replaced or deleted after it was listed. List again.
    #[error("{0} changed while it was in use")]
    Changed(String),
    /// An object cannot be decoded.
    #[error("recorded rows are damaged: {0}")]
    Damaged(String),
    /// Rewriting the object would lose columns. Leave it to a newer node.
    #[error("{0} was written by a newer release; use a node of that release")]
    Newer(String),
}

impl Error {
    /// Wraps the error of a decoder.
    pub fn damaged(cause: impl Display) -> Self {
        Self::Damaged(cause.to_string())
    }
}

impl From<object_store::Error> for Error {
    fn from(error: object_store::Error) -> Self {
        match error {
            object_store::Error::NotFound { path, .. } => Self::Changed(path),
            other => Self::Unavailable(other.to_string()),
        }
    }
}

impl From<parquet::errors::ParquetError> for Error {
    fn from(error: parquet::errors::ParquetError) -> Self {
        Self::damaged(error)
    }
}

/// Runs `work` on a blocking thread. A panic, as of a decoder on damaged input, becomes an error.
pub async fn blocking<T, E>(work: impl FnOnce() -> Result<T, E> + Send + 'static) -> Result<T, E>
where
    T: Send + 'static,
    E: From<Error> + Send + 'static,
{
    bbb_sync::spawn_blocking(work).await.map_err(Error::damaged)?
}
