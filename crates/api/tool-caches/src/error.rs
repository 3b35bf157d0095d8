//! The errors of the HTTP tool caches, and their mapping to HTTP statuses.

use axum::response::{IntoResponse, Response};
use http::{HeaderValue, StatusCode, header};

/// The reasons why a request fails.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    #[error("{0}")]
    Invalid(String),
    #[error("{0}")]
    Unauthenticated(String),
    #[error("{0}")]
    Forbidden(String),
    #[error("not in the cache")]
    Missing,
    #[error("no such route; `buildbuildbuild setup TOOL` prints the address for a tool")]
    NoRoute,
    #[error("this method is not allowed here; use {0}")]
    Method(&'static str),
    #[error("the entry exists, and cannot be replaced")]
    Exists,
    #[error("the entry does not meet the condition of the request")]
    Precondition,
    #[error("the body is larger than the limit of {0} bytes")]
    TooLarge(u64),
    #[error("{0}")]
    Full(String),
    #[error("{0}")]
    Unavailable(String),
}

pub(crate) type Result<T> = std::result::Result<T, Error>;

impl From<bbb_access::Outage> for Error {
    fn from(outage: bbb_access::Outage) -> Self {
        Self::Unavailable(outage.to_string())
    }
}

impl From<bbb_store::Error> for Error {
    fn from(error: bbb_store::Error) -> Self {
        use bbb_store::Error as Store;
        match &error {
            Store::Missing(_) => Self::Missing,
            Store::Denied(reason) => Self::Forbidden(reason.clone()),
            Store::Full { .. } => Self::Full(error.to_string()),
            Store::Unavailable { source, .. } => Self::Unavailable(format!("{error}: {source}")),
            Store::Incomplete(_)
            | Store::Mismatch { .. }
            | Store::Unreadable { .. }
            | Store::Interrupted { .. } => Self::Invalid(error.to_string()),
        }
    }
}

impl IntoResponse for Error {
    fn into_response(self) -> Response {
        let (status, extra) = match self {
            Self::Invalid(_) => (StatusCode::BAD_REQUEST, None),
            Self::Unauthenticated(_) => {
                let challenge = (header::WWW_AUTHENTICATE, "Basic realm=\"buildbuildbuild\"");
                (StatusCode::UNAUTHORIZED, Some(challenge))
            }
            Self::Forbidden(_) => (StatusCode::FORBIDDEN, None),
            Self::Missing | Self::NoRoute => (StatusCode::NOT_FOUND, None),
            Self::Method(allowed) => {
                (StatusCode::METHOD_NOT_ALLOWED, Some((header::ALLOW, allowed)))
            }
            Self::Exists => (StatusCode::CONFLICT, None),
            Self::Precondition => (StatusCode::PRECONDITION_FAILED, None),
            Self::TooLarge(_) => (StatusCode::PAYLOAD_TOO_LARGE, None),
            Self::Full(_) => (StatusCode::INSUFFICIENT_STORAGE, None),
            Self::Unavailable(_) => {
                (StatusCode::SERVICE_UNAVAILABLE, Some((header::RETRY_AFTER, "1")))
            }
        };
        let mut response = plain_text(status, &self.to_string());
        if let Some((name, value)) = extra {
            response.headers_mut().insert(name, HeaderValue::from_static(value));
        }
        response
    }
}

/// A response with a one-line plain-text message.
pub(crate) fn plain_text(status: StatusCode, line: &str) -> Response {
    // Nx shows the message only if the type is exactly this.
    (status, [(header::CONTENT_TYPE, "text/plain")], format!("{line}\n")).into_response()
}
