//! Redirect handling and retry policy, shared by downloads and git fetches. Every hop goes through
//! `Origins`, which checks its address.

use std::time::{Duration, SystemTime};

use bbb_store::Error;
use bbb_sync::with_causes;
use http::{HeaderMap, StatusCode, header};
use tokio::time::{self, Instant};
use url::Url;

use crate::{
    Bounds, Origins,
    failure::{Failed, Failure},
    origin::{Answer, HopError, INVALID_LOCATION},
    uri::shown,
};

/// The maximum number of redirects to follow.
const MAX_REDIRECTS: usize = 10;

/// The maximum attempts per URL, and the factor by which the backoff grows.
const ATTEMPTS: u32 = 4;
const BACKOFF_FACTOR: u32 = 3;

/// A failed attempt, and whether to retry it.
pub(crate) struct AttemptError {
    pub(crate) failure: Failure,
    /// `None` for a permanent failure. Otherwise the origin's `Retry-After` delay, if any.
    pub(crate) again: Option<Option<Duration>>,
}

impl AttemptError {
    /// A permanent failure, which is not retried.
    pub(crate) fn permanent(failed: Failed, what: impl Into<String>) -> Self {
        Self { failure: Failure::new(failed, what), again: None }
    }

    /// A transient failure, which may be retried.
    pub(crate) fn transient(failed: Failed, what: impl Into<String>) -> Self {
        Self { failure: Failure::new(failed, what), again: Some(None) }
    }
}

impl From<Error> for AttemptError {
    fn from(error: Error) -> Self {
        Self { failure: Failure::Storage(error), again: None }
    }
}

impl From<HopError> for AttemptError {
    fn from(error: HopError) -> Self {
        let text = with_causes(&error);
        match error {
            HopError::Refused(_) => Self::permanent(Failed::Denied, text),
            HopError::Proxy(status) => of_status(status, text, None),
            HopError::Permanent(_) => Self::permanent(Failed::Aborted, text),
            HopError::NotConnected(_) | HopError::Transient(_) => {
                Self::transient(Failed::Aborted, text)
            }
            HopError::Timeout(..) => Self::transient(Failed::TooLate, text),
        }
    }
}

/// The retry state of one URL.
pub(crate) struct Tries<'a> {
    url: &'a Url,
    bounds: &'a Bounds,
    until: Instant,
    count: u32,
    backoff: Duration,
}

impl<'a> Tries<'a> {
    /// Starts at the first attempt. No retry starts after `until`.
    pub(crate) fn new(url: &'a Url, bounds: &'a Bounds, until: Instant) -> Self {
        Self { url, bounds, until, count: 1, backoff: bounds.first_pause }
    }

    /// Waits until the next attempt is due.
    ///
    /// # Errors
    /// Returns the failure if it is permanent, or if attempts or time have run out.
    pub(crate) async fn again(&mut self, attempt_error: AttemptError) -> Result<(), Failure> {
        let pause = attempt_error.again.map(|asked| asked.unwrap_or(self.backoff));
        let may_be_waited_for = |pause: &Duration| {
            *pause <= self.bounds.longest_pause && Instant::now() + *pause < self.until
        };
        let Some(pause) = pause.filter(|_| self.count < ATTEMPTS).filter(may_be_waited_for) else {
            return Err(attempt_error.failure);
        };
        let url = shown(self.url);
        let attempt = self.count;
        tracing::debug!(url, failure = %attempt_error.failure, attempt, "Asset request failed; retrying");
        time::sleep(pause).await;
        self.count += 1;
        self.backoff *= BACKOFF_FACTOR;
        Ok(())
    }
}

/// Requests `from`, follows redirects, and returns the final URL and response. `headers` supplies
/// each hop's headers.
///
/// A redirect from https to http requires `is_checked` (the content will be verified). Gives up on
/// a silent origin at `until`, to leave time for other URLs.
pub(crate) async fn follow(
    origins: &Origins,
    from: &Url,
    is_checked: bool,
    headers: impl Fn(&Url) -> HeaderMap,
    until: Instant,
) -> Result<(Url, Answer), AttemptError> {
    let followed = follow_redirects(origins, from, is_checked, headers);
    let Ok(followed) = time::timeout_at(until, followed).await else {
        let what = "no answer within this URL's share of the timeout";
        return Err(AttemptError::permanent(Failed::TooLate, what));
    };
    let (url, mut answer) = followed?;
    answer.hurry(until);
    Ok((url, answer))
}

async fn follow_redirects(
    origins: &Origins,
    from: &Url,
    is_checked: bool,
    headers: impl Fn(&Url) -> HeaderMap,
) -> Result<(Url, Answer), AttemptError> {
    let mut url = from.clone();
    for _ in 0..=MAX_REDIRECTS {
        let answer = origins.get(&url, headers(&url)).await.map_err(|error| {
            let mut attempt_error = AttemptError::from(error);
            if url != *from {
                attempt_error.failure =
                    attempt_error.failure.after(&format!("redirected to {}", shown(&url)));
            }
            attempt_error
        })?;
        if !is_redirect(answer.status()) {
            return Ok((url, answer));
        }
        url = next(&url, &answer, is_checked)
            .map_err(|(failed, what)| AttemptError::permanent(failed, what))?;
    }
    let what = format!("the server redirects more than {MAX_REDIRECTS} times");
    Err(AttemptError::permanent(Failed::Aborted, what))
}

/// Validates and returns the target of a redirect.
fn next(url: &Url, answer: &Answer, is_checked: bool) -> Result<Url, (Failed, String)> {
    let next = answer.header(header::LOCATION).and_then(|location| url.join(location).ok());
    let Some(mut next) = next else {
        return Err((Failed::Aborted, INVALID_LOCATION.to_owned()));
    };
    if !matches!(next.scheme(), "http" | "https") {
        let what = format!("the server redirects to {}, which is not http or https", shown(&next));
        return Err((Failed::Denied, what));
    }
    if url.scheme() == "https" && next.scheme() == "http" && !is_checked {
        let what = format!(
            "the server redirects from https to {}, and there is no checksum",
            shown(&next)
        );
        return Err((Failed::Denied, what));
    }
    // Only the client may supply credentials.
    let _ = (next.set_username(""), next.set_password(None));
    next.set_fragment(None);
    Ok(next)
}

fn is_redirect(status: StatusCode) -> bool {
    matches!(status.as_u16(), 301 | 302 | 303 | 307 | 308)
}

/// Converts an unexpected response into a failure, ignoring its body.
pub(crate) fn refusal(answer: &Answer) -> AttemptError {
    let status = answer.status();
    let who = if status == StatusCode::PROXY_AUTHENTICATION_REQUIRED { "proxy" } else { "origin" };
    let what = format!("the {who} answers {status}");
    let after = answer.header(header::RETRY_AFTER);
    let pause = after.and_then(|after| {
        let now = answer.header(header::DATE).and_then(|date| httpdate::parse_http_date(date).ok());
        pause(after, now.unwrap_or_else(SystemTime::now))
    });
    of_status(status, what, pause)
}

/// Classifies an unsuccessful HTTP status.
fn of_status(status: StatusCode, what: String, pause: Option<Duration>) -> AttemptError {
    let passing = |failed| AttemptError {
        again: Some(pause),
        ..AttemptError::permanent(failed, what.clone())
    };
    match status.as_u16() {
        404 | 410 => AttemptError::permanent(Failed::NotFound, what),
        401 | 403 | 407 | 451 => AttemptError::permanent(Failed::Denied, what),
        429 => passing(Failed::Exhausted),
        408 | 500..=599 => passing(Failed::Aborted),
        _ => AttemptError::permanent(Failed::Aborted, what),
    }
}

/// Parses `Retry-After`: seconds, or a date on the origin's clock (RFC 9110, section 10.2.3).
fn pause(after: &str, now: SystemTime) -> Option<Duration> {
    let after = after.trim();
    if let Ok(seconds) = after.parse() {
        return Some(Duration::from_secs(seconds));
    }
    let until = httpdate::parse_http_date(after).ok()?;
    Some(until.duration_since(now).unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use std::time::UNIX_EPOCH;

    use super::*;

    #[test]
    fn parses_retry_after_as_seconds_or_date() {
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
            assert_eq!(pause(after, now), expected.map(Duration::from_secs), "{after}");
        }
    }
}
