//! An origin's response, whose body downloads and git fetches read at a minimum rate.

use bbb_sync::with_causes;
use bytes::Bytes;
use http::{HeaderMap, StatusCode, header};
use tokio::time::{self, Instant};

use super::{
    error::{HopError, cause_of},
    timeouts::{Bounds, Pace},
    tunnel::Driver,
};

/// A response with a streaming body. Dropping it closes the connection.
pub(crate) struct Answer {
    response: reqwest::Response,
    /// The relay of the tunnel through a proxy, if the request used one.
    relay: Driver,
    pace: Pace,
    bounds: Bounds,
}

impl Answer {
    pub(super) fn new(response: reqwest::Response, relay: Driver, bounds: Bounds) -> Self {
        Self { response, relay, pace: Pace::default(), bounds }
    }

    pub(crate) fn status(&self) -> StatusCode {
        self.response.status()
    }

    pub(crate) fn headers(&self) -> &HeaderMap {
        self.response.headers()
    }

    /// A header's value, if it is present and ASCII.
    pub(crate) fn header(&self, name: header::HeaderName) -> Option<&str> {
        self.response.headers().get(name)?.to_str().ok()
    }

    /// Shortens the body's stall timeout to the time left until `until`, so that a stalled origin
    /// cannot use up the whole request's time.
    pub(crate) fn hurry(&mut self, until: Instant) {
        let left = until.saturating_duration_since(Instant::now()).max(Bounds::SHORTEST_PACE);
        self.bounds.pace = self.bounds.pace.min(left);
    }

    /// The next chunk, or `None` at the end of the body. A truncated body is an error.
    pub(crate) async fn next(&mut self) -> Result<Option<Bytes>, HopError> {
        let started = Instant::now();
        let chunk = self.relay.drive(self.response.chunk());
        let Ok(chunk) = time::timeout(self.pace.left(&self.bounds), chunk).await else {
            return Err(HopError::Timeout("receiving more of the body", self.bounds.pace));
        };
        let chunk = chunk.map_err(|error| {
            HopError::Transient(format!("reading: {}", with_causes(cause_of(&error))))
        })?;
        self.pace.record(started.elapsed(), chunk.as_ref().map_or(0, Bytes::len));
        Ok(chunk)
    }
}
