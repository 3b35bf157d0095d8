//! Moves the stores' blocking work off the async runtime's worker threads.

use std::io;

use crate::{Error, Result};

/// Runs `work` on a blocking thread. Use it for blocking I/O and for computation longer than 0.5
/// ms.
///
/// # Errors
/// Those of `work`, or [`Error::Unavailable`] if it panics or the runtime shuts down.
pub async fn blocking<T: Send + 'static>(
    what: &'static str,
    work: impl FnOnce() -> Result<T> + Send + 'static,
) -> Result<T> {
    let done = bbb_sync::spawn_blocking(work).await;
    done.map_err(|error| Error::unavailable(what, io::Error::other(error)))?
}

/// Runs file operations on a blocking thread.
///
/// # Errors
/// [`Error::Unavailable`], which says that `what` has failed.
pub async fn blocking_io<T: Send + 'static>(
    what: &'static str,
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> Result<T> {
    blocking(what, move || work().map_err(|error| Error::unavailable(what, error))).await
}
