//! The errors of pulling and unpacking an image, classified by whether the action fails or is
//! retried elsewhere.

use std::io;

use bbb_registry::PullError;
use bbb_sync::with_causes;

/// Why a node cannot provide an image.
#[derive(Debug, thiserror::Error)]
pub enum ImageError {
    /// The layers did not arrive.
    #[error(transparent)]
    Pull(#[from] PullError),
    /// A layer is damaged or unsupported. Fail the action.
    #[error("{0}")]
    Broken(String),
    /// The image exceeds a limit. A worker with a larger cache may take it.
    #[error("{0}")]
    TooLarge(String),
    /// The node's file system failed, or the node is stopping. Retry elsewhere.
    #[error("cannot unpack the image")]
    Fault(#[from] io::Error),
    /// The store failed, or all its space is in use. Retry elsewhere.
    #[error(transparent)]
    Storage(#[from] bbb_store::Error),
}

impl ImageError {
    /// Copies the error for another waiter.
    pub(crate) fn duplicate(&self) -> Self {
        match self {
            Self::Pull(error) => Self::Pull(error.clone()),
            Self::Broken(why) => Self::Broken(why.clone()),
            Self::TooLarge(why) => Self::TooLarge(why.clone()),
            Self::Fault(error) => Self::Fault(io::Error::new(error.kind(), with_causes(error))),
            Self::Storage(error) => Self::Storage(error.duplicate()),
        }
    }

    /// Whether a request with other credentials, or for another registry or instance, might
    /// succeed.
    pub(crate) const fn depends_on_pull(&self) -> bool {
        matches!(self, Self::Pull(_) | Self::Storage(_))
    }
}
