//! Reads gRPC requests for the cache services, enforcing deadlines, size limits and memory budgets.

use std::{future::Future, time::Duration};

use axum::body::Body;
use bytes::Bytes;
use http::{HeaderMap, Method, StatusCode, header};
use tokio::time::{Instant, timeout_at};
use tonic::Status;

use super::{Frames, Message, Requests, Response, refuse, reply, requests::unsupported_encoding};
use crate::{Budget, status};

/// A request as the router gives it.
pub type Request = http::Request<Body>;

/// Reads gRPC requests within a message size limit and a memory budget.
#[derive(Clone, Debug)]
pub struct RequestReader {
    budget: Budget,
    max_message_bytes: usize,
}

impl RequestReader {
    /// Accepts messages of up to `max_message_bytes`, and reserves their memory from `budget`.
    pub fn new(budget: Budget, max_message_bytes: usize) -> Self {
        Self { budget, max_message_bytes }
    }

    /// The budget for request messages.
    pub fn budget(&self) -> &Budget {
        &self.budget
    }

    /// Handles a unary call. The request's memory stays reserved until `handler` returns.
    pub async fn unary<F>(&self, request: Request, handler: impl FnOnce(Bytes) -> F) -> Response
    where
        F: Future<Output = Result<Message, Status>>,
    {
        self.one_message(request, async |bytes, _| handler(bytes).await.map(reply::unary)).await
    }

    /// Handles a call with one request message. `handler` gets the message and the deadline, and
    /// may stream its response.
    pub async fn one_message(
        &self,
        request: Request,
        handler: impl AsyncFnOnce(Bytes, Option<Instant>) -> Result<Response, Status>,
    ) -> Response {
        self.stream(request, async |mut requests, deadline| {
            let Some(message) = requests.only_message().await? else {
                return Err(status::internal("request has no message"));
            };
            handler(message.into_bytes(), deadline).await
        })
        .await
    }

    /// Handles a client-streaming call.
    pub async fn stream(
        &self,
        request: Request,
        handler: impl AsyncFnOnce(Requests, Option<Instant>) -> Result<Response, Status>,
    ) -> Response {
        if let Some(refusal) = reject_non_grpc(&request) {
            return refusal;
        }
        let deadline = match self.deadline(request.headers()) {
            Ok(deadline) => deadline,
            Err(status) => return refuse(status),
        };
        let (head, body) = request.into_parts();
        let frames = Frames::new(self.max_message_bytes);
        let requests = Requests::new(&head.extensions, body, frames, self.budget.clone());
        drop(head);
        let response = handler(requests, deadline);
        let response = match deadline {
            Some(deadline) => timeout_at(deadline, response).await.unwrap_or_else(|_| {
                Err(status::deadline_exceeded("the call's deadline was exceeded"))
            }),
            None => response.await,
        };
        response.unwrap_or_else(refuse)
    }

    /// Parses the call's deadline. Rejects unsupported encodings and malformed timeouts.
    fn deadline(&self, headers: &HeaderMap) -> Result<Option<Instant>, Status> {
        let encoding = headers.get("grpc-encoding").map(|value| value.as_bytes());
        if encoding.is_some_and(|encoding| encoding != b"identity") {
            return Err(unsupported_encoding());
        }
        let Some(timeout) = headers.get("grpc-timeout") else { return Ok(None) };
        let parsed = timeout.to_str().ok().and_then(parse_timeout);
        let timeout = parsed.ok_or_else(|| status::internal("grpc-timeout is malformed"))?;
        Ok(Instant::now().checked_add(timeout))
    }
}

/// Returns an HTTP error if the request is not a gRPC call.
fn reject_non_grpc(request: &Request) -> Option<Response> {
    let refusal = |code: StatusCode| {
        let mut response = Response::new(Body::empty());
        *response.status_mut() = code;
        Some(response)
    };
    if request.method() != Method::POST {
        return refusal(StatusCode::METHOD_NOT_ALLOWED);
    }
    let content_type = request.headers().get(header::CONTENT_TYPE).map(|value| value.as_bytes());
    let rest = content_type.and_then(|value| value.strip_prefix(b"application/grpc"));
    match rest {
        Some(b"" | b"+proto") => None,
        Some([b';', ..]) => None,
        Some(rest) if rest.starts_with(b"+proto;") => None,
        _ => refusal(StatusCode::UNSUPPORTED_MEDIA_TYPE),
    }
}

/// Parses `grpc-timeout`: up to eight digits and a unit.
fn parse_timeout(text: &str) -> Option<Duration> {
    let (digits, unit) = text.split_at_checked(text.len().checked_sub(1)?)?;
    if digits.len() > 8 || !digits.bytes().all(|digit| digit.is_ascii_digit()) {
        return None;
    }
    let count = digits.parse().ok()?;
    match unit {
        "H" => Some(Duration::from_secs(count * 3600)),
        "M" => Some(Duration::from_secs(count * 60)),
        "S" => Some(Duration::from_secs(count)),
        "m" => Some(Duration::from_millis(count)),
        "u" => Some(Duration::from_micros(count)),
        "n" => Some(Duration::from_nanos(count)),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timeouts_are_read_as_grpc_writes_them() {
        assert_eq!(parse_timeout("100m"), Some(Duration::from_millis(100)));
        assert_eq!(parse_timeout("99999999H"), Some(Duration::from_secs(99_999_999 * 3600)));
        for bad in ["", "S", "1", "-1S", "123456789S", "1 S", "1é", "1s"] {
            assert_eq!(parse_timeout(bad), None, "{bad:?}");
        }
    }
}
