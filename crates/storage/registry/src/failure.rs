//! The errors of requests to a registry or mirror. The variant decides whether the request is
//! retried, another server is tried, or a stale tag (the image that the tag last named) may be
//! used.

use std::time::Duration;

use bbb_assets::TransferError;

use crate::{ManifestError, PullError, Reference};

/// A failure of a request to a registry or mirror. The messages do not name the image.
#[derive(Debug, thiserror::Error)]
pub(crate) enum RegistryError {
    /// The server is down, slow or limits the rate. A stale tag may be used. Also holds the delay
    /// that it asks for, or zero.
    #[error("{0}")]
    Unavailable(String, Duration),
    /// The server's answer is wrong, and would be wrong again. A stale tag may be used.
    #[error("{0}")]
    Faulty(String),
    /// The server or the fetch policy denies access.
    #[error("{0}")]
    Denied(String),
    /// The server lacks a manifest or blob. The image may exist nevertheless.
    #[error("{0}")]
    Lacking(String),
    /// The server lacks the tag or digest that the reference names.
    #[error("{0}")]
    Absent(String),
    /// The image itself is unusable, so no other server is asked.
    #[error("{0}")]
    Unusable(String),
    #[error(transparent)]
    Storage(#[from] bbb_store::Error),
}

impl RegistryError {
    /// Describes a failed request for `what` to `server`.
    pub(crate) fn of_transfer(error: TransferError, server: &str, what: &str) -> Self {
        let text = format!("cannot get {what} from {server}: {error}");
        match error {
            TransferError::Rejected(rejection) => match rejection.status.as_u16() {
                404 | 410 => Self::Lacking(format!("{server} does not have {what}")),
                401 | 403 | 451 => Self::Denied(text),
                _ => Self::Faulty(text),
            },
            TransferError::Forbidden(_) => Self::Denied(text),
            TransferError::Unavailable(_, delay) => Self::Unavailable(text, delay),
            TransferError::Misconfigured(_)
            | TransferError::TooLarge(_)
            | TransferError::Mismatch(_) => Self::Faulty(text),
            TransferError::Storage(error) => Self::Storage(error),
        }
    }

    /// Whether the server is at fault, so that the failure says nothing about the image or the
    /// permission to pull it.
    pub(crate) fn is_outage(&self) -> bool {
        matches!(self, Self::Unavailable(..) | Self::Faulty(_))
    }

    /// Adds the failure of a mirror to that of its registry.
    pub(crate) fn with_mirror(self, mirror: &Self) -> Self {
        let text = format!("{self}; {mirror}");
        // The nodes may be meant to reach the image only through the mirror. Its outage is then the
        // real cause, and is worth a retry.
        if let (Self::Denied(_), Self::Unavailable(_, delay)) = (&self, mirror) {
            return Self::Unavailable(text, *delay);
        }
        match self {
            Self::Unavailable(_, delay) => Self::Unavailable(text, delay),
            Self::Faulty(_) => Self::Faulty(text),
            Self::Denied(_) => Self::Denied(text),
            Self::Absent(_) if matches!(mirror, Self::Absent(_)) => Self::Absent(text),
            // A mirror that has failed otherwise may have the image.
            Self::Absent(_) | Self::Lacking(_) => Self::Lacking(text),
            Self::Unusable(_) | Self::Storage(_) => self,
        }
    }

    /// The error for the caller that asked for `reference`.
    pub(crate) fn to_error(&self, reference: &Reference) -> PullError {
        match self {
            Self::Storage(error) => PullError::Storage(error.duplicate()),
            Self::Unavailable(why, _) => {
                PullError::Unreachable(format!("cannot pull {reference}: {why}"))
            }
            Self::Absent(why) => PullError::Absent(format!("cannot pull {reference}: {why}")),
            _ => PullError::Refused(format!("cannot pull {reference}: {self}")),
        }
    }
}

impl From<ManifestError> for RegistryError {
    fn from(error: ManifestError) -> Self {
        match error {
            // This may be a proxy's error page, so blame the server and not the image.
            ManifestError::Malformed(..) => Self::Faulty(error.to_string()),
            _ => Self::Unusable(error.to_string()),
        }
    }
}
