//! The errors of a single HTTP request to an origin server, which is one hop of a redirect chain.
//! `retry.rs` uses the variant to decide whether to retry.

use std::{error::Error, time::Duration};

use http::StatusCode;

use crate::Refused;

/// The message for a redirect whose target is missing or not a URL.
pub(crate) const INVALID_LOCATION: &str = "the server redirects without a valid Location";

/// Why a single request failed. No message has a query string or a header value.
#[derive(Debug, thiserror::Error)]
pub(crate) enum HopError {
    /// The fetch policy forbids the destination.
    #[error(transparent)]
    Refused(#[from] Refused),
    /// One address accepts no TCP connection. The host's next address may.
    #[error("{0}")]
    NotConnected(String),
    /// A failure that a retry may cure, such as an interrupted connection or malformed HTTP.
    #[error("{0}")]
    Transient(String),
    /// A failure that would recur, such as a bad certificate or proxy setting.
    #[error("{0}")]
    Permanent(String),
    /// The proxy rejected the CONNECT request.
    #[error("the proxy answers {0}")]
    Proxy(StatusCode),
    /// The named step timed out.
    #[error("{0} takes longer than {1:?}")]
    Timeout(&'static str, Duration),
}

/// The first error below the wrappers of `reqwest`, whose messages have the URL with its query.
pub(super) fn cause_of(error: &reqwest::Error) -> &(dyn Error + 'static) {
    let mut cause: &(dyn Error + 'static) = error;
    while cause.is::<reqwest::Error>() || cause.is::<hyper_util::client::legacy::Error>() {
        cause = cause.source().unwrap_or(&UnknownCause);
    }
    cause
}

#[derive(Debug, thiserror::Error)]
#[error("the HTTP client names no cause")]
struct UnknownCause;
