//! Fetch errors, classified by the status that the gRPC services return to the client.

use std::sync::Arc;

use bbb_reapi::Invalid;
use bbb_store::Error;

use crate::flight::{JoinError, MAX_IN_FLIGHT, MAX_RUNNING};

/// The maximum length of the combined error message for all URIs.
const MAX_ERROR_BYTES: usize = 4 << 10;

/// The status of a failed fetch, as documented for `FetchBlobResponse.status`. If several URIs
/// fail, the variant declared last is reported.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum FetchStatus {
    /// There is no such asset.
    NotFound,
    /// The origin denied access, or this server's policy forbids the request.
    Denied,
    /// The fetch failed, for example on a broken connection or a checksum mismatch.
    Aborted,
    /// The fetch timed out.
    TimedOut,
    /// The asset is too large, or the origin is rate limiting.
    Exhausted,
}

/// Why fetching one URI failed.
#[derive(Debug, thiserror::Error)]
pub enum UriFetchError {
    /// A failure outside this cluster's control.
    #[error("{what}")]
    Upstream {
        /// The status for the client.
        status: FetchStatus,
        /// The cause, without the URI.
        what: String,
    },
    /// The request is invalid.
    #[error(transparent)]
    Invalid(#[from] Invalid),
    /// This node has no `git` executable.
    #[error("cannot fetch a repository: this node lacks the program git; install it")]
    NoGit,
    /// The store failed.
    #[error(transparent)]
    Storage(#[from] Error),
}

impl UriFetchError {
    pub(crate) fn new(status: FetchStatus, what: impl Into<String>) -> Self {
        Self::Upstream { status, what: what.into() }
    }
}

/// Why a fetch request failed.
#[derive(Clone, Debug, thiserror::Error)]
pub enum FetchError {
    /// The asset was not pushed, and these qualifiers are not supported for fetching.
    #[error("qualifiers are not supported: {0:?}")]
    Unsupported(Vec<Box<str>>),
    /// No origin provided the asset.
    #[error("{what}")]
    Upstream {
        /// The status for the client.
        status: FetchStatus,
        /// The index of the URI that caused the status.
        uri_index: usize,
        /// The error messages of all URIs tried.
        what: String,
    },
    /// The request is invalid.
    #[error(transparent)]
    Invalid(#[from] Invalid),
    /// The asset is a repository, and this node has no `git` executable.
    #[error(
        "repositories are fetched by the program git, which is not on the PATH of this node: \
         install it (Debian, Ubuntu: apt-get install git)"
    )]
    NoGit,
    /// The store failed.
    #[error(transparent)]
    Storage(Arc<Error>),
    /// Too many fetches are under way.
    #[error("too many fetches: a node runs {MAX_RUNNING} at a time and accepts {MAX_IN_FLIGHT}")]
    Busy,
    /// The node is shutting down.
    #[error("the node is stopping")]
    Stopping,
}

impl From<Error> for FetchError {
    fn from(error: Error) -> Self {
        Self::Storage(Arc::new(error))
    }
}

impl From<JoinError> for FetchError {
    fn from(error: JoinError) -> Self {
        match error {
            JoinError::Busy => Self::Busy,
            JoinError::TimedOut => {
                let what = "timed out waiting for another fetch of the same asset";
                Self::Upstream {
                    status: FetchStatus::TimedOut,
                    uri_index: 0,
                    what: what.to_owned(),
                }
            }
            JoinError::Stopping => Self::Stopping,
        }
    }
}

/// Collects the failures of a request's URIs.
#[derive(Default)]
pub(crate) struct UriFailures {
    text: String,
    /// The highest-ranking failure and the index of its URI.
    worst: Option<(FetchStatus, usize)>,
    count: usize,
}

impl UriFailures {
    pub(crate) fn add(&mut self, uri: usize, status: FetchStatus, error_chain: String) {
        self.count += 1;
        if self.worst.is_none_or(|(worst, _)| status > worst) {
            self.worst = Some((status, uri));
        }
        if !self.text.is_empty() {
            self.text.push_str("; ");
        }
        self.text.push_str(&error_chain);
        self.text.truncate(self.text.floor_char_boundary(MAX_ERROR_BYTES));
    }

    /// The number of failures so far.
    pub(crate) fn count(&self) -> usize {
        self.count
    }

    pub(crate) fn into_error(self) -> FetchError {
        let (status, uri_index) = self.worst.unwrap_or((FetchStatus::NotFound, 0));
        FetchError::Upstream { status, uri_index, what: self.text }
    }
}
