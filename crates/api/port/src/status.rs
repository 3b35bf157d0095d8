//! The gRPC statuses that the port itself sends. The services send these too, and build theirs with
//! the same size limit.

use std::time::Duration;

use http::{HeaderMap, header::CONTENT_TYPE};
use tonic::{Code, Status};
use tonic_types::{ErrorDetails, QuotaViolation, StatusExt as _};

/// The longest message of a status, in bytes. grpc-java accepts 8 KiB of headers.
pub const MAX_MESSAGE_BYTES: usize = 1024;

/// The suggested retry delay after a fault.
const RETRY_AFTER: Duration = Duration::from_millis(500);

/// The suggested retry delay at a limit. Capacity returns as other calls finish.
const RETRY_AFTER_FULL: Duration = Duration::from_secs(2);

/// Whether a request has a gRPC content type, and so expects a status instead of an HTTP error.
pub fn is_grpc(headers: &HeaderMap) -> bool {
    let content_type = headers.get(CONTENT_TYPE);
    content_type.is_some_and(|value| value.as_bytes().starts_with(b"application/grpc"))
}

/// UNAUTHENTICATED: required credentials are missing or wrong.
pub fn unauthenticated(what: impl Into<String>) -> Status {
    Status::new(Code::Unauthenticated, truncated(what.into()))
}

/// UNAVAILABLE with a `RetryInfo`: the client may try again soon.
pub fn unavailable(what: impl Into<String>) -> Status {
    let details = ErrorDetails::with_retry_info(Some(RETRY_AFTER));
    detailed(Code::Unavailable, what.into(), details)
}

/// RESOURCE_EXHAUSTED with a `QuotaFailure` of `subject` and a `RetryInfo`.
pub fn exhausted(subject: &str, what: impl Into<String>) -> Status {
    let what = what.into();
    let violation = QuotaViolation::new(subject, truncated(what.clone()));
    let mut details = ErrorDetails::with_quota_failure(vec![violation]);
    details.set_retry_info(Some(RETRY_AFTER_FULL));
    detailed(Code::ResourceExhausted, what, details)
}

/// A status with `google.rpc` details.
pub fn detailed(code: Code, message: String, details: ErrorDetails) -> Status {
    Status::with_error_details(code, truncated(message), details)
}

/// Shortens a message to [`MAX_MESSAGE_BYTES`].
pub fn truncated(mut message: String) -> String {
    message.truncate(message.floor_char_boundary(MAX_MESSAGE_BYTES));
    message
}
