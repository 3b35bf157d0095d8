//! Interprets a collector's response to an export request, as the OTLP/HTTP specification says. The
//! trace exporter retries or drops its batch accordingly.

use std::time::{Duration, SystemTime};

use bbb_sync::with_causes;
use reqwest::{Response, header::RETRY_AFTER};
use serde_json::Value;

/// The statuses that must be retried. No other may be.
const RETRYABLE: [u16; 4] = [429, 502, 503, 504];

/// How much of a response is read, and how much of its message is logged.
const MAX_BODY_BYTES: usize = 64 << 10;
const MAX_MESSAGE_BYTES: usize = 1 << 10;

/// The outcome of one export request.
#[derive(Debug)]
pub(crate) enum ExportResponse {
    /// The request must not be repeated, even if spans were rejected.
    Accepted(PartialSuccess),
    /// The request may be repeated, at the earliest `after` this time.
    Retry { error: String, after: Duration },
    /// The collector will never accept the request.
    Refused { error: String },
}

/// The `partial_success` of a response. The default is a full success.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct PartialSuccess {
    pub(crate) rejected_spans: u64,
    /// The reason, or a warning if no span was rejected.
    pub(crate) message: String,
}

impl ExportResponse {
    /// Reads the response. A request without one may be repeated.
    pub(crate) async fn read(response: reqwest::Result<Response>) -> Self {
        let response = match response {
            Ok(response) => response,
            Err(error) => {
                let error = with_causes(&error.without_url());
                return Self::Retry { error, after: Duration::ZERO };
            }
        };
        let status = response.status();
        if status.is_success() {
            return Self::Accepted(PartialSuccess::parse(&body(response).await));
        }
        let error = format!("the collector answered {status}");
        if !RETRYABLE.contains(&status.as_u16()) {
            return Self::Refused { error };
        }
        let after = response.headers().get(RETRY_AFTER).and_then(|value| value.to_str().ok());
        let after = after.and_then(|after| retry_after(after, SystemTime::now()));
        Self::Retry { error, after: after.unwrap_or_default() }
    }
}

impl PartialSuccess {
    /// Protobuf's JSON has 64-bit numbers as text or numbers, and field names in either spelling.
    fn parse(body: &[u8]) -> Self {
        let json: Value = serde_json::from_slice(body).unwrap_or_default();
        let partial = json.get("partialSuccess").unwrap_or(&json["partial_success"]);
        let rejected = partial.get("rejectedSpans").unwrap_or(&partial["rejected_spans"]);
        let rejected = rejected.as_u64().or_else(|| rejected.as_str()?.parse().ok());
        let message = partial.get("errorMessage").unwrap_or(&partial["error_message"]);
        let message = message.as_str().unwrap_or_default();
        Self {
            rejected_spans: rejected.unwrap_or_default(),
            message: message[..message.floor_char_boundary(MAX_MESSAGE_BYTES)].to_owned(),
        }
    }
}

async fn body(mut response: Response) -> Vec<u8> {
    let mut body = Vec::new();
    while body.len() < MAX_BODY_BYTES
        && let Ok(Some(piece)) = response.chunk().await
    {
        body.extend_from_slice(&piece);
    }
    body
}

/// Parses `Retry-After`: seconds, or a date (RFC 9110, section 10.2.3).
fn retry_after(text: &str, now: SystemTime) -> Option<Duration> {
    match text.parse() {
        Ok(seconds) => Some(Duration::from_secs(seconds)),
        Err(_) => httpdate::parse_http_date(text).ok()?.duration_since(now).ok(),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use serde_json::json;

    use super::*;

    #[test]
    fn reads_retry_after_as_seconds_or_date() {
        // 12 Jan 1970, 13:46:40.
        let now = SystemTime::UNIX_EPOCH + Duration::from_secs(1_000_000);
        let seconds = |text| retry_after(text, now).map(|after| after.as_secs());
        assert_eq!(
            ["7", "Mon, 12 Jan 1970 13:47:40 GMT", "soon"].map(seconds),
            [Some(7), Some(60), None]
        );
    }

    proptest! {
        #[test]
        fn reads_each_form_of_a_partial_success(rejected_spans: u64, message in ".{0,20}") {
            let text = rejected_spans.to_string();
            for body in [
                json!({ "partialSuccess": { "rejectedSpans": text, "errorMessage": message } }),
                json!({ "partial_success": { "rejected_spans": rejected_spans, "error_message": message } }),
            ] {
                let expected = PartialSuccess { rejected_spans, message: message.clone() };
                prop_assert_eq!(PartialSuccess::parse(body.to_string().as_bytes()), expected);
            }
        }

        #[test]
        fn any_other_body_is_a_full_success(body: Vec<u8>) {
            prop_assert_eq!(PartialSuccess::parse(&body), PartialSuccess::default());
        }
    }
}
