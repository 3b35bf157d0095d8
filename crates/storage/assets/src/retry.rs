//! Decides which failed attempts to fetch a URL are retried, and when. Downloads and git fetches
//! share it. An attempt is one request with its redirects and its body.

use std::{
    fmt,
    time::{Duration, SystemTime},
};

use bbb_store::Error;
use bbb_sync::with_causes;
use http::{HeaderMap, StatusCode, header};
use tokio::time::{self, Instant};
use url::Url;

use crate::{
    Timeouts,
    failure::{FetchStatus, UriFetchError},
    origin::{HopError, OriginResponse},
    uri::redacted,
};

/// The maximum attempts per URL, and the factor by which the backoff grows.
const MAX_ATTEMPTS: u32 = 4;
const BACKOFF_FACTOR: u32 = 3;

/// A response with an unsuccessful status.
pub struct Rejection {
    /// The status.
    pub status: StatusCode,
    /// The URL that answered, after redirects. Its query may be a secret, so `Debug` omits it.
    pub url: Url,
    /// The response's headers.
    pub headers: HeaderMap,
}

impl fmt::Debug for Rejection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Rejection").field("status", &self.status).finish_non_exhaustive()
    }
}

/// A failed attempt, and whether to retry it.
pub(crate) struct AttemptError {
    pub(crate) failure: Box<UriFetchError>,
    retry: Retry,
    /// The response, if its status caused the failure.
    pub(crate) rejection: Option<Box<Rejection>>,
}

/// When a failed attempt may be repeated.
#[derive(Clone, Copy)]
enum Retry {
    Never,
    AfterBackoff,
    /// After the delay in the origin's `Retry-After`.
    After(Duration),
}

impl AttemptError {
    /// A permanent failure, which is not retried.
    pub(crate) fn permanent(failed: FetchStatus, what: impl Into<String>) -> Self {
        Self {
            failure: UriFetchError::new(failed, what).into(),
            retry: Retry::Never,
            rejection: None,
        }
    }

    /// A transient failure, which may be retried.
    pub(crate) fn transient(failed: FetchStatus, what: impl Into<String>) -> Self {
        Self { retry: Retry::AfterBackoff, ..Self::permanent(failed, what) }
    }

    /// Prefixes the message of an `Upstream` failure with context.
    #[must_use]
    pub(crate) fn with_context(mut self, context: &str) -> Self {
        if let UriFetchError::Upstream { what, .. } = &mut *self.failure {
            *what = format!("{context}: {what}");
        }
        self
    }

    /// The delay that the origin has asked for; zero if none.
    pub(crate) fn retry_after(&self) -> Duration {
        match self.retry {
            Retry::After(delay) => delay,
            Retry::Never | Retry::AfterBackoff => Duration::ZERO,
        }
    }

    /// Whether a later attempt may succeed.
    pub(crate) fn is_transient(&self) -> bool {
        !matches!(self.retry, Retry::Never)
    }
}

impl From<AttemptError> for UriFetchError {
    fn from(error: AttemptError) -> Self {
        *error.failure
    }
}

impl From<Error> for AttemptError {
    fn from(error: Error) -> Self {
        Self { failure: UriFetchError::Storage(error).into(), retry: Retry::Never, rejection: None }
    }
}

impl From<HopError> for AttemptError {
    fn from(error: HopError) -> Self {
        let text = with_causes(&error);
        match error {
            HopError::Refused(_) => Self::permanent(FetchStatus::Denied, text),
            HopError::Proxy(status) => classify_status(status, text, None),
            HopError::Permanent(_) => Self::permanent(FetchStatus::Aborted, text),
            HopError::NotConnected(_) | HopError::Transient(_) => {
                Self::transient(FetchStatus::Aborted, text)
            }
            HopError::Timeout(..) => Self::transient(FetchStatus::TimedOut, text),
        }
    }
}

/// The retry state of one URL.
pub(crate) struct Retries<'a> {
    url: &'a Url,
    timeouts: &'a Timeouts,
    deadline: Instant,
    attempts_made: u32,
    backoff: Duration,
}

impl<'a> Retries<'a> {
    /// Starts at the first attempt. No retry starts after `deadline`.
    pub(crate) fn new(url: &'a Url, timeouts: &'a Timeouts, deadline: Instant) -> Self {
        Self { url, timeouts, deadline, attempts_made: 1, backoff: timeouts.first_backoff }
    }

    /// Waits until the next attempt is due.
    ///
    /// # Errors
    /// Returns the failure if it is permanent, or if attempts or time have run out.
    pub(crate) async fn wait_for_retry(
        &mut self,
        attempt_error: AttemptError,
    ) -> Result<(), AttemptError> {
        let delay = match attempt_error.retry {
            Retry::Never => None,
            Retry::AfterBackoff => Some(self.backoff),
            Retry::After(delay) => Some(delay),
        };
        let is_acceptable = |delay: &Duration| {
            *delay <= self.timeouts.max_retry_after && Instant::now() + *delay < self.deadline
        };
        let Some(delay) = delay.filter(|_| self.attempts_made < MAX_ATTEMPTS).filter(is_acceptable)
        else {
            return Err(attempt_error);
        };
        let url = redacted(self.url);
        let attempt = self.attempts_made;
        tracing::debug!(url, failure = %attempt_error.failure, attempt, "Asset request failed; retrying");
        time::sleep(delay).await;
        self.attempts_made += 1;
        self.backoff *= BACKOFF_FACTOR;
        Ok(())
    }
}

/// Converts an unexpected response into a failure, ignoring its body.
pub(crate) fn status_error(response: &OriginResponse) -> AttemptError {
    let status = response.status();
    let server =
        if status == StatusCode::PROXY_AUTHENTICATION_REQUIRED { "proxy" } else { "origin" };
    let what = format!("the {server} answers {status}");
    let after = response.header(header::RETRY_AFTER);
    let delay = after.and_then(|after| {
        let now =
            response.header(header::DATE).and_then(|date| httpdate::parse_http_date(date).ok());
        parse_retry_after(after, now.unwrap_or_else(SystemTime::now))
    });
    let rejection =
        Rejection { status, url: response.url().clone(), headers: response.headers().clone() };
    AttemptError { rejection: Some(Box::new(rejection)), ..classify_status(status, what, delay) }
}

/// Classifies an unsuccessful HTTP status.
fn classify_status(status: StatusCode, what: String, delay: Option<Duration>) -> AttemptError {
    let transient = |failed| AttemptError {
        retry: delay.map_or(Retry::AfterBackoff, Retry::After),
        ..AttemptError::permanent(failed, what.clone())
    };
    match status.as_u16() {
        404 | 410 => AttemptError::permanent(FetchStatus::NotFound, what),
        401 | 403 | 407 | 451 => AttemptError::permanent(FetchStatus::Denied, what),
        429 => transient(FetchStatus::Exhausted),
        408 | 500..=599 => transient(FetchStatus::Aborted),
        _ => AttemptError::permanent(FetchStatus::Aborted, what),
    }
}

/// Parses `Retry-After`: seconds, or a date on the origin's clock (RFC 9110, section 10.2.3).
fn parse_retry_after(after: &str, now: SystemTime) -> Option<Duration> {
    let after = after.trim();
    if let Ok(seconds) = after.parse() {
        return Some(Duration::from_secs(seconds));
    }
    let deadline = httpdate::parse_http_date(after).ok()?;
    Some(deadline.duration_since(now).unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use std::time::UNIX_EPOCH;

    use super::*;

    #[test]
    fn parses_retry_after_as_seconds_or_date() {
        // Mon, 12 Jan 1970 13:46:40 GMT.
        let now = UNIX_EPOCH + Duration::from_secs(1_000_000);
        for (after, expected) in [
            ("7", Some(7)),
            (" 0 ", Some(0)),
            ("Mon, 12 Jan 1970 13:47:40 GMT", Some(60)),
            ("Mon, 12 Jan 1970 13:40:00 GMT", Some(0)),
            ("-1", None),
            ("99999999999999999999", None),
            ("soon", None),
        ] {
            assert_eq!(parse_retry_after(after, now), expected.map(Duration::from_secs), "{after}");
        }
    }
}
