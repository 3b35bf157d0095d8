//! The HTTP response of an origin server, for downloads and git fetches. Reading its body enforces
//! a minimum throughput, so that a stalled server cannot hold a fetch forever.

use bbb_sync::with_causes;
use bytes::Bytes;
use http::{HeaderMap, StatusCode, header};
use tokio::time::{self, Instant};
use url::Url;

use super::{
    error::{HopError, cause_of},
    timeouts::{RateGuard, Timeouts},
    tunnel::IoDriver,
};

/// A response with a streaming body. Dropping it closes the connection.
pub(crate) struct OriginResponse {
    response: reqwest::Response,
    /// The relay of the tunnel through a proxy, if the request used one.
    relay: IoDriver,
    rate: RateGuard,
    timeouts: Timeouts,
}

impl OriginResponse {
    pub(super) fn new(response: reqwest::Response, relay: IoDriver, timeouts: Timeouts) -> Self {
        Self { response, relay, rate: RateGuard::default(), timeouts }
    }

    pub(crate) fn status(&self) -> StatusCode {
        self.response.status()
    }

    pub(crate) fn headers(&self) -> &HeaderMap {
        self.response.headers()
    }

    /// The URL that gave this response.
    pub(crate) fn url(&self) -> &Url {
        self.response.url()
    }

    /// A header's value, if it is present and ASCII.
    pub(crate) fn header(&self, name: header::HeaderName) -> Option<&str> {
        self.response.headers().get(name)?.to_str().ok()
    }

    /// Shortens the body's stall timeout to the time left until `deadline`, so that a stalled
    /// origin cannot use up the whole request's time.
    pub(crate) fn limit_stall_to(&mut self, deadline: Instant) {
        let left = deadline.saturating_duration_since(Instant::now()).max(Timeouts::MIN_BODY_STEP);
        self.timeouts.body_step = self.timeouts.body_step.min(left);
    }

    /// The next chunk, or `None` at the end of the body. A truncated body is an error.
    pub(crate) async fn next_chunk(&mut self) -> Result<Option<Bytes>, HopError> {
        let started = Instant::now();
        let chunk = self.relay.drive(self.response.chunk());
        let Ok(chunk) = time::timeout(self.rate.left(&self.timeouts), chunk).await else {
            return Err(HopError::Timeout("receiving more of the body", self.timeouts.body_step));
        };
        let chunk = chunk.map_err(|error| {
            HopError::Transient(format!("reading: {}", with_causes(cause_of(&error))))
        })?;
        self.rate.record(started.elapsed(), chunk.as_ref().map_or(0, Bytes::len));
        Ok(chunk)
    }
}
