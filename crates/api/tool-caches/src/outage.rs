//! The two ways to answer a tool while the bucket is down.

use axum::response::{IntoResponse as _, Response};
use http::{Method, StatusCode};

use crate::error::Error;

/// Answers 503, for a client that then warns and stops using the cache.
pub(crate) fn as_fault(_: &Method, reason: String) -> Response {
    Error::Unavailable(reason).into_response()
}

/// Answers as an empty, read-only cache would, for a client that fails or retries after a 503.
pub(crate) fn as_miss(method: &Method, reason: String) -> Response {
    let status = match method.as_str() {
        "GET" | "HEAD" | "PROPFIND" => StatusCode::NOT_FOUND,
        "PUT" => StatusCode::FORBIDDEN,
        _ => return as_fault(method, reason),
    };
    crate::error::plain_text(status, &reason)
}
