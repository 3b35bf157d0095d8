//! The counters of the Build Event Service, which the node exports as metrics.

use std::time::Duration;

/// The upper bounds of [`IngestStats::ack_lag_buckets`], in seconds.
pub const ACK_LAG_BOUNDS: [f64; 6] = [0.1, 0.5, 1.0, 2.5, 5.0, 10.0];

/// The counters of one node.
#[derive(Clone, Debug, Default)]
pub struct IngestStats {
    /// Streams that are open now.
    pub open_streams: u64,
    /// Events acknowledged.
    pub events: u64,
    /// Events that could not be parsed.
    pub malformed_events: u64,
    /// Events that were shortened for their size.
    pub shortened_events: u64,
    /// Chunks acknowledged.
    pub chunks: u64,
    /// The sum over chunks of the time from the first event's arrival to its acknowledgement.
    pub ack_lag: Duration,
    /// How many chunks had a lag of at most each of [`ACK_LAG_BOUNDS`].
    pub ack_lag_buckets: [u64; ACK_LAG_BOUNDS.len()],
}

impl IngestStats {
    pub(super) fn count_chunk(&mut self, events: u64, lag: Duration) {
        self.events += events;
        self.chunks += 1;
        self.ack_lag += lag;
        for (count, bound) in self.ack_lag_buckets.iter_mut().zip(ACK_LAG_BOUNDS) {
            *count += u64::from(lag.as_secs_f64() <= bound);
        }
    }
}
