//! Finds out why the actions of a whole build missed the cache. It picks the earlier version of
//! each action from the row index, compares the two with `bbb-action-diff`, and follows generated
//! inputs back to the *root cause*: the changed source, option or variable.
//!
//! A result depends only on what all nodes share: recorded rows, build events and the cache. It is
//! worked out in the background, and stored as rows of `misses` once the build has ended. No action
//! waits for it.

mod analysis;
mod comparer;
mod detail;
mod earlier;
mod explainer;
mod misses;
mod recording;
mod request;
mod root_causes;
mod sentences;
#[cfg(test)]
mod tests;

use std::sync::Arc;

pub use explainer::Explainer;
pub use misses::{MissGroup, Misses};
pub use sentences::{ComparedWith, MissSentence};

/// What an analysis reads.
#[derive(Clone)]
pub struct Sources {
    /// The recorded rows.
    pub index: bbb_row_index::RowIndex,
    /// The build events, which name execution logs.
    pub builds: bbb_build_events::Builds,
    /// Actions, their inputs and their results.
    pub instances: Arc<bbb_store::Instances>,
    /// The rules that mask secrets.
    pub redaction: Arc<bbb_build_events::Redaction>,
}

/// A source is unavailable; retry.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "each variant is the error of one source")]
pub enum Error {
    #[error(transparent)]
    Index(#[from] bbb_row_index::Error),
    #[error(transparent)]
    Events(#[from] bbb_build_events::Error),
    #[error(transparent)]
    Cache(#[from] bbb_action_diff::Error),
}

impl From<bbb_store::Error> for Error {
    fn from(error: bbb_store::Error) -> Self {
        Self::Cache(error.into())
    }
}

type Result<T, E = Error> = std::result::Result<T, E>;

/// Runs `work` on a thread that may block.
async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Result<T> {
    Ok(bbb_row_archive::blocking(|| Ok::<_, bbb_row_index::Error>(work())).await?)
}
