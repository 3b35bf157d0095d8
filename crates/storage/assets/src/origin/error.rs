//! Why a request to an origin fails.

use std::{io, time::Duration};

use http::StatusCode;

use crate::Refused;

/// Why a single request failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum HopError {
    /// The access rules forbid the destination.
    #[error(transparent)]
    Refused(#[from] Refused),
    /// A connection failure that may be temporary.
    #[error("{what}")]
    Unreachable { what: String, source: io::Error },
    /// A permanent failure, such as a bad certificate or proxy setting.
    #[error("{what}")]
    Unusable { what: String, source: io::Error },
    /// The proxy rejected the CONNECT request.
    #[error("the proxy answers {0}")]
    Proxy(StatusCode),
    /// An HTTP protocol error or an interrupted connection.
    #[error("{what}")]
    Broken { what: &'static str, source: hyper::Error },
    /// The named step timed out.
    #[error("{0} takes longer than {1:?}")]
    Slow(&'static str, Duration),
}

impl HopError {
    pub(super) fn unreachable(what: impl Into<String>, source: io::Error) -> Self {
        Self::Unreachable { what: what.into(), source }
    }

    pub(super) fn unusable(what: impl Into<String>, source: io::Error) -> Self {
        Self::Unusable { what: what.into(), source }
    }
}
