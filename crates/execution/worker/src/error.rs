//! The error of every stage of a task, and its conversion to the task's outcome for the scheduler.

use std::{error, io, iter, time::Duration};

use bbb_digest::Digest;
use bbb_reapi::{
    Invalid,
    proto::{reapi, rpc},
    status::{self, Code},
};
use bbb_scheduler::{Outcome, Taken};
use bbb_store::TreeError;
use bbb_sync::with_causes;
use prost::Message as _;

/// Why an action produced no result, classified by whether and where a retry can help.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The action can never be run as it is: its client must change it.
    #[error(transparent)]
    Invalid(#[from] Invalid),
    /// Blobs that it needs are not stored: its client must upload them.
    #[error("{} required blobs are missing", .0.len())]
    Missing(Vec<Digest>),
    /// No retry can help, so the client gets this code and reason.
    #[error("{1}")]
    Refused(Code, String),
    /// The scheduler decides on another attempt by the cause, and records the reason.
    #[error("{1}")]
    Retry(RetryCause, String),
    /// An infrastructure failure on this worker. A retry may succeed.
    #[error("cannot {what}")]
    Fault {
        /// The step that failed, worded to follow "cannot".
        what: String,
        /// The error of the store, the sandbox or the OS.
        source: Box<dyn error::Error + Send + Sync>,
    },
    /// The command has met a lack of memory or disk space. The retry gets fewer neighbours.
    #[error("{cause}")]
    Shortage {
        /// What has happened.
        cause: String,
        /// How much the action had taken.
        taken: Taken,
        /// Whether the worker is at fault.
        is_lost: bool,
        /// Whether the file system was full.
        is_full: bool,
    },
    /// A phase exceeded its deadline. A retry may succeed.
    #[error("{phase} took longer than {limit:?}")]
    Late {
        /// What the worker was doing, such as "fetching inputs".
        phase: &'static str,
        /// The longest time that the phase may take.
        limit: Duration,
    },
}

/// Why an attempt has failed that another one may pass.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RetryCause {
    /// The action has done something that its staging method does not allow. The worker is sound.
    Action,
    /// This worker's settings rule the action out. If all workers say so, it is refused.
    WorkerSettings,
    /// The state of this worker has spoiled the attempt.
    WorkerState,
    /// The disk stays full in spite of eviction, so no action can start here.
    FullDisk,
}

impl Error {
    /// Wraps an error that occurred during the operation `what`.
    pub fn fault(
        what: impl Into<String>,
        source: impl Into<Box<dyn error::Error + Send + Sync>>,
    ) -> Self {
        Self::Fault { what: what.into(), source: source.into() }
    }

    /// Converts a storage error that occurred during the operation `what`.
    pub fn storage(what: impl Into<String>, error: bbb_store::Error) -> Self {
        match error {
            bbb_store::Error::Missing(digest) => Self::Missing(vec![digest]),
            error => Self::fault(what, error),
        }
    }

    /// Converts an error from reading the tree that `field` refers to.
    pub(crate) fn tree(field: &str, error: TreeError) -> Self {
        match error {
            TreeError::Storage(error) => Self::storage(format!("read {field}"), error),
            TreeError::Invalid { digest, invalid } => {
                let what = format!("{}, in the directory {digest}", invalid.what);
                Self::Invalid(Invalid::new(format!("{field}.{}", invalid.field), what))
            }
        }
    }

    /// The message without the step that has failed, for a sentence that names that step itself.
    pub fn cause(&self) -> String {
        with_causes(error::Error::source(self).unwrap_or(self))
    }

    /// Whether more free disk space could have prevented the error.
    pub(crate) fn is_out_of_space(&self) -> bool {
        let causes = iter::successors(error::Error::source(self), |cause| cause.source());
        let mut io_errors = causes.filter_map(|cause| cause.downcast_ref::<io::Error>());
        matches!(self, Self::Shortage { is_full: true, .. })
            || io_errors.any(|error| error.kind() == io::ErrorKind::StorageFull)
    }

    /// Converts client errors to a final status, and others to a retryable failure.
    pub(crate) fn into_outcome(self) -> Outcome {
        match &self {
            Self::Invalid(invalid) => refusal(status::invalid(invalid)),
            Self::Missing(digests) => refusal(status::missing(digests)),
            Self::Refused(code, why) => refusal(status::without_details(*code, why)),
            Self::Retry(RetryCause::Action, why) => Outcome::repeat(why),
            Self::Retry(RetryCause::WorkerSettings, why) => Outcome::unsuitable(why),
            Self::Retry(RetryCause::FullDisk, details) => Outcome::disk_full(details),
            Self::Shortage { cause, taken, is_lost: true, .. } => {
                let why = format!(
                    "{cause}; the action was not seen to take over half of what the worker offers"
                );
                Outcome::Failed(why).having_taken(*taken)
            }
            Self::Shortage { cause, taken, .. } => Outcome::repeat(cause).having_taken(*taken),
            Self::Fault { .. } | Self::Retry(RetryCause::WorkerState, _) | Self::Late { .. } => {
                Outcome::Failed(with_causes(&self))
            }
        }
    }
}

/// The outcome that gives the client `status` and no result.
pub(crate) fn refusal(status: rpc::Status) -> Outcome {
    let response = reapi::ExecuteResponse { status: Some(status), ..Default::default() };
    Outcome::Decided(response.encode_to_vec().into())
}

/// Fails if `work` takes longer than `limit`.
pub async fn within<T>(
    phase: &'static str,
    limit: Duration,
    work: impl Future<Output = Result<T, Error>>,
) -> Result<T, Error> {
    match tokio::time::timeout(limit, work).await {
        Ok(done) => done,
        Err(_) => Err(Error::Late { phase, limit }),
    }
}

/// Runs `work` on a blocking thread. Use it for anything longer than half a millisecond.
///
/// Dropping the future does not stop `work`, so it must own a reference to its folder.
pub async fn blocking<T: Send + 'static>(
    what: &'static str,
    work: impl FnOnce() -> Result<T, Error> + Send + 'static,
) -> Result<T, Error> {
    match bbb_sync::spawn_blocking(work).await {
        Ok(result) => result,
        Err(error) => Err(Error::fault(what, io::Error::other(error))),
    }
}

/// Like [`blocking`], for work whose every error is a fault of the worker in doing `what`.
pub async fn blocking_io<T: Send + 'static, E: error::Error + Send + Sync + 'static>(
    what: &'static str,
    work: impl FnOnce() -> Result<T, E> + Send + 'static,
) -> Result<T, Error> {
    blocking(what, move || work().map_err(|error| Error::fault(what, error))).await
}
